//! The entries of the Raft log: one [`Mutation`] per intent, with its preconditions as fields.

use crate::*;
use mooncake_proto::{
    api::{Labels, MaxReloading, NodeStatus, SourceOptions, Warning},
    digest::{Algorithm, Digest},
    ids::{JobId, ModelRef, NodeId},
    manifest::Seal,
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

pub use crate::format::EntryTooLarge;

/// The largest blob part in one entry. It leaves space for the entry's other fields.
pub const MAX_BLOB_PART_BYTES: usize = mooncake_proto::MAX_COMMAND_BYTES - 4096;
/// The most nodes that one entry authorizes to replicate, or releases from a pin. With the longest ids they fill half of an entry.
pub const MAX_AUTHORISE_NODES: usize = 512;

record! {
    /// One entry of the log.
    pub struct Entry {
        1 => mutation: Mutation,
        /// The proposer's clock. The state's time never goes back.
        2 => now_ms: u64,
        default {
            /// The caller on whose behalf the entry acts.
            3 => author: Option<Author>,
            /// The cause of the failure that the entry reports.
            4 => cause: Option<Cause>,
            /// The traffic of the attempt whose end the entry reports, if the node knows it.
            5 => traffic: Option<crate::Traffic>,
        }
    }
}

variants! {
    /// A change of the state. A variant with a `generation` applies only while its pin or model has that generation.
    /// One with a `report` applies only while every field of that [`ReportId`] matches.
    #[allow(missing_docs, reason = "the variants describe their fields")]
    pub enum Mutation {
        /// A node opened a session. With another store id it is a new incarnation, which holds nothing of the old one.
        1 => RegisterNode("register_node") {
            1 => node: NodeId,
            2 => store_id: String,
            /// Must be the current incarnation if the store id differs, so that only one of two clients with one id registers.
            3 => expected_incarnation: u64,
            4 => about: NodeAbout,
        }
        /// A session was lost, the grace period ended, or the node left.
        2 => SetNodeStatus("set_node_status") {
            1 => node: NodeId,
            2 => incarnation: u64,
            /// [`Node::since_ms`] as the proposer saw it, so that a decision about an earlier outage is stale.
            3 => seen_since_ms: u64,
            4 => status: NodeStatus,
            5 => reason: String,
        }
        /// A newer measurement of free space, proposed when the recorded one would refuse an attempt.
        3 => SetNodeFree("set_node_free") {
            1 => node: NodeId,
            2 => incarnation: u64,
            3 => capacity_bytes: u64,
            4 => free_bytes: u64,
            5 => measured_ms: u64,
        }
        /// Sets or removes some of the assigned labels, and replaces all of the managed ones.
        4 => LabelNode("label_node") {
            1 => node: NodeId,
            2 => assigned: BTreeMap<String, Option<String>>,
            3 => managed: Option<Labels>,
        }
        /// Stops or resumes accepting jobs that target the node.
        5 => SetDraining("set_draining") { 1 => node: NodeId, 2 => draining: bool, }
        /// Forgets a node that is not up. `force` allows losing the only copy of a model.
        6 => RemoveNode("remove_node") { 1 => node: NodeId, 2 => force: bool, }

        /// Stores a part of a blob. `digest` is the SHA-256 of the whole.
        7 => PutBlobPart("put_blob_part") {
            1 => digest: Digest,
            2 => index: u32,
            3 => count: u32,
            4 => total_bytes: u64,
            5 => bytes: Bytes,
        }
        /// Creates a job, unless its id is taken.
        8 => CreateJob("create_job") { 1 => request: Box<JobRequest>, }
        /// Cancels a job.
        9 => CancelJob("cancel_job") {
            1 => job: JobId,
            /// The verified bytes that the leader last saw for each node. Keyed by index in [`Job::views`], which takes
            /// less space than a node id.
            2 => progress: Vec<(u32, u64)>,
        }
        /// The node found its copy intact after `jobs` were created. `checked` is false for a client that is too old to
        /// check, whose inventory is trusted instead.
        10 => ConfirmCopy("confirm_copy") { 1 => report: ReportId, 2 => jobs: Vec<JobId>, 3 => checked: bool, }
        /// The node cannot check or delete a copy, which `jobs` are waiting for.
        11 => FailPlacements("fail_placements") { 1 => node: NodeId, 2 => jobs: Vec<JobId>, 3 => reason: String, }
        /// Fails the jobs whose deadlines have passed.
        12 => ExpireJobs("tick") {
            default {
                /// What each overdue job was waiting for.
                1 => causes: Vec<(JobId, String)>,
            }
        }

        /// Starts the model's only download, on the seed of `job` and from its sources. `attempt` must be the next one.
        13 => AuthoriseAcquire("authorise_acquire") {
            1 => model: ModelRef,
            2 => generation: u64,
            3 => attempt: u64,
            4 => node: NodeId,
            5 => incarnation: u64,
            6 => job: JobId,
            7 => reserve_bytes: u64,
        }
        /// Starts replication to `nodes`, with consecutive attempts. `first_attempt` must be the next one.
        14 => AuthoriseReplicate("authorise_replicate") {
            1 => model: ModelRef,
            2 => generation: u64,
            3 => first_attempt: u64,
            4 => nodes: Vec<ReplicateTo>,
        }
        /// The download has every byte, and every declared checksum matched.
        15 => Seal("seal") {
            1 => report: ReportId,
            2 => seal: Seal,
            default {
                /// See [`State::bucket_copies`].
                3 => bucket_location: Option<String>,
                /// `None` if the manifest has no extra digests, or the node did not compute them.
                4 => extra_digests: Option<ExtraDigests>,
            }
        }
        /// The attempt published the final directory.
        16 => ReportStaged("report_staged") {
            1 => report: ReportId,
            2 => seal: Seal,
            3 => local_path: String,
            4 => checksum_verified: bool,
        }
        /// The attempt failed.
        17 => ReportFailed("report_failed") {
            1 => report: ReportId,
            2 => failure: Failure,
            3 => verified_bytes: u64,
            default {
                /// The remaining time of a pause that the source has requested.
                4 => source_pause_ms: u64,
            }
        }
        /// The node has the final directory, although no running attempt reported it.
        18 => ReportHeld("report_held") { 1 => report: ReportId, 2 => seal: Seal, 3 => local_path: String, }
        /// The node no longer has an intact copy.
        19 => ReportLost("report_lost") {
            1 => report: ReportId,
            default {
                /// What is wrong with the copy, if it is still there.
                2 => damage: Option<String>,
            }
        }
        /// Records a damaged or conflicting copy that has no placement, so that it can be listed and removed.
        20 => RecordUnusableCopy("record_unusable_copy") { 1 => report: ReportId, 2 => reason: String, }

        /// Forgets placements and records a [`Tombstone`] for each.
        21 => DeleteModel("delete_model") { 1 => model: ModelRef, 2 => generation: u64, 3 => scope: DeleteScope, }
        /// Evicts a copy of an [expendable](State::is_expendable) model, even the last one.
        22 => EvictExpendable("evict_expendable") { 1 => model: ModelRef, 2 => generation: u64, 3 => node: NodeId, }
        /// The node carried out the tombstone with this attempt.
        23 => ConfirmDeletion("confirm_deletion") { 1 => node: NodeId, 2 => model: ModelRef, 3 => attempt: u64, }
        /// Forgets a model that has no copy and that nothing refers to.
        24 => ForgetModel("forget_model") { 1 => model: ModelRef, 2 => generation: u64, }
        /// Records a model that `node` has and the cluster does not know. `manifest` is a stored blob.
        25 => AdoptModel("adopt_model") { 1 => model: ModelRef, 2 => node: NodeId, 3 => manifest: Digest, 4 => seal: Seal, }
        /// Pull-through asked the hub about `model_id`. A name that already refers to a commit does not move.
        26 => ResolveName("resolve_name") { 1 => model_id: String, 2 => commit: String, 3 => naming: Naming, }

        /// Creates or updates a pin.
        27 => PutPin("put_pin") { 1 => change: Box<PinChange>, }
        /// Makes one of the pin's versions current. Unless it is the pending one, all updates are abandoned.
        28 => SwitchPin("switch_pin") { 1 => name: String, 2 => generation: u64, 3 => model: ModelRef, }
        /// Removes a pin and cancels its jobs. The copies stay.
        29 => DeletePin("delete_pin") {
            1 => name: String,
            default {
                /// The owner and the generation that the pin must have. If set, its versions count as superseded.
                2 => owned: Option<(String, u64)>,
                /// The generation that the pin must have, whoever owns it. `None` before cluster version 23.
                3 => generation: Option<u64>,
            }
        }
        /// Gives a pin to a team, or to none.
        30 => TransferPin("transfer_pin") { 1 => name: String, 2 => team: Option<String>, }
        /// Replaces the pin's chosen nodes. Dropped nodes keep their link until they are `released`.
        31 => PlacePin("place_pin") {
            1 => name: String,
            2 => generation: u64,
            3 => chosen: BTreeSet<NodeId>,
            /// The dropped nodes that may now remove their link. `None` before cluster version 10, where no node keeps
            /// its link.
            4 => released: Option<BTreeSet<NodeId>>,
        }
        /// Creates a job for one of the pin's versions.
        32 => StartPinJob("start_pin_job") {
            1 => name: String,
            2 => generation: u64,
            3 => create: Box<CreateJob>,
            4 => priority: i8,
            5 => options: JobOptions,
        }
        /// Sets the priority of a pin's job, and ends it on the `released` targets. Cancels the job if no unfinished
        /// target remains.
        33 => AmendPinJob("amend_pin_job") {
            1 => name: String,
            2 => generation: u64,
            3 => job: JobId,
            4 => priority: i8,
            5 => released: BTreeSet<NodeId>,
        }
        /// Drops the pin's pending update in favor of the queued one.
        34 => SkipUpdate("skip_update") { 1 => name: String, 2 => generation: u64, }
        /// Replaces [`Rollout::in_use`].
        35 => UsePin("use_pin") { 1 => name: String, 2 => in_use: BTreeMap<ModelRef, BTreeSet<NodeId>>, }

        /// Adds a token.
        36 => CreateToken("create_token") {
            1 => name: String,
            2 => role: Role,
            3 => sha256: Digest,
            default {
                4 => restriction: Restriction,
                5 => membership: Option<Membership>,
            }
        }
        /// Removes a token.
        37 => RevokeToken("revoke_token") { 1 => name: String, }
        /// Sets or removes a team's quota.
        38 => SetQuota("set_quota") { 1 => team: String, 2 => bytes: Option<u64>, }

        /// Removes what has exceeded its [`Limits`].
        39 => Prune("prune") {}
        /// Sets the retention limits.
        40 => SetLimits("set_limits") { 1 => limits: Limits, }
        /// Raises the recovery epoch after a restore or recovery. Running attempts get new fencing tokens.
        41 => RaiseRecoveryEpoch("raise_recovery_epoch") { 1 => epoch: u64, }
        /// Makes every later fencing token exceed `floor`, which a node has obeyed under other masters.
        42 => RaiseAttempts("raise_attempts") { 1 => floor: u64, }
        /// Raises the cluster version, once all masters can read that version's entries.
        43 => SetClusterVersion("set_cluster_version") { 1 => version: u32, }

        /// Starts another download of a sealed model from the sources of `job`, for targets that reach none of its holders.
        /// `attempt` must be the next one.
        44 => AuthoriseNetworkDownload("authorise_network_download") {
            1 => model: ModelRef,
            2 => generation: u64,
            3 => attempt: u64,
            4 => node: NodeId,
            5 => incarnation: u64,
            6 => job: JobId,
        }

        /// Marks the start of a pin update. This entry's log index becomes the [`PinChange::began`] of a later entry.
        45 => BeginUpdate("begin_update") {
            default {
                /// A pin to make space in. If its rollout has finished, it drops a version that it keeps only as the
                /// good version.
                1 => pin: Option<String>,
            }
        }
        /// Replaces the slots and the failure of a pin's [`Reloads`], which must have this revision.
        46 => SetReloads("set_reloads") {
            1 => name: String,
            2 => revision: u64,
            3 => slots: Vec<ReloadSlot>,
            4 => failure: Option<String>,
            default {
                /// The current version, if it belongs in [`Reloads::rejected`].
                5 => rejected: Option<ModelRef>,
                6 => progress: RolloutProgress,
            }
        }

        /// Gives the cluster its [identity](crate::State::identity), unless it has one.
        47 => SetIdentity("set_identity") { 1 => disk_ids: Vec<String>, }

        /// Stops a running task. That uses up no attempt, and records no error.
        48 => StopTask("stop_task") {
            1 => report: ReportId,
            2 => reason: StopReason,
            default {
                /// The remaining time of a pause that the source has requested.
                3 => source_pause_ms: u64,
            }
        }
        /// The verified bytes that a node last reported for each of its jobs, before its session ended.
        49 => RecordProgress("record_progress") { 1 => node: NodeId, 2 => progress: Vec<(JobId, u64)>, }

        /// Lets nodes link these versions of a restored pin.
        50 => ConfirmPin("confirm_pin") { 1 => name: String, 2 => generation: u64, 3 => versions: Vec<ModelRef>, }
        /// Evicts every copy of these generations of models, or changes nothing if one of them is needed or was requested after
        /// `unused_since_ms`. A node keeps a copy that was used after that time.
        51 => PruneModels("prune_models") { 1 => models: Vec<(ModelRef, u64)>, 2 => unused_since_ms: u64, }
        /// Starts to drain these nodes at the same moment, so that none of them is chosen to replace another.
        52 => DrainNodes("drain_nodes") { 1 => nodes: Vec<NodeId>, }

        /// A node has connected with this TLS key. See [`crate::KeyRecord::owner`].
        53 => SetNodeKey("set_node_key") { 1 => node: NodeId, 2 => key: Digest, 3 => owner: String, 4 => enforces_revocations: bool, }
        /// A master has connected with this TLS key.
        54 => SetMasterKey("set_master_key") { 1 => id: u64, 2 => key: Digest, 3 => owner: String, }
        /// Revokes a key. The nodes whose latest key it is are marked as down, and their copies as lost.
        55 => RevokeKey("revoke_key") { 1 => key: Digest, 2 => owner: Option<String>, }
        /// Undoes a revocation.
        56 => UnrevokeKey("unrevoke_key") { 1 => key: Digest, }
    }
}

/// Why the leader stops a task that has not failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StopReason {
    /// Tasks of higher rank need the task's transfer slot.
    Preempted,
    /// The task's source supplies no data, so another job's download goes next.
    SourceStalled,
}

