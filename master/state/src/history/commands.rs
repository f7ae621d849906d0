//! The log entries of cluster versions 1 to 11.
//!
//! Encoding: a version byte, then postcard, which encodes by position. So these types must never change, and
//! `tests/golden/` holds the encoding of each variant.

use super::versions::*;
use crate::*;
use mooncake_proto::{
    api::{Labels, NodeStatus},
    digest::Digest,
    ids::{JobId, ModelRef, NodeId},
    manifest::Seal,
};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};

/// A log entry. Every command carries the proposer's wall clock as `now_ms`, but the state's time
/// never goes back.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[cfg_attr(test, derive(serde::Serialize))]
pub(crate) enum Command {
    /// #0: A node opened a session and is up. The same id with another store id is a new incarnation, which inherits
    /// nothing. That is refused unless `expected_incarnation` is the current one, so that only one of two clients with
    /// the same id registers.
    RegisterNode {
        node: NodeId,
        store_id: String,
        /// The incarnation that the proposer saw, or 0 for an unknown node. Checked only if the store id differs.
        expected_incarnation: u64,
        about: NodeAbout,
        now_ms: u64,
    },
    /// #1: A session was lost (`Suspected`), the grace period ended (`Down`), or the node left (`Down` from `Up`).
    SetNodeStatus {
        node: NodeId,
        incarnation: u64,
        /// [`crate::Node::since_ms`] as the proposer saw it, so that a decision about an earlier outage is stale.
        seen_since_ms: u64,
        status: NodeStatus,
        /// Why the status changed, for people to read.
        reason: String,
        now_ms: u64,
    },
    /// #2: A newer measurement of a node's free space, proposed when the registered one would refuse an attempt.
    SetNodeFree {
        node: NodeId,
        incarnation: u64,
        capacity_bytes: u64,
        free_bytes: u64,
        /// When it was measured, by the proposer's clock.
        measured_ms: u64,
        now_ms: u64,
    },
    /// #3: A part of a manifest or source list that does not fit into [`Command::CreateJob`].
    PutBlobPart {
        /// SHA-256 of the complete blob.
        digest: Digest,
        index: u32,
        count: u32,
        total_bytes: u64,
        bytes: Bytes,
        now_ms: u64,
    },
    /// #4: Creates a job. Idempotent by job id.
    CreateJob(Box<CreateJob>),
    /// #5: The caller canceled a job.
    CancelJob {
        job: JobId,
        /// The verified bytes that the leader last saw, for the frozen views to show. Keyed by index in
        /// [`crate::Job::views`], so that the largest job fits into one command however long its node ids are.
        progress: Vec<(u32, u64)>,
        now_ms: u64,
    },
    /// #6: Starts the model version's only download attempt.
    AuthoriseAcquire {
        model: ModelRef,
        generation: u64,
        /// Must be the model version's next attempt number.
        attempt: u64,
        /// The seed of `job`.
        node: NodeId,
        incarnation: u64,
        /// The job whose sources are read.
        job: JobId,
        /// Disk space to reserve on the node for the attempt.
        reserve_bytes: u64,
        now_ms: u64,
    },
    /// #7: Starts replication to `nodes`, with consecutive attempt numbers from `first_attempt`.
    AuthoriseReplicate {
        model: ModelRef,
        generation: u64,
        /// Must be the model version's next attempt number.
        first_attempt: u64,
        nodes: Vec<ReplicateTo>,
        now_ms: u64,
    },
    /// #8: The download has every byte, and every declared checksum matched.
    Seal {
        report: ReportId,
        seal: Seal,
        now_ms: u64,
    },
    /// #9: The attempt published the final directory.
    ReportStaged {
        report: ReportId,
        /// The seal that the node computed from its own digest list.
        seal: Seal,
        local_path: String,
        checksum_verified: bool,
        now_ms: u64,
    },
    /// #10: The attempt failed.
    ReportFailed {
        report: ReportId,
        failure: Failure,
        verified_bytes: u64,
        now_ms: u64,
    },
    /// #11: The node has the final directory, although no running attempt reported it. `report.fence` is the placement's
    /// fencing token as the proposer saw it, or the default if there is no placement.
    ReportHeld {
        report: ReportId,
        seal: Seal,
        local_path: String,
        now_ms: u64,
    },
    /// #12: The node has lost a copy that the state records. `report.fence` is as in `ReportHeld`.
    ReportLost { report: ReportId, now_ms: u64 },
    /// #13: Fails the jobs whose deadlines have passed.
    Tick { now_ms: u64 },
    /// #14: Removes what has exceeded its [`Limits`].
    Prune { now_ms: u64 },
    /// #15: After a restore or recovery, sets an epoch above any that nodes obeyed. Running attempts get new fencing tokens.
    RaiseRecoveryEpoch { epoch: u64, now_ms: u64 },
    /// #16: All masters can read this version's commands.
    SetClusterVersion { version: u32, now_ms: u64 },
    /// #17: Sets the retention limits.
    SetLimits { limits: Limits, now_ms: u64 },
    /// #18, since cluster version 2: a job whose priority is not 0.
    CreateJobWithPriority {
        create: Box<CreateJob>,
        /// See [`crate::Job::priority`].
        priority: i8,
    },
    /// #19, since cluster version 3: copy checks, deletion, draining and node removal.
    Lifecycle { operation: Operation, now_ms: u64 },
    /// #20, since cluster version 4: changes of tokens and pins.
    Policy { change: Box<PolicyChange>, now_ms: u64 },
    /// #21, since cluster version 5: job intents, eviction, adoption and pin rollouts.
    Placement {
        change: Box<PlacementChange>,
        now_ms: u64,
    },
    /// #22, since cluster version 5: changes of branches and tags.
    Names { change: Box<NameChange>, now_ms: u64 },
    /// #23, since cluster version 6: node labels and pin owners.
    Metadata {
        change: Box<MetadataChange>,
        now_ms: u64,
    },
    /// #24, since cluster version 7: restricted tokens, authors and teams.
    Access { change: Box<AccessChange>, now_ms: u64 },
    /// #25, since cluster version 7: [`Command::Tick`], with what each overdue job was waiting for.
    Expire {
        causes: Vec<(JobId, String)>,
        now_ms: u64,
    },
}

