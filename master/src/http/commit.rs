//! Commits a handler's change.

use super::error::ApiError;
use crate::context::MasterContext;
use mooncake_state::log::Mutation;

/// Commits the change, and turns a refusal by the state machine into an error.
pub(super) async fn commit(ctx: &MasterContext, change: Mutation) -> Result<(), ApiError> {
    match ctx.consensus.commit(&change.at(ctx.now_ms())).await? {
        reply if reply.is_refusal() => Err(ApiError::refused(reply)),
        _ => Ok(()),
    }
}
