//! Reads YAML within fixed limits, so that a small file cannot take much time or memory.
//!
//! Serde's YAML reader scans a whole document before it checks the depth, and does not limit the size of what aliases
//! repeat. This reader checks both as it goes.

mod events;

use events::{Event, Events};
use mooncake_proto::text::cut;
use serde_json::Value;
use std::{
    collections::{HashMap, HashSet},
    rc::Rc,
};

/// The maximum nesting depth of lists and mappings.
pub const MAX_DEPTH: usize = 32;
/// The maximum number of keys and values in a file, with aliases expanded.
pub const MAX_VALUES: usize = 1_000_000;
/// The maximum size of the text in a file, with aliases expanded.
pub const MAX_TEXT_BYTES: usize = 32 << 20;
/// The maximum number of `%TAG` directives, because parsing time is quadratic in their number.
const MAX_TAG_DIRECTIVES: usize = 100;

/// A value and its position.
#[derive(Clone, Debug)]
pub struct Node {
    /// The line on which the value starts, counted from 1.
    pub line: u64,
    /// The value.
    pub kind: Kind,
    is_plain: bool,
    depth: usize,
}

/// The content of a [`Node`].
#[derive(Clone, Debug)]
pub enum Kind {
    /// A scalar's text as it was written. For example, `1.10` is not converted to a number.
    Scalar(Rc<str>),
    /// A list.
    List(Rc<[Node]>),
    /// A mapping's entries in the order of the file, including repeated keys. Merge keys (`<<`) are resolved.
    Map(Rc<[(Rc<str>, Node)]>),
}

impl Node {
    /// Whether the value is omitted, `~` or `null`.
    pub fn is_null(&self) -> bool {
        let is_null = |text: &str| matches!(text, "" | "~" | "null" | "Null" | "NULL");
        self.is_plain && matches!(&self.kind, Kind::Scalar(text) if is_null(text))
    }

    /// Converts the value to JSON. Unquoted numbers and booleans get their types, except in nested mappings: those hold
    /// labels, and the label `2.10` differs from `2.1`. The last of repeated keys wins.
    pub(crate) fn to_json(&self) -> Value {
        self.to_json_within(0)
    }

    fn to_json_within(&self, mappings: usize) -> Value {
        match &self.kind {
            _ if self.is_null() => Value::Null,
            Kind::Scalar(text) if mappings > 1 => Value::from(&**text),
            Kind::Scalar(text) => {
                let is_word = text
                    .bytes()
                    .all(|c| c.is_ascii_alphanumeric() || b"+-.".contains(&c));
                let typed = (self.is_plain && is_word).then(|| serde_yaml_ng::from_str(text).ok());
                let typed = typed
                    .flatten()
                    .filter(|value: &Value| value.is_number() || value.is_boolean());
                typed.unwrap_or_else(|| Value::from(&**text))
            }
            Kind::List(items) => items.iter().map(|item| item.to_json_within(mappings)).collect(),
            Kind::Map(entries) => entries
                .iter()
                .map(|(key, node)| (&**key, node.to_json_within(mappings + 1)))
                .collect(),
        }
    }
}

/// The documents in `text` that are not empty.
pub fn documents(text: &str) -> Result<Vec<Node>, String> {
    if text.matches("%TAG").count() > MAX_TAG_DIRECTIVES {
        return Err(format!(
            "it has more than {MAX_TAG_DIRECTIVES} %TAG directives. Remove them"
        ));
    }
    let mut reader = Reader {
        events: Events::new(text),
        anchors: HashMap::new(),
        values: 0,
        bytes: 0,
    };
    let mut documents = Vec::new();
    while let Some(document) = reader.node(0)? {
        documents.extend(Some(document).filter(|document| !document.is_null()));
        reader.anchors.clear();
    }
    Ok(documents)
}

struct Reader<'a> {
    events: Events<'a>,
    /// The anchored nodes by name, each with the number of values and bytes that it expands to.
    anchors: HashMap<String, (Node, usize, usize)>,
    values: usize,
    bytes: usize,
}

