//! Nodes and their labels.

use crate::{State, TaskKind};
use imbl::{OrdMap, ordmap::DiffItem};
use mooncake_proto::{
    api::{Labels, MAX_LABELS_BYTES, MAX_NODE_LABELS, NodeLabels, NodeStatus, PlacementState},
    ids::{ModelRef, NodeId},
    labels,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// How long after its authorisation an attempt may begin to take space on its node. A longer delay only makes
/// the check less exact: the node itself checks its disk before it starts.
const RESERVATION_LAG_MS: u64 = 10_000;

record! {
    /// All that is stored about a node.
    pub(crate) struct NodeRecord {
        1 => node: Node,
        default {
            2 => is_draining: bool,
            /// The policy revision at which it last entered service.
            3 => joined_revision: Option<u64>,
            /// Set once a caller has labeled it.
            4 => labels: Option<Layers>,
        }
    }
}

/// A node, by its `host:port`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Random, kept in the node's data folder.
    pub store_id: String,
    /// Counts up when the node id comes back with another store id.
    pub incarnation: u64,
    /// What it told of itself.
    pub about: NodeAbout,
    /// Up, suspected, down.
    pub status: NodeStatus,
    /// Since when it has this status, or since its last registration: the grace of a suspected node runs from here,
    /// whoever leads, and a verdict that was formed before a registration does not count after it.
    pub since_ms: u64,
    /// When [`NodeAbout::free_bytes`] was measured.
    pub free_at_ms: u64,
    /// Why it is suspected or down.
    pub reason: Option<String>,
}

/// What a node tells of itself when it registers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeAbout {
    /// Where peers dial it.
    pub data_address: String,
    /// Its own HTTP address.
    pub http_address: String,
    /// `tcp`, `rdma`.
    pub transports: Vec<String>,
    /// E.g. `rack`, `zone`. In a [`Node`] they include the labels that callers have set.
    pub labels: BTreeMap<String, String>,
    /// Its software's version.
    pub version: String,
    /// Size of its filesystem; 0: unknown.
    pub capacity_bytes: u64,
    /// Free bytes when it registered.
    pub free_bytes: u64,
}

/// Where a node's labels come from, in rising precedence. [`crate::NodeAbout::labels`] holds the result.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Layers {
    pub(crate) managed: Labels,
    pub(crate) configured: Labels,
    pub(crate) assigned: Labels,
    /// The log index of the last change.
    pub(crate) version: u64,
}

impl Layers {
    pub(crate) fn merged(&self) -> Labels {
        let all = self.managed.iter().chain(&self.configured).chain(&self.assigned);
        all.map(|(key, value)| (key.clone(), value.clone())).collect()
    }

    pub(crate) fn check_size(&self) -> Result<(), String> {
        for (kind, labels) in [("managed", &self.managed), ("assigned", &self.assigned)] {
            let bytes: usize = labels.iter().map(|(key, value)| key.len() + value.len()).sum();
            if labels.len() > MAX_NODE_LABELS || bytes > MAX_LABELS_BYTES {
                return Err(format!(
                    "the node would have {} {kind} labels of {bytes} bytes. The limits are {MAX_NODE_LABELS} and \
                     {MAX_LABELS_BYTES} bytes; remove some",
                    labels.len()
                ));
            }
        }
        Ok(())
    }
}

impl State {
    /// The node with this id.
    pub fn node(&self, id: &NodeId) -> Option<&Node> {
        self.data.nodes.get(id).map(|record| &record.node)
    }

    /// All nodes, by id.
    pub fn nodes(&self) -> impl Iterator<Item = (&NodeId, &Node)> {
        self.data.nodes.iter().map(|(id, record)| (id, &record.node))
    }

    /// The number of registered nodes, in constant time.
    pub fn node_count(&self) -> usize {
        self.data.nodes.len()
    }

    /// Whether `other` shares this state's table of nodes. Takes constant time; equal tables may compare as different.
    pub fn has_same_nodes(&self, other: &Self) -> bool {
        self.data.nodes.ptr_eq(&other.data.nodes)
    }

    /// Whether new jobs cannot target the node.
    pub fn is_draining(&self, node: &NodeId) -> bool {
        self.data.nodes.get(node).is_some_and(|record| record.is_draining)
    }