record! {
    /// What the leader has learned about the rollout of a pin's current version.
    #[derive(Default)]
    pub struct RolloutProgress {
        default {
            /// Changes of [`Reloads::engines`]. `None` removes an engine.
            1 => engines: Vec<(EngineId, Option<EngineOutcome>)>,
            /// See [`Reloads::is_finished`].
            2 => is_finished: bool,
            /// Whether the current version becomes the good version, which ends its rollout.
            3 => is_good: bool,
            /// See [`Reloads::load_ms`].
            4 => load_ms: u64,
            /// Changes of [`Reloads::reloaded`]. `false` removes an engine.
            5 => reloaded: Vec<(EngineId, bool)>,
            /// The new [`Reloads::members`], if they change.
            6 => members: Option<BTreeSet<u32>>,
            /// Replaces [`Reloads::candidate`].
            7 => candidate: Option<ModelRef>,
            /// A previous version that becomes the good one. `None` before cluster version 22.
            8 => earlier_good: Option<ModelRef>,
        }
    }
}

/// An engine's node and name.
pub type EngineId = (NodeId, String);

/// How an engine has fared with a pin's current version. Only masters up to 0.6.0 record anything but `Failed`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EngineOutcome {
    /// The engine serves the version.
    Serving,
    /// The engine went down after its reload.
    Down,
    /// The engine went down while it was `Serving`.
    Lost,
    /// The engine failed for this reason. It may not reload the version again until reloads are resumed.
    Failed(String),
    /// The engine got the version from a reload.
    Reloaded,
    /// The engine was `Reloaded`, and then stopped reporting.
    LostAfterReload,
}

