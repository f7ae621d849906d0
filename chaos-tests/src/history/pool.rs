//! The history's records of the [pool](crate::workload::Pool), which is the nodes with pins and small stores.

use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// An operation on the pool that has finished.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PoolEvent {
    /// When the operation finished, in microseconds since the history began.
    pub at_us: u64,
    /// The kind of operation.
    pub operation: PoolOperation,
    /// The name of the pin, model or node that it applied to.
    pub subject: String,
}

/// The kind of a [`PoolEvent`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PoolOperation {
    /// A pin got a new version.
    Update,
    /// A pin went back to a kept version.
    Rollback,
    /// A pin became ready, and its links were hashed.
    Converge,
    /// A job staged a model whose last copy must stay.
    Protect,
    /// One of two copies of such a model was silently corrupted.
    Corrupt,
    /// A model that needs most of a store was staged.
    Fill,
    /// A node was reported as drained.
    Drain,
    /// A node got an empty disk and kept its id.
    ReplaceDisk,
    /// A node got an empty disk and a new id.
    ReplaceNode,
    /// The old id of a replaced node was removed from the cluster.
    Remove,
}

impl PoolOperation {
    /// Every variant, with its name in reports.
    pub const ALL: [(Self, &str); 10] = [
        (Self::Update, "pin updates"),
        (Self::Rollback, "pin rollbacks"),
        (Self::Converge, "pin rollouts with verified links"),
        (Self::Protect, "protected models staged"),
        (Self::Corrupt, "protected copies silently corrupted"),
        (Self::Fill, "stores filled by one large model"),
        (Self::Drain, "finished drains"),
        (Self::ReplaceDisk, "new disks under an old id"),
        (Self::ReplaceNode, "new disks under a new id"),
        (Self::Remove, "removed nodes"),
    ];
}

/// The copies of a protected model, as found on the disks.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ProtectedSeen {
    /// The time of the audit, in microseconds since the history began.
    pub at_us: u64,
    /// The model's `model_id`.
    pub model: String,
    /// The nodes whose copy has the right bytes.
    pub intact_on: BTreeSet<String>,
    /// The node that had just been reported as drained.
    pub drained: Option<String>,
}
