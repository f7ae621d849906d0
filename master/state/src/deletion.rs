//! Which copies of a model may be deleted, and the deletions that nodes have yet to confirm.

use crate::{ModelVersion, Placement, Reply, State};
use mooncake_proto::{
    api::PlacementState,
    ids::{ModelRef, NodeId},
};
use serde::{Deserialize, Serialize};

/// Which copies to delete.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeleteScope {
    /// Every copy.
    All,
    /// The copies on these nodes.
    Nodes(Vec<NodeId>),
    /// One copy, to free space.
    Evict {
        /// The node that is short of space.
        node: NodeId,
        /// Another node, which has just confirmed its copy.
        keeper: NodeId,
    },
}

/// A deletion that its node has not confirmed. Until it does, no task for the model starts there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tombstone {
    /// Fencing token: above all earlier attempts of the model, and below all later ones.
    pub attempt: u64,
    /// Whether this is an eviction, in which case the node keeps the copy if it is in use.
    pub eviction: bool,
}

/// The latest prune of a model version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Prune {
    /// The attempt number of the tombstones that the prune created.
    pub attempt: u64,
    /// Nodes keep the copies that were used after this time.
    pub unused_since_ms: u64,
}

/// The effect of a deletion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deletion {
    /// The nodes that get a tombstone.
    pub nodes: Vec<NodeId>,
    /// Whether no placement remains, so that the model is forgotten.
    pub frees_name: bool,
}

impl Placement {
    /// A failed copy is of no use to a pin, and may block the correct copy on that node.
    pub(crate) fn is_useless(&self) -> bool {
        self.state == PlacementState::Failed && !self.whole
    }
}

impl State {
    /// Unconfirmed deletions, by node and model.
    pub fn tombstones(&self) -> impl Iterator<Item = (&NodeId, &ModelRef, &Tombstone)> {
        let all = self.data.tombstones.iter();
        all.map(|((node, model), tombstone)| (node, model, tombstone))
    }

    /// Whether the node still has to delete its copy of the model.
    pub fn is_deleting(&self, model: &ModelRef, node: &NodeId) -> bool {
        let tombstones = &self.data.tombstones;
        !tombstones.is_empty() && tombstones.contains_key(&(node.clone(), model.clone()))
    }

    /// What a deletion would do, or why it would be refused.
    pub fn plan_deletion(
        &self,
        model: &ModelRef,
        generation: u64,
        scope: &DeleteScope,
    ) -> Result<Deletion, Reply> {
        let version = self.model_version(model).filter(|a| a.generation == generation);
        let version = version.ok_or(Reply::ModelNotFound)?;
        let mut nodes: Vec<_> = match scope {
            DeleteScope::All => version.placements.keys().cloned().collect(),
            DeleteScope::Nodes(nodes) => nodes.clone(),
            DeleteScope::Evict { node, keeper } => {
                if !self.other_copies(model, node).any(|other| other == keeper) {
                    let detail = format!("{node} may have the last copy of {model}");
                    return Err(Reply::ModelInUse { detail });
                }
                vec![node.clone()]
            }
        };
        nodes.sort();
        nodes.dedup();
        self.check_deletion(model, version, nodes, *scope == DeleteScope::All)
    }

    /// What evicting an expendable copy would do, or why it would be refused.
    pub fn plan_expendable_eviction(
        &self,
        model: &ModelRef,
        generation: u64,
        node: &NodeId,
    ) -> Result<Deletion, Reply> {
        let version = self.model_version(model).filter(|a| a.generation == generation);
        let version = version.ok_or(Reply::ModelNotFound)?;
        if !self.is_expendable(model) {
            let detail = format!("{node} may have the last copy of {model}");
            return Err(Reply::ModelInUse { detail });
        }
        // The model's record stays until the node confirms, because the node keeps a copy that is in use.
        Ok(Deletion {
            frees_name: false,
            ..self.check_deletion(model, version, vec![node.clone()], false)?
        })
    }

    /// Checks that the copies on `nodes` may be deleted. `nodes` must be sorted.
    fn check_deletion(
        &self,
        model: &ModelRef,
        version: &ModelVersion,
        nodes: Vec<NodeId>,
        all: bool,
    ) -> Result<Deletion, Reply> {
        let unknown: Vec<_> = nodes
            .iter()
            .filter(|node| self.node(node).is_none())
            .cloned()
            .collect();
        if !unknown.is_empty() {
            return Err(Reply::UnknownNodes(unknown));
        }
        let deleted = |node: &NodeId| nodes.binary_search(node).is_ok();
        let supply_remains = match &version.acquiring {
            // Downloads for other networks may still fail, so at least one node with a complete copy must remain too.
            Some(_)
                if self.cluster_version() >= crate::history::versions::NETWORKS_CLUSTER_VERSION
                    && self.is_available(version) =>
            {
                !version.downloaders().any(deleted) && !self.holders(version).all(deleted)
            }
            Some(_) => !version.downloaders().any(deleted),
            None => !self.holders(version).all(deleted),
        };
        let mut frees_name = version.placements.keys().all(deleted);
        let failed = |node| version.placements.get(node).is_some_and(Placement::is_useless);
        let only_failed = self.has_placement() && !all && nodes.iter().all(failed);
        frees_name &= !only_failed || self.pins_of(model).next().is_none();
        let pin = self.pins_of(model).find(|(name, pin)| {
            !only_failed && (frees_name || nodes.iter().any(|node| self.keeps_on(name, pin, node)))
        });
        if let Some((name, _)) = pin {
            let detail = format!("pin {name} keeps {model}. Update or delete the pin first");
            return Err(Reply::ModelInUse { detail });
        }
        let mut jobs = self.live_jobs_of(model);
        if let Some((id, _)) = jobs.find(|(_, job)| !supply_remains || job.nodes().any(deleted)) {
            let detail = format!("job {id} needs {model}. Wait for the job to end, or cancel it");
            return Err(Reply::ModelInUse { detail });
        }
        Ok(Deletion { nodes, frees_name })
    }
}