    /// Whether the node is up and not draining.
    pub fn is_in_service(&self, node: &NodeId) -> bool {
        let record = self.data.nodes.get(node);
        record.is_some_and(|record| record.node.status == NodeStatus::Up && !record.is_draining)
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

    /// Artifacts with a placement on the node.
    pub fn models_on(&self, node: &NodeId) -> impl Iterator<Item = &ModelRef> {
        self.index.models_by_node.get(node).into_iter().flatten()
    }

    /// Downloads at work on the node. One that holds every byte and has only to publish is none any more.
    pub fn downloads_on(&self, node: &NodeId) -> usize {
        let Some(record) = self.node(node) else { return 0 };
        self.models_on(node)
            .filter_map(|m| self.artifact(m)?.placements.get(node))
            .filter(|p| p.incarnation == record.incarnation && p.state == PlacementState::Acquiring)
            .filter(|p| p.kind == TaskKind::Acquire && !p.whole)
            .count()
    }

    /// Whether a live job would notice if this node went down now: something runs there or waits to, or it holds
    /// what live jobs want.
    pub fn is_needed(&self, node: &NodeId) -> bool {
        let waited_for = self.live_jobs_on(node).any(|(_, job)| job.waits_for(node));
        waited_for
            || self.models_on(node).any(|model| {
                let placement = self.artifact(model).and_then(|a| a.placements.get(node));
                placement.is_some_and(|p| {
                    p.state == PlacementState::Acquiring
                        || (self.index.live_by_model.contains_key(model) && self.is_holder(node, p))
                })
            })
    }

    /// Free bytes on the node that no attempt authorised since the measurement has taken; `None`: unknown.
    pub fn unreserved_bytes(&self, node: &NodeId) -> Option<u64> {
        let record = self.node(node)?;
        if record.about.capacity_bytes == 0 {
            return None;
        }
        let reservations = self
            .index
            .reservations
            .get(node)
            .into_iter()
            .flat_map(OrdMap::values);
        let taken: u64 = reservations
            // An attempt takes its space when its node begins with it, a moment after it was authorised: one that
            // was authorised well before the measurement is in the measured value.
            .filter(|(authorised_ms, _)| authorised_ms.saturating_add(RESERVATION_LAG_MS) > record.free_at_ms)
            .map(|(_, bytes)| bytes)
            .sum();
        Some(record.about.free_bytes.saturating_sub(taken))
    }

    pub(crate) fn layers(&self, node: &NodeId) -> Option<Layers> {
        let record = self.data.nodes.get(node)?;
        Some(record.labels.clone().unwrap_or_else(|| Layers {
            configured: record.node.about.labels.clone(),
            ..Layers::default()
        }))
    }

    /// The node's labels and where they come from.
    pub fn node_labels(&self, node: &NodeId) -> Option<NodeLabels> {
        let layers = self.layers(node)?;
        let mut view = NodeLabels::default();
        (view.labels, view.version) = (layers.merged(), layers.version);
        (view.managed, view.configured, view.assigned) = (layers.managed, layers.configured, layers.assigned);
        Some(view)
    }

    /// The labels that the node registered with.
    pub fn configured_labels(&self, node: &NodeId) -> Option<&Labels> {
        let NodeRecord { node, labels, .. } = &**self.data.nodes.get(node)?;
        Some(
            labels
                .as_ref()
                .map_or(&node.about.labels, |layers| &layers.configured),
        )
    }

    /// See [`NodeLabels::version`].
    pub fn labels_version(&self, node: &NodeId) -> u64 {
        let layers = self
            .data
            .nodes
            .get(node)
            .and_then(|record| record.labels.as_ref());
        layers.map_or(0, |layers| layers.version)
    }

    /// The nodes whose labels a caller has changed since `earlier`. Takes time in proportion to the nodes that changed.
    pub fn relabeled_nodes<'a>(&'a self, earlier: &'a Self) -> impl Iterator<Item = &'a NodeId> {
        let changes = earlier.data.nodes.diff(&self.data.nodes);
        changes.filter_map(|change| match change {
            DiffItem::Add(id, new) => new.labels.is_some().then_some(id),
            DiffItem::Update {
                old: (_, old),
                new: (id, new),
            } => (new.labels.is_some() && new.labels != old.labels).then_some(id),
            DiffItem::Remove(..) => None,
        })
    }
}
