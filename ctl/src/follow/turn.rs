//! An engine's turns (permissions to reload) under `--max-reloading`, and the verdict on each (rules 1 and 3 in
//! `docs/reference/reloads.md#turns`). The caller supplies the observations and the time.
//!
//! A report has no field for the verdict. A failed turn sets `has_failed`, and an abandoned one has its ticket in
//! `unused_ticket`.

use super::health::Health;
use mooncake_proto::{
    api::{EngineReport, EngineStatus},
    ids::ModelRef,
};
use std::time::{Duration, Instant};

/// The progress of a turn. Every stage but `None` holds the turn's ticket.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Stage {
    #[default]
    None,
    Asking(u64),
    Loading(u64),
    /// The load ended at this time, and the engine has yet to prove healthy.
    Trial(u64, Instant),
    /// An earlier `follow` was killed in this turn. The trial starts over once the engine is up.
    Inherited(u64),
}

/// What `follow` knows after polling its engine.
pub(super) struct Facts<'a> {
    pub(super) health: &'a Health,
    /// The tickets that the leader has granted.
    pub(super) granted: &'a [u64],
    /// The node links the pin's good version, which has already proved itself.
    pub(super) is_good_version: bool,
    /// The engine is not paused, and has yet to pass its first check.
    pub(super) is_starting: bool,
    /// The engine has weights of the pin, and is not paused.
    pub(super) is_whole: bool,
    /// The engine has the wanted version, and got it from a reload rather than at its start.
    pub(super) has_wanted: bool,
    pub(super) now: Instant,
}

#[derive(Default)]
pub(super) struct Turn {
    min_healthy: Duration,
    /// The longest trial. Each failed check restarts the wait for `min_healthy`, but a busy engine must not keep its
    /// turn forever.
    max_trial: Duration,
    stage: Stage,
    /// The latest ticket, until its load begins.
    unused: Option<u64>,
    /// The version that the node links.
    wanted: Option<ModelRef>,
    /// The version that this process has given the engine since the engine's start.
    given: Option<ModelRef>,
    /// Whether loading the wanted version has failed.
    has_failed_load: bool,
    /// Whether the engine has died with the wanted version.
    has_died: bool,
}

impl Turn {
    pub(super) fn new(min_healthy: Duration, load_timeout: Duration) -> Self {
        Self {
            min_healthy,
            max_trial: min_healthy.saturating_add(load_timeout),
            ..Self::default()
        }
    }

    pub(super) fn wanted(&self) -> Option<&ModelRef> {
        self.wanted.as_ref()
    }

    /// Records that the node links another version. A running trial continues.
    pub(super) fn want(&mut self, version: Option<ModelRef>) {
        (self.wanted, self.has_failed_load, self.has_died) = (version, false, false);
        self.withdraw();
    }

    pub(super) fn inherit(&mut self, ticket: u64) {
        self.stage = Stage::Inherited(ticket);
    }

    /// Requests a turn, and returns the ticket with which the engine waits for it.
    pub(super) fn ask(&mut self, new_ticket: impl FnOnce() -> u64) -> u64 {
        let ticket = match self.stage {
            Stage::Asking(ticket) => ticket,
            _ => new_ticket(),
        };
        (self.stage, self.unused) = (Stage::Asking(ticket), Some(ticket));
        ticket
    }

    /// Withdraws the request for a turn, if there is one.
    pub(super) fn withdraw(&mut self) {
        if let Stage::Asking(_) = self.stage {
            self.stage = Stage::None;
        }
    }

    /// Records that a load begins. Returns whether it runs in a turn.
    pub(super) fn begin_load(&mut self) -> bool {
        let Stage::Asking(ticket) = self.stage else {
            return false;
        };
        (self.stage, self.unused, self.has_died) = (Stage::Loading(ticket), None, false);
        true
    }

    /// Records that the load of the wanted version has ended.
    pub(super) fn end_load(&mut self, has_succeeded: bool, now: Instant) {
        self.has_failed_load = !has_succeeded;
        self.stage = match self.stage {
            _ if !has_succeeded => Stage::None,
            Stage::Loading(ticket) => Stage::Trial(ticket, now),
            stage => stage,
        };
        if has_succeeded {
            self.given.clone_from(&self.wanted);
        }
    }

