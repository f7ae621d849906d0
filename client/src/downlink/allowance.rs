//! Finds the rate that lower-ranked transfers may use without slowing a higher-ranked one. Does no I/O. Rates are in
//! bytes per second.
//!
//! The link's capacity is unknown, and a transfer may be slow for other reasons. So the lower ranks pause while the
//! higher rank is measured alone. They then get a small rate as a *trial*, and more if the trial did not slow the
//! higher rank.

use std::time::Duration;

/// The rate granted in a trial (`TRIAL`) and the tolerated slowdown (`MAX_LOSS`), both as fractions of the higher
/// rank's rate.
const TRIAL: f64 = 0.5;
const MAX_LOSS: f64 = 0.15;
/// The multiple of the higher rank's rate that is reserved for it, so that it can speed up. `GROWING_HEADROOM` applies
/// after it has sped up.
const HEADROOM: f64 = 1.1;
const GROWING_HEADROOM: f64 = 1.5;
/// Rate changes below this fraction of all traffic are ignored as noise.
const NOISE: f64 = 1.0 / 32.0;
/// The minimum and maximum number of samples between two trials. The pause doubles with each failed trial.
const PAUSE_SAMPLES: std::ops::RangeInclusive<u32> = 16..=64;
/// The maximum number of samples to wait for outstanding requests to complete: before a measurement (`DRAIN_SAMPLES`),
/// and during a trial (`TRIAL_SAMPLES`).
const DRAIN_SAMPLES: u32 = 24;
const TRIAL_SAMPLES: u32 = 8;
/// Samples are short on a fast link, so the wait for outstanding requests may also last this long, as long as the link
/// stays near its peak rate.
const BUSY_DRAIN_TIME: Duration = Duration::from_secs(15);
/// The number of samples after which the higher rank is measured alone again.
const MAX_AGE_SAMPLES: u32 = 120;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Phase {
    /// The lower ranks are paused, but responses to their earlier requests are still arriving. The value is the highest
    /// average rate of all ranks during that time.
    Draining(f64),
    /// The lower ranks are paused for this many samples, or until the total rate halves.
    Paused(u32),
    /// The lower ranks may make requests during one sample. The requested blocks can take several samples to arrive.
    Trial {
        /// The lower ranks' rate when the trial began. The higher rank was measured with that load, so only the rate on
        /// top of it is added to `lower`.
        residual: f64,
        lower: f64,
        loss: f64,
    },
    Open,
    /// The lower ranks get the capacity that is not reserved for the higher rank.
    Limited {
        capacity: f64,
        reserved: f64,
    },
}

#[derive(Debug)]
pub(super) struct Allowance {
    phase: Phase,
    /// The number of samples since the latest pause or trial began.
    age: u32,
    /// The time since the lower ranks last began to drain their outstanding requests.
    waited: Duration,
    next_pause: u32,
    /// The estimated rate that the higher rank can use.
    demand: f64,
    /// The highest total rate of all ranks since the link was last found saturated.
    peak: f64,
    /// A moving average of the total rate of all ranks.
    average: Option<f64>,
}

impl Default for Allowance {
    fn default() -> Self {
        Self {
            phase: Phase::Draining(0.0),
            age: 0,
            waited: Duration::ZERO,
            next_pause: *PAUSE_SAMPLES.start(),
            demand: 0.0,
            peak: 0.0,
            average: None,
        }
    }
}

impl Allowance {
    /// The rate that the lower ranks may use, or `None` if there is no limit.
    pub(super) fn rate(&self) -> Option<f64> {
        match self.phase {
            Phase::Trial { .. } if self.age == 0 => Some(TRIAL * self.demand),
            Phase::Draining(_) | Phase::Paused(_) | Phase::Trial { .. } => Some(0.0),
            Phase::Open => None,
            Phase::Limited { capacity, reserved } => Some(capacity - reserved),
        }
    }

    pub(super) fn is_draining(&self) -> bool {
        matches!(self.phase, Phase::Draining(_))
    }