record! {
    /// An engine's turn: its permission to perform the reload with this ticket.
    pub struct ReloadSlot {
        /// The engine's node.
        1 => node: NodeId,
        /// The engine's name.
        2 => engine: String,
        /// See [`mooncake_proto::api::EngineReport::ticket`].
        3 => ticket: u64,
        default {
            /// The engine has begun a load in this turn. Before cluster version 22, setting `is_inherited` clears this.
            4 => is_started: bool,
            /// Whether the slot does not count against the limit, because the engine was already unavailable or belongs
            /// to another team than the pin.
            5 => is_foreign: bool,
            /// Whether the slot was granted before the current version's rollout began, ended or was resumed.
            6 => is_inherited: bool,
        }
    }
}

record! {
    /// A job of a caller, or of the planner for a repair or a drain.
    pub struct JobRequest {
        /// What to stage, and where.
        1 => create: Box<CreateJob>,
        default {
            /// See [`Job::priority`].
            2 => priority: i8,
            /// The job's verification options and spare seeds.
            3 => options: JobOptions,
            /// Who requested the job, and how its nodes were chosen.
            4 => intent: JobIntent,
            /// The branch or tag that moves to the model when it is sealed.
            5 => naming: Option<Naming>,
            /// The caller uploads the files.
            6 => is_push: bool,
            /// The pin that the caller will update after its upload.
            7 => push_pin: Option<String>,
            /// The listing from which the model's files were selected.
            8 => listing: Option<String>,
            /// The source request that resolved to the manifest. `None` before cluster version 23.
            9 => listed: Option<crate::ListedRequest>,
        }
    }
}

