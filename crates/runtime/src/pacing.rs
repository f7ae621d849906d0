//! Pauses that limit the share of a core that a repeated computation takes.

use std::time::Duration;

/// The pause after each round of a loop, which grows with the round's duration.
#[derive(Clone, Copy, Debug)]
pub struct Pacing {
    /// The pause as a multiple of the round's duration. With 9, the loop takes a tenth of a core.
    pub factor: u32,
    /// The shortest pause.
    pub min: Duration,
    /// The longest pause.
    pub max: Duration,
}

impl Pacing {
    /// The pause after a round of this duration.
    pub fn pause_after(self, round: Duration) -> Duration {
        round.saturating_mul(self.factor).clamp(self.min, self.max)
    }
}
