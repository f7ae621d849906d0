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

#[macro_use]
mod format;

mod apply;
mod bases;
mod blob;
mod bytes;
mod deletion;
mod index;
pub mod invariants;
mod job;
#[doc(hidden)]
pub mod log;
mod model;
mod names;
mod node;
mod pin;
mod placement;
mod reply;
mod rollout;
pub mod rules;
mod state;
mod team;
mod token;
mod version;
pub mod views;

/// The parts of jobs, models and nodes. They are also exported from the crate's root.
pub mod types {
    pub use crate::{
        blob::{Blob, BlobContent},
        job::{Job, PastJob, View},
        model::Artifact,
        node::{Node, NodeAbout},
        placement::{Failure, Fence, Placement, TaskKind},
        state::Limits,
    };
}

pub use blob::BlobRef;
pub use bytes::Bytes;
pub use deletion::{DeleteScope, Deletion, Tombstone};
pub use format::{
    COMMAND_VERSION, CommandError, SNAPSHOT_VERSION_1, SNAPSHOT_VERSION_2, SNAPSHOT_VERSION_3,
    SNAPSHOT_VERSION_4, SNAPSHOT_VERSION_5, SNAPSHOT_VERSION_6, SNAPSHOT_VERSION_7, SNAPSHOT_VERSION_8,
    SNAPSHOT_VERSION_9, SNAPSHOT_VERSION_10,
    commands::{AccessChange, Command, MetadataChange, NameChange, Operation, PlacementChange, PolicyChange},
    convert::blob_parts,
};
pub use job::{Cause, JobIntent, JobOptions, Purpose};
pub use log::{CreateJob, MAX_AUTHORISE_NODES, MAX_BLOB_PART_BYTES};
pub use model::{Provenance, SourceFault};
pub use names::{HubFacts, Naming, RefName};
pub use pin::{MAX_PINS, Pin, PinContent, PinJob, PinSettings, PinVersion};
pub use placement::{ReplicateTo, ReportId};
pub use reply::{Applied, Reply};
pub use rollout::{PinTerms, Rollout};
pub use state::State;
pub use team::{Member, Membership};
pub use token::{Author, MAX_TOKENS, Restriction, Role, Token};
pub use types::*;
pub use version::*;
pub use views::{Live, LiveProgress, NodeTransports, Transfers};

#[cfg(test)]
mod tests;