    /// Updates the state with the rates of the higher and the lower ranks during one sample.
    pub(super) fn update(&mut self, higher: f64, lower: f64, sample_time: Duration) {
        let (total, earlier) = (higher + lower, self.demand);
        let has_lost = earlier - higher > (MAX_LOSS * earlier).max(NOISE * total);
        let has_grown = higher - earlier > NOISE * total;
        self.age = self.age.saturating_add(1);
        self.waited += sample_time;
        (self.demand, self.peak) = (earlier.max(higher), self.peak.max(total));
        let average = *self.average.insert(self.average.unwrap_or(total).midpoint(total));
        let is_drained = lower <= (MAX_LOSS * higher).max(NOISE * self.peak);
        let is_busy = higher > 0.0 && average > (1.0 - MAX_LOSS) * self.peak;
        let may_wait = self.age <= DRAIN_SAMPLES || (is_busy && self.waited <= BUSY_DRAIN_TIME);
        self.phase = match self.phase {
            Phase::Draining(shared) if !is_drained && may_wait => Phase::Draining(shared.max(average)),
            Phase::Draining(shared) => {
                self.demand = higher;
                if higher <= MAX_LOSS * self.peak {
                    Phase::Open
                } else if is_drained && (total - shared).abs() < MAX_LOSS * shared {
                    self.back_off(total)
                } else {
                    self.begin_trial(lower)
                }
            }
            _ if higher == 0.0 && lower == 0.0 => Phase::Open,
            Phase::Paused(samples) => match self.age >= samples || total < self.peak / 2.0 {
                true => self.drain(),
                false => self.phase,
            },
            Phase::Trial {
                residual,
                lower: lower_before,
                loss,
            } => {
                self.demand = earlier;
                let (loss, lower) = (
                    loss + if lower + residual > 0.0 {
                        earlier - higher
                    } else {
                        0.0
                    },
                    lower_before + lower - residual,
                );
                if lower < -residual / 2.0 {
                    // The lower ranks' earlier requests have completed, so the measurement taken under their load is no
                    // longer valid.
                    self.drain()
                } else if lower < TRIAL / 2.0 * earlier && self.age < TRIAL_SAMPLES {
                    Phase::Trial {
                        residual,
                        lower,
                        loss,
                    }
                } else if lower - loss < lower.abs() / 2.0 {
                    self.back_off(earlier)
                } else {
                    Phase::Open
                }
            }
            _ if higher == 0.0 => Phase::Open,
            _ if self.age > MAX_AGE_SAMPLES => {
                self.next_pause = *PAUSE_SAMPLES.start();
                self.drain()
            }
            Phase::Open if has_lost || has_grown => self.limit(total, has_grown),
            Phase::Open => Phase::Open,
            // Either the capacity was overestimated, or the higher rank needs less now. Lower the estimate. If that
            // leaves too little, `limit` pauses the lower ranks to measure again.
            Phase::Limited { capacity, .. } if has_lost => self.limit(capacity.min(total), false),
            Phase::Limited { capacity, .. } => self.limit(capacity, has_grown),
        };
    }

    fn limit(&mut self, capacity: f64, is_growing: bool) -> Phase {
        let reserved = self.demand * if is_growing { GROWING_HEADROOM } else { HEADROOM };
        match capacity - reserved > MAX_LOSS * capacity {
            true => Phase::Limited { capacity, reserved },
            false => {
                self.peak = capacity;
                self.drain()
            }
        }
    }

    fn back_off(&mut self, capacity: f64) -> Phase {
        self.peak = capacity;
        let samples = self.next_pause;
        self.next_pause = (2 * samples).min(*PAUSE_SAMPLES.end());
        self.age = 0;
        Phase::Paused(samples)
    }

    fn drain(&mut self) -> Phase {
        (self.age, self.waited) = (0, Duration::ZERO);
        Phase::Draining(0.0)
    }

