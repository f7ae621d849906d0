//! Routes that list the TLS keys of masters and nodes, revoke one, and undo that.

mod target;

use super::{
    audit::ActedOn,
    error::ApiError,
    json::JsonBody,
    json_at,
    nodes::check_last_copies,
    prepared::Kind,
    routes::{Context, Routes},
};
use crate::{
    context::MasterContext,
    keys::{self, Process},
};
use axum::{extract::State, response::Response};
use futures_util::future::try_join_all;
use mooncake_proto::{
    api::{ChangeKey, KeyChanged, KeyDetails, KeyList, ProblemCode, ProcessKey, Role},
    digest::Digest,
    ids::NodeId,
    time::rfc3339,
};
use mooncake_state::{KeyRecord, Reply, log::Mutation};
use std::{cmp::Reverse, collections::BTreeSet, time::Duration};
use target::{Intent, Target};
use tokio::time::{Instant, sleep};
use utoipa_axum::routes;

/// How long a request waits for the nodes to store a change. Below the timeout of `mooncakectl`.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(3);
const CONFIRMATION_POLL: Duration = Duration::from_millis(20);

pub(super) fn register(api: &mut Routes) {
    api.leader(Role::Read, Kind::Read, routes!(list_keys));
    api.leader(Role::Admin, Kind::Membership, routes!(revoke_key));
    api.leader(Role::Admin, Kind::Membership, routes!(unrevoke_key));
}

/// List the TLS keys of the connected masters and nodes, and the revoked keys.
#[utoipa::path(get, path = "/api/v1/keys", responses((status = 200, description = "The keys", body = KeyList)))]
async fn list_keys(State(ctx): Context) -> Response {
    let (state, connected) = (ctx.consensus.state(), keys::connected(&ctx));
    let used = BTreeSet::from_iter(
        connected
            .iter()
            .filter_map(|it| it.certificate.as_deref().map(keys::fingerprint)),
    );
    let processes = connected.into_iter().map(|it| {
        let certificate = it.certificate.as_deref();
        ProcessKey {
            process: it.process.to_string(),
            key: certificate.map(|it| keys::fingerprint(it).to_string()),
            expires_at: certificate.map(|it| rfc3339(it.not_after.max(0) as u64 * 1000)),
            shared: certificate.is_some_and(|it| it.is_shared()),
            enforces_revocations: it.enforces_revocations,
        }
    });
    let (mut revoked, mut others): (Vec<_>, Vec<_>) = state.keys().partition(|(_, record)| record.is_revoked);
    others.retain(|(key, record)| record.seen_ms.is_some() && !used.contains(key));
    revoked.sort_by_key(|(_, record)| Reverse(record.changed_ms));
    others.sort_by_key(|(_, record)| Reverse(record.seen_ms));
    let [revoked, others] = [revoked, others]
        .map(|keys| Vec::from_iter(keys.iter().map(|(key, record)| details(&state, key, record))));
    let list = KeyList {
        processes: processes.collect(),
        revoked,
        others,
    };
    json_at(state.applied_index, &list)
}

/// Lock a TLS key out of the cluster.
///
/// The revocation is complete only if `cannot_enforce` and `unconfirmed` are empty.
#[utoipa::path(
    post, path = "/api/v1/keys/revoke", request_body = ChangeKey,
    responses((status = 200, description = "The revocation is stored", body = KeyChanged))
)]
async fn revoke_key(
    State(ctx): Context,
    JsonBody(request, _): JsonBody<ChangeKey>,
) -> Result<Response, ApiError> {
    let target = find(&ctx, &request, Intent::Revoke).await?;
    let state = ctx.consensus.state();
    target.check_revocation(&state, &keys::masters(&ctx), request.force)?;
    if request.keep_last_copies {
        try_join_all(
            state
                .nodes_with_key(target.key)
                .map(|node| check_last_copies(&ctx, node)),
        )
        .await?;
    }
    let mutation = Mutation::RevokeKey {
        key: target.key,
        owner: target.owner.clone(),
    };
    change(&ctx, &target, mutation, request.dry_run).await
}

/// Undo the revocation of a TLS key.
#[utoipa::path(
    post, path = "/api/v1/keys/unrevoke", request_body = ChangeKey,
    responses((status = 200, description = "The undo is stored", body = KeyChanged))
)]
async fn unrevoke_key(
    State(ctx): Context,
    JsonBody(request, _): JsonBody<ChangeKey>,
) -> Result<Response, ApiError> {
    let target = find(&ctx, &request, Intent::Undo).await?;
    change(
        &ctx,
        &target,
        Mutation::UnrevokeKey { key: target.key },
        request.dry_run,
    )
    .await
}

