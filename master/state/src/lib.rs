//! The replicated state machine of Mooncake distribution: jobs, placements, artifacts, nodes.
//!
//! Guaranteed:
//! - **Pure.** No clock, no random numbers, no I/O, no iteration over hash maps: the same commands in the same
//!   order give the same [`State::digest`] on every master, in every process.
//! - **Idempotent.** Every command applied twice (even with others in between, where it is fenced) leaves what
//!   once leaves.
//! - **Absorbing.** Nothing changes a terminal job, or a view that is `staged` or `failed`.
//! - **Fenced.** A report counts only if artifact, generation, node, incarnation and attempt match; else the
//!   answer is [`Reply::Stale`] and the digest stays the same.
//! - Every history of a job and of a placement view is a path of the RFC's state diagrams. States passed
//!   through in one step are recorded with that step's time.
//!
//! Not guaranteed: that a node really has what it reported. The seal makes a wrong *publication* impossible, and
//! `ReportLost` corrects the record once the node says so. Nor that a job ends by itself: that takes node
//! verdicts, reports or a deadline, which the leader's planner proposes.
//!
//! Where things are: [`types`] what the state is made of; [`Command`] and [`Reply`]; [`rules`] the RFC's rules as
//! one pure function each; [`views`] the API's answers; [`invariants`] what must hold after every command.

#[cfg(all(feature = "sabotage", not(debug_assertions)))]
compile_error!("the feature `sabotage` breaks the product on purpose: it exists in debug builds only");

mod access;
mod apply;
mod bases;
mod bytes;
mod causes;
mod command;
mod compat;
pub mod invariants;
mod lifecycle;
mod metadata;
mod names;
mod placement;
mod policy;
mod rollouts;
pub mod rules;
mod snapshot;
mod state;
mod teams;
pub mod types;
pub mod views;

pub use access::{ACCESS_CLUSTER_VERSION, AccessChange, Author, Restriction};
pub use bytes::Bytes;
pub use causes::{CAUSES_CLUSTER_VERSION, Cause};
pub use command::*;
pub use lifecycle::{DeleteScope, Deletion, JobOptions, LIFECYCLE_CLUSTER_VERSION, Operation, Tombstone};
pub use metadata::{METADATA_CLUSTER_VERSION, MetadataChange};
pub use names::{HubFacts, NameChange, Naming, RefName};
pub use placement::{
    JobIntent, PLACEMENT_CLUSTER_VERSION, PlacementChange, Provenance, Purpose, REBUILD_CLUSTER_VERSION,
};
pub use policy::{
    MAX_PINS, MAX_TOKENS, POLICY_CLUSTER_VERSION, Pin, PinContent, PinJob, PinSettings, PinVersion,
    PolicyChange, Role, Token,
};
pub use rollouts::{PinTerms, ROLLOUT_CLUSTER_VERSION, Rollout, SourceFault};
pub use snapshot::{
    SNAPSHOT_VERSION_1, SNAPSHOT_VERSION_2, SNAPSHOT_VERSION_3, SNAPSHOT_VERSION_4, SNAPSHOT_VERSION_5,
    SNAPSHOT_VERSION_6, SNAPSHOT_VERSION_7, SNAPSHOT_VERSION_8, SNAPSHOT_VERSION_9, SNAPSHOT_VERSION_10,
};
pub use state::{SUPPORTED_CLUSTER_VERSION, State};
pub use teams::{Member, Membership, TEAMS_CLUSTER_VERSION};
pub use types::*;
pub use views::{Live, LiveProgress, NodeTransports, Transfers};

#[cfg(test)]
mod tests;
