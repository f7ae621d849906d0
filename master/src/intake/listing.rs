//! Asks a node to list a source.
//!
//! Being allowed to read a source does not mean that a node has the credentials or the route. So nodes are tried
//! until one succeeds, and that one becomes the seed.

use super::{name, nodes::ranked};
use crate::{
    context::MasterContext,
    leader::{CallError, MAX_SEED_CANDIDATES},
    placement::Download,
    problem::ApiError,
    work::at_most,
};
use futures_util::{StreamExt, stream::FuturesUnordered};
use mooncake_proto::{
    api::{ListSource, ManifestSpec, NodeStatus, ProblemCode, SourceListing},
    failure::Code,
    ids::{ModelRef, NodeId},
    pb::session::request::Body,
};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{sleep, timeout},
};

/// Limit for finding a node and listing the source while an engine waits.
pub(super) const PULL_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause before nodes that are reconnecting to this leader are asked again.
const RECONNECT_PAUSE: Duration = Duration::from_millis(100);
/// While no node responds, the number of nodes that are asked doubles at this interval, up to the limit.
const HEDGE_INTERVAL: Duration = Duration::from_secs(3);
const MAX_HEDGES: usize = 8;
/// The most nodes that try to list one source. A mistyped name fails on each of them, and hubs limit request rates.
const MAX_LISTERS: usize = 256;
/// The seconds after which a caller should retry a transient failure, unless the source has named a time.
const RETRY_AFTER_S: u64 = 10;

/// Which nodes should list the source.
#[derive(Clone)]
pub(crate) struct Seeding<'a> {
    /// If set, the only node that may list it.
    pub named: Option<NodeId>,
    /// A node that is known to have read this source, or a related one.
    pub preferred: Option<NodeId>,
    pub targets: &'a [NodeId],
}

impl Seeding<'_> {
    /// Whether a target has trusted keys.
    pub(super) fn wants_signature(&self, ctx: &MasterContext) -> bool {
        match self.targets {
            // The pin's pool is scaled to zero, so assume that its nodes will be like the registered ones.
            [] => ctx
                .sessions
                .requires_signatures(ctx.consensus.state().nodes().map(|(id, _)| id)),
            targets => ctx.sessions.requires_signatures(targets),
        }
    }
}

/// Why there is no listing.
pub(crate) enum ListError {
    Node(NodeId, CallError),
    Other(ApiError),
}

impl From<ApiError> for ListError {
    fn from(error: ApiError) -> Self {
        Self::Other(error)
    }
}

impl From<ListError> for ApiError {
    fn from(error: ListError) -> Self {
        match error {
            ListError::Node(node, error) => {
                let refusal = match &error {
                    CallError::Failed { refusal, .. } => refusal.clone(),
                    CallError::Disconnected => None,
                };
                let will_pass = error.is(Code::SourceRateLimited) || error.is(Code::SourceUnavailable);
                let asked_s = refusal.as_ref().and_then(|refusal| refusal.retry_after_s);
                ApiError {
                    cause: error.cause().cloned().map(Box::new),
                    retry_after_s: will_pass.then(|| asked_s.unwrap_or(RETRY_AFTER_S)),
                    refusal,
                    ..unavailable(format!("node {node}: {error}"))
                }
            }
            ListError::Other(error) => error,
        }
    }
}

/// Whether a new listing for a pull has to wait for others.
pub(super) fn is_busy(ctx: &MasterContext) -> bool {
    ctx.slots.pull_listings.available_permits() == 0
}

/// The listing; the node that made it, followed by spare seeds; and a permit that accounts for the listing's memory.
pub(crate) type Listed = (SourceListing, Vec<NodeId>, Arc<OwnedSemaphorePermit>);

/// Takes one of `slots` for the listing, and gives up after `limit`.
pub(super) async fn list(
    ctx: &MasterContext,
    request: &ListSource,
    seeding: &Seeding<'_>,
    slots: &Arc<Semaphore>,
    limit: Duration,
) -> Result<Listed, ListError> {
    let listed = timeout(limit, async {
        let permit = slots.clone().acquire_owned().await.expect("never closed");
        let mut request = request.clone();
        request.wants_signature = seeding.wants_signature(ctx);
        request.allows_new_formats = true;
        let (json, seeds) = ask_until_settled(ctx, &request, seeding).await?;
        Ok::<_, ListError>((json, seeds, Arc::new(permit)))
    });
    let (json, seeds, permit) = listed.await.map_err(|_| {
        unavailable(format!(
            "no listing arrived within {} s. Check that the nodes can reach the source, or send a manifest",
            limit.as_secs()
        ))
    })??;
    let listing = at_most(ctx.slots.large_parses.clone(), "listing parser", move || {
        serde_json::from_slice(&json)
    })
    .await?;
    let listing: SourceListing =
        listing.map_err(|_| unavailable(format!("node {} sent an unreadable listing", seeds[0])))?;
    name::check_revision(&listing, &request.request)?;
    Ok((listing, seeds, permit))
}

