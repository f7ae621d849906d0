//! Says why each copy of a model exists, and what keeps it from eviction.

use super::job_on;
use mooncake_proto::{
    api::{CopyDetails, Hold, HoldKind, JobKind, NodeStatus},
    ids::{ModelRef, NodeId},
    pb::session::LocalHold,
};
use mooncake_state::{Pin, Provenance, Purpose, State};
use std::collections::BTreeMap;

/// Returns one entry per placement of the model. `local` has each node's own reasons for keeping its copy. A copy on
/// one of the `outbound_only` nodes cannot serve as a keeper.
pub(crate) fn copies(
    state: &State,
    model: &ModelRef,
    local: &BTreeMap<NodeId, Vec<LocalHold>>,
    outbound_only: &[NodeId],
) -> Vec<CopyDetails> {
    let nodes = state
        .model_version(model)
        .into_iter()
        .flat_map(|a| a.placements.keys());
    let (pins, causes) = (Vec::from_iter(state.pins_of(model)), causes(state, model));
    let copy = |node: &NodeId| {
        let (mut reasons, mut holds) = (Vec::new(), Vec::new());
        for (name, pin) in pins.iter().filter(|(name, pin)| state.keeps_on(name, pin, node)) {
            reasons.push(format!("{} version of pin {name}", role(pin, model)));
            holds.push(Hold::new(HoldKind::Pin, format!("pin {name}")));
        }
        let job = job_on(state, model, node);
        if reasons.is_empty() && job.is_none() && !state.is_staged(model, node) {
            reasons.push("not staged: the copy is damaged or gone, or its transfer failed".into());
        } else if reasons.is_empty() {
            reasons.push(
                causes
                    .get(node)
                    .cloned()
                    .unwrap_or_else(|| origin(state, model, &pins)),
            );
        }
        holds.extend(job.map(|id| Hold::new(HoldKind::Job, format!("job {id}"))));
        let is_last = state.is_staged(model, node)
            && state
                .other_copies(model, node)
                .all(|other| outbound_only.contains(other));
        let status = state.node(node).map_or(NodeStatus::Down, |node| node.status);
        if status == NodeStatus::Down {
            holds.push(Hold::new(HoldKind::NodeDown, "the node is down"));
        } else if is_last && !state.is_expendable(model) {
            holds.push(Hold::new(HoldKind::LastCopy, "last copy"));
        }
        holds.extend(
            local
                .get(node)
                .into_iter()
                .flatten()
                .filter_map(|hold| match hold {
                    LocalHold::InUse => Some(Hold::new(HoldKind::InUse, "in use")),
                    LocalHold::Linked if !reasons[0].starts_with("current") => {
                        Some(Hold::new(HoldKind::Link, "a pin's link"))
                    }
                    LocalHold::EvictionDisabled => {
                        Some(Hold::new(HoldKind::EvictionDisabled, "the node has no --evict"))
                    }
                    LocalHold::Linked | LocalHold::Unspecified => None,
                }),
        );
        CopyDetails {
            node_id: node.clone(),
            node_status: status,
            reason: reasons.join(", "),
            kept_by: holds,
        }
    };
    nodes.map(copy).collect()
}

fn role(pin: &Pin, model: &ModelRef) -> &'static str {
    if pin.current.content.model == *model {
        "current"
    } else if pin.rollback_versions().any(|old| old.content.model == *model) {
        "previous"
    } else {
        "pending"
    }
}

/// For each node, the latest retained job that brought the model there for a caller or a drain.
fn causes<'a>(state: &'a State, model: &ModelRef) -> BTreeMap<&'a NodeId, String> {
    let mut causes = BTreeMap::new();
    for (id, job) in state.jobs_of(model).rev() {
        let purpose = state.job_intent(id).map(|intent| intent.purpose);
        let only_checks = state
            .job_options(id)
            .is_some_and(|options| options.existing_copies);
        // If no caller's job asked for the model, this one is a pull or the retry of a pin's job.
        let is_retry = purpose != Some(Purpose::Drain) && state.provenance(model).is_some();
        if only_checks || is_retry || state.job_kind(id) == JobKind::Pin {
            continue;
        }
        for (at, node) in job.nodes().enumerate() {
            let cause = match (purpose == Some(Purpose::Drain), job.is_requested(at)) {
                (true, true) if job.seed != *node => format!("moved from a draining node by job {id}"),
                (true, _) => continue,
                (false, true) => format!("requested by job {id}"),
                (false, false) if purpose == Some(Purpose::Repair) => continue,
                (false, false) => format!("downloaded as the seed of job {id}"),
            };
            causes.entry(node).or_insert(cause);
        }
    }
    causes
}

fn origin(state: &State, model: &ModelRef, pins: &[(&String, &Pin)]) -> String {
    match (pins.first(), state.provenance(model)) {
        (Some((name, _)), _) => format!("pin {name} has this version, but does not select the node"),
        (_, Some(Provenance::Superseded(pin))) if state.is_pushed(model) && !state.keeps_last_copy(pin) => {
            format!("pushed for pin {pin}, which does not keep it")
        }
        (_, Some(Provenance::Superseded(pin))) if state.keeps_last_copy(pin) => {
            format!("old version of pin {pin}, which has --keep-last-copy")
        }
        (_, Some(Provenance::Superseded(pin))) if state.pin(pin).is_none() => {
            format!("old version of pin {pin}, which was deleted")
        }
        (_, Some(Provenance::Superseded(pin))) => format!("old version of pin {pin}, beyond --keep"),
        (_, Some(Provenance::Adopted(node))) => {
            format!("unknown to the masters until node {node} reported the model")
        }
        (_, Some(Provenance::Pulled)) => "pulled through a hub endpoint; a cache".into(),
        (_, Some(_)) => "left by a deleted pin".into(),
        (_, None) => "left by an earlier job or pin".into(),
    }
}
