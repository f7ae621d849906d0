//! Node sessions: one stream per client, facts up, orders down.
//!
//! Guaranteed: one live client per node id; an order only goes to a session whose registration is committed; the
//! blobs that an order names go before it, once per session; heartbeats pass everything else in both directions.
//! Not guaranteed: that an order arrives. What was sent counts for one session only, and the planner sends again
//! in the next.

mod identity;
mod names;
mod orders;
mod policy;
mod standby;
mod stream;

pub use crate::leader::Sessions;
pub(crate) use policy::announce_policy;
pub use stream::serve;