record! {
    /// The desired settings and version of a pin.
    pub struct PinChange {
        /// The pin's name.
        1 => name: String,
        /// The generation that the pin must have, or 0 if it must not exist.
        2 => generation: u64,
        /// Replaces all settings.
        3 => settings: PinSettings,
        default {
            /// The version to stage. `None` keeps the pin's versions.
            4 => content: Option<PinContent>,
            /// The branch or tag that moves to `content` when that becomes current. Its `filters` are empty, because
            /// `options` has them.
            5 => naming: Option<Naming>,
            /// The options that selected and named the files of `content`. They are recorded with `naming`.
            6 => options: SourceOptions,
            /// Whether the last copies of the pin's old versions stay protected. `None` only before cluster version 5.
            7 => keep_last_copy: Option<bool>,
            /// When the update becomes current. `None` only before cluster version 10.
            8 => terms: Option<PinTerms>,
            /// The owner that a new pin gets, and that an existing one must have.
            9 => owner: Option<String>,
            /// The source of `content` as typed, without secrets.
            10 => source: Option<String>,
            /// Starts a new generation even if nothing changes, so that failed nodes are retried immediately.
            11 => retry: bool,
            /// The limit on concurrently reloading engines. `None` keeps the pin's limit.
            12 => max_reloading: Option<MaxReloading>,
            /// The training step of `content`.
            13 => step: Option<u64>,
            /// The log index at which the work on `content` began.
            14 => began: Option<u64>,
            /// If set, the change is refused as stale when [`State::is_superseded`] holds.
            15 => unless_superseded: bool,
            /// Resumes the pin's stopped rollout, and resets the count of engines against `max_reloading`.
            16 => resume_reloads: bool,
            /// Drops the good version if it is beyond `keep`.
            17 => release_good_version: bool,
            /// The whole request for `content`, which replaces an earlier one. `None` before cluster version 22.
            18 => request: Option<Box<crate::StoredRequest>>,
            /// The listing from which the files of `content` were selected.
            19 => listing: Option<String>,
            /// The source request that resolved to `content`. `None` before cluster version 23.
            20 => listed: Option<crate::ListedRequest>,
        }
    }
}

