//! The input and output types of the chooser.

use crate::swarm::announced::PeerIndex;

/// The properties of a peer that the chooser needs.
#[derive(Clone, Copy, Debug)]
pub struct PeerTraits {
    /// The [`hash_id`](super::hash_id) of the peer's node id.
    pub hash: u64,
    /// Whether the peer is a seed, which downloads the model from its source.
    pub seed: bool,
    /// Whether the peer is in this node's rack. True for every peer if no racks are known.
    pub near: bool,
}

/// The next request to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pick {
    /// The peer to send the request to.
    pub peer: PeerIndex,
    /// The index of the block to request.
    pub block: u32,
    /// Whether the peer should decline the request if it has sent the block to another node, or is sending it.
    pub unless_sent: bool,
}

/// The reason why a request returned no block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decline {
    /// The peer does not have the block, or cannot read it.
    NotHeld,
    /// The peer has no free upload slot.
    Busy,
    /// The request had `unless_sent` set, and the peer has sent the block to another node.
    SentElsewhere,
    /// This node canceled the request.
    Canceled,
}

/// What the caller must do after a block was delivered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// Whether the block is still needed. If so, the caller verifies it, and then calls
    /// [`obtained`](super::Chooser::obtained) or [`failed`](super::Chooser::failed).
    pub wanted: bool,
    /// The other peers at which a request for the same block must be canceled.
    pub cancel: Vec<PeerIndex>,
}

/// A report that a peer's requests make no progress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stall {
    /// The stalled peer.
    pub peer: PeerIndex,
    /// The blocks whose requests to this peer must be canceled, because they are available elsewhere.
    pub cancel: Vec<u32>,
    /// Whether the caller must disconnect from the peer.
    pub drop: bool,
}
