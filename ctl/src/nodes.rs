//! `nodes …`.

mod args;

pub(crate) use args::NodesCommand;

use crate::{
    api::Api,
    error::Failure,
    output::{self, Format, names, note},
};
use jiff::Timestamp;
use mooncake_proto::{
    api::{DrainProgress, NodeEntry, NodeStatus, PinList, ProblemCode, STILL_CHECKING},
    ids::NodeId,
    labels::is_cordoned,
    text::escape,
};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) async fn run(api: &Api, command: Option<&NodesCommand>, format: Format) -> Result<(), Failure> {
    match command {
        None | Some(NodesCommand::List) => {
            let mut list = api.nodes().await?;
            // Only the choice of nodes uses this figure.
            list.nodes.iter_mut().for_each(|node| node.queued_bytes = None);
            let report = match format == Format::Table
                && list.nodes.iter().any(|node| node.status != NodeStatus::Up)
            {
                true => api.members().await.ok(),
                false => None,
            };
            let cut_off = report.as_ref().map(output::cut_off_nodes).unwrap_or_default();
            output::print(format, &list, |list| output::node_list(list) + &cut_off);
        }
        Some(NodesCommand::Get { node }) => {
            let details = output::NodeDetails {
                node: api.node(node).await?,
                models: api.models_on(node).await?.models,
                jobs: api.unfinished_jobs(Some(node.as_str())).await?,
            };
            output::print(format, &details, output::node_details);
        }
        Some(NodesCommand::Drain {
            node,
            wait,
            wait_timeout,
        }) => {
            let mut progress = api.drain(node).await?;
            if *wait {
                progress = wait_for_drain(api, progress, api.max_wait.unwrap_or(*wait_timeout)).await?;
            }
            output::print(format, &progress, output::drain);
            if progress.only_copies.is_empty() {
                warn_of_short_pins(api, node).await;
            }
            if !is_working(&progress) && !progress.only_copies.is_empty() {
                let first = progress.blocked.iter().flatten().next();
                let why = first
                    .map(|b| format!(" ({}: {})", b.model_ref, b.reason))
                    .unwrap_or_default();
                return Err(Failure::Job(format!(
                    "cannot replicate the only copies on {node}, or move its pins{}. Check that it is up and that another node in \
                     service has space and accepts them, or delete those models",
                    escape(&why)
                )));
            }
        }
        Some(NodesCommand::Undrain { node }) => {
            let progress = DrainProgress {
                blocked: None,
                ..api.undrain(node).await?
            };
            output::print(format, &progress, output::drain);
            if api.node(node).await.is_ok_and(|view| is_cordoned(&view.labels)) {
                note(format!(
                    "warning: {node} is still cordoned. Run `mooncakectl nodes uncordon {node}`"
                ));
            }
        }
        Some(NodesCommand::Label(command)) => crate::labels::run(api, command, format).await?,
        Some(NodesCommand::Remove(args)) => {
            let timeout = api.max_wait.unwrap_or(args.wait_timeout);
            match &args.node {
                Some(node) => remove_one(api, node, args.force, timeout, format).await?,
                None => {
                    remove_down(
                        api,
                        args.down_for.unwrap_or_default(),
                        args.force,
                        timeout,
                        format,
                    )
                    .await?
                }
            }
        }
    }
    Ok(())
}

/// A drain does not wait for a replacement that does not exist, because then no pool could shrink. This is advisory.
async fn warn_of_short_pins(api: &Api, node: &NodeId) {
    let (Ok(PinList { pins }), Ok(view)) = (api.pins().await, api.node(node).await) else {
        return;
    };
    for pin in pins
        .iter()
        .map(|details| &details.pin)
        .filter(|pin| pin.unavailable_nodes > 0)
    {
        let settings = &pin.settings;
        let matches = settings
            .selector
            .iter()
            .flatten()
            .all(|(key, value)| view.labels.get(key) == Some(value))
            && settings
                .target_nodes
                .as_ref()
                .is_none_or(|nodes| nodes.contains(&node.0));
        if matches && pin.nodes < settings.count.unwrap_or(1).into() {
            note(format!(
                "warning: pin {} has {} nodes in service, which is too few, and no other node can take over",
                escape(&pin.name),
                pin.nodes
            ));
        }
    }
}