async fn find(ctx: &MasterContext, request: &ChangeKey, intent: Intent) -> Result<Target, ApiError> {
    // Record the current keys first, because a master may have connected with a new key within the last second.
    keys::record(ctx, &keys::connected(ctx)).await;
    Target::find(&ctx.consensus.state(), request, intent)
}

async fn change(
    ctx: &MasterContext,
    target: &Target,
    mutation: Mutation,
    dry_run: bool,
) -> Result<Response, ApiError> {
    let (before, entry) = (ctx.consensus.state(), mutation.at(ctx.now_ms()));
    let (reply, after) = if dry_run {
        let mut after = before.state.clone();
        (after.apply_entry(before.applied_index + 1, entry).reply, after)
    } else {
        (ctx.consensus.commit(&entry).await?, ctx.consensus.state().state)
    };
    let details = match (reply, after.key(&target.key)) {
        (Reply::Done, Some(record)) => details(&after, &target.key, record),
        (Reply::Conflict { detail }, _) => return Err(ApiError::new(ProblemCode::LimitReached, detail)),
        (other, _) => return Err(ApiError::refused(other)),
    };
    let nodes = Vec::from_iter(after.nodes_with_key(target.key).cloned());
    let mut changed = KeyChanged {
        shared: target.is_shared(&after),
        lost_models: target.lost_models(&before, &after),
        details,
        nodes,
        dry_run,
        ..KeyChanged::default()
    };
    let witnesses = sort_processes(ctx, &after, target.key, &mut changed);
    if !dry_run {
        let (key, is_revoked) = (target.key, after.is_revoked(&target.key));
        tracing::warn!(%key, owner = target.owner, is_revoked, "changed the revocation of a key");
        changed.unconfirmed = await_confirmations(ctx, witnesses, after.revocations_changed_ms()).await;
    }
    let mut response = json_at(ctx.consensus.state().applied_index, &changed);
    response
        .extensions_mut()
        .insert(ActedOn("key", target.key.to_string()));
    Ok(response)
}

/// Fills in the processes that cannot enforce a revocation or are down, and returns the nodes that must confirm the change.
/// Nodes whose own key is revoked are left out, because nobody trusts them.
fn sort_processes(
    ctx: &MasterContext,
    state: &mooncake_state::State,
    key: Digest,
    changed: &mut KeyChanged,
) -> Vec<NodeId> {
    let connected = keys::connected(ctx);
    for master in keys::masters(ctx).into_iter().map(Process::Master) {
        match connected.iter().find(|it| it.process == master) {
            Some(it) if it.enforces_revocations => {}
            Some(_) => changed.cannot_enforce.push(master.to_string()),
            None => changed.offline.push(master.to_string()),
        }
    }
    let mut witnesses = Vec::new();
    for (node, _) in state.nodes() {
        match state.node_key(node) {
            Some(own) if own == key || state.is_revoked(&own) => {}
            _ if !state.enforces_revocations(node) => changed.cannot_enforce.push(node.to_string()),
            _ if state.is_down(node) => changed.offline.push(node.to_string()),
            _ => witnesses.push(node.clone()),
        }
    }
    witnesses
}

/// Returns the nodes that have not stored the revocations of `changed_ms` in time.
async fn await_confirmations(ctx: &MasterContext, nodes: Vec<NodeId>, changed_ms: u64) -> Vec<NodeId> {
    let (deadline, mut waiting) = (Instant::now() + CONFIRMATION_TIMEOUT, BTreeSet::from_iter(nodes));
    loop {
        for (node, summary) in ctx.sessions.facts().summaries() {
            if summary.revocations_stored_ms >= changed_ms {
                waiting.remove(node);
            }
        }
        if waiting.is_empty() || Instant::now() >= deadline {
            return waiting.into_iter().collect();
        }
        sleep(CONFIRMATION_POLL).await;
    }
}

fn details(state: &mooncake_state::State, key: &Digest, record: &KeyRecord) -> KeyDetails {
    KeyDetails {
        key: key.to_string(),
        owner: record.owner.clone(),
        node_count: state.nodes_with_key(*key).count(),
        seen_at: record.seen_ms.map(rfc3339),
        revoked_at: record.changed_ms.filter(|_| record.is_revoked).map(rfc3339),
    }
}
