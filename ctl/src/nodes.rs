//! `nodes …`.

mod args;
mod drain;
mod labels;
mod names;

pub(crate) use args::NodesCommand;
pub(crate) use names::{Selection, complete, find, selector_labels, split};

use crate::{
    api::Api,
    error::Failure,
    output::{self, Format, names, note},
};
use args::RemoveArgs;
use futures_util::{StreamExt, TryStreamExt, stream};
use jiff::Timestamp;
use mooncake_api_client::ModelFilter;
use mooncake_proto::{
    api::{DrainProgress, NodeEntry, NodeStatus, ProblemCode, STILL_CHECKING},
    ids::NodeId,
    labels::is_cordoned,
};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Nodes for which a command has a request in flight.
const CONCURRENT_NODES: usize = 16;

pub(crate) async fn run(api: &Api, command: Option<&NodesCommand>, format: Format) -> Result<(), Failure> {
    match command {
        None => list(api, &Selection::default(), None, format).await,
        Some(NodesCommand::List { nodes, status }) => list(api, nodes, status.as_deref(), format).await,
        Some(NodesCommand::Get(nodes)) => {
            let details = for_each(api, nodes, async |node| get(api, node, format).await).await?;
            print_each(format, nodes, &details, |one| output::node_details(one) + "\n");
            Ok(())
        }
        Some(NodesCommand::Drain {
            nodes,
            wait,
            wait_timeout,
        }) => {
            drain::run(
                api,
                nodes,
                wait.then(|| api.max_wait.unwrap_or(*wait_timeout)),
                format,
            )
            .await
        }
        Some(NodesCommand::Undrain(nodes)) => {
            let progress = for_each(api, nodes, async |node| undrain(api, node).await).await?;
            print_each(format, nodes, &progress, output::drain);
            Ok(())
        }
        Some(NodesCommand::Label(command)) => labels::run(api, command, format).await,
        Some(NodesCommand::Remove(args)) => remove_all(api, args, format).await,
    }
}

/// The results of `request` for each selected node, in order.
pub(crate) async fn for_each<T>(
    api: &Api,
    selection: &Selection,
    request: impl AsyncFn(&NodeId) -> Result<T, Failure>,
) -> Result<Vec<T>, Failure> {
    let nodes = selection.resolve(api).await?;
    stream::iter(&nodes)
        .map(|node| request(node))
        .buffered(CONCURRENT_NODES)
        .try_collect()
        .await
}

/// Prints one result for each selected node.
pub(crate) fn print_each<T: serde::Serialize>(
    format: Format,
    selection: &Selection,
    results: &[T],
    text: impl Fn(&T) -> String,
) {
    match results {
        [only] if selection.is_single() => output::print(format, only, text),
        _ => output::print(format, &results, |all| {
            Vec::from_iter(all.iter().map(text)).join("\n")
        }),
    }
}

async fn list(api: &Api, selection: &Selection, status: Option<&str>, format: Format) -> Result<(), Failure> {
    let mut list = api.nodes().await?;
    let (selector, has_any) = (selector_labels(&selection.selector)?, !list.nodes.is_empty());
    let named = find(&list.nodes, &selection.split_names(), &Default::default())?;
    list.nodes.retain(|node| {
        node.matches(status, &selector) && (named.is_empty() || named.contains(&node.node_id))
    });
    let report = match format == Format::Table && list.nodes.iter().any(|node| node.status != NodeStatus::Up)
    {
        true => api.members().await.ok(),
        false => None,
    };
    let cut_off = report.as_ref().map(output::cut_off_nodes).unwrap_or_default();
    output::print(format, &list, |list| match has_any && list.nodes.is_empty() {
        true => "no node matches".into(),
        false => output::node_list(list) + &cut_off,
    });
    Ok(())
}

async fn get(api: &Api, node: &NodeId, format: Format) -> Result<output::NodeDetails, Failure> {
    let filter = ModelFilter {
        node: Some(node.to_string()),
        is_brief: format == Format::Table,
        ..ModelFilter::default()
    };
    Ok(output::NodeDetails {
        node: api.node(node).await?,
        models: api.filtered_models(filter).await?.models,
        jobs: api.unfinished_jobs(Some(node.as_str())).await?,
    })
}

async fn undrain(api: &Api, node: &NodeId) -> Result<DrainProgress, Failure> {
    let progress = api.undrain(node).await?;
    if api.node(node).await.is_ok_and(|view| is_cordoned(&view.labels)) {
        note(format!(
            "warning: {node} is still cordoned. Run `mooncakectl nodes uncordon {node}`"
        ));
    }
    Ok(DrainProgress {
        blocked: None,
        ..progress
    })
}

/// Among several nodes, one that cannot be removed does not hold up the others.
async fn remove_all(api: &Api, args: &RemoveArgs, format: Format) -> Result<(), Failure> {
    let (now, known) = (Timestamp::now(), api.nodes().await?.nodes);
    let deadline = Instant::now() + api.max_wait.unwrap_or(args.wait_timeout);
    let nodes = match args.down_for {
        None => args.nodes.resolve(api).await?,
        Some(time) => {
            let selector = selector_labels(&args.nodes.selector)?;
            let down = known
                .iter()
                .filter(|node| node.matches(None, &selector) && is_down_for(node, time, now));
            down.map(|node| node.node_id.clone()).collect()
        }
    };
    let (mut done, mut refused) = (Vec::new(), Vec::new());
    for node in nodes {
        let existed = known.iter().any(|known| known.node_id == node);
        match remove(api, &node, args.force, existed, deadline).await {
            Ok(status) => done.push(status),
            Err(error) if error.is(ProblemCode::NodeInUse) && !args.nodes.is_single() => {
                error.print();
                refused.push(node);
            }
            Err(error) => return Err(error),
        }
    }
    match done.is_empty() {
        true => output::print(format, &done, |_| "no node was removed".into()),
        false => print_each(format, &args.nodes, &done, removed),
    }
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
