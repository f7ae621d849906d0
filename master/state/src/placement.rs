//! What the placement planner needs beyond jobs and pins: why each model and job exists, and when nodes joined.
//!
//! The order of fields and variants is frozen: these types are in the Raft log and in snapshots.

use crate::{
    Command, CreateJob, JobOptions, Pin, PinContent, PinSettings, PinTerms, ROLLOUT_CLUSTER_VERSION,
    ReportId, State, bytes::map,
};
use imbl::OrdMap;
use mooncake_proto::{
    api::NodeStatus,
    digest::Digest,
    ids::{JobId, ModelRef, NodeId},
    manifest::Seal,
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The cluster version that introduces [`PlacementChange`].
pub const PLACEMENT_CLUSTER_VERSION: u32 = 5;

/// The payload of [`Command::Placement`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the variants describe their fields")]
#[allow(clippy::large_enum_variant, reason = "a command holds it in a box")]
#[non_exhaustive]
pub enum PlacementChange {
    /// Creates a job and records its intent.
    CreateJob {
        create: Box<CreateJob>,
        priority: i8,
        options: JobOptions,
        intent: JobIntent,
    },
    /// [`crate::PolicyChange::PutPin`], and whether the last copies of the pin's old versions stay protected.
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
    /// [`Self::PutPin`], and when the update becomes current.
    PutPinWithTerms {
        name: String,
        generation: u64,
        settings: PinSettings,
        content: Option<PinContent>,
        keep_last_copy: bool,
        terms: PinTerms,
    },
    /// Replaces the pin's chosen nodes. Those that it drops keep their link until they are `released`.
    PlacePin {
        name: String,
        generation: u64,
        chosen: BTreeSet<NodeId>,
        released: BTreeSet<NodeId>,
    },
    /// Sets the priority of a pin's job and ends it on the `released` targets. If no others are open, cancels it.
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

/// The cluster version that introduces [`PlacementChange::RaiseAttempts`].
pub const REBUILD_CLUSTER_VERSION: u32 = 9;

/// Why a job exists and how its nodes were chosen. Kept until the job is pruned.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct JobIntent {
    /// Who wants it.
    pub purpose: Purpose,
    /// The labels that its targets were selected by. `None`: they were named.
    pub selector: Option<BTreeMap<String, String>>,
    /// The number of matching nodes to select. `None`: all of them.
    pub count: Option<u32>,
    /// The caller did not name the seed.
    pub any_seed: bool,
    /// The node that listed its source, or else the first target that the caller named.
    pub preferred_seed: Option<NodeId>,
}

impl From<Purpose> for JobIntent {
    fn from(purpose: Purpose) -> Self {
        Self {
            purpose,
            ..Self::default()
        }
    }
}

/// Who wants a job. Limits on new jobs do not apply to repairs and drains.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Purpose {
    /// A caller or a pin.
    #[default]
    Requested,
    /// The planner, to repair a damaged copy.
    Repair,
    /// The planner, to preserve a model that a draining node has.
    Drain,
    /// An engine, through a node's hub endpoint.
    Pull,
}

/// How a model came into the cluster, unless a caller's job asked for it or an earlier release stored it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Provenance {
    /// Only pins have asked for it.
    Pinned,
    /// Only pins have asked for it, and this one has moved on to other versions.
    Superseded(String),
    /// It was found on this node.
    Adopted(NodeId),
    /// Only pull-through has asked for it.
    Pulled,
}

/// The start of a manifest's digest.
pub(crate) type Fingerprint = [u8; 8];

/// The part of the state that snapshot version 5 adds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Planning {
    #[serde(with = "map")]
    pub(crate) intents: OrdMap<JobId, JobIntent>,
    #[serde(with = "map")]
    pub(crate) provenance: OrdMap<ModelRef, Provenance>,
    /// Pins whose old versions never become expendable.
    #[serde(with = "map")]
    pub(crate) keep_last_copy: OrdMap<String, ()>,
    /// The policy revision at which each node last entered service.
    #[serde(with = "map")]
    pub(crate) joined: OrdMap<NodeId, u64>,
    /// By pin, oldest first: its old versions that were forgotten, in case a forgotten node returns with one.
    #[serde(with = "map")]
    pub(crate) forgotten: OrdMap<String, Vec<Fingerprint>>,
}

