//! Reads the replicated state together with what the nodes have reported to the leader.

use super::params::Consistency;
use crate::{consensus::StateAt, context::MasterContext, leader::Waits};
use mooncake_state::Live;

/// Runs `read` on the state, together with the nodes' reported state if this master leads.
pub(super) fn with_live<T>(
    ctx: &MasterContext,
    consistency: Consistency,
    read: impl FnOnce(&StateAt, &dyn Live) -> T,
) -> T {
    with_waits(ctx, consistency, |state, live, _| read(state, live))
}

/// Like [`with_live`], and also passes the reasons for which unfinished placements wait.
pub(super) fn with_waits<T>(
    ctx: &MasterContext,
    consistency: Consistency,
    read: impl FnOnce(&StateAt, &dyn Live, &mut Waits<'_>) -> T,
) -> T {
    let facts = (consistency == Consistency::Linearizable).then(|| ctx.sessions.facts());
    let (state, facts) = (ctx.consensus.state(), facts.as_deref());
    let live = facts.map_or(&() as &dyn Live, |facts| facts);
    read(&state, live, &mut Waits::new(&state, facts, ctx.now_ms()))
}
