//! The JSON types of the HTTP API. They use the RFC's field names and states where it defines them.

mod access;
mod bodies;
mod cluster;
mod drill;
mod engines;
mod fit;
mod fleet;
mod keys;
mod lifecycle;
mod lock;
mod names;
mod pins;
mod placement;
mod problem;
mod push;
mod request;
mod retention;
mod rollouts;
mod source;
mod source_options;
mod teams;
mod tokens;
mod transfer;
mod version_request;
mod views;
mod waiting;
mod warning;

pub use access::*;
pub use bodies::*;
pub use cluster::*;
pub use drill::*;
pub use engines::*;
pub use fit::*;
pub use fleet::*;
pub use keys::*;
pub use lifecycle::*;
pub use lock::Lock;
pub use names::*;
pub use pins::*;
pub use placement::*;
pub use problem::{Problem, ProblemCode, Refusal};
pub use push::*;
pub use request::at_most;
pub use request::{ArtifactSpec, ChunkLayout, FileSpec, JobPolicy, ManifestSpec, ModelSpec, ReplicaPolicy};
pub use retention::*;
pub use rollouts::*;
pub use source::*;
pub use source_options::*;
pub use teams::*;
pub use tokens::*;
pub use transfer::*;
pub use version_request::*;
pub use views::*;
pub use waiting::*;
pub use warning::WarningCode;

/// The response header with the Raft id of the master that served the request.
pub const HEADER_SERVED_BY: &str = "x-mooncake-served-by";
/// The response header with that master's Raft term.
pub const HEADER_TERM: &str = "x-mooncake-term";
/// The response header with the applied log index. Pass it as `min_index`, so that a stale read returns nothing older.
pub const HEADER_APPLIED_INDEX: &str = "x-mooncake-applied-index";
/// The request header that a forwarding follower sets. A request with it is not forwarded again.
pub const HEADER_FORWARDED_BY: &str = "x-mooncake-forwarded-by";
/// Content type of [`Problem`].
pub const PROBLEM_JSON: &str = "application/problem+json";
