//! The phases of a local copy. Each owns its data, so a change of phase drops what no longer applies.
//!
//! These types do no I/O. They live under the copy's state lock.

mod published;
mod rescan;
mod staging;

pub(super) use published::{Damage, Finding, MAX_SUSPECTS, Published, RecordUpdate};
pub(super) use rescan::Rescan;
pub(super) use staging::Staging;

#[derive(Debug)]
pub(super) enum Phase {
    /// The first copy is being written.
    Staging(Staging),
    /// The copy is in its final directory, intact or not.
    Published(Published),
    /// Removed, replaced or failed. The handle is no longer usable.
    Closed {
        why: String,
        /// Whether the published directory was replaced by one that was not verified to hold the model.
        is_disowned: bool,
        /// Kept so that closing does not make a damaged copy look intact.
        damage: Option<Damage>,
    },
}

impl Phase {
    pub(super) fn staging(&mut self) -> Option<&mut Staging> {
        match self {
            Self::Staging(staging) => Some(staging),
            _ => None,
        }
    }

    pub(super) fn published(&mut self) -> Option<&mut Published> {
        match self {
            Self::Published(published) => Some(published),
            _ => None,
        }
    }

    /// The reason, if the handle is closed.
    pub(super) fn closed(&self) -> Option<&String> {
        match self {
            Self::Closed { why, .. } => Some(why),
            _ => None,
        }
    }

    /// The rescan, while it is running.
    pub(super) fn rescan(&self) -> Option<&Rescan> {
        match self {
            Self::Staging(staging) => Some(&staging.rescan).filter(|rescan| rescan.ended_at().is_none()),
            _ => None,
        }
    }

    pub(super) fn damage(&self) -> Option<&Damage> {
        match self {
            Self::Staging(_) => None,
            Self::Published(published) => published.damage(),
            Self::Closed { damage, .. } => damage.as_ref(),
        }
    }

    /// Closes the copy. If it is already closed, the first reason is kept. Returns the number of written bytes that
    /// will now never be journaled.
    pub(super) fn close(&mut self, why: String) -> u64 {
        let (unjournaled_bytes, is_disowned) = match self {
            Self::Staging(staging) => (staging.take_unjournaled(|_| true).1, false),
            Self::Published(published) => (0, published.is_foreign()),
            Self::Closed { .. } => return 0,
        };
        let damage = self.damage().cloned();
        *self = Self::Closed {
            why,
            is_disowned,
            damage,
        };
        unjournaled_bytes
    }
}
