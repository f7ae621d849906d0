//! State of cluster version 10: how each pin's update proceeds, which nodes it is leaving, and which downloads have failed.
//!
//! The order of fields is frozen: these types are in the Raft log and in snapshots.

use crate::{
    Job, Pin, State,
    bytes::{Shared, map},
};
use imbl::OrdMap;
use mooncake_proto::{
    api::{Labels, MinReady},
    digest::Digest,
    ids::{JobId, ModelRef, NodeId},
    labels,
};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::LazyLock,
};

pub use mooncake_proto::api::ROLLOUT_CLUSTER_VERSION;

/// The code of a failure that a node's absence caused.
pub(crate) const NODE_DOWN: &str = "node_down";
/// Most nodes that wait for their replacements per pin. Their ids must fit into a log entry with the chosen ones.
pub(crate) const MAX_LEAVING: usize = 512;

/// When a pin's update becomes current.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PinTerms {
    /// Of the nodes that had the pin before the update.
    pub min_ready: MinReady,
    /// Not until this is cleared. It is set only while an update is pending.
    pub hold: bool,
}

impl PinTerms {
    /// Whether the pin's pending update is held. A hold applies to the latest update, which may be the queued one.
    pub fn holds(self, pin: &Pin) -> bool {
        self.hold && pin.queued().is_none()
    }
}

/// What a pin has beyond [`Pin`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Rollout {
    /// As the caller set them.
    pub terms: PinTerms,
    /// Since when an update has been pending without a switch or a promotion. `None` if it predates this table.
    pub pending_since_ms: Option<u64>,
    /// The version that is being staged was promoted or took the place of an unfinished one, and so does not give way.
    pub(crate) has_overtaken: bool,
    /// Nodes that are no longer selected, and keep their link until the planner releases them.
    pub leaving: BTreeSet<NodeId>,
    /// The policy revision of the pin's latest change of nodes.
    pub placed_revision: u64,
    /// The nodes on which engines use each version.
    pub in_use: BTreeMap<ModelRef, BTreeSet<NodeId>>,
}

/// A model's latest download that failed because of its source, rather than its seed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SourceFault {
    /// The source list that was read.
    pub sources: Digest,
    /// The seed.
    pub node: NodeId,
    /// Its job, which may have been pruned.
    pub job: JobId,
    /// The error.
    pub message: String,
    /// When it failed.
    pub at_ms: u64,
    /// Consecutive jobs to which these sources gave the wrong content. 0 for any other failure.
    pub wrong_content: u32,
}

/// The part of the state that snapshot version 9 adds, apart from the queued updates.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Rollouts {
    /// Without those that have only defaults.
    #[serde(with = "map")]
    pub(crate) pins: OrdMap<String, Shared<Rollout>>,
    #[serde(with = "map")]
    pub(crate) faults: OrdMap<ModelRef, SourceFault>,
}

impl Rollout {
    /// Whether the node has a link for this rollout's pin, or gets one with the model.
    pub fn links(&self, pin: &Pin, node: &NodeId, labels: &Labels) -> bool {
        // A chosen node whose labels have changed is about to be leaving.
        pin.selects(node, labels) || pin.chosen.contains(node) || self.leaving.contains(node)
    }

    /// Whether an engine on the node uses the version.
    pub fn is_used(&self, model: &ModelRef, node: &NodeId) -> bool {
        self.in_use.get(model).is_some_and(|nodes| nodes.contains(node))
    }
}

impl State {
    /// Whether the cluster version is at least [`ROLLOUT_CLUSTER_VERSION`].
    pub fn has_rollouts(&self) -> bool {
        self.cluster_version() >= ROLLOUT_CLUSTER_VERSION
    }

    /// The pin's rollout. Its address changes with its content.
    pub fn rollout(&self, pin: &str) -> &Rollout {
        static DEFAULT: LazyLock<Rollout> = LazyLock::new(Rollout::default);
        self.data
            .rollouts
            .pins
            .get(pin)
            .map_or(&DEFAULT, |rollout| rollout)
    }

    /// The pin's terms after a request that sets only some. A hold ends with any request for a version.
    pub fn changed_terms(
        &self,
        pin: &str,
        min_ready: Option<MinReady>,
        hold: Option<bool>,
        has_content: bool,
    ) -> PinTerms {
        let terms = self.rollout(pin).terms;
        PinTerms {
            min_ready: min_ready.unwrap_or(terms.min_ready),
            hold: hold.unwrap_or(terms.hold && !has_content),
        }
    }

    /// Why the model could not be downloaded from these sources, unless it has been downloaded since.
    pub fn source_fault(&self, model: &ModelRef, sources: &Digest) -> Option<&SourceFault> {
        let fault = self.data.rollouts.faults.get(model);
        fault.filter(|fault| fault.sources == *sources)
    }

    /// Whether the job failed on the node only because that node, or the seed, went down.
    pub fn was_interrupted(&self, job: &JobId, node: &NodeId) -> bool {
        self.cause(job, Some(node))
            .is_some_and(crate::Cause::is_node_down)
    }

    /// The source list that the model was downloaded from.
    pub fn origin_sources(&self, model: &ModelRef) -> Option<Digest> {
        Some(self.data.lifecycle.origins.get(model)?.sources)
    }

    /// Whether the pin's versions must stay on the node: it is selected, or its replacement is not ready.
    pub fn keeps_on(&self, name: &str, pin: &Pin, node: &NodeId) -> bool {
        self.is_selected(pin, node) || self.rollout(name).leaving.contains(node)
    }

    /// Whether the node gets no new placements.
    pub fn is_cordoned(&self, node: &NodeId) -> bool {
        self.node(node)
            .is_some_and(|node| labels::is_cordoned(&node.about.labels))
    }

    /// Whether the node is in service and not cordoned.
    pub fn takes_new_work(&self, node: &NodeId) -> bool {
        self.is_in_service(node) && !self.is_cordoned(node)
    }

    /// Whether a cordon allows a job for the model on the node.
    pub fn admits(&self, model: &ModelRef, node: &NodeId) -> bool {
        !self.is_cordoned(node) || self.is_staged(model, node)
    }

    /// The live jobs that could not finish without the node: it is an open target, the seed, or the only supplier.
    pub fn jobs_relying_on<'a>(&'a self, node: &'a NodeId) -> impl Iterator<Item = (&'a JobId, &'a Job)> {
        self.live_jobs_on(node).filter(move |(_, job)| {
            job.waits_for(node)
                || (self.is_staged(&job.model, node) && self.other_copies(&job.model, node).next().is_none())
        })
    }
}
