//! Sends each node the tokens and the pins that apply to it.

use crate::context::MasterContext;
use mooncake_proto::{
    digest::Digest,
    ids::NodeId,
    mesh::hash_id,
    pb::session::{self as pb, master_frame::Body},
};
use mooncake_state::{PinContent, Role, State};
use prost::Message;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::sync::mpsc;

/// A change reaches the nodes within this time for each pin and node, up to the maximum.
const SPREAD_US_PER_PIN: usize = 50;
const MAX_SPREAD_US: usize = 5_000_000;

/// Wakes the sessions when the replicated policy changes, so that they need not watch every log entry. Runs for one
/// term of leadership.
pub(crate) async fn announce_policy(ctx: &MasterContext) {
    let mut applied = ctx.consensus.applied();
    let mut announced = None;
    loop {
        let revision = ctx.consensus.state().policy_revision();
        if announced.replace(revision) != Some(revision) {
            ctx.sessions.policy.send_modify(|_| {});
        }
        if !applied.changed().await {
            return std::future::pending().await;
        }
    }
}

/// Runs for one session. Labels change only when a node registers.
pub(super) async fn push(ctx: Arc<MasterContext>, node: NodeId, frames: mpsc::Sender<Body>) {
    let mut changes = ctx.sessions.policy.subscribe();
    let mut sent = None;
    loop {
        let admin_tokens = changes.borrow_and_update().clone();
        let turn = ctx.sessions.planning.read().await;
        let fallbacks = ctx
            .sessions
            .facts()
            .fallbacks
            .get(&node)
            .cloned()
            .unwrap_or_default();
        drop(turn);
        let policy = policy(&ctx.consensus.state(), &node, &admin_tokens, &fallbacks);
        let digest = Digest::sha256(&policy.encode_to_vec());
        if sent.replace(digest) != Some(digest) && frames.send(Body::Policy(policy)).await.is_err() {
            return;
        }
        if changes.changed().await.is_err() {
            return;
        }
        // Spreads a large fleet's work over time, and lets changes that follow each other share it.
        let state = ctx.consensus.state();
        let window_us = state.node_count() * (state.pins().count() + 1) * SPREAD_US_PER_PIN;
        drop(state);
        let delay_us = hash_id(node.as_str()) % (window_us.min(MAX_SPREAD_US) as u64 + 1);
        tokio::time::sleep(Duration::from_micros(delay_us)).await;
    }
}

fn policy(
    state: &State,
    node: &NodeId,
    admin_tokens: &[Digest],
    fallbacks: &BTreeMap<String, PinContent>,
) -> pb::Policy {
    let stored = state.tokens().map(|(_, token)| (token.sha256, token.role));
    let tokens = stored.chain(admin_tokens.iter().map(|&sha256| (sha256, Role::Admin)));
    let labels = state.node(node).map(|node| &node.about.labels);
    let pins = state
        .pins()
        .filter(|(_, pin)| labels.is_some_and(|labels| pin.selects(node, labels)));
    pb::Policy {
        tokens_required: !admin_tokens.is_empty(),
        tokens: tokens.map(|(sha256, role)| grant(sha256, role)).collect(),
        pins: pins
            .map(|(name, pin)| {
                let content = fallbacks.get(name).unwrap_or(&pin.current.content);
                pb::PinLink {
                    name: name.clone(),
                    model: Some(content.model.clone().into()),
                    manifest_digest: content.manifest.as_bytes().to_vec().into(),
                }
            })
            .collect(),
    }
}

fn grant(sha256: Digest, role: Role) -> pb::TokenGrant {
    let role = match role {
        Role::Read => pb::Role::Read,
        Role::Operate => pb::Role::Operate,
        Role::Admin => pb::Role::Admin,
    };
    pb::TokenGrant {
        sha256: sha256.as_bytes().to_vec().into(),
        role: role.into(),
    }
}