    /// Forgets the last load's failure, which was due to the engine's setup, because the engine is being restarted.
    pub(super) fn forget_failed_load(&mut self) {
        self.has_failed_load = false;
    }

    pub(super) fn has_failed_load(&self) -> bool {
        self.has_failed_load
    }

    pub(super) fn is_on_trial(&self) -> bool {
        matches!(self.stage, Stage::Trial(..))
    }

    /// Records that the engine has lost the weights that this process gave it.
    pub(super) fn note_restart(&mut self) {
        self.blame_version();
        if self.given.take().is_some() && self.is_on_trial() {
            self.stage = Stage::None;
        }
    }

    fn blame_version(&mut self) {
        self.has_died |= self.given.is_some() && self.given == self.wanted;
    }

    /// Ends the turn if the engine has passed or failed its trial.
    pub(super) fn judge(&mut self, facts: &Facts<'_>) {
        let (health, is_granted) = (facts.health, |ticket| facts.granted.contains(&ticket));
        if let Stage::Inherited(ticket) = self.stage {
            self.stage = match facts.is_starting {
                true if is_granted(ticket) => self.stage,
                false if facts.is_whole => {
                    self.given = self.wanted.clone().filter(|_| facts.has_wanted);
                    Stage::Trial(ticket, facts.now)
                }
                _ => Stage::None,
            };
        }
        let is_dead = health.has_failed_for_long() || (self.is_on_trial() && health.is_closed());
        if is_dead {
            self.blame_version();
        }
        let Stage::Trial(ticket, since) = self.stage else {
            return;
        };
        // End the trial early if the engine is failing and the node already links another version, which may be the
        // fix.
        let is_obsolete = !facts.has_wanted && health.failure().is_some();
        let min_healthy = match facts.is_good_version && facts.has_wanted {
            true => Duration::ZERO,
            false => self.min_healthy,
        };
        let has_passed = health.has_passed_for(min_healthy) || facts.now - since > self.max_trial;
        if is_dead || is_obsolete || has_passed || !facts.is_whole || !is_granted(ticket) {
            self.stage = Stage::None;
        }
    }

    pub(super) fn describe(&self, report: &mut EngineReport) {
        report.ticket = match self.stage {
            Stage::None => None,
            Stage::Asking(it) | Stage::Loading(it) | Stage::Trial(it, _) | Stage::Inherited(it) => Some(it),
        };
        (report.unused_ticket, report.has_failed) = (self.unused, self.has_failed_load || self.has_died);
        report.wanted.clone_from(&self.wanted);
    }
}

/// The engine's state when `follow` was told to stop. That state decides the verdict, because a scale-down stops the
/// engine itself a moment later.
pub(super) struct Stop {
    pub(super) report: EngineReport,
    pub(super) was_loading: bool,
    pub(super) was_responding: bool,
}

