//! Sends each node the masters, the tokens, and the pins and names that apply to it.

use super::names::{NodeNames, RecentNames, withhold_unconfirmed};
use crate::{context::MasterContext, threads::thread_time};
use mooncake_proto::{
    MAX_SESSION_FRAME_BYTES,
    digest::{Algorithm, Digest},
    ids::NodeId,
    labels::Location,
    mesh::hash_id,
    pb::session as pb,
    pb::session::master_frame::Body,
    time::batch_interval,
};
use mooncake_runtime::pacing::Pacing;
use mooncake_state::{Pin, PinContent, Role, State};
use prost::Message;
use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::{
    sync::{Mutex, Notify, mpsc},
    time::Instant,
};

/// Policy changes are spread over a window of this time per pin and node, up to `MAX_SPREAD_US`.
const SPREAD_US_PER_PIN: usize = 50;
const MAX_SPREAD_US: usize = 5_000_000;

/// The pause between two checks for changes.
const PACING: Pacing = Pacing {
    factor: 20,
    min: Duration::ZERO,
    max: Duration::MAX,
};

/// While changes keep coming, building policies takes at most one core divided by this number, unless that would delay
/// a policy by more than `MAX_BACKOFF`.
const CPU_SHARE_DIVISOR: u32 = 20;
const MAX_BACKOFF: Duration = Duration::from_secs(20);

/// The minimum time for which changes of names are batched, because every job changes the names, and a node syncs each
/// policy to its disk.
const MIN_NAMES_PAUSE: Duration = Duration::from_millis(25);

/// A session checks its policy after one to two times this many seconds, even if nothing woke it. [`announce_policy`]
/// compares samples of the state, and so misses a change that is undone between two of them.
const RESYNC_S: u64 = 60;
const FRAME_OVERHEAD_BYTES: usize = 64;
/// The maximum total size of the ids of lagging nodes in one policy.
const MAX_LAGGING_BYTES: usize = 32 << 10;
/// The most that protobuf adds to the parts of a model reference. Pending versions count against `MAX_LAGGING_BYTES`
/// too.
const MODEL_FRAMING_BYTES: usize = 16;

/// Wakes the sessions whose policy may have changed, so that they need not watch every log entry. Runs for one term of
/// leadership.
pub(crate) async fn announce_policy(ctx: &MasterContext) {
    let mut applied = ctx.consensus.applied();
    let (mut announced, mut membership) = (None::<State>, None);
    loop {
        let (started, state) = (Instant::now(), ctx.consensus.state().state);
        let version = |state: &State| (state.policy_revision(), state.cluster_version());
        let current = ctx.consensus.membership_at();
        let has_same_masters = std::mem::replace(&mut membership, current) == current;
        match announced.filter(|earlier| has_same_masters && version(earlier) == version(&state)) {
            Some(earlier) => {
                let mut nodes = state.renamed_nodes(&earlier);
                nodes.extend(state.relabeled_nodes(&earlier));
                ctx.sessions.resend_policy(nodes);
            }
            None => ctx.sessions.policy.send_modify(|_| {}),
        }
        announced = Some(state);
        tokio::time::sleep(PACING.pause_after(started.elapsed())).await;
        if !applied.changed().await {
            return std::future::pending().await;
        }
    }
}