async fn ask_until_settled(
    ctx: &MasterContext,
    request: &ListSource,
    seeding: &Seeding<'_>,
) -> Result<(Vec<u8>, Vec<NodeId>), ListError> {
    let may_list = |node: &NodeId| seeding.named.as_ref().is_none_or(|named| named == node);
    loop {
        if !ctx.consensus.leadership().borrow().is_serving {
            return Err(ApiError::not_leader().into());
        }
        let first = seeding.named.clone().or(seeding.preferred.clone());
        let download = Download {
            targets: seeding.targets,
            preferred: first.as_slice(),
            ..Download::default()
        };
        let candidates = ranked(ctx, |ranking| ranking.seeds(&download));
        // Keep the two kinds of error apart: that of a node with access is more useful than those of nodes without.
        let (mut errors, mut without_access) = (Vec::new(), Vec::new());
        let mut rest = &candidates.nodes[..];
        while !rest.is_empty() && is_worth_more_nodes(&errors) {
            let (mut seeds, denied) = ctx.sessions.with_access(rest, &request.request.source).await;
            let listers: Vec<_> = seeds.iter().filter(|node| may_list(node)).cloned().collect();
            without_access.extend(denied.into_iter().filter(|(node, _)| may_list(node)));
            if let Some((lister, json)) = ask(ctx, request, &listers, seeding.targets, &mut errors).await {
                seeds.retain(|node| *node != lister && errors.iter().all(|(failed, _)| failed != node));
                seeds.insert(0, lister);
                return Ok((json, candidates.arrange(seeds)));
            }
            let last = rest.iter().position(|node| Some(node) == listers.last());
            let may_be_more = listers.len() == MAX_SEED_CANDIDATES;
            rest = last.filter(|_| may_be_more).map_or(&[], |at| &rest[at + 1..]);
        }
        if errors.is_empty() {
            if without_access
                .iter()
                .all(|(_, error)| *error != CallError::Disconnected)
                && let Some(node) = draining_seed(ctx, &request.request.source, may_list).await
            {
                let why = format!(
                    "no node in service may read it. Node {node} may, but is draining or cordoned. Undrain or uncordon it, or allow the source on another node"
                );
                return Err(unavailable(why).into());
            }
            errors = without_access;
        }
        // Give up only if no node was disconnected. Otherwise try again: such a node either reconnects or stops being a
        // candidate.
        if errors.iter().all(|(_, error)| *error != CallError::Disconnected) {
            // The error of a node that got as far as the signature is more useful than that of one without credentials.
            errors.sort_by_key(|(_, error)| error.is(Code::SignatureRefused));
            return Err(match errors.pop() {
                Some((node, error)) => ListError::Node(node, error),
                None => unavailable("no node that could be the seed is in service".into()).into(),
            });
        }
        sleep(RECONNECT_PAUSE).await;
    }
}

/// A draining or cordoned node that may read the source.
async fn draining_seed(
    ctx: &MasterContext,
    source: &str,
    may_list: impl Fn(&NodeId) -> bool,
) -> Option<NodeId> {
    let state = ctx.consensus.state().state;
    let nodes = state.nodes().filter(|(id, node)| {
        node.status == NodeStatus::Up && (state.is_draining(id) || state.is_cordoned(id)) && may_list(id)
    });
    let nodes = Vec::from_iter(nodes.map(|(id, _)| id.clone()));
    ctx.sessions
        .with_access(&nodes, source)
        .await
        .0
        .into_iter()
        .next()
}

/// Whether more nodes should be asked after these errors. If many nodes cannot reach the source, it is probably down,
/// and each takes seconds to find that out. A rate limit only lasts longer if every node tries. A refused signature
/// will recur, because nodes mostly have the same trusted keys.
fn is_worth_more_nodes(errors: &[(NodeId, CallError)]) -> bool {
    let count = |codes: &[Code]| {
        errors
            .iter()
            .filter(|(_, error)| codes.iter().any(|code| error.is(*code)))
            .count()
    };
    errors.len() < MAX_LISTERS
        && count(&[
            Code::SourceUnavailable,
            Code::SourceRateLimited,
            Code::SignatureRefused,
        ]) < MAX_SEED_CANDIDATES / 2
        && !errors.iter().any(is_final)
}

