//! Rolls each pin's current version out to its engines. [`rules`] decides, and this driver commits the result.
//!
//! Under `max_reloading`, an engine reports a ticket to ask for a **slot**. The slot is committed before the engine's node
//! hears of it, so a new leader knows every reload that may be running. It ends when the engine reports without that ticket.

mod queue;
mod rules;
mod view;

pub(crate) use view::PinEngines;

use crate::{context::MasterContext, proposals::propose_all};
use mooncake_proto::{
    api::EngineReport,
    ids::{ModelRef, NodeId},
};
use mooncake_state::{
    Pin, Reloads, State,
    log::{Mutation, RolloutProgress},
};
use rules::{NodeRole, Observed};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};
use tokio::time::{sleep, timeout};

/// The least and the most time between two rounds.
const MIN_PAUSE: Duration = Duration::from_millis(20);
const MAX_PAUSE: Duration = Duration::from_millis(250);
/// On a large fleet, the pause is at least this multiple of a round's duration.
const PAUSE_FACTOR: u32 = 10;
/// Of the engines' outcomes in one log entry.
const MAX_OUTCOME_BYTES: usize = 64 << 10;

/// The engines' reports, by pin.
type Reports = BTreeMap<String, Vec<(NodeId, EngineReport)>>;

fn reports(ctx: &MasterContext, is_wanted: impl Fn(&str) -> bool) -> Reports {
    let (facts, mut reports) = (ctx.sessions.facts(), Reports::new());
    for (node, report) in facts
        .engine_reports()
        .filter(|(_, report)| is_wanted(&report.pin))
    {
        reports
            .entry(report.pin.clone())
            .or_default()
            .push((node.clone(), report.clone()));
    }
    reports
}

/// Whether the engine belongs to another team than its pin.
fn is_foreign(state: &State, report: &EngineReport) -> bool {
    let teams = state
        .team_of_pin(&report.pin)
        .zip(state.membership(&report.caller));
    teams.is_some_and(|(owner, member)| *owner != member.team)
}

/// A node repeats a report for a while after its token was revoked, when its team can no longer be told.
fn is_revoked(state: &State, token: &str) -> bool {
    !["", crate::caller::ADMIN_FILE].contains(&token) && state.token(token).is_none()
}

/// What the nodes with a pin's engines were last told to wait for.
#[derive(Default)]
struct Gates {
    nodes: BTreeSet<NodeId>,
    revision: u64,
    is_stopped: bool,
    lagging: Vec<(NodeId, bool)>,
}

impl Gates {
    /// Returns the nodes whose gates may have changed.
    fn update(&mut self, state: &State, name: &str, pin: &Pin, nodes: BTreeSet<NodeId>) -> Vec<NodeId> {
        let (reloads, lagging) = (state.reloads(name), state.lagging_nodes(name, pin));
        let now = Self {
            nodes,
            revision: reloads.revision,
            is_stopped: reloads.failure.is_some(),
            lagging: lagging
                .map(|node| (node.clone(), state.will_catch_up(node)))
                .collect(),
        };
        let before = std::mem::replace(self, now);
        if let Some(reason) = reloads.failure.as_ref().filter(|_| !before.is_stopped) {
            tracing::warn!(pin = name, model = %pin.current.content.model, reason, "a rollout to engines has stopped");
        }
        let affects_all = (&self.lagging, self.is_stopped) != (&before.lagging, before.is_stopped);
        // A node whose first engine has just appeared has missed the earlier changes.
        let stale = self
            .nodes
            .iter()
            .filter(|node| affects_all || !before.nodes.contains(node));
        let granted = reloads
            .slots
            .iter()
            .filter(|slot| self.revision != before.revision && !slot.is_started);
        stale.chain(granted.map(|slot| &slot.node)).cloned().collect()
    }
}

/// Runs for one term of leadership.
pub(crate) async fn run(ctx: &MasterContext) {
    let mut pins = BTreeMap::new();
    loop {
        let started = Instant::now();
        let changes = round(ctx, &mut pins);
        let (is_idle, pause) = (changes.is_empty(), started.elapsed() * PAUSE_FACTOR);
        let entries = changes.into_iter().map(|change| change.at(ctx.now_ms()));
        if is_idle || propose_all(ctx, entries.collect()).await.effective == 0 {
            sleep(pause.clamp(MIN_PAUSE, MAX_PAUSE)).await;
            let _ = timeout(MAX_PAUSE, ctx.sessions.engines_changed.notified()).await;
        }
    }
}