impl Stop {
    /// Turns the latest report into the final one. A running turn is abandoned, unless the engine was already failing.
    pub(super) fn conclude(&self, latest: &mut EngineReport) {
        let before = &self.report;
        let running = before.ticket.filter(|_| before.ticket != before.unused_ticket);
        (latest.has_stopped, latest.ticket) = (true, None);
        if !self.was_responding || before.status == EngineStatus::Unreachable {
            let is_about_wanted =
                self.was_loading || before.is_reloaded == Some(true) && before.model_ref == before.wanted;
            latest.status = EngineStatus::Unreachable;
            latest.has_failed |= running.is_some() && is_about_wanted;
        } else if running.is_some() {
            (latest.unused_ticket, latest.has_failed) = (running, false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::follow::health::tests::expand;
    use mooncake_proto::api::EngineAvailability;

    const TICKET: u64 = 7;

    fn version(revision: &str) -> Option<ModelRef> {
        Some(ModelRef {
            model_id: "m".into(),
            revision: revision.into(),
            format: "f".into(),
            provider: "p".into(),
        })
    }

    /// A healthy engine gets a turn under a `--min-healthy` of 20 s. Each event then takes 10 s. Returns the verdict.
    fn verdict(events: &str) -> &'static str {
        let (mut now, limit) = (Instant::now(), Duration::from_secs(200));
        let (mut turn, mut health) = (Turn::new(Duration::from_secs(20), limit), Health::new(limit));
        let (mut report, mut granted) = (EngineReport::new("chat".into(), "e".into()), vec![TICKET]);
        health.pass(now);
        turn.want(version("new"));
        turn.ask(|| TICKET);
        turn.begin_load();
        health.begin_load(false);
        for event in expand(events) {
            let started = now;
            now += Duration::from_secs(10);
            match event {
                "loaded" | "refused" => turn.end_load(event == "loaded", now),
                "pass" => health.pass(now),
                "fail" => health.fail("503".into(), started, now),
                "close" => health.close("refused".into(), now),
                "restart" => turn.note_restart(),
                "switch" => turn.want(version("next")),
                "resume" => granted.clear(),
                "killed" => {
                    (turn, health) = (Turn::new(turn.min_healthy, limit), Health::new(limit));
                    turn.want(version("new"));
                    turn.inherit(TICKET);
                }
                "stop" | "stop-unanswered" => {
                    let mut last = report.clone();
                    let stop = Stop {
                        was_loading: turn.stage == Stage::Loading(TICKET),
                        was_responding: event == "stop",
                        report,
                    };
                    stop.conclude(&mut last);
                    return name(&last);
                }
                "wait" => {}
                _ => unreachable!("{event}"),
            }
            turn.judge(&Facts {
                health: &health,
                granted: &granted,
                is_good_version: false,
                is_starting: health.availability() == EngineAvailability::Starting,
                is_whole: true,
                has_wanted: turn.wanted == version("new"),
                now,
            });
            turn.describe(&mut report);
            (report.model_ref, report.is_reloaded) = (turn.given.clone(), Some(true));
            report.status = health
                .failure()
                .map_or(EngineStatus::Loading, |_| EngineStatus::Unreachable);
        }
        name(&report)
    }

    fn name(report: &EngineReport) -> &'static str {
        match (report.ticket, report.unused_ticket, report.has_failed) {
            (Some(_), ..) => "running",
            (_, Some(_), _) => "abandoned",
            (_, _, true) => "failed",
            _ => "ended",
        }
    }

    #[test]
    fn reload_outcome_is_determined_by_the_load_result_and_later_health_probes() {
        for (events, expected) in [
            ("refused", "failed"),
            ("refused pass*9", "failed"),
            ("refused switch", "ended"),
            ("loaded pass*2", "running"),
            ("loaded pass*3", "ended"),
            ("loaded pass fail pass*2", "running"),
            ("loaded fail*5 pass*3", "ended"),
            ("loaded fail*6", "failed"),
            ("loaded pass close", "failed"),
            ("loaded pass restart", "failed"),
            ("loaded pass switch", "running"),
            ("loaded pass switch pass", "ended"),
            ("loaded switch wait", "running"),
            ("loaded fail switch", "ended"),
            ("loaded switch close", "ended"),
            ("loaded resume", "ended"),
            ("loaded killed close*3", "running"),
            ("loaded killed pass*2", "running"),
            ("loaded killed pass*3", "ended"),
            ("loaded killed pass close", "failed"),
        ] {
            assert_eq!(verdict(events), expected, "{events}");
        }
    }

    #[test]
    fn successful_reload_is_marked_failed_if_the_engine_then_restarts_or_stays_down() {
        for (events, expected) in [
            ("close*5", "ended"),
            ("fail*5 pass", "ended"),
            ("close*7", "failed"),
            ("fail*6 pass", "failed"),
            ("close restart pass", "failed"),
            ("switch close restart", "ended"),
        ] {
            assert_eq!(verdict(&format!("loaded pass*3 {events}")), expected, "{events}");
        }
    }

    #[test]
    fn stopping_during_a_reload_reports_it_abandoned_unless_the_engine_was_failing() {
        for (events, expected) in [
            ("wait stop", "abandoned"),
            ("loaded pass stop", "abandoned"),
            ("wait stop-unanswered", "failed"),
            ("loaded fail stop", "failed"),
            ("loaded pass stop-unanswered", "failed"),
            ("loaded pass*3 stop-unanswered", "ended"),
            ("refused stop", "failed"),
        ] {
            assert_eq!(verdict(events), expected, "{events}");
        }
    }
}
