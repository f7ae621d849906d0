//! What callers attach to nodes and pins: labels and owners.
//!
//! The order of fields and variants is frozen: these types are in the Raft log and in snapshots.

use crate::{
    Command, Naming, PlacementChange, State,
    bytes::{Shared, map},
    command::later,
};
use imbl::{OrdMap, ordmap::DiffItem};
use mooncake_proto::{
    api::{Labels, MAX_LABELS_BYTES, MAX_NODE_LABELS, NodeLabels},
    ids::NodeId,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The cluster version that introduces [`MetadataChange`].
pub const METADATA_CLUSTER_VERSION: u32 = 6;

/// The payload of [`Command::Metadata`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the variants describe their fields")]
#[allow(clippy::large_enum_variant, reason = "a command holds it in a box")]
#[non_exhaustive]
pub enum MetadataChange {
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
    /// [`crate::PolicyChange::DeletePin`] for a pin that has this owner and generation. Its versions count as old ones.
    DeleteOwnedPin {
        owner: String,
        name: String,
        generation: u64,
    },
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

/// The part of the state that snapshot version 6 adds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Metadata {
    /// Only nodes that a caller has labeled.
    #[serde(with = "map")]
    pub(crate) labels: OrdMap<NodeId, Shared<Layers>>,
    /// By pin.
    #[serde(with = "map")]
    pub(crate) owners: OrdMap<String, String>,
}

impl MetadataChange {
    /// The command, with the proposer's clock.
    pub fn at(self, now_ms: u64) -> Command {
        Command::Metadata {
            change: Box::new(self),
            now_ms,
        }
    }

    pub(crate) const fn required_version(&self) -> u32 {
        match self {
            Self::PutOwnedPin { change, .. } => later(METADATA_CLUSTER_VERSION, change.required_version()),
            Self::LabelNode { .. } | Self::DeleteOwnedPin { .. } => METADATA_CLUSTER_VERSION,
        }
    }

    pub(crate) const fn name(&self) -> &'static str {
        match self {
            Self::LabelNode { .. } => "label_node",
            Self::PutOwnedPin { .. } => "put_owned_pin",
            Self::DeleteOwnedPin { .. } => "delete_owned_pin",
        }
    }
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
    pub(crate) fn layers(&self, node: &NodeId) -> Option<Layers> {
        Some(match self.data.metadata.labels.get(node) {
            Some(layers) => Layers::clone(layers),
            None => Layers {
                configured: self.node(node)?.about.labels.clone(),
                ..Layers::default()
            },
        })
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
        match self.data.metadata.labels.get(node) {
            Some(layers) => Some(&layers.configured),
            None => Some(&self.node(node)?.about.labels),
        }
    }

    /// See [`NodeLabels::version`].
    pub fn labels_version(&self, node: &NodeId) -> u64 {
        let layers = self.data.metadata.labels.get(node);
        layers.map_or(0, |layers| layers.version)
    }

    /// The nodes whose labels a caller has changed since `earlier`. Takes time in proportion to the change.
    pub fn relabeled_nodes<'a>(&'a self, earlier: &'a Self) -> impl Iterator<Item = &'a NodeId> {
        let changes = earlier.data.metadata.labels.diff(&self.data.metadata.labels);
        changes.filter_map(|change| match change {
            DiffItem::Add(node, _) | DiffItem::Update { new: (node, _), .. } => Some(node),
            DiffItem::Remove(..) => None,
        })
    }

    /// The program that manages the pin, if any.
    pub fn pin_owner(&self, name: &str) -> Option<&str> {
        self.data.metadata.owners.get(name).map(String::as_str)
    }

    /// Why a request on behalf of `owner` may not change the pin.
    pub fn owner_conflict(&self, name: &str, owner: Option<&str>) -> Option<String> {
        self.pin(name)?;
        match self.pin_owner(name) {
            actual if actual == owner => None,
            Some(actual) => Some(format!("pin {name} is managed by {actual}. Change it there")),
            None => Some(format!(
                "pin {name} already exists and has no owner. Delete it, or use another name"
            )),
        }
    }
}