/// Whether a job runs, or the leader is checking a copy.
fn is_working(status: &DrainProgress) -> bool {
    !status.jobs.is_empty()
        || status
            .blocked
            .as_ref()
            .is_some_and(|blocked| blocked.len() < status.only_copies.len())
}

async fn wait_for_drain(
    api: &Api,
    mut progress: DrainProgress,
    timeout: Duration,
) -> Result<DrainProgress, Failure> {
    let start = Instant::now();
    let mut shown = Vec::new();
    while is_working(&progress) {
        if progress.jobs != shown && !progress.jobs.is_empty() {
            note(format!("waiting for jobs {}", names(&progress.jobs)));
            shown.clone_from(&progress.jobs);
        }
        if start.elapsed() >= timeout {
            return Err(Failure::Job(format!(
                "the node is still draining after {timeout:?}. Rerun the command to keep waiting"
            )));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        progress = api.drain(&progress.node_id).await?;
    }
    Ok(progress)
}

async fn remove_one(
    api: &Api,
    node: &NodeId,
    force: bool,
    timeout: Duration,
    format: Format,
) -> Result<(), Failure> {
    let existed = api.nodes().await?.nodes.iter().any(|n| n.node_id == *node);
    let status = remove(api, node, force, existed, Instant::now() + timeout).await?;
    output::print(format, &status, removed);
    Ok(())
}

/// A node that cannot be removed does not hold up the others.
async fn remove_down(
    api: &Api,
    down_for: Duration,
    force: bool,
    timeout: Duration,
    format: Format,
) -> Result<(), Failure> {
    let (now, deadline) = (Timestamp::now(), Instant::now() + timeout);
    let (mut done, mut refused) = (Vec::new(), Vec::new());
    for node in api
        .nodes()
        .await?
        .nodes
        .iter()
        .filter(|node| is_down_for(node, down_for, now))
    {
        match remove(api, &node.node_id, force, true, deadline).await {
            Ok(status) => done.push(status),
            Err(error) if error.is(ProblemCode::NodeInUse) => {
                error.print();
                refused.push(node.node_id.clone());
            }
            Err(error) => return Err(error),
        }
    }
    output::print(format, &done, |done| match done.is_empty() {
        true => "no node was removed".into(),
        false => Vec::from_iter(done.iter().map(removed)).join("\n"),
    });
    match refused.is_empty() {
        true => Ok(()),
        false => Err(Failure::Usage(format!("not removed: {}", names(refused)))),
    }
}

fn is_down_for(node: &NodeEntry, time: Duration, now: Timestamp) -> bool {
    let since = node.since.parse::<Timestamp>();
    let elapsed = since.map(|since| Duration::try_from(now.duration_since(since)).unwrap_or_default());
    node.status == NodeStatus::Down && elapsed.is_ok_and(|elapsed| elapsed >= time)
}

async fn remove(
    api: &Api,
    node: &NodeId,
    force: bool,
    existed: bool,
    deadline: Instant,
) -> Result<DrainProgress, Failure> {
    let mut noted = false;
    loop {
        match api.remove_node(node, force, false).await {
            // An attempt whose response was lost has removed it.
            Err(e) if existed && e.is(ProblemCode::NodeNotFound) => {
                return Ok(DrainProgress {
                    node_id: node.clone(),
                    draining: false,
                    jobs: Vec::new(),
                    only_copies: Vec::new(),
                    blocked: None,
                });
            }
            Err(error) if error.has_fault(STILL_CHECKING) && Instant::now() < deadline => {
                if !std::mem::replace(&mut noted, true) {
                    note(format!(
                        "waiting for other nodes to check the models that {node} had"
                    ));
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            other => return Ok(other?),
        }
    }
}

fn removed(status: &DrainProgress) -> String {
    let node = names([&status.node_id]);
    match &*status.only_copies {
        [] => format!("removed {node}"),
        lost => format!("removed {node}, which had the only copy of {}", names(lost)),
    }
}
