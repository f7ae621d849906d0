//! The `nodes drain` command.

use super::{POLL_INTERVAL, Selection, print_each};
use crate::{
    api::Api,
    error::Failure,
    output::{self, Format, names, note},
};
use mooncake_proto::{
    api::{DrainNodes, DrainProgress, NodeList, PinList},
    ids::NodeId,
    labels::matches,
    text::escape,
};
use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

/// Drains the selected nodes. With `wait`, it waits at most that long for the drain to end.
pub(super) async fn run(
    api: &Api,
    selection: &Selection,
    wait: Option<Duration>,
    format: Format,
) -> Result<(), Failure> {
    let (nodes, start, mut shown) = (selection.resolve(api).await?, Instant::now(), BTreeSet::new());
    let mut progress = poll(api, &nodes).await?;
    while let Some(timeout) = wait.filter(|_| progress.iter().any(is_working)) {
        let jobs = BTreeSet::from_iter(progress.iter().flat_map(|one| one.jobs.clone()));
        if jobs != shown && !jobs.is_empty() {
            note(format!("waiting for jobs {}", names(&jobs)));
            shown = jobs;
        }
        if start.elapsed() >= timeout {
            let working = progress
                .iter()
                .filter(|one| is_working(one))
                .map(|one| &one.node_id);
            return Err(Failure::Job(format!(
                "still draining after {timeout:?}: {}. Rerun the command to keep waiting",
                names(working)
            )));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        progress = poll(api, &nodes).await?;
    }
    print_each(format, selection, &progress, output::drain);
    let emptied = Vec::from_iter(
        progress
            .iter()
            .filter(|one| one.only_copies.is_empty())
            .map(|one| &one.node_id),
    );
    if !emptied.is_empty() {
        warn_of_short_pins(api, &emptied).await;
    }
    let stuck = Vec::from_iter(
        progress
            .iter()
            .filter(|one| !is_working(one) && !one.only_copies.is_empty()),
    );
    if stuck.is_empty() {
        return Ok(());
    }
    let first = stuck.iter().flat_map(|one| &one.blocked).flatten().next();
    let why = first.map_or_default(|blocked| format!(" ({}: {})", blocked.model_ref, blocked.reason));
    Err(Failure::Job(format!(
        "cannot replicate the only copies on {}, or move its pins{}. Check that it is up and that another node in \
         service has space and accepts them, or delete those models",
        names(stuck.iter().map(|one| &one.node_id)),
        escape(&why)
    )))
}

async fn poll(api: &Api, nodes: &[NodeId]) -> Result<Vec<DrainProgress>, Failure> {
    if let [node] = nodes {
        return Ok(vec![api.drain(node).await?]);
    }
    let request = DrainNodes {
        nodes: nodes.iter().map(NodeId::to_string).collect(),
        ..DrainNodes::default()
    };
    Ok(api.drain_nodes(&request).await?.nodes)
}

/// Whether a job runs, or the leader is checking a copy.
fn is_working(status: &DrainProgress) -> bool {
    !status.jobs.is_empty()
        || status
            .blocked
            .as_ref()
            .is_some_and(|blocked| blocked.len() < status.only_copies.len())
}

/// Warns of pins that the drain leaves with too few nodes. A drain does not wait for a replacement that does not exist,
/// because then no pool could shrink.
async fn warn_of_short_pins(api: &Api, drained: &[&NodeId]) {
    let (Ok(PinList { pins }), Ok(NodeList { mut nodes })) = (api.pins().await, api.nodes().await) else {
        return;
    };
    nodes.retain(|node| drained.contains(&&node.node_id));
    for pin in pins
        .iter()
        .map(|details| &details.pin)
        .filter(|pin| pin.unavailable_nodes > 0)
    {
        let settings = &pin.settings;
        let has_lost_one = nodes.iter().any(|node| {
            settings
                .selector
                .as_ref()
                .is_none_or(|selector| matches(selector, &node.labels))
                && settings
                    .target_nodes
                    .as_ref()
                    .is_none_or(|named| named.contains(&node.node_id.0))
        });
        if has_lost_one && pin.nodes < settings.count.unwrap_or(1).into() {
            note(format!(
                "warning: pin {} has {} nodes in service, which is too few, and no other node can take over",
                escape(&pin.name),
                pin.nodes
            ));
        }
    }
}
