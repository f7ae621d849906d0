//! The messages that assign, update and revoke tasks, and their wire form.

use mooncake_proto::{
    digest::{Algorithm, Digest},
    ids::{ModelRef, NodeId},
    labels::Location,
    manifest::Seal,
    pb::session as pb,
};
use mooncake_state::{Fence, Node, rules::DownloadPayload};
use std::collections::BTreeMap;

/// A message to a node about one of its tasks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Order {
    /// The model version.
    pub model: ModelRef,
    /// The model's generation.
    pub generation: u64,
    /// The fencing token of the attempt.
    pub fence: Fence,
    /// What the node is to do.
    pub body: OrderBody,
}

/// What a node is to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum OrderBody {
    /// Download from the source (`MODEL_DOWNLOAD` in the API).
    Acquire(DownloadPayload),
    /// Replicate from peers (the copy tasks in the API).
    Replicate {
        /// The digest of the manifest's blob.
        manifest: Digest,
        /// The block size of the digest list.
        block_size_bytes: u32,
        /// The algorithm of the digest list.
        algorithm: Algorithm,
        /// The nodes to fetch blocks from.
        peers: Vec<Peer>,
        /// The seal, once there is one.
        seal: Option<Seal>,
    },
    /// Replace the list of peers.
    PeersChanged {
        /// The nodes to fetch blocks from.
        peers: Vec<Peer>,
    },
    /// Publish the copy once its digest list reproduces the seal.
    Sealed {
        /// The committed seal.
        seal: Seal,
    },
    /// Stop the task, and keep the verified blocks.
    Revoke {
        /// The reason, for the node's log.
        reason: String,
    },
    /// Delete the partial copy.
    Delete {
        /// The reason, for the node's log.
        reason: String,
    },
}

/// A node that can supply blocks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Peer {
    /// The node's id.
    pub node: NodeId,
    /// The address of the node's data port.
    pub data_address: String,
    /// The transports that the node offers: `tcp` or `rdma`.
    pub transports: Vec<String>,
    /// The node's zone and rack labels.
    pub labels: BTreeMap<String, String>,
    /// Whether the peer downloads the model from the source, or has the only whole copy. The digests that a seed
    /// announces take precedence, and it sends every block once before it sends any twice.
    pub seed: bool,
}

impl Peer {
    pub(crate) fn new(id: &NodeId, node: &Node, seed: bool) -> Self {
        Self {
            node: id.clone(),
            data_address: node.about.data_address.clone(),
            transports: node.about.transports.clone(),
            // Send only the location labels, because all labels of 64 peers would not fit into a frame.
            labels: Location::of(&node.about.labels).into_labels(),
            seed,
        }
    }
}

impl Order {
    /// The digests of the blobs that the node must receive before this message.
    pub fn blobs(&self) -> Vec<Digest> {
        match &self.body {
            OrderBody::Acquire(payload) => vec![payload.manifest, payload.sources],
            OrderBody::Replicate { manifest, .. } => vec![*manifest],
            OrderBody::PeersChanged { .. }
            | OrderBody::Sealed { .. }
            | OrderBody::Revoke { .. }
            | OrderBody::Delete { .. } => Vec::new(),
        }
    }

    /// Converts the message to its wire form, as sent by the leader of `term`.
    pub fn to_wire(&self, term: u64, require_checksums: bool) -> pb::Order {
        let bytes = |d: &Digest| d.as_bytes().to_vec().into();
        let algorithm = |a: Algorithm| pb::DigestAlgorithm::from(a) as i32;
        let body = match &self.body {
            OrderBody::Acquire(p) => pb::order::Body::Acquire(pb::Acquire {
                manifest_digest: bytes(&p.manifest),
                sources_digest: bytes(&p.sources),
                block_size_bytes: p.block_size_bytes,
                algorithm: algorithm(p.algorithm),
                expected_seal: p.expected_seal.map(Into::into),
                // A repair is verified against the seal, so it needs no checksums. The model may have been accepted
                // without any.
                require_checksums: require_checksums && p.expected_seal.is_none(),
            }),
            OrderBody::Replicate {
                manifest,
                block_size_bytes,
                algorithm: a,
                peers,
                seal,
            } => pb::order::Body::Replicate(pb::Replicate {
                manifest_digest: bytes(manifest),
                block_size_bytes: *block_size_bytes,
                algorithm: algorithm(*a),
                peers: peers.iter().map(Into::into).collect(),
                seal: seal.map(Into::into),
            }),
            OrderBody::PeersChanged { peers } => pb::order::Body::PeersChanged(pb::PeersChanged {
                peers: peers.iter().map(Into::into).collect(),
            }),
            OrderBody::Sealed { seal } => pb::order::Body::Sealed(pb::Sealed {
                seal: Some((*seal).into()),
            }),
            OrderBody::Revoke { reason } => pb::order::Body::Revoke(pb::Revoke {
                reason: reason.clone(),
            }),
            OrderBody::Delete { reason } => pb::order::Body::Delete(pb::Delete {
                reason: reason.clone(),
            }),
        };
        pb::Order {
            model: Some(self.model.clone().into()),
            generation: self.generation,
            fence: Some(self.fence.into()),
            term,
            body: Some(body),
            ..pb::Order::default()
        }
    }
}

impl From<&Peer> for pb::Peer {
    fn from(p: &Peer) -> Self {
        Self {
            node_id: p.node.0.clone(),
            data_address: p.data_address.clone(),
            transports: p.transports.clone(),
            labels: p.labels.clone().into_iter().collect(),
            seed: p.seed,
        }
    }
}
