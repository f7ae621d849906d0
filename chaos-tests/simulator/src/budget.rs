//! Checks the invariants of rollouts to engines. A turn is one engine's permitted reload, identified by a ticket. The
//! engines' own reports show what happened in each turn, and the committed log shows the order of the grants and of the
//! operator's actions. The rules are numbered as in `docs/reference/reloads.md#turns`.
//!
//! # Exemptions
//! - `reload_limit` does not count a turn from before a resume, a return to the good version or its node's removal. Nor
//!   does it count an engine that vanished before the log showed its load, or whose `follow` stopped with an unused
//!   ticket.
//! - An engine that has passed counts again while it is down, except in the first [`REPORT_DELAY`], after either node
//!   lost its session, or after a moment without an open turn.
//! - A load counts until it is overdue, even if its turn was closed, unless the log did not show it as begun before any
//!   switch, or either node lost its session.
//! - First loads, and an unavailable engine's return to the good version, are not limited.
//! - `rollout_stops` exempts the good version, and a failure that is no longer reported or was followed by a resume, a
//!   switch or the removal of the engine's node. A failure outside a closed turn also has the exemptions of an engine
//!   that has passed.
//! - `good_version` exempts a stop that the operator has lifted.

use crate::{interpose::now, network::Host, node, timeline};
use mooncake_proto::{
    api::{
        EngineAvailability::{Available, Reloading, Unavailable},
        EngineReport, EngineStatus,
    },
    ids::NodeId,
};
use mooncake_state::{State, log::Mutation};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

pub const PIN: &str = "served";
/// While the nodes keep their sessions, a report reaches the leader, and the leader's resulting decision reaches
/// another node, within this time.
const REPORT_DELAY: Duration = Duration::from_secs(8);
/// A node may still receive frames for this long after the leader has lost the node's session or has been replaced.
const SESSION_LAG: Duration = Duration::from_secs(4);

fn is_down(report: &EngineReport) -> bool {
    report.status == EngineStatus::Unreachable || report.availability() == Unavailable
}

fn is_healthy(report: &EngineReport) -> bool {
    report.availability() == Available && !is_down(report)
}

/// One engine's reload under a ticket, and the engine's state since that reload began.
#[derive(Clone, Debug, Default)]
struct Turn {
    engine: usize,
    host: Host,
    ticket: u64,
    version: String,
    began: Duration,
    /// The turn has not ended: the engine has not been healthy since its reload succeeded or failed, and has not
    /// stopped in a way that abandons the turn.
    is_open: bool,
    /// The load is still running, and is not overdue.
    is_loading: bool,
    has_vanished: bool,
    /// The engine has begun another turn, or its `follow` process was restarted.
    is_superseded: bool,
    /// The time at which the engine went down again, after the turn had closed.
    down: Option<Duration>,
    /// The time since which the engine has reported the version as failed, and whether the turn was open at that time.
    failed: Option<(Duration, bool)>,
}

impl Turn {
    /// Updates the turn from the engine's latest report, which is `None` while its `follow` process is dead.
    fn observe(&mut self, report: Option<&EngineReport>) {
        let (down, failed) = (self.down.take(), self.failed.take());
        let Some(report) = report else {
            (self.has_vanished, self.is_loading) = (true, false);
            return;
        };
        let is_running = report.ticket == Some(self.ticket);
        if !is_running && !self.is_superseded && (self.is_open || !report.has_stopped) {
            let is_wanted = report
                .wanted
                .as_ref()
                .is_some_and(|it| it.model_id == self.version);
            self.failed = (report.has_failed && is_wanted).then(|| failed.unwrap_or((now(), self.is_open)));
            self.down = (!self.is_open && is_down(report)).then(|| down.unwrap_or(now()));
        }
        self.is_loading &= is_running && report.availability() == Reloading;
        self.is_open &= match report.has_stopped {
            true => is_down(report) && report.unused_ticket.is_none(),
            false => is_running || !is_healthy(report),
        };
    }
}

/// The worst state that an engine was in while it held a ticket and waited for its turn.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Condition {
    #[default]
    Healthy,
    Failing,
    Unavailable,
}

impl Condition {
    pub fn of(report: &EngineReport) -> Self {
        match report.availability() {
            Unavailable => Self::Unavailable,
            _ if is_healthy(report) => Self::Healthy,
            _ => Self::Failing,
        }
    }
}

/// A turn as it began, with the engine's condition and the state of the earlier turns at that moment.
struct Start {
    turn: Turn,
    condition: Condition,
    earlier: Vec<Turn>,
}

/// The record of the engines' turns and their nodes' sessions.
#[derive(Default)]
pub struct History {
    /// The turns that are still open, or are their engine's latest.
    turns: Vec<Turn>,
    starts: Vec<Start>,
    /// The versions that a healthy engine has served.
    served: BTreeSet<String>,
    /// The time of each session's last frame, by its host and its start.
    sessions: BTreeMap<(Host, Duration), Duration>,
}

impl History {
    pub fn note_session(&mut self, host: Host, session: Range<Duration>) {
        self.sessions.insert((host, session.start), session.end);
    }

