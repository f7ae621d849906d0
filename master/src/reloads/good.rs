//! Rule 6 of a rollout: which version is the good one.
//!
//! When versions come faster than engines reload, no rollout ever finishes. So the pin keeps one **candidate**, even after it has
//! moved on, until most engines are healthy with that version or a later one.

use super::rules::{Observed, holder, is_down, is_healthy, turns};
use mooncake_proto::{
    api::{EngineAvailability, EngineReport, EngineStatus},
    ids::ModelRef,
};
use mooncake_state::Reloads;
use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

/// How long the current version must go without turns. A killed `follow` shows within that time.
const SETTLING_TIME: Duration = Duration::from_secs(30);
/// The same while a watched engine is down. `follow` needs a minute to call that a failure.
const SETTLING_TIME_IN_DOUBT: Duration = Duration::from_secs(120);

/// Only the leader's memory has this, so a failover delays a promotion.
#[derive(Default)]
pub(super) struct Promotion {
    /// The candidate, and those of the versions since which engines still use.
    recent: BTreeSet<ModelRef>,
    /// The current version, and since when its rollout has been finished.
    finished: Option<(ModelRef, Instant)>,
}

impl Promotion {
    /// Updates the candidate and the good version. `is_over`: no engine wants or holds a turn.
    pub(super) fn decide(&mut self, observed: &Observed<'_>, next: &mut Reloads, is_over: bool) {
        let (current, finished) = (observed.current, self.finished.take());
        if next.failure.is_some() {
            next.is_finished = false;
            next.candidate.take_if(|candidate| candidate == current);
        }
        if !observed.is_complete {
            return;
        }
        let in_use = BTreeSet::from_iter(observed.running().flat_map(|(_, report)| versions_in_use(report)));
        let kept = next
            .candidate
            .take()
            .filter(|it| in_use.contains(it) && next.good.as_ref() != Some(it));
        self.recent
            .retain(|version| kept.is_some() && in_use.contains(version));
        let candidate = kept.unwrap_or_else(|| current.clone());
        self.recent.extend([candidate.clone(), current.clone()]);

        let is_current = candidate == *current;
        let is_eligible = next.good.as_ref() != Some(&candidate) && !(is_current && next.failure.is_some());
        let is_proven = is_eligible && self.has_majority(observed, next, &candidate);
        next.is_finished = is_proven && is_current && is_over;
        let since = finished
            .filter(|(version, _)| version == current)
            .map_or(observed.now, |(_, since)| since);
        let mut watched = next.reloaded.iter().filter_map(|id| observed.report(id));
        let settling_time = match watched.any(is_down) {
            true => SETTLING_TIME_IN_DOUBT,
            false => SETTLING_TIME,
        };
        let has_settled = next.is_finished && (next.good.is_none() || observed.now - since >= settling_time);
        if is_proven && (!is_current || has_settled) {
            (next.good, next.is_finished) = (Some(candidate), false);
        } else if is_eligible && in_use.contains(&candidate) {
            next.candidate = Some(candidate);
        }
        self.finished = next.is_finished.then(|| (current.clone(), since));
    }

    /// Whether most engines have passed with a recent version, and one of them with the candidate itself.
    fn has_majority(&self, observed: &Observed<'_>, next: &Reloads, candidate: &ModelRef) -> bool {
        let awake = observed.running().filter(|(_, report)| !report.is_asleep());
        let vanished = turns(next).filter(|slot| observed.report(&holder(slot)).is_none());
        let passed = observed
            .running()
            .filter(|(_, it)| is_healthy(it) && it.status != EngineStatus::Loading);
        let versions = passed.filter_map(|(_, report)| report.model_ref.as_ref());
        let votes = Vec::from_iter(versions.filter(|version| self.recent.contains(version)));
        votes.contains(&candidate) && 2 * votes.len() > awake.count() + vanished.count()
    }
}

/// What an engine that may yet prove healthy has, and what it is loading.
fn versions_in_use(report: &EngineReport) -> impl Iterator<Item = &ModelRef> {
    let loading = report
        .wanted
        .as_ref()
        .filter(|_| report.status == EngineStatus::Loading);
    let versions = report.model_ref.iter().chain(loading);
    versions.filter(|_| report.availability() != EngineAvailability::Unavailable)
}