impl Command {
    /// The lowest cluster version under which this command may be proposed.
    pub(crate) const fn required_version(&self) -> u32 {
        match self {
            Self::RegisterNode { .. }
            | Self::SetNodeStatus { .. }
            | Self::SetNodeFree { .. }
            | Self::PutBlobPart { .. }
            | Self::CreateJob(_)
            | Self::CancelJob { .. }
            | Self::AuthoriseAcquire { .. }
            | Self::AuthoriseReplicate { .. }
            | Self::Seal { .. }
            | Self::ReportStaged { .. }
            | Self::ReportFailed { .. }
            | Self::ReportHeld { .. }
            | Self::ReportLost { .. }
            | Self::Tick { .. }
            | Self::Prune { .. }
            | Self::RaiseRecoveryEpoch { .. }
            | Self::SetClusterVersion { .. }
            | Self::SetLimits { .. } => 1,
            Self::CreateJobWithPriority { .. } => PRIORITY_CLUSTER_VERSION,
            Self::Lifecycle { .. } => LIFECYCLE_CLUSTER_VERSION,
            Self::Policy { .. } => POLICY_CLUSTER_VERSION,
            Self::Placement { change, .. } => change.required_version(),
            Self::Names { change, .. } => change.required_version(),
            Self::Metadata { change, .. } => change.required_version(),
            Self::Access { change, .. } => change.required_version(),
            Self::Expire { .. } => ACCESS_CLUSTER_VERSION,
        }
    }

    /// The proposer's clock.
    pub(crate) const fn now_ms(&self) -> u64 {
        match self {
            Self::CreateJob(create) | Self::CreateJobWithPriority { create, .. } => create.now_ms,
            Self::RegisterNode { now_ms, .. }
            | Self::SetNodeStatus { now_ms, .. }
            | Self::SetNodeFree { now_ms, .. }
            | Self::PutBlobPart { now_ms, .. }
            | Self::CancelJob { now_ms, .. }
            | Self::AuthoriseAcquire { now_ms, .. }
            | Self::AuthoriseReplicate { now_ms, .. }
            | Self::Seal { now_ms, .. }
            | Self::ReportStaged { now_ms, .. }
            | Self::ReportFailed { now_ms, .. }
            | Self::ReportHeld { now_ms, .. }
            | Self::ReportLost { now_ms, .. }
            | Self::Tick { now_ms }
            | Self::Prune { now_ms }
            | Self::RaiseRecoveryEpoch { now_ms, .. }
            | Self::SetClusterVersion { now_ms, .. }
            | Self::Lifecycle { now_ms, .. }
            | Self::Policy { now_ms, .. }
            | Self::Placement { now_ms, .. }
            | Self::Names { now_ms, .. }
            | Self::Metadata { now_ms, .. }
            | Self::Access { now_ms, .. }
            | Self::Expire { now_ms, .. }
            | Self::SetLimits { now_ms, .. } => *now_ms,
        }
    }
}

/// The later of two cluster versions. This exists because `Ord::max` is not `const`.
const fn later(a: u32, b: u32) -> u32 {
    if a > b { a } else { b }
}

