//! Judges an engine by its health checks. The caller makes the checks, and supplies the time.

use mooncake_proto::api::EngineAvailability;
use std::time::{Duration, Instant};

/// An engine that has worked is unhealthy once its checks have failed for this long. A busy one can miss a few.
const PATIENCE: Duration = Duration::from_secs(60);
/// The interval between the checks of a healthy engine.
const INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The engine has passed no check since it or `follow` was started.
    Starting,
    /// The engine has passed no check since its reload.
    Reloaded,
    Healthy {
        /// The times of the first and the last check in the current run of passed checks.
        since: Instant,
        checked: Instant,
    },
    Unhealthy,
    /// The engine's port has closed.
    Down,
}

pub(super) struct Health {
    phase: Phase,
    /// Since when the checks have been failing, and why the last one failed.
    failing: Option<(Instant, String)>,
    /// When the last failed check ended.
    failed_at: Option<Instant>,
    /// How long the checks of a starting engine may fail before it counts as unhealthy.
    start_timeout: Duration,
}

impl Health {
    pub(super) fn new(start_timeout: Duration) -> Self {
        Self {
            phase: Phase::Starting,
            failing: None,
            failed_at: None,
            start_timeout,
        }
    }

    pub(super) fn is_check_due(&self, now: Instant) -> bool {
        self.failing.is_some()
            || !matches!(self.phase, Phase::Healthy { checked, .. } if now - checked < INTERVAL)
    }

    pub(super) fn pass(&mut self, now: Instant) {
        let since = match self.phase {
            Phase::Healthy { since, .. } if self.failing.is_none() => since,
            _ => now,
        };
        (self.phase, self.failing) = (Phase::Healthy { since, checked: now }, None);
    }

    /// Records a check that began at `started`, and has now failed.
    pub(super) fn fail(&mut self, why: String, started: Instant, now: Instant) {
        let since = self.failing.as_ref().map_or(started, |(since, _)| *since);
        let patience = match self.phase {
            Phase::Starting => self.start_timeout,
            _ => PATIENCE,
        };
        if now - since >= patience && !self.is_closed() {
            self.phase = Phase::Unhealthy;
        }
        (self.failing, self.failed_at) = (Some((since, why)), Some(now));
    }

    /// Records that nothing listens at the engine's address.
    pub(super) fn close(&mut self, why: String, now: Instant) {
        self.fail(why, now, now);
        if self.phase != Phase::Starting {
            self.phase = Phase::Down;
        }
    }

    /// Records that the engine has been started again.
    pub(super) fn restart(&mut self) {
        (self.phase, self.failing) = (Phase::Starting, None);
    }

    /// Records a failure that cannot be due to a slow start, such as a wrong key.
    pub(super) fn refuse(&mut self, why: String, now: Instant) {
        self.fail(why, now, now);
        if self.phase == Phase::Starting {
            self.phase = Phase::Unhealthy;
        }
    }

    /// Records that the engine is past its start, because it has its weights from a reload.
    pub(super) fn end_start(&mut self) {
        if self.phase == Phase::Starting {
            self.phase = Phase::Reloaded;
        }
    }

    /// Records that a load begins. Earlier checks do not apply to the new weights, but an unavailable engine stays so
    /// until it passes a check. `is_first` means that the engine had no weights of the pin.
    pub(super) fn begin_load(&mut self, is_first: bool) {
        match self.phase {
            _ if is_first => self.restart(),
            Phase::Starting | Phase::Down => {}
            Phase::Unhealthy => self.failing = None,
            Phase::Reloaded | Phase::Healthy { .. } => (self.phase, self.failing) = (Phase::Reloaded, None),
        }
    }

    pub(super) fn availability(&self) -> EngineAvailability {
        match self.phase {
            Phase::Starting => EngineAvailability::Starting,
            Phase::Reloaded => EngineAvailability::Reloading,
            Phase::Healthy { .. } => EngineAvailability::Available,
            Phase::Unhealthy | Phase::Down => EngineAvailability::Unavailable,
        }
    }

    /// Why the last check failed, if it did.
    pub(super) fn failure(&self) -> Option<&str> {
        self.failing.as_ref().map(|(_, why)| why.as_str())
    }

    pub(super) fn is_closed(&self) -> bool {
        self.phase == Phase::Down
    }

    /// Whether the engine's checks have failed for [`PATIENCE`].
    pub(super) fn has_failed_for_long(&self) -> bool {
        let span = self.failing.as_ref().zip(self.failed_at);
        span.is_some_and(|((since, _), last)| last - *since >= PATIENCE)
    }

    /// Whether the engine has passed every check for at least `time`.
    pub(super) fn has_passed_for(&self, time: Duration) -> bool {
        self.failing.is_none()
            && matches!(self.phase, Phase::Healthy { since, checked } if checked - since >= time)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use EngineAvailability::{Available, Reloading, Starting, Unavailable};

    /// Splits a list of events, in which `fail*3` stands for three times `fail`.
    pub(in crate::follow) fn expand(events: &str) -> impl Iterator<Item = &str> {
        events.split_whitespace().flat_map(|event| {
            let (event, count) = event.split_once('*').unwrap_or((event, "1"));
            std::iter::repeat_n(event, count.parse().unwrap())
        })
    }

    /// Returns an engine's availability after these events, each of which takes 10 s.
    fn after(events: &str) -> EngineAvailability {
        let (mut health, mut now) = (Health::new(Duration::from_secs(100)), Instant::now());
        for event in expand(events) {
            let started = now;
            now += Duration::from_secs(10);
            match event {
                "pass" => health.pass(now),
                "fail" => health.fail("503".into(), started, now),
                "close" => health.close("refused".into(), now),
                "refuse" => health.refuse("401".into(), now),
                "restart" => health.restart(),
                "started" => health.end_start(),
                "reload" | "load" => health.begin_load(event == "load"),
                _ => unreachable!("{event}"),
            }
        }
        health.availability()
    }

    #[test]
    fn engine_is_available_from_its_first_passed_probe_until_it_is_down_or_fails_too_long() {
        for (events, expected) in [
            ("close*5 fail*4", Starting),
            ("close*11", Unavailable),
            ("fail*10", Unavailable),
            ("started fail*6", Unavailable),
            ("refuse", Unavailable),
            ("close*20 pass", Available),
            ("pass fail*5 pass fail*5", Available),
            ("pass refuse", Available),
            ("pass fail*6", Unavailable),
            ("pass close", Unavailable),
            ("pass close fail", Unavailable),
            ("pass close restart fail*9", Starting),
            ("pass load", Starting),
            ("pass reload fail*5", Reloading),
            ("pass fail*5 reload fail*5", Reloading),
            ("pass reload fail*6", Unavailable),
            ("pass fail*6 reload", Unavailable),
            ("pass fail*6 reload pass", Available),
        ] {
            assert_eq!(after(events), expected, "{events}");
        }
    }
}