/// What a model's first download found out about its [`mooncake_proto::manifest::ExtraDigest`]s.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExtraDigests {
    /// The download has not ended, an earlier release did it, or the masters have adopted the model from a node.
    Unchecked {
        /// Whether every extra digest is labeled with its algorithm. Before cluster version 22, jobs then count the
        /// files as verified.
        all_labeled: bool,
    },
    /// Every file matches its digest.
    Matched,
    /// The checksum of the file at this path looks like a base64 SHA-256, but does not match the file. Only 0.6.0 and
    /// earlier sealed such a model.
    Unmatched(String),
}

impl ExtraDigests {
    /// Describes the mismatch that a download has found. Jobs store this text, so it must not change.
    pub(crate) fn mismatch(&self) -> Option<String> {
        let Self::Unmatched(path) = self else { return None };
        Some(format!(
            "the checksum of '{}' looks like a SHA-256 in base64, but the file has another. If the file is wrong, delete the model. Prefix the checksum with sha256: to make such a job fail",
            mooncake_proto::text::cut(path)
        ))
    }
}

/// What a new job stages, and where.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreateJob {
    /// The job's id.
    pub job: JobId,
    /// See [`mooncake_proto::manifest::ValidJob::request_digest`].
    pub request_digest: Digest,
    /// The model version to stage. The manifest must name the same one.
    pub model: ModelRef,
    /// The output of [`mooncake_proto::manifest::Manifest::encode`].
    pub manifest: BlobRef,
    /// The output of [`mooncake_proto::manifest::Sources::encode`].
    pub sources: BlobRef,
    /// The block size, used only if the model version is new.
    pub block_size_bytes: u32,
    /// The algorithm of the block digests, used only if the model version is new.
    pub algorithm: Algorithm,
    /// The node that downloads from the source.
    pub seed: NodeId,
    /// The nodes to stage the model on, without duplicates, in the caller's order.
    pub targets: Vec<NodeId>,
    /// The replica count as the request stated it.
    pub target_replica_count: u64,
    /// The maximum number of attempts per placement.
    pub max_attempts: u32,
    /// The time at which the job fails if it is still live.
    pub deadline_ms: Option<u64>,
    /// Warnings for the caller.
    pub warnings: Vec<Warning>,
    /// The proposer's clock.
    pub now_ms: u64,
}

