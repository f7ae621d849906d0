//! Chooses the nodes of a job that has a manifest. For a source job the master does this.

use super::DistributeArgs;
use crate::{api::Api, error::Failure, output::note};
use mooncake_proto::{
    api::{ManifestJob, ModelSpec, NodeEntry, NodeStatus, PlacementState, ProblemCode},
    ids::{JobId, NodeId},
    labels::{is_cordoned, spread},
};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

type Labels = BTreeMap<String, String>;

/// The labels that targets must have, or `None` if the targets are listed explicitly.
pub(crate) fn selector(args: &DistributeArgs) -> Result<Option<Labels>, Failure> {
    let labels = labels(&args.selector)?;
    Ok((args.all || args.count.is_some() || !labels.is_empty()).then_some(labels))
}

pub(crate) fn labels(pairs: &[(String, String)]) -> Result<Labels, Failure> {
    let mut labels = Labels::new();
    for (key, value) in pairs {
        if labels
            .insert(key.clone(), value.clone())
            .is_some_and(|other| other != *value)
        {
            return Err(Failure::usage(format!(
                "--selector has two values for {key:?}, but a node must match all labels. Create one job or pin per value"
            )));
        }
    }
    Ok(labels)
}

pub(crate) fn missing() -> Failure {
    Failure::usage("no target nodes. Pass --all, --to NODE,..., --selector KEY=VALUE or --count N")
}

/// Refuses the named nodes that a master would refuse, so that a dry run fails before it hashes the files.
pub(crate) async fn check_named(
    api: &Api,
    args: &DistributeArgs,
    request: &ManifestJob,
) -> Result<(), Failure> {
    let mut targets: Vec<_> = args.to.iter().map(NodeId::as_str).collect();
    if targets.is_empty() && selector(args)?.is_none() {
        targets.extend(request.target_nodes.iter().flatten().map(String::as_str));
    }
    let seed = args
        .seed
        .as_ref()
        .map(NodeId::as_str)
        .or(request.seed_node_id.as_deref());
    let known = api.nodes().await?.nodes;
    for id in targets.iter().chain(&seed) {
        let why = match known.iter().find(|node| node.node_id.as_str() == *id) {
            None => "not registered",
            Some(node) if node.draining && targets.contains(id) => "draining",
            Some(_) => continue,
        };
        return Err(Failure::usage(format!(
            "node {id} is {why}. See `mooncakectl nodes`"
        )));
    }
    Ok(())
}

pub(crate) enum Targets {
    /// Those in the request file.
    Unchanged,
    Fixed {
        nodes: Vec<NodeId>,
        seed: Option<NodeId>,
    },
    /// `--count` chooses among them once the model's name is known.
    Candidates(Vec<NodeEntry>),
}

impl Targets {
    pub(crate) async fn find(
        api: &Api,
        args: &DistributeArgs,
        request: &ManifestJob,
        id: Option<&JobId>,
    ) -> Result<Self, Failure> {
        let Some(labels) = selector(args)? else {
            return match request.target_nodes.as_deref() {
                _ if !args.to.is_empty() => Ok(Self::Fixed {
                    nodes: args.to.clone(),
                    seed: None,
                }),
                Some([_, ..]) => Ok(Self::Unchanged),
                _ => Err(missing()),
            };
        };
        // A rerun must send the same request, whichever nodes are up now.
        if let Some(id) = id {
            match api.job(id).await {
                Ok(job) => {
                    note(format!(
                        "job {id} exists; using its {} nodes",
                        job.target_nodes.len()
                    ));
                    return Ok(Self::Fixed {
                        nodes: job.target_nodes,
                        seed: Some(job.seed_node_id),
                    });
                }
                Err(e) if e.is(ProblemCode::JobNotFound) => {}
                Err(e) => return Err(e.into()),
            }
        }
        candidates(api, &labels, args.count).await.map(Self::Candidates)
    }

    /// Sets the request's targets and seed.
    pub(crate) async fn apply(
        self,
        api: &Api,
        args: &DistributeArgs,
        request: &mut ManifestJob,
    ) -> Result<(), Failure> {
        let (nodes, seed) = match self {
            Self::Unchanged => (None, None),
            Self::Fixed { nodes, seed } => (Some(nodes), seed),
            Self::Candidates(mut nodes) => {
                if let (Some(count), Some(model)) = (args.count, &request.model) {
                    let holders = holders(api, model).await?;
                    let size_bytes = request
                        .manifest
                        .as_ref()
                        .and_then(|manifest| manifest.total_size_bytes);
                    let tier = |n: &NodeEntry| {
                        (
                            holders.contains(&n.node_id),
                            args.seed.as_ref() == Some(&n.node_id),
                            Some(n.free_bytes) >= size_bytes,
                        )
                    };
                    nodes.sort_by_key(|n| Reverse((tier(n), n.free_bytes)));
                    let ranked = nodes.iter().map(|n| (tier(n), &n.labels, n.clone()));
                    nodes = spread(ranked.collect(), count as usize);
                }
                (Some(nodes.into_iter().map(|n| n.node_id).collect()), None)
            }
        };
        if let Some(nodes) = nodes {
            request.target_nodes = Some(nodes.iter().map(NodeId::to_string).collect());
            // It counted the targets that were replaced.
            request.replica_policy = None;
        }
        let first = request.target_nodes.iter().flatten().next().cloned();
        let seed = args.seed.clone().or(seed).map(|seed| seed.0);
        request.seed_node_id = seed.or(request.seed_node_id.take()).or(first);
        Ok(())
    }
}

/// The matching nodes in service. Their `free_bytes` exclude what queued transfers will take, as in the master's own ranking.
async fn candidates(api: &Api, labels: &Labels, count: Option<u32>) -> Result<Vec<NodeEntry>, Failure> {
    let mut nodes = api.nodes().await?.nodes;
    for node in &mut nodes {
        node.free_bytes = node.free_bytes.saturating_sub(node.queued_bytes.unwrap_or(0));
    }
    let total = nodes.len();
    let known = mooncake_proto::labels::advice(labels, nodes.iter().map(|node| &node.labels));
    nodes.retain(|n| labels.iter().all(|(key, value)| n.labels.get(key) == Some(value)));
    let matching = nodes.len();
    nodes.retain(|n| n.status == NodeStatus::Up && !n.draining && !is_cordoned(&n.labels));
    let (available, needed) = (nodes.len(), count.unwrap_or(1) as usize);
    if available < needed {
        return Err(Failure::usage(format!(
            "too few nodes: {matching} of {total} match, {available} of those are up and not draining or cordoned, {needed} needed. See `mooncakectl nodes`{known}"
        )));
    }
    if available < matching && count.is_none() {
        note(format!(
            "{} of {matching} nodes are not up or are draining or cordoned; skipping them",
            matching - available
        ));
    }
    Ok(nodes)
}

/// The nodes that have the model or are receiving it.
async fn holders(api: &Api, model: &ModelSpec) -> Result<BTreeSet<NodeId>, Failure> {
    let wanted = [&model.model_id, &model.revision, &model.format, &model.provider].map(Option::as_deref);
    let versions = api.models(wanted[0]).await?.models.into_iter();
    Ok(versions
        .filter(|v| v.model_ref.components().map(|(_, value)| Some(value)) == wanted)
        .flat_map(|v| v.placements)
        .filter(|p| p.state != PlacementState::Failed)
        .map(|p| p.node_id)
        .collect())
}
