//! Election back-off for slow disks.
//!
//! An election syncs four votes in sequence: the candidate's and a voter's, then both again as committed. Raft is
//! blocked during each sync while its timers run. If a sync outlasts the election timeout, every election is
//! interrupted by the next one.
//!
//! So after syncing a vote, a master neither requests nor grants pre-votes for a multiple of the time that sync took.
//! On a fast disk this ends before the election timeout does. Leadership transfers and early elections skip the
//! pre-vote and are never delayed. The target of a transfer syncs its vote before it requests votes, so the other
//! masters also back off during a transfer.

use std::time::{Duration, Instant};

use super::shared::Shared;

/// The back-off as a multiple of the last vote sync's duration: the election's three remaining syncs, plus one for a
/// log write queued ahead of them.
const SYNCS: u32 = 4;
/// The longest back-off, which limits the delay that a single stalled sync can cause.
const MAX_BACKOFF: Duration = Duration::from_secs(3);

/// How long the target of a leadership transfer may take to request votes. A master with slower syncs could not lead.
const TRANSFER_BACKOFF: Duration = Duration::from_secs(1);

/// Whether a leadership transfer, or the election that this master last voted in, may still be in progress.
pub(super) fn is_active(shared: &Shared) -> bool {
    let transfer = *shared.transfer.lock();
    let is_pending = |(term, began): (u64, Instant)| {
        began.elapsed() < TRANSFER_BACKOFF && shared.newest_leader.borrow().0 <= term
    };
    transfer.is_some_and(is_pending)
        || shared
            .log_end
            .last_vote_sync()
            .is_some_and(|sync| sync.end.elapsed() < ((sync.end - sync.start) * SYNCS).min(MAX_BACKOFF))
}
