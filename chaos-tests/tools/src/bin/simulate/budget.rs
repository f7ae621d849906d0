//! What must hold for rollouts to engines. The engines record what happens to them, and the committed log says in which
//! order their turns were granted and the operator acted.

use crate::{network::Host, node, timeline};
use mooncake_proto::ids::NodeId;
use mooncake_state::{State, log::Mutation};
use std::{collections::BTreeMap, time::Duration};

pub const PIN: &str = "served";
/// The leader learns within this time that an engine is down, or that its node is out of touch.
const REPORT_DELAY: Duration = Duration::from_secs(8);
/// An engine that is down for this long has crashed.
pub const GRACE: Duration = Duration::from_secs(10);

/// One reload of an available engine.
pub struct Reload {
    pub engine: usize,
    pub host: Host,
    pub ticket: u64,
    pub version: String,
    pub asked: Duration,
    pub began: Duration,
    pub load_ended: Option<Duration>,
    /// When the engine was available again, or its `follow` was stopped.
    pub recovered: Option<Duration>,
    /// When the engine later crashed with this version, and when it then recovered.
    pub crash: Option<(Duration, Option<Duration>)>,
    /// When the leader could last have missed the engine's reports.
    pub hidden: Option<Duration>,
    /// From when the reload counts as failed, if the leader could see that.
    pub failed: Option<Duration>,
}

/// What has happened to the engines.
#[derive(Default)]
pub struct History {
    pub reloads: Vec<Reload>,
    /// When an engine started or came back in touch, and so could replace one that had vanished.
    pub arrivals: Vec<Duration>,
}

/// The log indexes of the events that the rules mention.
#[derive(Default)]
pub struct Decisions {
    /// The log index of each grant, by ticket.
    grants: BTreeMap<u64, u64>,
    /// The operator resumed or rolled back to the good version (`None`), or removed a node.
    pardons: Vec<(u64, Option<NodeId>)>,
    /// A rollout began, ended or was resumed.
    rollouts: Vec<u64>,
    /// When each version first became the good one.
    good: BTreeMap<String, u64>,
    /// The ids of the current and the good version.
    versions: (String, String),
}

impl Decisions {
    /// `state` has applied the mutation.
    pub fn observe(&mut self, index: u64, mutation: &Mutation, state: &State) {
        let Some(pin) = state.pin(PIN) else { return };
        let reloads = state.reloads(PIN);
        for slot in &reloads.slots {
            self.grants.entry(slot.ticket).or_insert(index);
        }
        let current = pin.current.content.model.model_id.clone();
        let good = reloads
            .good
            .as_ref()
            .map_or(String::new(), |it| it.model_id.clone());
        self.good.entry(good.clone()).or_insert(index);
        let resumes =
            matches!(mutation, Mutation::PutPin { change } if change.name == PIN && change.resume_reloads);
        if resumes || (current != self.versions.0 && current == good) {
            self.pardons.push((index, None));
        }
        if let Mutation::RemoveNode { node, .. } = mutation {
            self.pardons.push((index, Some(node.clone())));
        }
        let versions = (current, good);
        if resumes || versions != self.versions {
            self.rollouts.push(index);
        }
        self.versions = versions;
    }

    /// No reload takes an available engine while the budget is spent, or after its version's rollout should have stopped.
    pub fn check(&self, history: &History, limit: usize) {
        for (at, reload) in history.reloads.iter().enumerate() {
            let earlier = || history.reloads[..at].iter();
            let counted = earlier()
                .filter(|other| other.engine != reload.engine && self.counts(other, reload, history));
            let counted = Vec::from_iter(counted.map(|other| (other.engine, &other.version, other.began)));
            let what = format!(
                "engine {} reloaded {} at {:.1?}",
                reload.engine, reload.version, reload.began
            );
            if counted.len() >= limit {
                timeline::fail(
                    "reload_budget",
                    format!("{what}, while these used the budget of {limit}: {counted:.1?}"),
                );
            }
            let failures = earlier()
                .filter(|other| self.share_rollout(other, reload))
                .filter_map(|other| other.failed);
            let failures = Vec::from_iter(failures.filter(|failed| *failed < reload.began));
            if failures.len() >= limit
                || failures
                    .iter()
                    .any(|failed| *failed + REPORT_DELAY < reload.began)
            {
                timeline::fail(
                    "rollout_stops",
                    format!("{what}, after failures at {failures:.1?}"),
                );
            }
        }
    }

    /// The indexes of the two grants, in order.
    fn span(&self, one: &Reload, other: &Reload) -> Option<std::ops::Range<u64>> {
        let (one, other) = (*self.grants.get(&one.ticket)?, *self.grants.get(&other.ticket)?);
        Some(one.min(other)..one.max(other))
    }

    fn was_good(&self, version: &str, index: u64) -> bool {
        self.good.get(version).is_some_and(|since| *since <= index)
    }

    fn is_one_rollout(&self, span: &std::ops::Range<u64>) -> bool {
        !self
            .rollouts
            .iter()
            .any(|index| (span.start + 1..=span.end).contains(index))
    }

    /// Whether a failure of `other` stops the rollout that `reload` belongs to.
    fn share_rollout(&self, other: &Reload, reload: &Reload) -> bool {
        let was_seen = other.hidden.is_none_or(|hidden| hidden < other.asked);
        let span = self
            .span(other, reload)
            .filter(|_| was_seen && other.version == reload.version);
        span.is_some_and(|span| self.is_one_rollout(&span) && !self.was_good(&other.version, span.end))
    }

    /// Whether the engine of `other` used the budget when `reload` began.
    fn counts(&self, other: &Reload, reload: &Reload, history: &History) -> bool {
        let Some(span) = self.span(other, reload) else {
            return false;
        };
        let lasts = |end: Option<Duration>| end.is_none_or(|end| end > reload.began);
        let is_either = |id: &NodeId| [other.host, reload.host].map(node::id).contains(&id.0);
        let is_pardoned = self
            .pardons
            .iter()
            .any(|(index, node)| span.contains(index) && node.as_ref().is_none_or(is_either));
        let is_replaced = other.hidden.is_some_and(|hidden| hidden > other.asked)
            && history
                .arrivals
                .iter()
                .any(|time| (other.asked..=reload.began).contains(time));
        let has_crashed = other
            .crash
            .is_some_and(|(time, end)| time + REPORT_DELAY < reload.asked && lasts(end))
            && !self.was_good(&other.version, span.end);
        let is_unavailable = lasts(other.recovered) || has_crashed;
        is_unavailable && !is_pardoned && !is_replaced
    }
}
