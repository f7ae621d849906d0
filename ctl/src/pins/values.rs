//! The values of a pin file, in the forms that people type.

use crate::options::parse_label;
use clap::builder::{BoolishValueParser, TypedValueParser};
use mooncake_proto::text::cut;
use mooncake_runtime::yaml::{Kind, Node};
use std::collections::BTreeSet;

/// The most items in a list, which is the masters' limit for nodes and labels. The YAML reader's limits do not cover
/// this, because they count comma-separated text as one value.
const MAX_ITEMS: usize = 1024;

/// The entries of a mapping, or `None` for another kind of value.
pub(crate) fn entries(node: &Node) -> Result<Option<Vec<(&str, &Node)>>, String> {
    let Kind::Map(entries) = &node.kind else {
        return Ok(None);
    };
    let mut keys = BTreeSet::new();
    match entries.iter().find(|(key, _)| !keys.insert(key)) {
        Some((key, value)) => Err(format!("duplicate key {:?} at line {}", cut(key), value.line)),
        None => Ok(Some(entries.iter().map(|(key, value)| (&**key, value)).collect())),
    }
}

pub(crate) fn text(node: &Node) -> Result<&str, String> {
    match &node.kind {
        Kind::Scalar(text) => Ok(text),
        _ => Err("expected one value, found a list or mapping".into()),
    }
}

pub(crate) fn number(node: &Node) -> Result<i64, String> {
    let text = text(node)?.trim();
    let prefixed = |(prefix, radix)| Some((text.strip_prefix(prefix)?, radix));
    let (digits, radix) = [("0x", 16), ("0o", 8), ("0b", 2)]
        .into_iter()
        .find_map(prefixed)
        .unwrap_or((text.trim_suffix(".0"), 10));
    i64::from_str_radix(digits, radix).map_err(|_| format!("{:?} is not a whole number", cut(text)))
}

pub(crate) fn boolean(node: &Node) -> Result<bool, String> {
    let text = text(node)?.trim();
    BoolishValueParser::new()
        .parse_ref(&clap::Command::default(), None, text.as_ref())
        .map_err(|_| format!("expected true or false, found {:?}", cut(text)))
}

/// A list's items, or the value itself unless it is blank.
fn items(node: &Node) -> &[Node] {
    match &node.kind {
        Kind::List(items) => items,
        Kind::Scalar(text) if node.is_null() || text.trim().is_empty() => &[],
        _ => std::slice::from_ref(node),
    }
}

fn split<T>(node: &Node, parse: fn(&str) -> Result<T, String>, all: &mut Vec<T>) -> Result<(), String> {
    for part in text(node)?.trim().split_terminator([',', '\n']) {
        if all.len() >= MAX_ITEMS {
            return Err(format!("it has more than {MAX_ITEMS} items"));
        }
        all.push(parse(part).map_err(|why| format!("{:?}: {}", cut(part), cut(&why)))?);
    }
    Ok(())
}

/// Parses a list, or comma-separated text.
pub(crate) fn list<T>(node: &Node, parse: fn(&str) -> Result<T, String>) -> Result<Vec<T>, String> {
    let mut all = Vec::new();
    for item in items(node) {
        split(item, parse, &mut all)?;
    }
    Ok(all)
}

/// Parses a list of file patterns, or a single pattern.
pub(crate) fn patterns(node: &Node) -> Result<Vec<String>, String> {
    if text(node).is_ok_and(|text| text.trim().contains([',', '\n'])) {
        return Err("write several patterns as a list, such as ['*.json', '*.md']".into());
    }
    let pattern = |item| Ok(text(item)?.trim_end_matches('\n').to_owned());
    items(node).iter().map(pattern).collect()
}

/// Parses labels that are given as a mapping, as `KEY=VALUE,...`, or as a list of either.
pub(crate) fn labels(node: &Node) -> Result<Vec<(String, String)>, String> {
    let mut labels = Vec::new();
    for item in items(node) {
        let Some(entries) = entries(item)? else {
            split(item, parse_label, &mut labels)?;
            continue;
        };
        for (key, value) in entries {
            let label = text(value).and_then(|value| parse_label(&format!("{key}={value}")));
            labels.push(label.map_err(|_| format!("{:?} needs a plain key and a value", cut(key)))?);
        }
    }
    Ok(labels)
}
