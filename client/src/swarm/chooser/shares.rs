//! Decides which receiver fetches which block from a seed, or from another rack. Rendezvous hashing among the receivers
//! that a node knows makes them request different blocks without any coordination. Does no I/O.
//!
//! Nodes that know different sets of receivers may disagree. A block may then be requested twice, and the seed declines
//! the second request (`unless_sent`).

use crate::swarm::bits::Bits;
use mooncake_proto::mesh::mix;

/// The limit on the number of ownership computations. In a model with more blocks, groups of consecutive blocks share
/// an owner.
const OWNER_GROUPS: u32 = 1 << 16;

/// The rendezvous hash of `item` for `node`.
pub(super) fn weight(node: u64, item: u32) -> u64 {
    mix(node ^ u64::from(item).wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

/// The blocks that rendezvous hashing assigns to this node.
#[derive(Debug)]
pub(super) struct Shares {
    node: u64,
    blocks: u32,
    group_shift: u32,
    /// One bit per block, set if the block is assigned to this node. `None` if the receivers have changed since it was
    /// computed.
    owned: Option<Bits>,
}

impl Shares {
    pub(super) fn new(node: u64, blocks: u32) -> Self {
        let mut group_shift = 0;
        while blocks >> group_shift > OWNER_GROUPS {
            group_shift += 1;
        }
        Self {
            node,
            blocks,
            group_shift,
            owned: None,
        }
    }

    /// Discards the computed share, because the set of receivers has changed.
    pub(super) fn stale(&mut self) {
        self.owned = None;
    }

    /// Recomputes the share if it is stale. Each group of blocks belongs to the node in `among` with the highest weight
    /// for it.
    pub(super) fn refresh(&mut self, among: impl FnOnce() -> Vec<u64>) {
        if self.owned.is_some() {
            return;
        }
        let mut rivals = among();
        let groups = (self.blocks >> self.group_shift) + 1;
        let mut owned = Bits::new(self.blocks);
        if rivals.contains(&self.node) {
            rivals.retain(|r| *r != self.node);
            for group in 0..groups {
                let mine = weight(self.node, group);
                if rivals.iter().all(|r| weight(*r, group) <= mine) {
                    for block in group << self.group_shift..((group + 1) << self.group_shift).min(self.blocks)
                    {
                        owned.set(block);
                    }
                }
            }
        }
        self.owned = Some(owned);
    }

    /// Whether the block is assigned to this node. Returns `false` while the share is stale.
    pub(super) fn owns(&self, block: u32) -> bool {
        self.owned.as_ref().is_some_and(|owned| owned.get(block))
    }

    /// Returns [`Shares::owns`] as a bitmask for the 64 blocks that start at block `64 * w`.
    pub(super) fn word(&self, w: usize) -> u64 {
        self.owned.as_ref().map_or(0, |owned| owned.word(w))
    }
}
