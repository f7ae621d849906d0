//! Reads YAML within fixed limits, so that a small file cannot take much time or memory.
//!
//! The parser yields events, and this module builds values from them. It checks the depth as it goes, and counts what
//! aliases repeat.

use granit_parser::{ErrorKind, Event, Parser, ScalarStyle, ScanError, StrInput, Tag};
use mooncake_proto::text::cut;
use serde_json::{Number, Value};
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
                let typed = self.is_plain.then(|| boolean_or_number(text)).flatten();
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

/// The boolean or number that an unquoted scalar stands for. Digits with a leading zero, such as `007`, stay text.
fn boolean_or_number(text: &str) -> Option<Value> {
    let (sign, digits) = text.split_at(text.starts_with(['+', '-']).into());
    let (radix, digits) = match (text, digits.split_at_checked(2)) {
        ("true" | "True" | "TRUE", _) => return Some(true.into()),
        ("false" | "False" | "FALSE", _) => return Some(false.into()),
        (_, Some(("0x", digits))) => (16, digits),
        (_, Some(("0o", digits))) => (8, digits),
        (_, Some(("0b", digits))) => (2, digits),
        _ => (10, digits),
    };
    if digits.is_empty() || !digits.chars().all(|digit| digit.is_digit(radix)) {
        return Number::from_f64(text.parse().ok()?).map(Value::Number);
    }
    let integer = i128::from_str_radix(&format!("{sign}{digits}"), radix).ok()?;
    let has_leading_zero = radix == 10 && digits.len() > 1 && digits.starts_with('0');
    Number::from_i128(integer)
        .filter(|_| !has_leading_zero)
        .map(Value::Number)
}

/// The documents in `text` that are not empty.
pub fn documents(text: &str) -> Result<Vec<Node>, String> {
    if text.matches("%TAG").count() > MAX_TAG_DIRECTIVES {
        return Err(format!(
            "it has more than {MAX_TAG_DIRECTIVES} %TAG directives. Remove them"
        ));
    }
    // These three options read unusual files as libyaml and PyYAML do.
    let options = granit_parser::options! {
        bom_inside_document_as_content: true,
        block_scalar_eof_without_line_feed: true,
        block_scalar_indent_at_least_one: true,
    };
    let mut reader = Reader {
        text,
        events: Parser::new_from_str_with_options(text, options),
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
    text: &'a str,
    events: Parser<'a, StrInput<'a>>,
    /// The finished nodes by the parser's id of their anchor, each with the values and bytes that it expands to.
    anchors: HashMap<usize, (Node, usize, usize)>,
    values: usize,
    bytes: usize,
}

impl Reader<'_> {
    /// The next value, or `None` at the end of the enclosing list, mapping or file.
    fn node(&mut self, level: usize) -> Result<Option<Node>, String> {
        let delimits_document = |event: &Event| {
            matches!(
                event,
                Event::StreamStart { .. } | Event::DocumentStart { .. } | Event::DocumentEnd { .. }
            )
        };
        let next = self
            .events
            .find(|next| !next.as_ref().is_ok_and(|(event, _)| delimits_document(event)));
        let Some((event, span)) = next.transpose().map_err(|error| explain(&error, self.text))? else {
            return Ok(None);
        };
        let line = span.start.line() as u64;
        let (values, bytes) = (self.values, self.bytes);
        let check_depth = |depth: usize| match level + depth {
            ..=MAX_DEPTH => Ok(()),
            _ => Err(too_deep(line)),
        };
        let node = |kind, is_plain, depth| Node {
            line,
            kind,
            is_plain,
            depth,
        };
        let node = match &event {
            Event::Scalar { value, style, .. } => {
                self.count(1, value.len(), line)?;
                let is_plain = core_tag(&event, line)?
                    .map_or(matches!(style, ScalarStyle::Plain { .. }), |tag| tag != "str");
                // The parser gives an omitted value the text `~`.
                let is_omitted = matches!(style, ScalarStyle::Plain { implicit: true, .. });
                let text = if is_omitted { "" } else { value };
                node(Kind::Scalar(text.into()), is_plain, 0)
            }
            Event::Alias { anchor_id, .. } => {
                let anchored = self.anchors.get(anchor_id).cloned();
                let (node, values, bytes) = anchored.ok_or_else(|| unknown_anchor(line))?;
                check_depth(node.depth)?;
                self.count(values, bytes, line)?;
                node
            }
            Event::SequenceStart { .. } | Event::MappingStart { .. } => {
                core_tag(&event, line)?;
                check_depth(1)?;
                self.count(1, 0, line)?;
                let items = std::iter::from_fn(|| self.node(level + 1).transpose());
                let items = items.collect::<Result<Vec<_>, _>>()?;
                let depth = 1 + items.iter().map(|item| item.depth).max().unwrap_or(0);
                match event {
                    Event::SequenceStart { .. } => node(Kind::List(items.into()), false, depth),
                    _ => node(mapping(&items)?, false, depth),
                }
            }
            _ => return Ok(None),
        };
        if let Some(id) = event.anchor_id() {
            self.anchors
                .insert(id, (node.clone(), self.values - values, self.bytes - bytes));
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

/// The name of the event's tag, such as `str` for `!!str`. Only the tags of YAML's core schema are supported.
fn core_tag<'a>(event: &'a Event, line: u64) -> Result<Option<&'a str>, String> {
    let name = |tag: &'a Tag| {
        tag.core_suffix().ok_or_else(|| {
            format!(
                "line {line}: the tag {} is not supported. Quote text that starts with !",
                cut(&tag.original())
            )
        })
    };
    event.tag().map(name).transpose()
}