/// Wakes the sessions whose gates have changed, and returns what is to be committed.
fn round(ctx: &MasterContext, pins: &mut BTreeMap<String, (Gates, rules::Memory)>) -> Vec<Mutation> {
    let (state, mut earlier) = (ctx.consensus.state().state, std::mem::take(pins));
    let (mut reports, mut changes, mut unreported) = (reports(ctx, |_| true), Vec::new(), Vec::new());
    if !reports.is_empty() {
        let (facts, nodes) = (ctx.sessions.facts(), state.nodes().map(|(id, _)| id));
        unreported.extend(nodes.filter(|id| !facts.knows_engines_of(id) && state.will_catch_up(id)));
    }
    for (name, pin) in state.pins() {
        let (reloads, reports) = (state.reloads(name), reports.remove(name).unwrap_or_default());
        if reports.is_empty()
            && reloads.slots.is_empty()
            && reloads.engines.is_empty()
            && !reloads.is_finished
        {
            continue;
        }
        let (mut gates, mut memory) = earlier.remove(name).unwrap_or_default();
        let nodes = reports.iter().map(|(node, _)| node.clone()).collect();
        ctx.sessions
            .resend_policy(&gates.update(&state, name, pin, nodes));
        let (foreign, own) = reports
            .iter()
            .filter(|(_, report)| !is_revoked(&state, &report.caller))
            .map(|(node, report)| (node, report))
            .partition(|(_, report)| is_foreign(&state, report));
        let observed = Observed {
            reloads,
            current: &pin.current.content.model,
            size_bytes: pin.current.content.total_size_bytes,
            own,
            foreign,
            is_complete: !unreported.iter().any(|node| state.is_selected(pin, node)),
            node: &|node| role(&state, pin, node),
            now: Instant::now(),
        };
        changes.extend(change(
            &state,
            name,
            observed.current,
            rules::decide(&observed, &mut memory),
        ));
        pins.insert(name.clone(), (gates, memory));
    }
    changes
}

fn role(state: &State, pin: &Pin, node: &NodeId) -> NodeRole {
    if state.node(node).is_none() {
        NodeRole::Removed
    } else if state.is_draining(node) || state.is_cordoned(node) || !state.is_selected(pin, node) {
        NodeRole::Leaving
    } else {
        NodeRole::Target
    }
}

/// The entry that takes the pin's reloads to `next`, as far as the cluster version can store that.
fn change(state: &State, name: &str, current: &ModelRef, next: Reloads) -> Option<Mutation> {
    let old = state.reloads(name);
    let is_needed = match state.has_good_versions() {
        true => next != *old,
        false => {
            next.slots != old.slots
                || next.failure != old.failure
                || (old.limit.is_limited() && next.rejected != old.rejected)
        }
    };
    if !is_needed {
        return None;
    }
    let ids = BTreeSet::from_iter(old.engines.keys().chain(next.engines.keys()));
    let mut changed = Vec::from_iter(
        ids.into_iter()
            .filter(|id| old.engines.get(id) != next.engines.get(id)),
    );
    let (failure, mut bytes) = (|id| next.engines.get(id).and_then(rules::failure), 0);
    changed.sort_by_key(|id| failure(*id).is_none());
    changed.retain(|id| {
        bytes += id.0.as_str().len() + id.1.len() + failure(*id).map_or(0, str::len);
        bytes <= MAX_OUTCOME_BYTES
    });
    Some(Mutation::SetReloads {
        name: name.to_owned(),
        revision: old.revision,
        rejected: next.rejected.get(current).cloned(),
        progress: RolloutProgress {
            engines: changed
                .into_iter()
                .map(|id| (id.clone(), next.engines.get(id).cloned()))
                .collect(),
            is_finished: next.is_finished,
            is_good: next.good != old.good,
            load_ms: next.load_ms,
        },
        slots: next.slots,
        failure: next.failure,
    })
}
