//! Gives a node's free space to the transfers that start in one round, best rank first.

use super::{Round, ranks::Level, slots::Transfer};
use mooncake_proto::ids::NodeId;
use mooncake_state::{ModelVersion, log::Mutation};

/// A node's reported free space may not include a transfer that began within this time.
pub(crate) const REPORT_LAG_MS: u64 = 4_000;

/// The claims on one node's space.
pub(super) struct Claims {
    /// The highest level among the transfers that have yet to allocate their space.
    level: Option<Level>,
    /// The total size of the live jobs on the node, computed when it is first needed.
    wanted_bytes: Option<u64>,
    /// The bytes that this round has reserved.
    reserved_bytes: u64,
}

impl<'a> Round<'a> {
    /// Returns the bytes to reserve for a new transfer. Returns `None` if the transfer must wait, because a better rank
    /// must allocate its space first, or a newer measurement of free space must be committed.
    pub(super) fn reserve(
        &mut self,
        id: &'a NodeId,
        transfer: &Transfer<'_>,
        version: &ModelVersion,
    ) -> Option<u64> {
        let ((node, session), state) = (self.ready(id)?, self.state);
        let claims = self.space.entry(id).or_insert_with(|| Claims {
            level: self
                .slots
                .on(id)
                .iter()
                .find(|it| it.needs_space)
                .map(|it| it.rank.level()),
            wanted_bytes: None,
            reserved_bytes: 0,
        });
        // A partial copy is preallocated, so it needs no more space.
        let held = session.holdings.get(transfer.model);
        if held.is_some_and(|held| held.generation == version.generation && held.manifest == version.manifest)
        {
            return Some(0);
        }
        let (bytes, level) = (version.total_size_bytes, Some(transfer.rank.level()));
        if let Some(space) = session.summary.space.filter(|_| claims.level > level) {
            let sizes = state.live_jobs_on(id).map(|(_, job)| job.total_size_bytes);
            if *claims
                .wanted_bytes
                .get_or_insert_with(|| sizes.fold(0, u64::saturating_add))
                > space.free_bytes
            {
                return None;
            }
        }
        claims.level = claims.level.max(level);
        let free = state.unreserved_bytes(id);
        if free.is_some_and(|free| free >= bytes && free - bytes < claims.reserved_bytes) {
            return None;
        }
        claims.reserved_bytes += bytes;
        if free.is_none_or(|free| free >= bytes) {
            return Some(bytes);
        }
        if bytes <= node.about.capacity_bytes {
            // Only the node knows how much it can free. It refuses the task if that is too little.
            return Some(0);
        }
        let Some(space) = session
            .summary
            .space
            .filter(|space| space.measured_ms > node.free_at_ms)
        else {
            // The model does not fit. Reserve it anyway, so that the state machine fails the attempt with the sizes in
            // its error.
            return Some(bytes);
        };
        self.propose(Mutation::SetNodeFree {
            node: id.clone(),
            incarnation: node.incarnation,
            capacity_bytes: space.capacity_bytes,
            free_bytes: space.free_bytes,
            measured_ms: space.measured_ms,
        });
        None
    }
}
