//! Node sessions: one stream per client, for state reports and task assignments.
//!
//! Guaranteed: one live client per node id; assignments go only to sessions with a committed registration; an
//! assignment's blobs precede it, once per session; heartbeats overtake other frames in both directions. Not
//! guaranteed: that an assignment arrives. Sends count for one session only, and the scheduler resends in the next.

mod identity;
mod names;
mod orders;
mod policy;
mod standby;
mod stream;

pub(crate) use policy::announce_policy;
pub(crate) use stream::serve;
