//! Nodes and their labels.

use crate::State;
use imbl::{OrdMap, ordmap::DiffItem};
use mooncake_proto::{
    api::{Labels, MAX_LABELS_BYTES, MAX_NODE_LABELS, NodeLabels, NodeStatus, PlacementState},
    digest::Digest,
    ids::{ModelRef, NodeId},
    labels,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// How long after its authorization an attempt may begin to use space on its node. A longer delay only makes the space
/// check less exact, because the node checks its own disk before it starts.
const RESERVATION_LAG_MS: u64 = 10_000;

record! {
    /// All that is stored about a node.
    pub(crate) struct NodeRecord {
        1 => node: Node,
        default {
            2 => is_draining: bool,
            /// The policy revision at which the node last entered service.
            3 => joined_revision: Option<u64>,
            /// The node's labels by origin. Set once a caller has labeled the node.
            4 => labels: Option<Layers>,
            /// See [`State::node_key`].
            5 => key: Option<Digest>,
            /// See [`State::enforces_revocations`].
            6 => enforces_revocations: bool,
        }
    }
}

/// A registered node. Its id is its `host:port`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// A random id, kept in the node's data directory.
    pub store_id: String,
    /// Increases when the node id registers with a different store id, and when its key is revoked.
    pub incarnation: u64,
    /// What the node reported when it registered.
    pub about: NodeAbout,
    /// Whether the node is up, suspected or down.
    pub status: NodeStatus,
    /// When the status last changed or the node last registered. A suspected node's grace period runs from here under any
    /// leader, and a status change that was decided before a registration is stale after it.
    pub since_ms: u64,
    /// When [`NodeAbout::free_bytes`] was measured.
    pub free_at_ms: u64,
    /// Why the node is suspected or down.
    pub reason: Option<String>,
}

/// What a node reports about itself when it registers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeAbout {
    /// The address that peers connect to.
    pub data_address: String,
    /// The address of the node's HTTP port.
    pub http_address: String,
    /// The supported block transports: `tcp`, `rdma`.
    pub transports: Vec<String>,
    /// Labels such as `rack` and `zone`. In a [`Node`] they include those that callers have set.
    pub labels: BTreeMap<String, String>,
    /// The node's software version.
    pub version: String,
    /// The size of the node's file system, or 0 if unknown.
    pub capacity_bytes: u64,
    /// Free space, as measured at [`Node::free_at_ms`].
    pub free_bytes: u64,
}

/// A node's labels by origin, in increasing order of precedence. [`crate::NodeAbout::labels`] holds the merged result.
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

    /// The labels to keep when the node returns with a new disk. Labels describe the machine, so all stay except the
    /// cordon and those that `configured` contradicts.
    pub(crate) fn for_new_disk(mut self, configured: &Labels, version: u64) -> Self {
        for layer in [&mut self.managed, &mut self.assigned] {
            layer.retain(|key, value| {
                key != labels::CORDONED && configured.get(key).is_none_or(|own| own == value)
            });
        }
        Self {
            configured: configured.clone(),
            version,
            ..self
        }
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
    /// Whether the node is down or unknown.
    pub fn is_down(&self, node: &NodeId) -> bool {
        self.node(node).is_none_or(|node| node.status == NodeStatus::Down)
    }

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

    /// Whether a job for the model may target the node. A cordoned node accepts only models that it has already staged.
    pub fn admits(&self, model: &ModelRef, node: &NodeId) -> bool {
        !self.is_cordoned(node) || self.is_staged(model, node)
    }

    /// The model versions with a placement on the node.
    pub fn models_on(&self, node: &NodeId) -> impl Iterator<Item = &ModelRef> {
        self.index.models_by_node.get(node).into_iter().flatten()
    }

    fn unstaged_on(&self, node: &NodeId) -> impl Iterator<Item = &ModelRef> + use<'_> {
        self.index.unstaged_by_node.get(node).into_iter().flatten()
    }

    /// The models that are [under way](Self::is_under_way) on the node.
    pub fn under_way_on(&self, node: &NodeId) -> impl Iterator<Item = &ModelRef> {
        self.unstaged_on(node)
            .filter(move |model| self.is_under_way(model, node))
    }

    /// The number of downloads running on the node. One that has every byte and only needs to publish does not count.
    pub fn downloads_on(&self, node: &NodeId) -> usize {
        let Some(record) = self.node(node) else { return 0 };
        let is_download = |model: &&ModelRef| {
            let placement = self
                .model_version(model)
                .and_then(|version| version.placements.get(node));
            placement.is_some_and(|p| p.incarnation == record.incarnation && p.is_downloading())
        };
        self.unstaged_on(node).filter(is_download).count()
    }

    /// Whether a live job would be affected if the node went down now: a task is running or waiting there, or the node
    /// has a model that a live job needs.
    pub fn is_needed(&self, node: &NodeId) -> bool {
        let waited_for = self.live_jobs_on(node).any(|(_, job)| job.waits_for(node));
        waited_for
            || self.models_on(node).any(|model| {
                let placement = self.model_version(model).and_then(|a| a.placements.get(node));
                placement.is_some_and(|p| {
                    p.state == PlacementState::Acquiring
                        || (self.index.live_by_model.contains_key(model) && self.is_holder(node, p))
                })
            })
    }

    /// The node's measured free bytes, less the reservations that the measurement does not yet reflect. `None` if unknown.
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
            // An attempt allocates its space shortly after it is authorized, so the measurement already includes attempts
            // that were authorized well before it.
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
        (view.node_id, view.labels, view.version) = (node.to_string(), layers.merged(), layers.version);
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
