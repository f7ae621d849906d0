//! The HTTP JSON types. Field names and lower-case states are the RFC's; what it does not name stands beside.

mod access;
mod bodies;
mod cluster;
mod engines;
mod fleet;
mod lifecycle;
mod names;
mod pins;
mod placement;
mod problem;
mod push;
mod request;
mod rollouts;
mod source;
mod source_options;
mod teams;
mod tokens;
mod transfer;
mod views;
mod waiting;
mod warning;

pub use access::*;
pub use bodies::*;
pub use cluster::*;
pub use engines::*;
pub use fleet::*;
pub use lifecycle::*;
pub use names::*;
pub use pins::*;
pub use placement::*;
pub use problem::{Problem, ProblemCode, Refusal};
pub use push::*;
pub use request::at_most;
pub use request::{ArtifactSpec, ChunkLayout, FileSpec, JobPolicy, ManifestSpec, ModelSpec, ReplicaPolicy};
pub use rollouts::*;
pub use source::*;
pub use source_options::*;
pub use teams::*;
pub use tokens::*;
pub use transfer::*;
pub use views::*;
pub use waiting::*;
pub use warning::WarningCode;

/// Header on every answer: the master (its Raft id) that served it.
pub const HEADER_SERVED_BY: &str = "x-mooncake-served-by";
/// Header on every answer: the serving master's Raft term.
pub const HEADER_TERM: &str = "x-mooncake-term";
/// Header on every answer: the log index applied when the answer was made. Pass it as `min_index` to a
/// stale read to never go backwards.
pub const HEADER_APPLIED_INDEX: &str = "x-mooncake-applied-index";
/// Header a forwarding follower sets; a request that carries it is never forwarded again.
pub const HEADER_FORWARDED_BY: &str = "x-mooncake-forwarded-by";
/// Content type of [`Problem`].
pub const PROBLEM_JSON: &str = "application/problem+json";