impl Reader<'_> {
    /// The next value, or `None` at the end of the enclosing list, mapping or file.
    fn node(&mut self, level: usize) -> Result<Option<Node>, String> {
        let (event, anchor, line) = self.events.next()?;
        let (values, bytes) = (self.values, self.bytes);
        let check_depth = |depth: usize| match level + depth {
            ..=MAX_DEPTH => Ok(()),
            _ => Err(format!(
                "line {line}: lists and mappings are nested deeper than the limit of {MAX_DEPTH} levels"
            )),
        };
        let node = |kind, is_plain, depth| Node {
            line,
            kind,
            is_plain,
            depth,
        };
        let node = match event {
            Event::End => return Ok(None),
            Event::Scalar { text, is_plain } => {
                self.count(1, text.len(), line)?;
                node(Kind::Scalar(text.into()), is_plain, 0)
            }
            Event::Alias(name) => {
                let (node, values, bytes) = self.anchors.get(&name).cloned().ok_or_else(|| {
                    format!(
                        "line {line}: unknown anchor *{}. Define it earlier, or quote the text",
                        cut(&name)
                    )
                })?;
                check_depth(node.depth)?;
                self.count(values, bytes, line)?;
                node
            }
            Event::List | Event::Map => {
                check_depth(1)?;
                self.count(1, 0, line)?;
                let items = std::iter::from_fn(|| self.node(level + 1).transpose());
                let items = items.collect::<Result<Vec<_>, _>>()?;
                let depth = 1 + items.iter().map(|item| item.depth).max().unwrap_or(0);
                match event {
                    Event::List => node(Kind::List(items.into()), false, depth),
                    _ => node(mapping(&items)?, false, depth),
                }
            }
        };
        if let Some(name) = anchor {
            self.anchors
                .insert(name, (node.clone(), self.values - values, self.bytes - bytes));
        }
        Ok(Some(node))
    }

    fn count(&mut self, values: usize, bytes: usize, line: u64) -> Result<(), String> {
        self.values += values;
        self.bytes += bytes;
        if self.values > MAX_VALUES || self.bytes > MAX_TEXT_BYTES {
            return Err(format!(
                "line {line}: with its aliases expanded, the file exceeds the limit of {MAX_VALUES} values or {} MiB. \
                 Use fewer aliases, or split the file",
                MAX_TEXT_BYTES >> 20
            ));
        }
        Ok(())
    }
}

/// Builds a mapping from `items`, which alternates between keys and values, and resolves its merge keys.
fn mapping(items: &[Node]) -> Result<Kind, String> {
    let (mut entries, mut merged) = (Vec::new(), Vec::new());
    for [key, value] in items.as_chunks().0 {
        match (&key.kind, &value.kind) {
            (Kind::Scalar(name), _) if &**name != "<<" || !key.is_plain => {
                entries.push((name.clone(), value.clone()))
            }
            (Kind::Scalar(_), Kind::List(bases)) => merged.extend(bases.iter()),
            (Kind::Scalar(_), _) => merged.push(value),
            _ => {
                return Err(format!(
                    "line {}: a key cannot be a list or mapping. Quote text that starts with a bracket",
                    key.line
                ));
            }
        }
    }
    let mut keys: HashSet<_> = entries.iter().map(|(key, _)| key.clone()).collect();
    for base in merged {
        let Kind::Map(defaults) = &base.kind else {
            return Err(format!(
                "line {}: `<<` takes a mapping or a list of mappings",
                base.line
            ));
        };
        entries.extend(
            defaults
                .iter()
                .filter(|(key, _)| keys.insert(key.clone()))
                .cloned(),
        );
    }
    Ok(Kind::Map(entries.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_read_as_serde_reads_them() {
        let text = "a: &x [0x10, 1.10, 007, -3, 1e3, True, yes, ~, '1', !!str 2, a-1, ---, 1_0, '', é]\nb: *x\n\
                    c: |\n  text\nd: {1: '2', e}\nb: &x [\nlast]\nf: *x\n";
        let expected: Value = serde_yaml_ng::from_str(text).unwrap();
        assert_eq!(documents(text).unwrap()[0].to_json(), expected);
    }
}
