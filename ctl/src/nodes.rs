//! The `nodes` commands.

mod args;
mod drain;
mod labels;
mod names;
mod remove;

pub(crate) use args::NodesCommand;
pub(crate) use names::{Selection, complete, find, selector_labels, split};

use crate::{
    api::Api,
    error::Failure,
    output::{self, Format, note},
};
use futures_util::{StreamExt, TryStreamExt, stream};
use mooncake_api_client::ModelFilter;
use mooncake_proto::{
    api::{DrainProgress, NodeStatus},
    ids::NodeId,
    labels::is_cordoned,
};
use std::time::Duration;

/// How long a drain or a removal waits without `--max-wait`.
const DEFAULT_MAX_WAIT: std::time::Duration = std::time::Duration::from_hours(1);

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The most nodes for which a command has a request in flight.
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
        Some(NodesCommand::Drain { nodes, watch }) => {
            drain::run(
                api,
                nodes,
                watch.then(|| api.max_wait.unwrap_or(DEFAULT_MAX_WAIT)),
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
        Some(NodesCommand::Remove(args)) => remove::run(api, args, format).await,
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
