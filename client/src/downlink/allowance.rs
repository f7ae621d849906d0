//! Finds the rate that lower ranks may use without slowing a higher one. Pure. Rates are in bytes per second.
//!
//! The link's capacity is unknown, and a transfer may be slow for other reasons. So the lower ranks pause while the higher
//! one is measured alone. Then they get a little on trial, and more if that cost the higher rank nothing.

use std::time::Duration;

/// A trial's allowance, and the tolerated loss, as fractions of the higher rank's rate.
const TRIAL: f64 = 0.5;
const MAX_LOSS: f64 = 0.15;
/// Kept free beyond the higher rank's rate, so that it can show that it could go faster, and once it has.
const HEADROOM: f64 = 1.1;
const GROWING_HEADROOM: f64 = 1.5;
/// Changes below this fraction of all traffic are noise.
const NOISE: f64 = 1.0 / 32.0;
/// Samples between two trials. The number doubles with each that fails.
const PAUSE_SAMPLES: std::ops::RangeInclusive<u32> = 16..=64;
/// The most samples to wait for requests that were already made, before a measurement and in a trial.
const DRAIN_SAMPLES: u32 = 24;
const TRIAL_SAMPLES: u32 = 8;
/// A fast link has short samples. So the wait may also last this long, while the link is as busy as it has been.
const BUSY_DRAIN_TIME: Duration = Duration::from_secs(15);
/// Samples after which the higher rank is measured alone again.
const MAX_AGE_SAMPLES: u32 = 120;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Phase {
    /// The lower ranks' earlier requests are still arriving. Has the most that arrived together with them.
    Draining(f64),
    /// For this many samples, unless the higher rank slows down.
    Paused(u32),
    /// The lower ranks may request during one sample. Their blocks can queue for several.
    Trial {
        /// Their rate when it began. That is already part of the measurement, so only `lower` counts, which came on top.
        residual: f64,
        lower: f64,
        loss: f64,
    },
    Open,
    /// The lower ranks get what the higher one leaves.
    Limited {
        capacity: f64,
        reserved: f64,
    },
}

#[derive(Debug)]
pub(super) struct Allowance {
    phase: Phase,
    /// Samples since the latest pause or trial began.
    age: u32,
    /// Since the lower ranks last began to drain.
    waited: Duration,
    next_pause: u32,
    /// What the higher rank can use.
    demand: f64,
    /// The most that all ranks received together since the link was last found full.
    peak: f64,
    /// A moving average of what they receive together.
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
    /// `None` if there is no limit.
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

    /// Takes the rates of the higher and the lower ranks during one sample.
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
                    // The earlier requests have ended, so the measurement no longer holds.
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
            // Either the capacity was overestimated, or the higher rank needs less now. A pause will tell.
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

    /// One higher and five lower transfers share a link of rate 1 fairly. The higher one's source gives each of `supplies` for
    /// 100 samples. Returns the fraction of the last supply that it got, and how busy the link was meanwhile.
    /// Requests take `delay` samples to have an effect.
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
    fn higher_rank_gets_what_it_can_use_and_lower_ones_the_rest() {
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
    fn queues_on_a_full_link_do_not_pass_for_spare_capacity() {
        assert!(run(&[1.0], 3).0 > 0.95);
    }

    /// Whether the lower ranks are ever without a limit during these samples of the higher and the lower rate.
    fn opens(samples: impl IntoIterator<Item = (f64, f64)>) -> bool {
        let mut allowance = Allowance::default();
        samples.into_iter().any(|(higher, lower)| {
            allowance.update(higher, lower, SHORT);
            allowance.rate().is_none()
        })
    }

    #[test]
    fn earlier_requests_do_not_pass_for_spare_capacity() {
        // Recorded on a full link.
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
    fn long_requests_do_not_make_a_starved_rank_pass_for_a_slow_one() {
        assert!(!opens([(1.0, 11.0); 40]));
    }

    #[test]
    fn two_slow_sources_do_not_pass_for_a_full_link() {
        let mut allowance = Allowance::default();
        (0..=DRAIN_SAMPLES).for_each(|_| allowance.update(1.0, 1.0, Duration::from_secs(1)));
        assert_ne!(allowance.rate(), Some(0.0));
    }

    #[test]
    fn last_earlier_requests_do_not_hide_spare_capacity() {
        assert!(opens([8.0, 0.5, 0.0, 0.0, 2.0].map(|lower| (4.0, lower))));
        assert!(opens([12.0, 0.01].map(|lower| (0.0, lower))));
    }

    #[test]
    fn stalled_higher_rank_idles_nothing() {
        assert!(run(&[1.0, 0.0], 0).1 > 0.98);
    }
}