/// The payload of [`Command::Lifecycle`].
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[cfg_attr(test, derive(serde::Serialize))]
pub(crate) enum Operation {
    /// Creates a job with options.
    CreateJob {
        create: Box<CreateJob>,
        priority: i8,
        options: JobOptions,
    },
    /// The node found its copy intact after `jobs` were created. `checked` is false for a client that is too old
    /// to check, whose inventory is trusted instead.
    ConfirmCopy {
        report: ReportId,
        jobs: Vec<JobId>,
        checked: bool,
    },
    /// [`Command::ReportLost`] with a reason.
    ReportDamage { report: ReportId, reason: String },
    /// The node cannot check or delete a copy, which `jobs` are waiting for.
    FailPlacements {
        node: NodeId,
        jobs: Vec<JobId>,
        reason: String,
    },
    /// Forgets placements and records a [`Tombstone`] for each.
    DeleteModel {
        model: ModelRef,
        generation: u64,
        scope: DeleteScope,
    },
    /// The node carried out the tombstone with this attempt.
    ConfirmDeletion {
        node: NodeId,
        model: ModelRef,
        attempt: u64,
    },
    /// Stops or resumes accepting jobs that target the node.
    SetDraining { node: NodeId, draining: bool },
    /// Forgets a node that is not up. `force` allows losing the only copy of a model.
    RemoveNode { node: NodeId, force: bool },
}

/// The payload of [`Command::Policy`]. A change with a `generation` applies only to that [`Pin::generation`].
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[cfg_attr(test, derive(serde::Serialize))]
#[allow(clippy::large_enum_variant, reason = "a command holds it in a box")]
pub(crate) enum PolicyChange {
    /// Adds a token.
    CreateToken {
        name: String,
        role: Role,
        sha256: Digest,
    },
    /// Removes a token.
    RevokeToken { name: String },
    /// Creates a pin (`generation` 0) or changes it. Without `content` its versions stay.
    PutPin {
        name: String,
        generation: u64,
        settings: PinSettings,
        content: Option<PinContent>,
    },
    /// Makes one of the pin's versions current. Unless it is the pending one, all updates are abandoned.
    SwitchPin {
        name: String,
        generation: u64,
        model: ModelRef,
    },
    /// Removes a pin and cancels its jobs. The copies stay.
    DeletePin { name: String },
    /// Records the nodes chosen for a pin that has a count.
    ChoosePinNodes {
        name: String,
        generation: u64,
        nodes: BTreeSet<NodeId>,
    },
    /// Creates a job for one of the pin's versions.
    StartPinJob {
        name: String,
        generation: u64,
        create: Box<CreateJob>,
        priority: i8,
        options: JobOptions,
    },
}

/// The payload of [`Command::Placement`].
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[cfg_attr(test, derive(serde::Serialize))]
#[allow(clippy::large_enum_variant, reason = "a command holds it in a box")]
pub(crate) enum PlacementChange {
    /// Creates a job and records its intent.
    CreateJob {
        create: Box<CreateJob>,
        priority: i8,
        options: JobOptions,
        intent: JobIntent,
    },
    /// [`PolicyChange::PutPin`], and whether the last copies of the pin's old versions stay protected.
    PutPin {
        name: String,
        generation: u64,
        settings: PinSettings,
        content: Option<PinContent>,
        keep_last_copy: bool,
    },
    /// Evicts a copy of an [expendable](State::is_expendable) model, even the last one.
    EvictExpendable {
        model: ModelRef,
        generation: u64,
        node: NodeId,
    },
    /// Forgets a model that has no copy and that nothing refers to.
    ForgetModel { model: ModelRef, generation: u64 },
    /// Records a model that `node` has and the cluster does not know. `manifest` is a stored blob.
    AdoptModel {
        model: ModelRef,
        node: NodeId,
        manifest: Digest,
        seal: Seal,
    },
    /// Records a damaged or conflicting copy that has no placement, so that it can be listed and removed.
    RecordUnusableCopy { report: ReportId, reason: String },
    /// Makes every later fencing token exceed `floor`, which a node has obeyed under other masters.
    RaiseAttempts { floor: u64 },
    /// [`Self::PutPin`], with the terms under which the update becomes current.
    PutPinWithTerms {
        name: String,
        generation: u64,
        settings: PinSettings,
        content: Option<PinContent>,
        keep_last_copy: bool,
        terms: PinTerms,
    },
    /// Replaces the pin's chosen nodes. Dropped nodes keep their link until they are `released`.
    PlacePin {
        name: String,
        generation: u64,
        chosen: BTreeSet<NodeId>,
        released: BTreeSet<NodeId>,
    },
    /// Sets the priority of a pin's job, and ends it on the `released` targets. Cancels the job if no unfinished target
    /// remains.
    AmendPinJob {
        name: String,
        generation: u64,
        job: JobId,
        priority: i8,
        released: BTreeSet<NodeId>,
    },
    /// Drops the pin's pending update in favor of the queued one.
    SkipUpdate { name: String, generation: u64 },
    /// Replaces [`crate::Rollout::in_use`].
    UsePin {
        name: String,
        in_use: BTreeMap<ModelRef, BTreeSet<NodeId>>,
    },
}

