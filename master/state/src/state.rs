//! The replicated state: one table per entity.

use crate::{
    Blob, PastJob, Tombstone,
    bytes::{Shared, map},
    index::Index,
    job::JobRecord,
    keys::KeyRecord,
    model::ModelRecord,
    names::Names,
    node::NodeRecord,
    pin::PinRecord,
    team::TeamRecord,
    token::TokenRecord,
};
use imbl::OrdMap;
use mooncake_proto::{
    digest::Digest,
    ids::{JobId, ModelRef, NodeId},
};
use serde::{Deserialize, Serialize};

/// The replicated state. Its maps are persistent: a clone takes constant time, and a later change copies only the records
/// that it touches. So neither a snapshot nor a reader delays the log.
#[derive(Clone, Debug)]
pub struct State {
    pub(crate) data: Data,
    pub(crate) index: Index,
    /// An injected bug for tests: reports are not fenced, which an invariant must detect.
    #[cfg(any(test, feature = "sabotage"))]
    pub break_fence: bool,
}

record! {
    /// The content of snapshots and of the digest.
    pub(crate) struct Data {
        1 => cluster_version: u32,
        2 => limits: Limits,
        default {
            /// The latest time of any applied command.
            3 => time_ms: u64,
            4 => recovery_epoch: u64,
            /// The highest incarnation of any forgotten node. A node that returns gets a higher one.
            5 => floor_incarnation: u64,
            /// The highest attempt of any forgotten model. Nodes remember fencing tokens, so a model that returns starts above it.
            6 => floor_attempt: u64,
            /// The highest generation of any forgotten model.
            7 => floor_generation: u64,
            /// See [`State::policy_revision`].
            8 => policy_revision: u64,
            9 => nodes: OrdMap<NodeId, Shared<NodeRecord>> as "map",
            10 => blobs: OrdMap<Digest, Blob> as "map",
            11 => models: OrdMap<ModelRef, Shared<ModelRecord>> as "map",
            /// The pending deletions. A tombstone can outlive its model's record.
            12 => tombstones: OrdMap<(NodeId, ModelRef), Tombstone> as "map",
            13 => jobs: OrdMap<JobId, Shared<JobRecord>> as "map",
            14 => past_jobs: OrdMap<JobId, PastJob> as "map",
            15 => pins: OrdMap<String, Shared<PinRecord>> as "map",
            16 => tokens: OrdMap<String, Shared<TokenRecord>> as "map",
            /// The settings of each team that has any.
            17 => teams: OrdMap<String, TeamRecord> as "map",
            18 => names: Names,
            /// See [`State::identity`].
            19 => identity: Vec<String>,
            20 => keys: OrdMap<Digest, KeyRecord> as "map",
            /// See [`State::revocations_changed_ms`].
            21 => revocations_changed_ms: u64,
            /// See [`State::master_key`]. It is stored here because Raft's membership has no field for it.
            22 => master_keys: OrdMap<u64, Digest> as "map",
        }
    }
}

/// Retention limits. They are replicated, so that every master prunes the same records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// How long a terminal job is kept.
    pub job_ttl_ms: u64,
    /// The maximum number of terminal jobs.
    pub max_terminal_jobs: u64,
    /// How long a pruned job's id is kept, from when the job ended.
    pub id_ttl_ms: u64,
    /// The maximum number of ids of pruned jobs.
    pub max_ids: u64,
    /// How long an unreferenced blob is kept, complete or not.
    pub blob_ttl_ms: u64,
    /// How long an unsealed model version without a live job is kept. Nodes keep its staging directory as long.
    pub unsealed_ttl_ms: u64,
    /// How long a node that is down is kept, if no live job names it.
    pub down_node_ttl_ms: u64,
}

const HOUR_MS: u64 = 3_600_000;

const DAY_MS: u64 = 24 * HOUR_MS;

impl Default for Limits {
    fn default() -> Self {
        Self {
            job_ttl_ms: 7 * DAY_MS,
            max_terminal_jobs: 10_000,
            id_ttl_ms: 30 * DAY_MS,
            max_ids: 1_000_000,
            blob_ttl_ms: HOUR_MS,
            unsealed_ttl_ms: DAY_MS,
            down_node_ttl_ms: 30 * DAY_MS,
        }
    }
}

impl Default for State {
    fn default() -> Self {
        Self::new()
    }
}

impl State {
    /// The state before the first command.
    pub fn new() -> Self {
        Self::of(Data::new(1, Limits::default()))
    }

    pub(crate) fn of(data: Data) -> Self {
        let index = Index::of(&data);
        Self {
            data,
            index,
            #[cfg(any(test, feature = "sabotage"))]
            break_fence: false,
        }
    }

    /// The highest time of any applied command.
    pub fn time_ms(&self) -> u64 {
        self.data.time_ms
    }

    /// The version that gates commands and encodings. A master whose [`crate::SUPPORTED_CLUSTER_VERSION`] is lower must stop.
    pub fn cluster_version(&self) -> u32 {
        self.data.cluster_version
    }

    /// The recovery epoch, which is the first part of every new fencing token.
    pub fn recovery_epoch(&self) -> u64 {
        self.data.recovery_epoch
    }

    /// The random disk ids of the masters that the cluster had when it got its identity, or none before that. They never
    /// change, so they identify the cluster in backups and after every master has been replaced.
    pub fn identity(&self) -> &[String] {
        &self.data.identity
    }

    /// The retention limits.
    pub fn limits(&self) -> &Limits {
        &self.data.limits
    }

    /// Changes whenever a token changes, or a pin's versions or selection.
    pub fn policy_revision(&self) -> u64 {
        self.data.policy_revision
    }
}