/// Whether `node` may list after these errors. Once a target has refused the signature, only other targets may.
fn may_follow(errors: &[(NodeId, CallError)], node: &NodeId, targets: &[NodeId]) -> bool {
    let is_verdict =
        |error: &(NodeId, CallError)| error.1.is(Code::SignatureRefused) && targets.contains(&error.0);
    targets.contains(node) || !errors.iter().any(is_verdict)
}

/// Whether every other node would fail in the same way.
fn is_final((_, error): &(NodeId, CallError)) -> bool {
    error.is(Code::SourceInvalid) || error.is(Code::LimitExceeded)
}

/// The first listing that one of the nodes delivers.
async fn ask(
    ctx: &MasterContext,
    request: &ListSource,
    nodes: &[NodeId],
    targets: &[NodeId],
    errors: &mut Vec<(NodeId, CallError)>,
) -> Option<(NodeId, Vec<u8>)> {
    let body = Body::List(serde_json::json!(request).to_string().into());
    let call = |node: NodeId| {
        let body = body.clone();
        async move { (ctx.sessions.call(&node, body).await, node) }
    };
    let (mut waiting, mut calls, mut width) = (nodes.iter(), FuturesUnordered::new(), 1);
    loop {
        while calls.len() < width
            && let Some(node) = waiting.find(|node| may_follow(errors, node, targets))
        {
            calls.push(call(node.clone()));
        }
        if let Ok(response) = timeout(HEDGE_INTERVAL, calls.next()).await {
            match response? {
                (Ok(json), node) if may_follow(errors, &node, targets) => return Some((node, json)),
                (Ok(_), _) => {}
                (Err(error), node) => {
                    errors.push((node, error));
                    if errors.last().is_some_and(is_final) {
                        return None;
                    }
                }
            }
            // One failure is probably an exception, so do not ask more nodes concurrently yet. If several fail, most
            // others will too.
            if errors.len() == 1 {
                continue;
            }
        }
        width = MAX_HEDGES.min(width * 2);
    }
}

/// The model reference in a manifest that has not been validated.
pub(crate) fn model_of(manifest: &ManifestSpec) -> ModelRef {
    let part = |part: &Option<String>| part.clone().unwrap_or_default();
    ModelRef {
        model_id: part(&manifest.model_id),
        revision: part(&manifest.revision),
        format: part(&manifest.format),
        provider: part(&manifest.provider),
    }
}

fn unavailable(why: String) -> ApiError {
    ApiError::new(
        ProblemCode::SourceUnavailable,
        format!("cannot list the source: {why}"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listing_tries_fewer_nodes_if_the_source_is_down_than_if_it_denies_access() {
        let nodes_tried = |code| {
            let errors = vec![(NodeId("n".into()), CallError::failed(code, "")); 1_000];
            (1..errors.len()).find(|tried| !is_worth_more_nodes(&errors[..*tried]))
        };
        assert_eq!(nodes_tried(Code::SourceInvalid), Some(1));
        assert_eq!(nodes_tried(Code::SourceUnavailable), Some(16));
        assert_eq!(nodes_tried(Code::SourceRateLimited), Some(16));
        assert_eq!(nodes_tried(Code::SourceForbidden), Some(256));
    }

    #[test]
    fn after_a_target_node_refuses_the_signature_only_other_targets_may_list_the_source() {
        let [target, other, outsider] = ["a:1", "b:1", "c:1"].map(|id| NodeId(id.into()));
        let targets = [target.clone(), other.clone()];
        let failed = |node: &NodeId, code| [(node.clone(), CallError::failed(code, ""))];
        assert!(may_follow(
            &failed(&target, Code::SignatureRefused),
            &other,
            &targets
        ));
        assert!(!may_follow(
            &failed(&target, Code::SignatureRefused),
            &outsider,
            &targets
        ));
        assert!(may_follow(
            &failed(&target, Code::SourceForbidden),
            &outsider,
            &targets
        ));
        assert!(may_follow(
            &failed(&outsider, Code::SignatureRefused),
            &outsider,
            &targets
        ));
    }
}