impl PlacementChange {
    pub(crate) const fn required_version(&self) -> u32 {
        match self {
            Self::CreateJob { .. }
            | Self::PutPin { .. }
            | Self::EvictExpendable { .. }
            | Self::ForgetModel { .. }
            | Self::AdoptModel { .. }
            | Self::RecordUnusableCopy { .. } => PLACEMENT_CLUSTER_VERSION,
            Self::RaiseAttempts { .. } => REBUILD_CLUSTER_VERSION,
            Self::PutPinWithTerms { .. }
            | Self::PlacePin { .. }
            | Self::AmendPinJob { .. }
            | Self::SkipUpdate { .. }
            | Self::UsePin { .. } => ROLLOUT_CLUSTER_VERSION,
        }
    }
}

/// The payload of [`Command::Names`].
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[cfg_attr(test, derive(serde::Serialize))]
#[allow(clippy::large_enum_variant, reason = "a command holds it in a box")]
pub(crate) enum NameChange {
    /// A job or pin that asks for a branch or tag. That name then refers to the requested version: for a job once
    /// the model is sealed, and for a pin once the version is current.
    Request { change: PlacementChange, naming: Naming },
    /// Pull-through asked the hub about `model_id`. A name that already refers to a commit does not move.
    Resolve {
        model_id: String,
        commit: String,
        naming: Naming,
    },
}

impl NameChange {
    pub(crate) const fn required_version(&self) -> u32 {
        match self {
            Self::Request { change, .. } => change.required_version(),
            Self::Resolve { .. } => PLACEMENT_CLUSTER_VERSION,
        }
    }
}

/// The payload of [`Command::Metadata`].
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[cfg_attr(test, derive(serde::Serialize))]
#[allow(clippy::large_enum_variant, reason = "a command holds it in a box")]
pub(crate) enum MetadataChange {
    /// Sets or removes some of the assigned labels, and replaces all of the managed ones.
    LabelNode {
        node: NodeId,
        assigned: BTreeMap<String, Option<String>>,
        managed: Option<Labels>,
    },
    /// [`PlacementChange::PutPin`] for a pin that is new or has this owner.
    PutOwnedPin {
        owner: String,
        change: PlacementChange,
        naming: Option<Naming>,
    },
    /// [`PolicyChange::DeletePin`] for a pin that has this owner and generation. Its versions count as superseded.
    DeleteOwnedPin {
        owner: String,
        name: String,
        generation: u64,
    },
}

impl MetadataChange {
    pub(crate) const fn required_version(&self) -> u32 {
        match self {
            Self::PutOwnedPin { change, .. } => later(METADATA_CLUSTER_VERSION, change.required_version()),
            Self::LabelNode { .. } | Self::DeleteOwnedPin { .. } => METADATA_CLUSTER_VERSION,
        }
    }
}

/// The payload of [`Command::Access`].
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[cfg_attr(test, derive(serde::Serialize))]
pub(crate) enum AccessChange {
    /// [`PolicyChange::CreateToken`] for a token with limits.
    CreateToken {
        name: String,
        role: Role,
        sha256: Digest,
        restriction: Restriction,
    },
    /// A command that creates a job or changes a pin, and the caller who asked for it.
    By { author: Author, command: Box<Command> },
    /// Since cluster version 8: a command that fails placements, and the cause that its own fields cannot hold.
    Because { cause: Cause, command: Box<Command> },
    /// Since cluster version 11, like all variants below: [`Self::CreateToken`] for a team's token.
    CreateTeamToken {
        name: String,
        role: Role,
        sha256: Digest,
        restriction: Restriction,
        membership: Membership,
    },
    /// Sets or removes a team's quota.
    SetQuota { team: String, bytes: Option<u64> },
    /// Gives a pin to a team, or to none.
    TransferPin { name: String, team: Option<String> },
    /// A command that creates a job whose files the caller uploads, and the pin that the caller will update.
    Push {
        pin: Option<String>,
        command: Box<Command>,
    },
}

impl AccessChange {
    pub(crate) const fn required_version(&self) -> u32 {
        match self {
            Self::CreateToken { .. } => ACCESS_CLUSTER_VERSION,
            Self::By { command, .. } => later(ACCESS_CLUSTER_VERSION, command.required_version()),
            Self::Because { command, .. } => later(CAUSES_CLUSTER_VERSION, command.required_version()),
            Self::CreateTeamToken { .. } | Self::SetQuota { .. } | Self::TransferPin { .. } => {
                TEAMS_CLUSTER_VERSION
            }
            Self::Push { command, .. } => later(TEAMS_CLUSTER_VERSION, command.required_version()),
        }
    }
}
