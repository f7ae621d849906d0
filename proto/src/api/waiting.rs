//! Why a placement is not finished yet.

use crate::ids::{JobId, ModelRef, NodeId};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The path, relative to a node's root, of the file that holds its [`NodeTransfers`] as JSON.
pub const TRANSFERS_FILE: &str = ".mooncake/transfers.json";

/// What a placement waits for, or what limits its rate.
// The variants are in the order of their importance to an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum WaitReason {
    /// The node and a peer do not accept each other's certificate.
    PeerCertificate,
    /// A peer refuses the handshake, or sent corrupt blocks.
    PeerRefused,
    /// A peer's data port cannot be reached.
    PeerConnection,
    /// The source failed or asked for a pause, and the node will try again.
    SourceBackoff,
    /// The node is not connected to the leader.
    NodeOffline,
    /// The node is freeing space.
    Space,
    /// An attempt failed, and the next one is due.
    Retry,
    /// The node has no free transfer slot, or a model of higher rank has its link.
    Queued,
    /// The node is deleting its previous copy.
    Deleting,
    /// The node's disk limits the rate.
    Disk,
    /// The node's `--download-limit` limits the rate.
    DownloadLimit,
    /// A peer's `--upload-limit` limits the rate.
    UploadLimit,
    /// The source limits the rate.
    Source,
    /// The peers, or the network to them, limit the rate.
    Peers,
    /// The node is checking bytes that it has.
    Verifying,
    /// The transfer is about to start.
    Starting,
    /// The seed has not downloaded more yet.
    Seed,
    /// A reason from a later release.
    #[serde(other)]
    Other,
}

impl WaitReason {
    /// Every reason of this release.
    pub const ALL: &[Self] = &[
        Self::PeerCertificate,
        Self::PeerRefused,
        Self::PeerConnection,
        Self::SourceBackoff,
        Self::NodeOffline,
        Self::Space,
        Self::Retry,
        Self::Queued,
        Self::Deleting,
        Self::Disk,
        Self::DownloadLimit,
        Self::UploadLimit,
        Self::Source,
        Self::Peers,
        Self::Verifying,
        Self::Starting,
        Self::Seed,
    ];

    /// The name in JSON and metrics.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::PeerCertificate => "peer_certificate",
            Self::PeerRefused => "peer_refused",
            Self::PeerConnection => "peer_connection",
            Self::SourceBackoff => "source_backoff",
            Self::NodeOffline => "node_offline",
            Self::Space => "space",
            Self::Retry => "retry",
            Self::Queued => "queued",
            Self::Deleting => "deleting",
            Self::Disk => "disk",
            Self::DownloadLimit => "download_limit",
            Self::UploadLimit => "upload_limit",
            Self::Source => "source",
            Self::Peers => "peers",
            Self::Verifying => "verifying",
            Self::Starting => "starting",
            Self::Seed => "seed",
            Self::Other => "other",
        }
    }

    /// The reason with this name, or [`WaitReason::Other`].
    pub fn named(name: &str) -> Self {
        let mut all = Self::ALL.iter().copied();
        all.find(|reason| reason.as_str() == name).unwrap_or(Self::Other)
    }

    /// Whether this reason is an error or an obstacle, as opposed to normal work that takes time.
    pub fn is_blocked(self) -> bool {
        self <= Self::Retry
    }
}

/// The detail of [`WaitReason::Peers`] while nothing arrives.
pub const NO_PEER_SENDS: &str = "no peer is sending blocks";

/// Why one placement is not finished. Advisory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Wait {
    /// The placement's node.
    pub node_id: NodeId,
    /// For programs.
    pub reason: WaitReason,
    /// For people. It does not repeat `node_id` or `behind_job`.
    pub detail: String,
    /// The peer or seed that it is about.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer: Option<NodeId>,
    /// With `queued`: the oldest job that has a slot on the node, if the caller may see it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub behind_job: Option<JobId>,
    /// Seconds since the placement last made progress.
    pub idle_s: u64,
}

impl Wait {
    /// Creates a wait with no peer, blocking job or idle time.
    pub fn new(node_id: NodeId, reason: WaitReason, detail: String) -> Self {
        Self {
            node_id,
            reason,
            detail,
            peer: None,
            behind_job: None,
            idle_s: 0,
        }
    }
}

/// The transfers that are running on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeTransfers {
    /// The transfers, sorted by model version.
    pub transfers: Vec<NodeTransfer>,
}

/// One running transfer, as its node sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeTransfer {
    /// The model version that is being transferred.
    pub model_ref: ModelRef,
    /// The pins that have this version as their current one.
    pub pins: Vec<String>,
    /// What the transfer waits for, or what limits its rate.
    pub reason: WaitReason,
    /// A human-readable explanation of the reason.
    pub detail: String,
    /// The bytes that the node has verified.
    #[serde(default)]
    pub staged_bytes: u64,
    /// The model's size, or 0 until the node knows it.
    #[serde(default)]
    pub total_bytes: u64,
}

impl NodeTransfer {
    /// Creates a transfer with no pins and no progress.
    pub fn new(model_ref: ModelRef, reason: WaitReason, detail: String) -> Self {
        Self {
            model_ref,
            pins: Vec::new(),
            reason,
            detail,
            staged_bytes: 0,
            total_bytes: 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reason_names_match_json_and_unknown_names_become_other() {
        for &reason in WaitReason::ALL {
            assert_eq!(serde_json::json!(reason), reason.as_str());
            assert_eq!(WaitReason::named(reason.as_str()), reason);
        }
        assert_eq!(WaitReason::ALL.len(), WaitReason::Other as usize);
        assert_eq!(WaitReason::named("later"), WaitReason::Other);
    }
}
