//! Tells a user whose selector matches too few nodes which labels there are.

use crate::{api::Labels, text::cut};
use std::collections::{BTreeMap, BTreeSet};

const MAX_KEYS: usize = 8;
const MAX_VALUES: usize = 6;

/// A sentence to append to a message about a selector that too few nodes match. Empty for an empty selector.
pub fn advice<'a>(selector: &Labels, nodes: impl Iterator<Item = &'a Labels>) -> String {
    match selector.is_empty() {
        true => String::new(),
        false => format!(". {}", describe(selector, nodes)),
    }
}

/// Lists the nodes' labels, the selector's keys first.
fn describe<'a>(selector: &Labels, nodes: impl Iterator<Item = &'a Labels>) -> String {
    let mut values = BTreeMap::<_, BTreeSet<_>>::new();
    for (key, value) in nodes.flatten() {
        values
            .entry((!selector.contains_key(key), key))
            .or_default()
            .insert(value);
    }
    let keys = values.iter().map(|((_, key), values)| {
        let values = values.iter().map(|value| cut(value).into_owned());
        format!("{}={}", cut(key), first(values, MAX_VALUES, "|"))
    });
    match values.is_empty() {
        true => "No node has a label".into(),
        false => format!("The nodes have these labels: {}", first(keys, MAX_KEYS, ", ")),
    }
}

fn first(items: impl ExactSizeIterator<Item = String>, most: usize, separator: &str) -> String {
    let more = (items.len() > most).then(|| format!("({} more)", items.len() - most));
    Vec::from_iter(items.take(most).chain(more)).join(separator)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_selectors_keys_come_first_and_long_lists_are_cut() {
        let node = |n: usize| Labels::from([("host".into(), n.to_string()), ("pool".into(), "a".into())]);
        let (nodes, selector) = (
            Vec::from_iter((0..8).map(node)),
            Labels::from([("pool".into(), "b".into())]),
        );
        assert_eq!(
            describe(&selector, nodes.iter()),
            "The nodes have these labels: pool=a, host=0|1|2|3|4|5|(2 more)"
        );
        assert_eq!(describe(&selector, [].into_iter()), "No node has a label");
    }
}