fn too_deep(line: u64) -> String {
    format!("line {line}: lists and mappings are nested deeper than the limit of {MAX_DEPTH} levels")
}

fn unknown_anchor(line: u64) -> String {
    format!("line {line}: unknown anchor. Quote text that starts with *, or define the anchor earlier")
}

/// Describes a syntax error, with a remedy if the line of the error or the one before it shows a common mistake.
fn explain(error: &ScanError, text: &str) -> String {
    let (line, column) = (error.marker().line(), error.marker().col() + 1);
    match error.kind() {
        ErrorKind::RecursionLimitExceeded => return too_deep(line as u64),
        ErrorKind::UnknownAnchor | ErrorKind::MissingAnchorOrAliasName => return unknown_anchor(line as u64),
        _ => {}
    }
    let mut lines = text.lines().take(line).skip(line.saturating_sub(2));
    let remedy = lines.find_map(|line| match line.trim_start_matches(' ') {
        line if line.starts_with('\t') => Some(". Indent with spaces, not tabs"),
        line if line.starts_with("```") => Some(". Remove the Markdown fence"),
        line if line.contains('\u{a0}') => Some(". Replace the no-break spaces with ordinary ones"),
        _ => None,
    });
    format!(
        "not YAML: {} at line {line} column {column}{}",
        error.info(),
        remedy.unwrap_or_default()
    )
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
    use serde_json::json;

    fn read(text: &str) -> Value {
        documents(text).unwrap()[0].to_json()
    }

    #[test]
    fn unquoted_booleans_and_numbers_are_typed_and_other_scalars_stay_text() {
        let typed = "[0x10, -0o17, +0b11, 0, -3, 1.10, 1e3, .5, 01.5, True, FALSE, ~, !!int '2', 18446744073709551615]";
        let expected = json!([
            16,
            -15,
            3,
            0,
            -3,
            1.1,
            1000.0,
            0.5,
            1.5,
            true,
            false,
            null,
            2,
            u64::MAX
        ]);
        assert_eq!(read(typed), expected);
        for text in
            "007 -01 yes tRue a-1 --- 1_0 0x 0x-1 +-1 .inf nan 1e999 18446744073709551616 é".split(' ')
        {
            assert_eq!(read(&format!("key: {text}")), json!({ "key": text }));
        }
        assert_eq!(read("['1', !!str 2, '']"), json!(["1", "2", ""]));
    }

    #[test]
    fn alias_repeats_the_latest_anchor_of_its_name() {
        let text = "a: &x [1]\nb: *x\nc: &x |\n  text\nd: *x\n";
        assert_eq!(
            read(text),
            json!({ "a": [1], "b": [1], "c": "text\n", "d": "text\n" })
        );
    }

    #[test]
    fn syntax_errors_name_the_line_and_a_remedy() {
        for (text, line, remedy) in [
            ("a:\n\tb: 1\n", "line 2", "Indent with spaces"),
            ("```yaml\na: 1\n```\n", "line 1", "Markdown fence"),
            ("a: 1\nb: *.json\n", "line 2", "Quote text that starts with *"),
            ("a: !x\n", "line 1", "Quote text that starts with !"),
        ] {
            let error = documents(text).unwrap_err();
            assert!(error.contains(line) && error.contains(remedy), "{error}");
        }
    }
}
