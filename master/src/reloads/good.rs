//! Decides which version is a pin's good version (rule 6 in `docs/reference/reloads.md#turns`).
//!
//! When versions come faster than engines reload, no rollout ever finishes. So the pin keeps one **candidate**, even
//! after it has switched to a later version, until most engines are healthy with the candidate or a later version.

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

/// How long no engine may want or hold a turn before the current version becomes the good one. A killed `follow` is
/// noticed within that time.
const SETTLING_TIME: Duration = Duration::from_secs(30);
/// The settling time while a watched engine is down. It is longer because `follow` needs a minute to call that a
/// failure.
const SETTLING_TIME_IN_DOUBT: Duration = Duration::from_secs(120);

/// The progress toward promoting a version to the good one. It is kept only in the leader's memory, so a failover
/// delays a promotion.
#[derive(Default)]
pub(super) struct Promotion {
    /// The candidate, and the later versions that engines still use.
    recent: BTreeSet<ModelRef>,
    /// The current version, and since when its rollout has been finished.
    finished: Option<(ModelRef, Instant)>,
}

impl Promotion {
    /// Updates the candidate and the good version. `is_over` says that no engine wants or holds a turn.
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

    /// Whether most engines are healthy with a recent version, and at least one of them with the candidate itself.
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

/// The versions that the engine has loaded and is loading, unless the engine is unavailable.
fn versions_in_use(report: &EngineReport) -> impl Iterator<Item = &ModelRef> {
    let loading = report
        .wanted
        .as_ref()
        .filter(|_| report.status == EngineStatus::Loading);
    let versions = report.model_ref.iter().chain(loading);
    versions.filter(|_| report.availability() != EngineAvailability::Unavailable)
}
