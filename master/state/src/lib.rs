//! The replicated state machine of Mooncake distribution: jobs, models, placements, nodes, pins, tokens and teams.
//!
//! Guaranteed:
//! - **Pure.** No clock, randomness, I/O or iteration over hash maps: the same commands in the same order give the same
//!   [`State::digest`] on every master.
//! - **Idempotent.** Applying a command twice equals applying it once, even with others in between if it is fenced.
//! - **Final states.** Nothing changes a terminal job, or a job's [`View`] of a placement that has failed.
//! - **Fenced.** A report counts only if its model version, generation, node, incarnation and attempt all match.
//!   Otherwise the reply is [`Reply::Stale`] and the digest stays the same.
//! - Every history of a job or a view is a path through the API's state diagrams. States that are passed in one step
//!   all get that step's time.
//!
//! Not guaranteed: that a node really has what it reported. The seal (the committed root digest) prevents publishing
//! wrong content, and `ReportLost` corrects the record once the node reports a loss. Nor does a job end by itself: that
//! takes a change of node status, a report or a deadline, which the leader proposes.
//!
//! Layout: one module per entity (`job`, `model`, `node`, `pin`, ...) holds its record and queries. `log` defines the
//! log entries, `apply` applies them, `format` has the stored encodings, and `history` reads those of earlier releases.
//! [`rules`] has the status rules as pure functions, and [`views`] builds API responses.
//!
//! Stored types that only derive `Serialize` are encoded by position and must never change. Add new fields to a
//! `record!`.

#[cfg(all(feature = "sabotage", not(debug_assertions)))]
compile_error!("the feature `sabotage` breaks the product on purpose: it exists in debug builds only");

#[macro_use]
mod format;

mod apply;
mod bases;
mod blob;
mod bytes;
mod cost;
mod deletion;
mod history;
mod index;
#[cfg(any(test, feature = "testing"))]
#[path = "tests/invariants.rs"]
pub mod invariants;
mod job;
#[allow(missing_docs, reason = "the record describes its fields")]
mod keys;
mod listings;
#[allow(missing_docs, reason = "the records describe their fields")]
pub mod log;
mod model;
mod names;
mod node;
mod pin;
mod placement;
mod reloads;
mod reply;
mod restored_pins;
mod retries;
mod rollout;
pub mod rules;
mod state;
mod team;
mod token;
mod version;
mod version_request;
pub mod views;

/// The parts of jobs, models and nodes. They are also exported from the crate's root.
pub mod types {
    pub use crate::{
        blob::{Blob, BlobContent},
        job::{Job, PastJob, View},
        model::ModelVersion,
        node::{Node, NodeAbout},
        placement::{Failure, Fence, Placement, TaskKind},
        state::Limits,
    };
}

pub use blob::BlobRef;
pub use bytes::Bytes;
pub use cost::Traffic;
pub use deletion::{DeleteScope, Deletion, Tombstone};
pub use job::{Cause, JobIntent, JobOptions, Purpose};
pub use keys::{KeyRecord, MAX_REVOKED_KEYS, SHARED_KEY_OWNER};
pub use listings::{ListedRequest, Listing};
pub use log::{CreateJob, MAX_AUTHORISE_NODES, MAX_BLOB_PART_BYTES};
pub use model::{Provenance, SourceFault};
pub use names::{HubFacts, Naming, RefName};
pub use pin::{MAX_PINS, Pin, PinContent, PinJob, PinSettings, PinVersion};
pub use placement::{ReplicateTo, ReportId};
pub use reloads::Reloads;
pub use reply::{Applied, Reply};
pub use rollout::{PinTerms, Rollout};
pub use state::State;
pub use team::{Member, Membership};
pub use token::{Author, MAX_TOKENS, Restriction, Role, Token};
pub use types::*;
pub use version::{MIN_CLUSTER_VERSION, SUPPORTED_CLUSTER_VERSION};
pub use version_request::StoredRequest;
pub use views::{Live, LiveProgress, NodeTransports, Transfers};

#[cfg(test)]
mod tests;
