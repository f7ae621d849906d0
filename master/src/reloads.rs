//! Rolls each pin's current version out to its engines. [`rules`] decides, and this driver commits the result.
//!
//! Under `max_reloading`, an engine reports a ticket to ask for a turn, which is the permission to reload. The turn is
//! committed as a **slot** before it is sent to the engine's node, so a new leader knows every reload that may be
//! running.

mod good;
mod queue;
mod rules;
mod view;

pub(crate) use view::PinEngines;

use crate::{context::MasterContext, proposals::propose_all};
use mooncake_proto::{
    api::EngineReport,
    ids::{ModelRef, NodeId},
};
use mooncake_raft_store::sabotage;
use mooncake_runtime::pacing::Pacing;
use mooncake_state::{
    Pin, Reloads, State,
    log::{EngineId, EngineOutcome, Mutation, RolloutProgress},
};
use rules::{Engines, NodeState, Observed, holder};
use std::{
    cmp::max_by_key,
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};
use tokio::time::{sleep, timeout};

/// The pause between two rounds.
const PACING: Pacing = Pacing {
    factor: 10,
    min: Duration::from_millis(20),
    max: Duration::from_millis(250),
};
/// The maximum size of each list of changed engines in one log entry.
const MAX_CHANGE_BYTES: usize = 64 << 10;

/// The engines' reports, by pin.
type Reports = BTreeMap<String, Vec<(NodeId, EngineReport)>>;

/// Collects the engines' reports for the wanted pins. Also returns the nodes that are offline, or have yet to report
/// their engines.
fn reports<'a>(
    ctx: &MasterContext,
    state: &'a State,
    is_wanted: impl Fn(&str) -> bool,
) -> (Reports, BTreeSet<&'a NodeId>) {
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
    // Most clusters have no engines, so skip the scan of all nodes for them.
    let is_needed = !reports.is_empty() || state.pins().any(|(name, _)| has_engines(state.reloads(name)));
    let nodes = state.nodes().map(|(id, _)| id).take_while(|_| is_needed);
    (reports, nodes.filter(|id| !facts.knows_engines_of(id)).collect())
}

fn has_engines(reloads: &Reloads) -> bool {
    !(reloads.slots.is_empty() && reloads.engines.is_empty() && reloads.reloaded.is_empty())
        || reloads.candidate.is_some()
        || reloads.is_finished
}

/// Whether the engine belongs to another team than its pin.
fn is_foreign(state: &State, report: &EngineReport) -> bool {
    let teams = state
        .team_of_pin(&report.pin)
        .zip(state.membership(&report.caller));
    teams.is_some_and(|(owner, member)| *owner != member.team)
}

/// Whether the token of a report was revoked. A node repeats a report for a while after that, when the engine's team
/// can no longer be determined.
fn is_revoked(state: &State, token: &str) -> bool {
    !["", crate::caller::ADMIN_FILE].contains(&token) && state.token(token).is_none()
}

/// The pin's own engines, and those of other teams.
fn by_id<'a>(state: &State, reports: &'a [(NodeId, EngineReport)]) -> [Engines<'a>; 2] {
    let mut engines = [Engines::new(), Engines::new()];
    for (node, report) in reports.iter().filter(|(_, it)| !is_revoked(state, &it.caller)) {
        let entry =
            engines[usize::from(is_foreign(state, report))].entry((node.clone(), report.name.clone()));
        // An engine has two reports for a while after its token was replaced. Keep the more relevant one.
        let relevance = |it: &EngineReport| {
            let current = state.pin(&it.pin).map(|pin| &pin.current.content.model);
            let has_slot = state
                .reloads(&it.pin)
                .slots
                .iter()
                .any(|slot| it.ticket == Some(slot.ticket));
            let [wants, has] = [&it.wanted, &it.model_ref].map(|model| model.as_ref() == current);
            (!it.has_stopped, has_slot, wants, it.ticket.is_some(), has)
        };
        entry
            .and_modify(|other| *other = max_by_key(*other, report, |it| relevance(it)))
            .or_insert(report);
    }
    engines
}

/// The reload gates that were last sent to the nodes with a pin's engines. A gate says what those engines must wait
/// for.
#[derive(Default)]
struct Gates {
    nodes: BTreeSet<NodeId>,
    slots: BTreeSet<(NodeId, u64)>,
    is_stopped: bool,
    lagging: Vec<(NodeId, bool)>,
}