impl Mutation {
    /// Wraps the mutation in an entry, with the proposer's clock.
    pub fn at(self, now_ms: u64) -> Entry {
        Entry::new(self, now_ms)
    }

    /// The label in metrics for a mutation that the leader proposes by itself.
    pub fn metric_label(&self) -> &'static str {
        match self {
            Self::CreateJob { .. } => "create_job_with_intent",
            Self::ReportLost { damage: Some(_), .. } => "report_damage",
            _ => self.name(),
        }
    }

    /// Creates the report of a failed attempt whose source has requested no pause.
    pub fn failed(report: ReportId, failure: Failure, verified_bytes: u64) -> Self {
        Self::ReportFailed {
            report,
            failure,
            verified_bytes,
            source_pause_ms: 0,
        }
    }

    /// The job that the mutation creates, if any.
    pub fn created(&self) -> Option<&CreateJob> {
        match self {
            Self::CreateJob { request } => Some(&request.create),
            Self::StartPinJob { create, .. } => Some(create),
            _ => None,
        }
    }

    /// The mutations that store a blob.
    pub fn put_blob(bytes: &[u8]) -> impl Iterator<Item = Self> {
        let (digest, total_bytes) = (Digest::sha256(bytes), bytes.len() as u64);
        let count = bytes.len().div_ceil(MAX_BLOB_PART_BYTES).max(1) as u32;
        (0..count).map(move |index| {
            let start = index as usize * MAX_BLOB_PART_BYTES;
            let bytes = bytes[start..bytes.len().min(start + MAX_BLOB_PART_BYTES)]
                .to_vec()
                .into();
            Self::PutBlobPart {
                digest,
                index,
                count,
                total_bytes,
                bytes,
            }
        })
    }
}

impl From<JobRequest> for Entry {
    fn from(request: JobRequest) -> Self {
        let (now_ms, request) = (request.create.now_ms, Box::new(request));
        Mutation::CreateJob { request }.at(now_ms)
    }
}