    pub fn begin_turn(
        &mut self,
        engine: usize,
        host: Host,
        ticket: u64,
        version: &str,
        condition: Condition,
    ) {
        let turn = Turn {
            engine,
            host,
            ticket,
            version: version.into(),
            began: now(),
            is_open: true,
            is_loading: true,
            ..Turn::default()
        };
        self.starts.push(Start {
            turn: turn.clone(),
            condition,
            earlier: self.turns.clone(),
        });
        self.supersede(engine);
        self.turns.push(turn);
    }

    /// Marks the engine's turns as superseded, so that its later reports are not attributed to their versions.
    pub fn supersede(&mut self, engine: usize) {
        self.turns.retain_mut(|turn| {
            turn.is_superseded |= turn.engine == engine;
            turn.is_open || !turn.is_superseded
        });
    }

    pub fn observe(&mut self, engine: usize, report: Option<&EngineReport>) {
        for turn in self.turns.iter_mut().filter(|turn| turn.engine == engine) {
            turn.observe(report);
        }
        let served = report
            .filter(|it| is_healthy(it))
            .and_then(|it| it.model_ref.as_ref());
        self.served.extend(served.map(|model| model.model_id.clone()));
    }

    /// Whether the nodes of both turns kept their sessions from the start of `other` to that of `turn`.
    fn were_connected(&self, other: &Turn, turn: &Turn) -> bool {
        [other.host, turn.host].into_iter().all(|host| {
            let mut sessions = self.sessions.range((host, Duration::ZERO)..=(host, other.began));
            sessions.any(|(_, end)| *end > turn.began + SESSION_LAG)
        })
    }
}

/// The history of one ticket's slot, according to the committed log.
struct Grant {
    index: u64,
    /// The slot was granted from the queue of unavailable engines, outside the normal limit.
    is_outside: bool,
    /// The leader has actually observed the load. This differs from `started`, which the leader also sets if the engine
    /// already counted against the limit, or may have begun loading before a switch.
    is_seen: bool,
    /// The indexes of the log entries that first showed the turn as started, and as closed.
    started: Option<u64>,
    closed: Option<u64>,
}

/// The log indexes of the events that the rollout rules depend on.
#[derive(Default)]
pub struct Decisions {
    grants: BTreeMap<u64, Grant>,
    /// The entries in which the operator resumed the rollout or returned to the good version (`None`), or removed a
    /// node.
    closures: Vec<(u64, Option<NodeId>)>,
    /// The entries that changed the current or the good version.
    switches: BTreeSet<u64>,
    /// The entries after which no turn within the limit was open, so the rollout may have been over.
    pauses: BTreeSet<u64>,
    /// The index of the entry at which each version first became the good one.
    good: BTreeMap<String, u64>,
    /// The versions whose rollout was stopped, and not resumed.
    stopped: BTreeSet<String>,
    /// The ids of the current and the good version.
    versions: (String, Option<String>),
}

impl Decisions {
    /// Records a log entry, and checks the invariants that need only the log. `state` is the state after the mutation.
    pub fn observe(&mut self, index: u64, mutation: &Mutation, state: &State) {
        let Some(pin) = state.pin(PIN) else { return };
        let (reloads, current) = (state.reloads(PIN), &pin.current.content.model.model_id);
        let good = reloads.good.as_ref().map(|it| it.model_id.clone());
        let resumes =
            matches!(mutation, Mutation::PutPin { change } if change.name == PIN && change.resume_reloads);
        if resumes || (*current != self.versions.0 && Some(current) == good.as_ref()) {
            self.closures.push((index, None));
            self.stopped.remove(current);
        }
        if let Mutation::RemoveNode { node, .. } = mutation {
            self.closures.push((index, Some(node.clone())));
        }
        self.stopped
            .extend(reloads.failure.as_ref().map(|_| current.clone()));
        if let Some(good) = &good {
            self.good.entry(good.clone()).or_insert(index);
            if self.stopped.contains(good) {
                timeline::fail(
                    "good_version",
                    format!("{good} is both good and stopped at entry {index}"),
                );
            }
        }
        let versions = (current.clone(), good);
        self.switches.extend((versions != self.versions).then_some(index));
        self.versions = versions;

        for slot in &reloads.slots {
            let grant = self.grants.entry(slot.ticket).or_insert(Grant {
                index,
                is_outside: slot.is_foreign,
                is_seen: false,
                started: None,
                closed: None,
            });
            if slot.is_started && grant.started.is_none() {
                (grant.started, grant.is_seen) = (Some(index), index > grant.index && !slot.is_inherited);
            }
            if grant.index == index && reloads.failure.is_some() {
                timeline::fail(
                    "rollout_stops",
                    format!("entry {index} grants a turn during a stop"),
                );
            }
        }
        for (ticket, grant) in self.grants.iter_mut().filter(|(_, it)| it.closed.is_none()) {
            grant.closed = reloads
                .slots
                .iter()
                .all(|slot| slot.ticket != *ticket)
                .then_some(index);
        }
        let outside = reloads.slots.iter().filter(|slot| slot.is_foreign).count();
        self.pauses
            .extend((outside == reloads.slots.len()).then_some(index));
        // The operator's limit is a number, so the size of the fleet does not matter.
        if outside > reloads.limit.of(0) {
            timeline::fail(
                "reload_limit",
                format!("entry {index} lets {outside} unavailable engines load"),
            );
        }
    }