    fn begin_trial(&mut self, residual: f64) -> Phase {
        self.age = 0;
        Phase::Trial {
            residual,
            lower: 0.0,
            loss: 0.0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHORT: Duration = Duration::from_millis(250);

    /// Simulates one higher-ranked and five lower-ranked transfers that fairly share a link of rate 1. The higher one's
    /// source delivers each rate in `supplies` for 100 samples, and requests take `delay` samples to have an effect.
    /// For the last rate, returns the fraction of it that the higher transfer got, and the link's utilization.
    fn run(supplies: &[f64], delay: usize) -> (f64, f64) {
        let (mut allowance, mut sums) = (Allowance::default(), (0.0, 0.0));
        let mut allowed = std::collections::VecDeque::from(vec![1.0f64; delay]);
        for &supply in supplies {
            sums = (0.0, 0.0);
            for sample in 0..100 {
                allowed.push_back(allowance.rate().unwrap_or(1.0));
                let lower = allowed.pop_front().unwrap().min(1.0 - supply.min(1.0 / 6.0));
                let higher = supply.min(1.0 - lower);
                allowance.update(higher * [0.95, 1.0, 1.05][sample % 3], lower, SHORT);
                sums = (sums.0 + higher / supply, sums.1 + higher + lower);
            }
        }
        (sums.0 / 100.0, sums.1 / 100.0)
    }

    #[test]
    fn higher_priority_transfer_gets_the_bandwidth_it_can_use_and_others_get_the_rest() {
        for supplies in [
            &[1.0][..],
            &[0.5],
            &[0.1],
            &[0.001],
            &[1.0, 0.01],
            &[0.0, 1.0],
            &[0.01, 1.0],
            &[0.5, 1.0],
            &[0.5, 0.01],
        ] {
            let (served, busy) = run(supplies, 0);
            assert!(served > 0.9 && busy > 0.85, "{supplies:?}: {served} {busy}");
        }
    }

    #[test]
    fn queueing_delay_on_a_full_link_is_not_mistaken_for_spare_capacity() {
        assert!(run(&[1.0], 3).0 > 0.95);
    }

    /// Whether the lower ranks ever become unlimited during these `(higher, lower)` rate samples.
    fn opens(samples: impl IntoIterator<Item = (f64, f64)>) -> bool {
        let mut allowance = Allowance::default();
        samples.into_iter().any(|(higher, lower)| {
            allowance.update(higher, lower, SHORT);
            allowance.rate().is_none()
        })
    }

    #[test]
    fn responses_to_earlier_requests_are_not_mistaken_for_spare_capacity() {
        // These samples were recorded on a saturated link.
        assert!(!opens([
            (7.7, 3.5),
            (11.2, 3.3),
            (11.2, 2.0),
            (10.7, 1.5),
            (11.7, 1.5),
            (10.6, 1.4)
        ]));
        let endless =
            || std::iter::repeat_n((8.0, 4.0), BUSY_DRAIN_TIME.div_duration_f64(SHORT) as usize + 2);
        assert!(!opens(endless().chain([(7.0, 5.0); 3])));
        assert!(opens(endless().chain([(8.0, 5.0); 3])));
    }

    #[test]
    fn lower_priority_transfers_stay_limited_while_their_long_requests_starve_a_higher_one() {
        assert!(!opens([(1.0, 11.0); 40]));
    }

    #[test]
    fn lower_ranks_resume_when_their_rate_never_drops_during_a_pause() {
        let mut allowance = Allowance::default();
        (0..=DRAIN_SAMPLES).for_each(|_| allowance.update(1.0, 1.0, Duration::from_secs(1)));
        assert_ne!(allowance.rate(), Some(0.0));
    }

    #[test]
    fn rate_limit_on_lower_priority_transfers_is_lifted_while_their_last_requests_complete() {
        assert!(opens([8.0, 0.5, 0.0, 0.0, 2.0].map(|lower| (4.0, lower))));
        assert!(opens([12.0, 0.01].map(|lower| (0.0, lower))));
    }

    #[test]
    fn link_stays_busy_while_the_higher_rank_is_stalled() {
        assert!(run(&[1.0, 0.0], 0).1 > 0.98);
    }
}