impl PlacementChange {
    /// The command, with the proposer's clock.
    pub fn at(self, now_ms: u64) -> Command {
        Command::Placement {
            change: Box::new(self),
            now_ms,
        }
    }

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

    pub(crate) const fn name(&self) -> &'static str {
        match self {
            Self::CreateJob { .. } => "create_job_with_intent",
            Self::PutPin { .. } => "put_pin_with_retention",
            Self::EvictExpendable { .. } => "evict_expendable",
            Self::ForgetModel { .. } => "forget_model",
            Self::AdoptModel { .. } => "adopt_model",
            Self::RecordUnusableCopy { .. } => "record_unusable_copy",
            Self::RaiseAttempts { .. } => "raise_attempts",
            Self::PutPinWithTerms { .. } => "put_pin_with_terms",
            Self::PlacePin { .. } => "place_pin",
            Self::AmendPinJob { .. } => "amend_pin_job",
            Self::SkipUpdate { .. } => "skip_update",
            Self::UsePin { .. } => "use_pin",
        }
    }
}

impl State {
    /// The next fencing token of every model, known or not, is above this.
    pub fn attempt_floor(&self) -> u64 {
        self.artifacts()
            .map(|(_, artifact)| artifact.attempts)
            .fold(self.data.floor_attempt, u64::min)
    }

    /// Whether the cluster version allows [`PlacementChange`]s.
    pub fn has_placement(&self) -> bool {
        self.cluster_version() >= PLACEMENT_CLUSTER_VERSION
    }

    /// The job's intent, if it was created with one.
    pub fn job_intent(&self, id: &JobId) -> Option<&JobIntent> {
        self.data.planning.intents.get(id)
    }

    /// The source of one file in a stored source list, to ask nodes whether they may read it.
    pub fn first_source(&self, sources: &Digest) -> Option<String> {
        mooncake_proto::manifest::Sources::first(self.blob(sources)?).map(str::to_owned)
    }

    /// [`State::first_source`] of the sources that the model was downloaded from.
    pub fn origin_source(&self, model: &ModelRef) -> Option<String> {
        self.first_source(&self.data.lifecycle.origins.get(model)?.sources)
    }

    /// The source that selects the node's trusted keys: that of its job, or else of the model's download. It has no
    /// query, which may hold a signature, and is empty if there is none.
    pub fn origin_for_trust(&self, model: &ModelRef, node: &NodeId) -> String {
        let mut jobs = self.live_jobs_of(model).filter(|(_, job)| job.is_open(node));
        let of_job = jobs.find_map(|(_, job)| self.first_source(&job.sources));
        without_query(of_job.or_else(|| self.origin_source(model)))
    }

    /// [`State::origin_for_trust`] for the jobs of a pin's version. A long one loses its last components, so that those
    /// of all pins fit into one session frame.
    pub fn pin_origin_for_trust(&self, content: &PinContent) -> String {
        const MAX_BYTES: usize = 512;
        let source = self.first_source(&content.sources);
        let mut origin = without_query(source.or_else(|| self.origin_source(&content.model)));
        while origin.len() > MAX_BYTES {
            origin.truncate(origin.rfind('/').unwrap_or(0));
        }
        origin
    }

    /// See [`Provenance`].
    pub fn provenance(&self, model: &ModelRef) -> Option<&Provenance> {
        self.data.planning.provenance.get(model)
    }

    /// Whether even the last copy may go: no pin has the model, and only pull-through asked for it, or pins that have
    /// moved on without opting out.
    pub fn is_expendable(&self, model: &ModelRef) -> bool {
        let is_unwanted = match self.provenance(model) {
            Some(Provenance::Superseded(pin)) => !self.keeps_last_copy(pin),
            other => other == Some(&Provenance::Pulled),
        };
        is_unwanted && self.pins_of(model).next().is_none()
    }