/// Sends the node its policy whenever that changes. Runs for one session.
pub(super) async fn push(
    ctx: Arc<MasterContext>,
    recent: Arc<Mutex<RecentNames>>,
    node: NodeId,
    frames: mpsc::Sender<Body>,
) {
    let mut changes = ctx.sessions.policy.subscribe();
    let (renamed, mut sent) = (Arc::new(Notify::new()), None);
    {
        let mut sessions = ctx.sessions.renamed.lock();
        sessions.retain(|_, waker| waker.strong_count() > 0);
        sessions.insert(node.clone(), Arc::downgrade(&renamed));
    }
    let has_keys = ctx.sessions.requires_signatures([&node]);
    let sent_revision = ctx.sessions.facts().policy_revision(&node);
    let resync = Duration::from_secs(RESYNC_S + hash_id(node.as_str()) % RESYNC_S);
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
        let Some((state, names)) = NodeNames::of(&ctx, &recent, &node).await else {
            return;
        };
        let cpu_before = thread_time();
        let mut policy = policy(&state, &node, &fallbacks, has_keys);
        policy.masters = ctx
            .consensus
            .stored_membership()
            .nodes()
            .map(|(_, master)| pb::Master {
                rpc_address: master.rpc_address.clone(),
                disk_id: master.disk_id.clone(),
            })
            .collect();
        policy.identity = ctx.consensus.lineage().identity();
        policy.tokens_required = !admin_tokens.is_empty();
        (policy.tokens, policy.limited_tokens) = grants(&state, &admin_tokens, ctx.now_ms());
        let digests = (Algorithm::Blake3.digest(&policy.encode_to_vec()), names.digest);
        let is_new = sent.replace(digests) != Some(digests);
        let (mut next_build, sent_tokens) = (
            Instant::now(),
            (policy.tokens.clone(), policy.limited_tokens.clone()),
        );
        if is_new {
            // Add the names only if they fit, because tokens and pins matter more. Without names, the node uses its own
            // order of versions.
            if policy.encoded_len() + names.size_bytes < MAX_SESSION_FRAME_BYTES - FRAME_OVERHEAD_BYTES {
                policy.repositories.clone_from(&names.repositories);
                withhold_unconfirmed(&state, &mut policy.repositories);
            }
            next_build += backoff(thread_time().saturating_sub(cpu_before), state.node_count());
        }
        let revision = state.policy_revision();
        let names_pause = names_pause(&policy, &names.repositories);
        drop((state, names));
        if is_new && frames.send(Body::Policy(policy)).await.is_err() {
            return;
        }
        sent_revision.store(revision, Relaxed);
        tokio::select! {
            () = async { tokio::time::sleep(names_pause).await; renamed.notified().await } => {}
            () = tokio::time::sleep(resync) => {}
            changed = changes.changed() => if changed.is_err() {
                return;
            },
        }
        // Spreads a large fleet's work over time, and lets changes that follow each other share it.
        let state = ctx.consensus.state();
        let window_us = state.node_count() * (state.pins().count() + 1) * SPREAD_US_PER_PIN;
        drop(state);
        let delay_us = hash_id(node.as_str()) % (window_us.min(MAX_SPREAD_US) as u64 + 1);
        tokio::time::sleep(Duration::from_micros(delay_us)).await;
        let has_same_tokens =
            || grants(&ctx.consensus.state(), &ctx.sessions.admin_tokens(), ctx.now_ms()) == sent_tokens;
        back_off(next_build, has_same_tokens).await;
    }
}

/// How long to batch changes of names. Zero on a node with reload gates, because a reload slot wakes the session in the
/// same way and must not wait.
fn names_pause(policy: &pb::Policy, names: &[pb::Repository]) -> Duration {
    match policy.reload_gates.is_empty() {
        true => batch_interval(names.iter().map(|it| it.revisions.len()).sum()).max(MIN_NAMES_PAUSE),
        false => Duration::ZERO,
    }
}

/// Waits until `end`. A change of tokens ends the wait within [`MAX_SPREAD_US`].
async fn back_off(end: Instant, has_same_tokens: impl Fn() -> bool) {
    while Instant::now() < end && has_same_tokens() {
        let next_look = Instant::now() + Duration::from_micros(MAX_SPREAD_US as u64);
        tokio::time::sleep_until(end.min(next_look)).await;
    }
}

/// The least time between two policies for a node, if one takes `cpu` to build.
fn backoff(cpu: Duration, nodes: usize) -> Duration {
    (cpu * CPU_SHARE_DIVISOR)
        .saturating_mul(nodes as u32)
        .min(MAX_BACKOFF)
}

/// Builds the node's policy, without its tokens and names.
fn policy(
    state: &State,
    node: &NodeId,
    fallbacks: &BTreeMap<String, PinContent>,
    has_keys: bool,
) -> pb::Policy {
    let labels = state.node(node).map(|node| &node.about.labels);
    let is_linked =
        |name: &str, pin: &Pin| labels.is_some_and(|labels| state.rollout(name).links(pin, node, labels));
    // Any node may have linked a restored pin since the backup.
    let pins = state
        .pins()
        .filter(|(name, pin)| is_linked(name, pin) || state.is_frozen(name, pin));
    let location = labels.map(Location::of).unwrap_or_default();
    let (pins, mut spare_bytes) = (Vec::from_iter(pins), MAX_LAGGING_BYTES);
    pb::Policy {
        reload_gates: Vec::from_iter(
            pins.iter()
                .filter_map(|(name, pin)| reload_gate(state, name, pin, node, &mut spare_bytes)),
        ),
        rack: location.rack,
        zone: location.zone,
        has_zones: true,
        has_names: true,
        pins: pins
            .into_iter()
            .map(|(name, pin)| {
                if state.is_frozen(name, pin) {
                    return pb::PinLink {
                        name: name.clone(),
                        model: is_linked(name, pin).then(|| pin.current.content.model.clone().into()),
                        is_unconfirmed: true,
                        ..pb::PinLink::default()
                    };
                }
                let good = state.linked_good_version(name, pin).map(|good| &good.content);
                let fallback = fallbacks
                    .get(name)
                    .filter(|it| !state.is_unconfirmed_version(name, &it.model));
                let content = good.or(fallback).unwrap_or(&pin.current.content);
                let pending = pin.pending.as_ref().and_then(|pending| {
                    let model = &pending.content.model;
                    spare_bytes = spare_bytes.checked_sub(model.to_string().len() + MODEL_FRAMING_BYTES)?;
                    Some(model.clone().into())
                });
                pb::PinLink {
                    pending,
                    name: name.clone(),
                    model: Some(content.model.clone().into()),
                    manifest_digest: content.manifest.as_bytes().to_vec().into(),
                    origin: match has_keys {
                        true => state.pin_origin_for_trust(content),
                        false => String::new(),
                    },
                    is_unconfirmed: state.awaits_confirmation(name, pin),
                }
            })
            .collect(),
        ..pb::Policy::default()
    }
}

