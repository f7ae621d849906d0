//! The options that say which nodes a job has. The masters choose among those that a selector matches.

use super::DistributeArgs;
use crate::{api::Api, error::Failure, nodes::selector_labels};
use mooncake_proto::{
    api::{ChosenBy, Labels, ManifestJob},
    ids::NodeId,
};

/// The labels that targets must have, or `None` if the targets are listed explicitly.
pub(crate) fn selector(args: &DistributeArgs) -> Result<Option<Labels>, Failure> {
    let labels = selector_labels(&args.selector)?;
    Ok((args.all || args.count.is_some() || !labels.is_empty()).then_some(labels))
}

pub(crate) fn missing() -> Failure {
    Failure::usage("no target nodes. Pass --all, --to NODE,..., --selector KEY=VALUE or --count N")
}

/// Sets the nodes of a job that has a manifest. The nodes that a request file names are kept unless an option replaces
/// them.
pub(super) fn set(args: &DistributeArgs, request: &mut ManifestJob) -> Result<(), Failure> {
    let selector = selector(args)?;
    if selector.is_some() || !args.to.is_empty() {
        request.target_nodes = selector
            .is_none()
            .then(|| args.to.iter().map(NodeId::to_string).collect());
        // Drop the file's replica count, because it referred to the targets that are being replaced.
        (request.selector, request.count, request.replica_policy) = (selector, args.count, None);
    }
    request.seed_node_id = args
        .seed
        .as_ref()
        .map(NodeId::to_string)
        .or(request.seed_node_id.take());
    match request.target_nodes.as_deref() {
        Some([first, ..]) if request.seed_node_id.is_none() => {
            request.seed_node_id = Some(first.clone());
            request.chosen_by = Some(ChosenBy {
                any_seed: true,
                ..ChosenBy::default()
            });
        }
        Some([]) | None if request.selector.is_none() && request.count.is_none() => return Err(missing()),
        _ => {}
    }
    Ok(())
}

/// Finds a typo in a node or a label before the files are hashed, which can take hours.
pub(super) async fn check_spelling(api: &Api, request: &ManifestJob) -> Result<(), Failure> {
    let named = Vec::from_iter(
        request
            .target_nodes
            .iter()
            .flatten()
            .chain(&request.seed_node_id)
            .cloned(),
    );
    let known = api.nodes().await?.nodes;
    crate::nodes::find(&known, &named, &request.selector.clone().unwrap_or_default()).map(drop)
}
