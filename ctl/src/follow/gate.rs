//! What an engine waits for before it reloads: its other nodes, and a slot if the pin has `--max-reloading`.

use crate::output::names;
use mooncake_proto::{
    api::ReloadGate,
    ids::{JobId, NodeId},
    mesh::hash_id,
};

/// Returns why the engine's nodes are not ready, if they are not. `spans` are the nodes that the user has named.
/// Without them, an engine that may span several nodes waits for all of the pin's nodes.
pub(super) fn missing_nodes(gate: &ReloadGate, spans: &[NodeId], is_on_one_node: bool) -> Option<String> {
    let lagging = Vec::from_iter(spans.iter().filter(|node| gate.lagging_nodes.contains(&node.0)));
    if !lagging.is_empty() {
        return Some(format!("waiting until {} has the version too", names(lagging)));
    }
    let may_span_any = if spans.is_empty() {
        !is_on_one_node
    } else {
        gate.lagging_nodes.is_empty()
    };
    (may_span_any && gate.lagging_count > 0).then(|| {
        format!(
            "waiting for {} of the pin's nodes, which the engine may span. To wait only for its own, name them with --spans",
            gate.lagging_count
        )
    })
}

/// A random ticket. Its upper half comes from the engine's name, so that a restarted `follow` recognizes it.
pub(super) fn new_ticket(name: &str) -> u64 {
    hash_id(name) >> 32 << 32 | hash_id(JobId::generate().as_str()) >> 32
}

/// Returns the ticket with which the engine of this name holds a slot, if it does.
pub(super) fn granted_ticket(gate: &ReloadGate, name: &str) -> Option<u64> {
    gate.tickets
        .iter()
        .copied()
        .find(|ticket| ticket >> 32 == hash_id(name) >> 32)
}

/// Returns why the reload with this ticket has no slot, or `None` if it has one.
pub(super) fn missing_slot(gate: &ReloadGate, ticket: u64) -> Option<String> {
    (!gate.tickets.contains(&ticket)).then(|| match gate.is_stopped {
        true => "waiting, because a failed engine has stopped the rollout".into(),
        false => "waiting for its turn under the pin's --max-reloading".into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn engine_reload_waits_for_its_listed_nodes_or_for_all_if_its_nodes_are_unknown() {
        for (lagging, count, spans, is_on_one_node, waits) in [
            ("b", 1, "", true, false),
            ("b", 1, "", false, true),
            ("b", 0, "", false, false),
            ("b", 0, "b", true, true),
            ("b", 1, "a", false, false),
            ("", 900, "a", false, true),
        ] {
            let mut gate = ReloadGate::default();
            (gate.lagging_nodes, gate.lagging_count) =
                (lagging.split_whitespace().map(Into::into).collect(), count);
            let spans = Vec::from_iter(spans.split_whitespace().map(|node| NodeId(node.into())));
            assert_eq!(
                missing_nodes(&gate, &spans, is_on_one_node).is_some(),
                waits,
                "{gate:?} {spans:?}"
            );
        }
    }
}
