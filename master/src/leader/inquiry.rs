//! A caller's inquiry whether a node can leave, and the placement planner's result.

use mooncake_proto::ids::ModelRef;
use std::collections::{BTreeMap, BTreeSet};

/// A poll that comes this long after the previous one starts a new inquiry.
const MAX_POLL_GAP_MS: u64 = 600_000;
/// Checks that began longer ago than this are repeated once before a caller gets the result.
const FRESH_MS: u64 = 60_000;
/// The maximum time for which continued polling keeps an earlier reread valid.
const MAX_INQUIRY_MS: u64 = 86_400_000;

/// A series of polls on whether a node can leave. A poll never discards the checks that an earlier one is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Inquiry {
    pub first_ms: u64,
    /// Checks count if they started after this time.
    pub since_ms: u64,
    polled_ms: u64,
    pass: Pass,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pass {
    First,
    Repeated,
    Answered,
}

impl Inquiry {
    pub fn poll(earlier: Option<Self>, now_ms: u64) -> Self {
        let earlier = earlier.filter(|earlier| !earlier.has_ended(now_ms));
        let open = earlier.filter(|earlier| earlier.pass != Pass::Answered);
        Self {
            first_ms: earlier.map_or(now_ms, |earlier| {
                earlier.first_ms.max(now_ms.saturating_sub(MAX_INQUIRY_MS))
            }),
            since_ms: open.map_or(now_ms, |open| open.since_ms),
            polled_ms: now_ms,
            pass: open.map_or(Pass::First, |open| open.pass),
        }
    }

    pub fn has_ended(&self, now_ms: u64) -> bool {
        self.polled_ms + MAX_POLL_GAP_MS <= now_ms
    }

    /// Returns whether this result may be given to the latest poll. If not, the checks are repeated.
    pub fn accept(&mut self, departure: &Departure) -> bool {
        if !departure.checking.is_empty() || !departure.moving.is_empty() {
            return true;
        }
        if departure.since_ms != self.since_ms {
            // Another poll has started new checks.
            return departure.since_ms > self.since_ms;
        }
        let is_stale = self.pass == Pass::First && self.since_ms + FRESH_MS < self.polled_ms;
        match is_stale {
            true => (self.pass, self.since_ms) = (Pass::Repeated, self.polled_ms),
            false => self.pass = Pass::Answered,
        }
        !is_stale
    }
}

/// The models that still depend on a departing node. With none, it can leave.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Departure {
    /// The time of the request to which this result belongs.
    pub since_ms: u64,
    /// The models for which another copy is being checked, or a job is about to start.
    pub checking: BTreeSet<ModelRef>,
    /// The models that a job is replicating or rereading, or that wait for such jobs to end.
    pub moving: BTreeSet<ModelRef>,
    /// The models for which nothing can be done for now, each with the reason.
    pub blocked: BTreeMap<ModelRef, String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn done(since_ms: u64) -> Departure {
        Departure {
            since_ms,
            ..Departure::default()
        }
    }

    #[test]
    fn repeated_polls_reuse_the_running_checks_until_their_result_is_delivered() {
        let mut second = Inquiry::poll(Some(Inquiry::poll(None, 1_000)), 6_000);
        assert_eq!(second.since_ms, 1_000);
        assert!(second.accept(&done(1_000)));
        let third = Inquiry::poll(Some(second), 7_000);
        assert_eq!((third.first_ms, third.since_ms), (1_000, 7_000));
        let later_ms = 7_000 + MAX_POLL_GAP_MS;
        assert_eq!(
            Inquiry::poll(Some(third), later_ms),
            Inquiry::poll(None, later_ms)
        );
    }

    #[test]
    fn stale_checks_are_repeated_once_before_the_result_is_accepted() {
        let polls = |from: Inquiry| {
            (1..=100).fold(from, |last, _| {
                Inquiry::poll(Some(last), last.polled_ms + 120_000)
            })
        };
        let mut inquiry = polls(Inquiry::poll(None, 0));
        assert!(!inquiry.accept(&done(0)));
        assert!(!inquiry.accept(&done(0)), "nor for a concurrent poll");
        let since_ms = inquiry.polled_ms;
        inquiry = polls(inquiry);
        assert_eq!((inquiry.first_ms, inquiry.since_ms), (0, since_ms));
        assert!(inquiry.accept(&done(since_ms)));
    }
}