    /// Whether a caller uploaded the model, which therefore has no source to return to.
    pub fn is_pushed(&self, model: &ModelRef) -> bool {
        self.data.pushed.contains_key(model)
    }

    /// All such models.
    pub fn pushed_models(&self) -> impl Iterator<Item = &ModelRef> {
        self.data.pushed.keys()
    }

    /// The protected models that were once staged, of which no intact copy is left and that nothing will fetch again.
    pub fn lost_models(&self) -> impl Iterator<Item = &ModelRef> {
        let sealed = self.artifacts().filter(|(_, artifact)| artifact.seal.is_some());
        let models = sealed.map(|(model, _)| model);
        models.filter(|model| self.can_forget(model) && !self.is_expendable(model))
    }

    /// The pins that have the model as their current, pending or a previous version.
    pub fn pins_of<'a>(&'a self, model: &'a ModelRef) -> impl Iterator<Item = (&'a String, &'a Pin)> {
        self.pins().filter(|(_, pin)| pin.version(model).is_some())
    }

    /// Whether the last copies of the pin's old versions stay protected.
    pub fn keeps_last_copy(&self, pin: &str) -> bool {
        self.data.planning.keep_last_copy.contains_key(pin)
    }

    /// Whether the node had the pin before its last change, and has not been down, drained or replaced since.
    pub fn predates_change(&self, pin: &Pin, node: &NodeId) -> bool {
        let joined = self.data.planning.joined.get(node);
        joined.is_none_or(|revision| *revision < pin.generation) && self.had_pin(pin, node)
    }

    /// Whether the pin had sent the node its current version before its last change, or the node still has an older one.
    pub fn had_pin(&self, pin: &Pin, node: &NodeId) -> bool {
        let is_earlier = |version: &crate::PinVersion| {
            version
                .job_on(node)
                .is_some_and(|job| job.generation < pin.generation)
        };
        is_earlier(&pin.current)
            || pin
                .previous
                .iter()
                .any(|old| is_earlier(old) && self.is_staged(&old.content.model, node))
    }

    /// Whether every node that these settings match is down or draining.
    pub fn is_scaled_to_zero(&self, settings: &PinSettings) -> bool {
        !self.nodes().any(|(id, node)| {
            node.status != NodeStatus::Down
                && settings.matches(id, &node.about.labels)
                && !self.is_draining(id)
        })
    }

    /// The number of registered nodes, in constant time.
    pub fn node_count(&self) -> usize {
        self.data.nodes.len()
    }

    /// Whether `other` shares this state's node tables. Takes constant time; equal tables may compare as different.
    pub fn has_same_nodes(&self, other: &Self) -> bool {
        self.data.nodes.ptr_eq(&other.data.nodes)
            && self
                .data
                .lifecycle
                .draining
                .ptr_eq(&other.data.lifecycle.draining)
    }

    /// Whether [`PlacementChange::AdoptModel`] may record this manifest under the name.
    pub fn can_adopt(&self, model: &ModelRef, manifest: Digest) -> bool {
        self.has_placement()
            && self.pin_conflict(model, manifest, None).is_none()
            && self
                .artifact(model)
                .is_none_or(|artifact| self.content_conflict(model, artifact).is_none())
    }

    /// Whether no job, pin, copy or pending deletion refers to the model.
    pub fn can_forget(&self, model: &ModelRef) -> bool {
        let mut placements = self
            .artifact(model)
            .into_iter()
            .flat_map(|a| a.placements.values());
        !placements.any(|placement| placement.whole)
            && self.live_jobs_of(model).next().is_none()
            && self.pins_of(model).next().is_none()
            && !self.tombstones().any(|(_, other, _)| other == model)
    }
}

fn without_query(source: Option<String>) -> String {
    let mut source = source.unwrap_or_default();
    if !source.starts_with('/') {
        source.truncate(source.find(['?', '#']).unwrap_or(source.len()));
    }
    source
}