impl Gates {
    /// Returns the nodes whose gates may have changed.
    fn update(&mut self, state: &State, name: &str, pin: &Pin, nodes: BTreeSet<NodeId>) -> Vec<NodeId> {
        let (reloads, lagging) = (state.reloads(name), state.lagging_nodes(name, pin));
        let now = Self {
            nodes,
            slots: reloads
                .slots
                .iter()
                .map(|slot| (slot.node.clone(), slot.ticket))
                .collect(),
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
        let changed = self.slots.symmetric_difference(&before.slots);
        stale.chain(changed.map(|(node, _)| node)).cloned().collect()
    }
}

/// What the driver remembers about a pin from one round to the next.
#[derive(Default)]
struct PinMemory {
    gates: Gates,
    rules: rules::Memory,
}

/// Runs for one term of leadership.
pub(crate) async fn run(ctx: &MasterContext) {
    let mut pins = BTreeMap::new();
    loop {
        let started = Instant::now();
        let changes = round(ctx, &mut pins);
        let (is_idle, pause) = (changes.is_empty(), PACING.pause_after(started.elapsed()));
        let entries = changes.into_iter().map(|change| change.at(ctx.now_ms()));
        if is_idle || propose_all(ctx, entries.collect()).await.effective == 0 {
            sleep(pause).await;
            let _ = timeout(PACING.max, ctx.sessions.engines_changed.notified()).await;
        }
    }
}

/// Wakes the sessions whose gates have changed, and returns what is to be committed.
fn round(ctx: &MasterContext, pins: &mut BTreeMap<String, PinMemory>) -> Vec<Mutation> {
    let (state, mut earlier) = (ctx.consensus.state().state, std::mem::take(pins));
    let ((mut reports, unreported), mut changes) = (reports(ctx, &state, |_| true), Vec::new());
    for (name, pin) in state.pins() {
        let (reloads, reports) = (state.reloads(name), reports.remove(name).unwrap_or_default());
        if reports.is_empty() && !has_engines(reloads) {
            continue;
        }
        let mut memory = earlier.remove(name).unwrap_or_default();
        let nodes = reports.iter().map(|(node, _)| node.clone()).collect();
        ctx.sessions
            .resend_policy(&memory.gates.update(&state, name, pin, nodes));
        let next = observe(&state, name, pin, &reports, &unreported, |observed| {
            rules::decide(observed, &mut memory.rules)
        });
        changes.extend(change(&state, name, &pin.current.content.model, next));
        pins.insert(name.clone(), memory);
    }
    changes
}

/// Calls `read` with what the leader knows about the pin.
fn observe<T>(
    state: &State,
    name: &str,
    pin: &Pin,
    reports: &[(NodeId, EngineReport)],
    unreported: &BTreeSet<&NodeId>,
    read: impl FnOnce(&Observed<'_>) -> T,
) -> T {
    let [engines, foreign] = by_id(state, reports);
    let is_awaited = |node: &&NodeId| state.will_catch_up(node) && state.is_selected(pin, node);
    read(&Observed {
        reloads: state.reloads(name),
        current: &pin.current.content.model,
        engines,
        foreign,
        is_complete: !unreported.iter().any(is_awaited),
        node: &|node| match state.node(node) {
            None => NodeState::Removed,
            Some(_) if !unreported.contains(node) => NodeState::Reported,
            Some(_) if state.is_down(node) => NodeState::Down,
            Some(_) => NodeState::Awaited,
        },
        now: Instant::now(),
    })
}

/// The mutation that changes the pin's reload state to `next`, if the two differ.
fn change(state: &State, name: &str, current: &ModelRef, mut next: Reloads) -> Option<Mutation> {
    let old = state.reloads(name);
    if sabotage::is_broken("close_turns_on_switch") {
        next.slots.retain(|slot| !slot.is_inherited);
    }
    if next == *old {
        return None;
    }
    let ids = BTreeSet::from_iter(old.engines.keys().chain(next.engines.keys()));
    let mut changed = Vec::from_iter(
        ids.into_iter()
            .filter(|id| old.engines.get(id) != next.engines.get(id)),
    );
    let failure = |id: &EngineId| next.engines.get(id).and_then(failure);
    changed.sort_by_key(|id| failure(id).is_none());
    truncate(&mut changed, |id| failure(id).map_or(0, str::len));
    // Commit the engines that held a slot first, so that truncation never leaves one uncounted between the end of its
    // turn and a later entry.
    let holders = BTreeSet::from_iter(old.slots.iter().map(holder));
    let mut reloaded = Vec::from_iter(old.reloaded.symmetric_difference(&next.reloaded));
    reloaded.sort_by_key(|id| !holders.contains(id));
    truncate(&mut reloaded, |_| 0);
    let good = next.good.filter(|good| old.good.as_ref() != Some(good));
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
            is_good: good.as_ref() == Some(current),
            load_ms: next.load_ms,
            reloaded: reloaded
                .into_iter()
                .map(|id| (id.clone(), next.reloaded.contains(id)))
                .collect(),
            members: (next.members != old.members).then_some(next.members),
            candidate: next.candidate,
            earlier_good: good.filter(|good| good != current),
        },
        slots: next.slots,
        failure: next.failure,
    })
}

/// Keeps the changes that fit into one log entry. The next round makes the others.
fn truncate(ids: &mut Vec<&EngineId>, extra_bytes: impl Fn(&EngineId) -> usize) {
    let mut bytes = 0;
    ids.retain(|id| {
        bytes += id.0.as_str().len() + id.1.len() + extra_bytes(id);
        bytes <= MAX_CHANGE_BYTES
    });
}

fn failure(outcome: &EngineOutcome) -> Option<&str> {
    match outcome {
        EngineOutcome::Failed(why) => Some(why),
        _ => None,
    }
}