/// The pin's reload gate for this node, or `None` if the pin's engines have nothing to wait for. It names the lagging
/// nodes if they fit into `spare_bytes`.
fn reload_gate(
    state: &State,
    name: &str,
    pin: &Pin,
    node: &NodeId,
    spare_bytes: &mut usize,
) -> Option<pb::ReloadGate> {
    let mut gate = pb::ReloadGate::default();
    // After a restore, the backup does not say whether the rollout of the node's linked version was limited or stopped,
    // so no engine may reload.
    if state.is_frozen(name, pin) {
        (gate.pin, gate.is_limited) = (name.to_owned(), true);
        return Some(gate);
    }
    let (reloads, lagging) = (
        state.reloads(name),
        Vec::from_iter(state.lagging_nodes(name, pin)),
    );
    if !reloads.has_turns() && lagging.is_empty() {
        return None;
    }
    (gate.pin, gate.is_limited) = (name.to_owned(), reloads.has_turns());
    gate.is_stopped = reloads.failure.is_some();
    gate.links_good_version = state.linked_good_version(name, pin).is_some();
    gate.is_good = reloads.good.as_ref() == Some(&state.linked_version(name, pin).content.model);
    gate.tickets.extend(
        reloads
            .slots
            .iter()
            .filter(|slot| slot.node == *node)
            .map(|slot| slot.ticket),
    );
    gate.lagging_count = lagging.iter().filter(|node| state.will_catch_up(node)).count() as u32;
    if let Some(rest) = spare_bytes.checked_sub(lagging.iter().map(|node| node.as_str().len()).sum()) {
        *spare_bytes = rest;
        gate.lagging_nodes.extend(lagging.iter().map(ToString::to_string));
    }
    Some(gate)
}

/// The tokens without limits, and those with limits.
fn grants(state: &State, admin_tokens: &[Digest], now_ms: u64) -> (Vec<pb::TokenGrant>, Vec<pb::TokenGrant>) {
    let (mut plain, mut limited) = (Vec::new(), Vec::new());
    for (name, token) in state.tokens() {
        let mut grant = grant(name, token.sha256, token.role);
        grant.is_unconfirmed = state.is_unconfirmed(token);
        let restriction = state.restriction(name).cloned().unwrap_or_default();
        grant.scope = restriction.scope.as_ref().map(|scope| pb::Scope {
            models: scope.models.clone(),
            sources: Vec::new(),
        });
        grant.expires_ms = match restriction.is_expired(now_ms) || grant.is_unconfirmed {
            // An expiry of 1 ms makes the token invalid even on a node whose clock is behind.
            true => 1,
            false => restriction.expires_ms.unwrap_or(0),
        };
        match grant.scope.is_some() || grant.expires_ms != 0 {
            true => limited.push(grant),
            false => plain.push(grant),
        }
    }
    plain.extend(
        admin_tokens
            .iter()
            .map(|&sha256| grant(crate::caller::ADMIN_FILE, sha256, Role::Admin)),
    );
    (plain, limited)
}

fn grant(name: &str, sha256: Digest, role: Role) -> pb::TokenGrant {
    let role = match role {
        Role::Read => pb::Role::Read,
        Role::Operate => pb::Role::Operate,
        Role::Admin => pb::Role::Admin,
    };
    pb::TokenGrant {
        sha256: sha256.as_bytes().to_vec().into(),
        role: role.into(),
        name: name.into(),
        ..pb::TokenGrant::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backoff_grows_with_the_fleet_up_to_its_maximum() {
        let backoffs = [1, 100, 10_000].map(|nodes| backoff(Duration::from_millis(1), nodes).as_millis());
        assert_eq!(backoffs, [20, 2_000, 20_000]);
    }

    #[tokio::test(start_paused = true)]
    async fn session_backoff_ends_early_when_the_tokens_change() {
        for (change_s, waited_s) in [(0, 0), (7, 10), (60, 20)] {
            let start = Instant::now();
            back_off(start + MAX_BACKOFF, || start.elapsed().as_secs() < change_s).await;
            assert_eq!(start.elapsed().as_secs(), waited_s);
        }
    }

    #[test]
    fn model_name_updates_are_delayed_for_batching_only_on_nodes_without_a_reload_gate() {
        let (mut policy, mut names) = (pb::Policy::default(), [pb::Repository::default()]);
        assert_eq!(names_pause(&policy, &names), MIN_NAMES_PAUSE);
        names[0].revisions.resize_with(1000, Default::default);
        assert!(names_pause(&policy, &names) > MIN_NAMES_PAUSE);
        policy.reload_gates.push(pb::ReloadGate::default());
        assert!(names_pause(&policy, &names).is_zero());
    }
}