    /// Checks the start of every turn, and every good version.
    pub fn check(&self, history: &History, limit: usize) {
        for Start {
            turn,
            condition,
            earlier,
        } in &history.starts
        {
            let what = format!(
                "engine {} reloaded {} at {:.1?}",
                turn.engine, turn.version, turn.began
            );
            let Some(grant) = self.grants.get(&turn.ticket) else {
                return timeline::fail("reload_limit", format!("{what} without a committed turn"));
            };
            if grant.is_outside && *condition != Condition::Unavailable {
                timeline::fail(
                    "reload_limit",
                    format!("{what} outside the limit, but was available"),
                );
            }
            let pairs = Vec::from_iter(earlier.iter().filter_map(|other| self.pair(other, turn, history)));
            let counted = pairs
                .iter()
                .filter(|pair| pair.other.engine != turn.engine && pair.counts());
            let counted = BTreeMap::from_iter(counted.map(|pair| (pair.other.engine, pair.other)));
            // Only a healthy engine is bound by the limit, because reloading an unhealthy one costs no more
            // availability.
            if *condition == Condition::Healthy && counted.len() >= limit {
                timeline::fail(
                    "reload_limit",
                    format!("{what}, while these filled the limit of {limit}: {counted:?}"),
                );
            }
            if let Some(pair) = pairs.iter().find(|pair| pair.stops()) {
                timeline::fail("rollout_stops", format!("{what}, after {:?}", pair.other));
            }
        }
        if let Some(version) = self.good.keys().find(|it| !history.served.contains(*it)) {
            timeline::fail("good_version", format!("no healthy engine has served {version}"));
        }
    }

    /// Pairs `turn` with `other`. Returns `None` unless `other` was granted within the limit, and no later than `turn`.
    fn pair<'a>(&'a self, other: &'a Turn, turn: &'a Turn, history: &History) -> Option<Pair<'a>> {
        let (grant, end) = (
            self.grants.get(&other.ticket)?,
            self.grants.get(&turn.ticket)?.index,
        );
        (!grant.is_outside && grant.index <= end).then(|| Pair {
            decisions: self,
            other,
            turn,
            grant,
            between: grant.index + 1..end + 1,
            were_connected: history.were_connected(other, turn),
        })
    }
}

/// A turn that is beginning (`turn`), and the state of an earlier turn (`other`) at that moment.
struct Pair<'a> {
    decisions: &'a Decisions,
    other: &'a Turn,
    turn: &'a Turn,
    /// The grant of `other`.
    grant: &'a Grant,
    /// The log indexes after the grant of `other`, up to and including the grant of `turn`.
    between: Range<u64>,
    were_connected: bool,
}

impl Pair<'_> {
    /// Whether `other` counts against the limit (rules 2, 3 and 7).
    fn counts(&self) -> bool {
        let (other, is_started) = (self.other, self.has_happened(self.grant.started));
        // The leader cannot tell an engine that vanished before it was seen to load from one that never began.
        let is_open = other.is_open && (is_started || !other.has_vanished);
        let is_hurt = is_open || other.down.is_some_and(|since| self.is_watched(since));
        let is_seen_loading = other.is_loading && is_started && self.grant.is_seen && self.were_connected;
        (is_hurt && !self.is_closed_by_operator()) || is_seen_loading
    }

    /// Whether a failure of `other` should have prevented `turn` (rules 3 and 4).
    fn stops(&self) -> bool {
        let (decisions, version) = (self.decisions, &self.turn.version);
        // If the leader has closed the turn, it has read the reload's result and so knows of the failure.
        let is_known =
            |(since, was_open)| (was_open && self.has_happened(self.grant.closed)) || self.is_watched(since);
        self.other.failed.is_some_and(is_known)
            && self.other.version == *version
            && !self.has_happened(decisions.good.get(version).copied())
            && decisions.switches.range(self.between.clone()).next().is_none()
            && !self.is_closed_by_operator()
    }

    fn has_happened(&self, index: Option<u64>) -> bool {
        index.is_some_and(|index| index < self.between.end)
    }

    fn is_closed_by_operator(&self) -> bool {
        let (closures, node) = (&self.decisions.closures, node::id(self.other.host));
        closures.iter().any(|(index, removed)| {
            self.between.contains(index) && removed.as_ref().is_none_or(|id| id.0 == node)
        })
    }

    /// Whether the leader must have taken into account what the engine of `other` has been reporting since `since`.
    fn is_watched(&self, since: Duration) -> bool {
        self.were_connected
            && since + REPORT_DELAY < self.turn.began
            && self.decisions.pauses.range(self.between.clone()).next().is_none()
    }
}
