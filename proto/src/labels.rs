//! The node labels that affect placement, and advice for a selector that matches too few nodes.

use crate::{api::Labels, text::cut};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// A node on which this label is `true` gets no new placements.
pub const CORDONED: &str = "mooncake.distribution/cordoned";
const RACK_KEY: &str = "rack";
const ZONE_KEYS: [&str; 2] = ["zone", "topology.kubernetes.io/zone"];

const MAX_KEYS: usize = 8;
const MAX_VALUES: usize = 6;

/// Where a node is. An empty name means that the node lacks the label.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Location {
    /// The value of the label `zone`, or else of `topology.kubernetes.io/zone`.
    pub zone: String,
    /// The label `rack`. Racks of different zones may have the same name.
    pub rack: String,
}

/// How far two nodes are apart, nearest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Distance {
    /// The nodes are in one zone, and not known to be in different racks.
    Rack,
    /// The nodes are in different racks of one zone.
    Zone,
    /// The nodes are in different zones. All nodes without a zone count as one zone.
    Elsewhere,
}

impl Distance {
    /// Every distance, with its name in metrics.
    pub const NAMED: [(Self, &str); 3] = [
        (Self::Rack, "rack"),
        (Self::Zone, "zone"),
        (Self::Elsewhere, "elsewhere"),
    ];
}

impl Location {
    /// Creates a location from its zone and rack names.
    pub fn new(zone: impl Into<String>, rack: impl Into<String>) -> Self {
        Self {
            zone: zone.into(),
            rack: rack.into(),
        }
    }

    /// The location of a node with these labels.
    pub fn of(labels: &Labels) -> Self {
        let zone = ZONE_KEYS.iter().find_map(|key| labels.get(*key));
        Self::new(
            zone.cloned().unwrap_or_default(),
            labels.get(RACK_KEY).cloned().unwrap_or_default(),
        )
    }

    /// The inverse of [`Self::of`].
    pub fn into_labels(self) -> Labels {
        let labels = [
            (ZONE_KEYS[0].to_owned(), self.zone),
            (RACK_KEY.to_owned(), self.rack),
        ];
        labels
            .into_iter()
            .filter(|(_, value)| !value.is_empty())
            .collect()
    }

    /// The distance to `other`. It is symmetric.
    pub fn distance(&self, other: &Self) -> Distance {
        if self.zone != other.zone {
            Distance::Elsewhere
        } else if self.rack == other.rack || self.rack.is_empty() || other.rack.is_empty() {
            Distance::Rack
        } else {
            Distance::Zone
        }
    }
}

/// Whether `labels` has every label of `selector`.
pub fn matches(selector: &Labels, labels: &Labels) -> bool {
    selector.iter().all(|(key, value)| labels.get(key) == Some(value))
}

/// Whether the labels set [`CORDONED`] to `true`.
pub fn is_cordoned(labels: &Labels) -> bool {
    labels.get(CORDONED).is_some_and(|value| value == "true")
}

/// Chooses the best `count` nodes of `ranked`, whose items are (tier, labels, node) and are sorted by tier. Within a
/// tier, it prefers the zone with the fewest chosen nodes, and then the rack with the fewest.
pub fn spread<K: PartialEq, T>(ranked: Vec<(K, &Labels, T)>, count: usize) -> Vec<T> {
    let (mut zones, mut racks) = (BTreeMap::<_, usize>::new(), BTreeMap::<_, usize>::new());
    let (mut chosen, mut rest) = (Vec::new(), ranked.into_iter().enumerate().peekable());
    while let Some((at, (tier, labels, first))) = rest.next().filter(|_| chosen.len() < count) {
        let others = std::iter::from_fn(|| rest.next_if(|(_, (other, ..))| *other == tier));
        let others = others.map(|(at, (_, labels, node))| (at, labels, node));
        let mut queues = BTreeMap::<_, VecDeque<_>>::new();
        for (at, labels, node) in [(at, labels, first)].into_iter().chain(others) {
            queues
                .entry(Location::of(labels))
                .or_default()
                .push_back((at, node));
        }
        while chosen.len() < count {
            let waiting = queues.iter_mut().filter(|(_, queue)| !queue.is_empty());
            let best = waiting.min_by_key(|(rack, queue)| {
                (
                    zones.get(&rack.zone).copied(),
                    racks.get(*rack).copied(),
                    queue[0].0,
                )
            });
            let Some((rack, queue)) = best else { break };
            *zones.entry(rack.zone.clone()).or_default() += 1;
            *racks.entry(rack.clone()).or_default() += 1;
            chosen.extend(queue.pop_front().map(|(_, node)| node));
        }
    }
    chosen
}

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
    fn distance_compares_zones_before_racks() {
        let labels = [("topology.kubernetes.io/zone", "a"), ("rack", "1")];
        let own = Location::of(&labels.map(|(key, value)| (key.into(), value.into())).into());
        assert_eq!(Location::of(&own.clone().into_labels()), own);
        for (zone, rack, distance) in [
            ("a", "1", Distance::Rack),
            ("a", "", Distance::Rack),
            ("a", "2", Distance::Zone),
            ("b", "1", Distance::Elsewhere),
            ("", "1", Distance::Elsewhere),
        ] {
            let other = Location::new(zone, rack);
            assert_eq!(
                [own.distance(&other), other.distance(&own)],
                [distance; 2],
                "{other:?}"
            );
        }
    }

    #[test]
    fn equally_ranked_nodes_are_chosen_across_zones_first_and_then_across_racks() {
        let places = [
            (0, "a", "1"),
            (1, "a", "1"),
            (1, "a", "2"),
            (1, "b", "1"),
            (1, "b", "1"),
            (2, "c", "1"),
        ];
        let labels = places.map(|(_, zone, rack)| {
            Labels::from([("zone".into(), zone.into()), ("rack".into(), rack.into())])
        });
        let chosen = |count| {
            spread(
                Vec::from_iter((0..6).map(|at| (places[at].0, &labels[at], at))),
                count,
            )
        };
        assert_eq!(chosen(3), [0, 3, 2]);
        assert_eq!(chosen(9), [0, 3, 2, 4, 1, 5]);
    }

    #[test]
    fn label_advice_lists_the_selectors_keys_first_and_truncates_long_lists() {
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
