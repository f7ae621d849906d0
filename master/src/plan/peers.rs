//! Who a node is told to copy from: its neighbours in the [`Mesh`] of everyone who has or gets the artifact.
//!
//! What it costs: the graph of an artifact that is being copied is made anew when a member comes or goes, and kept from plan to
//! plan otherwise. A plan compares each running copy's list, of at most [`MAX_PEERS`], with what it was told.

use super::{
    observed::{Held, HeldState, Observed},
    order::Peer,
};
use mooncake_proto::{
    api::{NodeStatus, PlacementState},
    ids::{ModelRef, NodeId},
    mesh::{self, Mesh, hash_id},
};
use mooncake_state::{Artifact, Placement, State, TaskKind};
use std::collections::BTreeMap;

/// Most peers one node is told of: a swarm needs no more connections per node to use its links, and the leader's
/// work per node stays constant however many nodes there are.
pub const MAX_PEERS: usize = if mesh::MAX_NEIGHBOURS > mesh::EVERYBODY {
    mesh::MAX_NEIGHBOURS
} else {
    mesh::EVERYBODY
};

/// What a candidate is.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    /// It acquires the artifact, or is the only one to have all of it.
    Seed,
    Holder,
    Receiver,
}

/// The mesh of one artifact, as lists.
#[derive(Debug, Default)]
pub(super) struct Graph {
    /// What it follows from: each member's hash, its rack, and whether it stands where a seed does.
    members: Vec<(u64, String, bool)>,
    /// Of each member, as places in `members`.
    neighbours: Vec<Vec<usize>>,
}

impl Graph {
    fn update(&mut self, members: Vec<(u64, String, bool)>) {
        if self.members == members {
            return;
        }
        let mut mesh = Mesh::new();
        for (at, (hash, rack, seed)) in members.iter().enumerate() {
            mesh.insert(at, *hash, rack, *seed);
        }
        self.neighbours = (0..members.len()).map(|at| mesh.neighbours(&at)).collect();
        self.members = members;
    }
}

/// Everyone who has or gets one artifact.
pub(super) struct Candidates<'a> {
    /// Ascending by id, as the graph's members are.
    peers: Vec<Peer>,
    graph: &'a Graph,
}

/// Whether the node says that it holds every byte of what is sealed.
pub(crate) fn holds_sealed(artifact: &Artifact, held: &Held) -> bool {
    held.state >= HeldState::Whole
        && held.manifest == artifact.manifest
        && artifact.seal.is_some()
        && held.seal == artifact.seal
}

/// Whether the node's copy is of other content that had the same name, before a deletion or a restore.
pub(crate) fn holds_other_content(artifact: &Artifact, held: &Held) -> bool {
    let other_seal = held.seal.zip(artifact.seal).is_some_and(|(a, b)| a != b);
    held.manifest != artifact.manifest || (held.state == HeldState::Staged && other_seal)
}

impl<'a> Candidates<'a> {
    /// Brings `graph` up to date, whatever it was of before.
    pub(super) fn new(
        state: &State,
        observed: &Observed,
        model: &ModelRef,
        artifact: &Artifact,
        graph: &'a mut Graph,
    ) -> Self {
        let mut ranks = BTreeMap::new();
        for (id, placement) in &artifact.placements {
            let runs = placement.state == PlacementState::Acquiring;
            let seed = placement.kind == TaskKind::Acquire && runs;
            let rank = match (seed, state.is_holder(id, placement)) {
                (true, _) => Rank::Seed,
                (false, true) => Rank::Holder,
                (false, false) if runs => Rank::Receiver,
                _ => continue,
            };
            ranks.insert(id, rank);
        }
        for (id, session) in &observed.sessions {
            if session
                .holdings
                .get(model)
                .is_some_and(|h| holds_sealed(artifact, h))
            {
                ranks
                    .entry(id)
                    .and_modify(|r| *r = (*r).min(Rank::Holder))
                    .or_insert(Rank::Holder);
            }
        }
        ranks.retain(|id, _| {
            state.node(id).is_some_and(|n| n.status != NodeStatus::Down) && !state.is_deleting(model, id)
        });
        let holders = ranks.values().filter(|r| **r == Rank::Holder).count();
        if holders == 1 && !ranks.values().any(|r| *r == Rank::Seed) {
            // All copies start from it, as from one that acquires: each block is to leave it once before it leaves twice.
            let only = ranks.values_mut().filter(|r| **r == Rank::Holder);
            only.for_each(|rank| *rank = Rank::Seed);
        }
        let peer = |(id, rank)| {
            let mut peer = Peer::new(id, state.node(id)?, rank == Rank::Seed);
            // A changed entry is dialed immediately. This lifts the penalty of a holder that sent a corrupt block and
            // is now repairing its copy from the source.
            let downloads_again = |p: &&Placement| p.kind == TaskKind::Acquire && p.fence.attempt > 1;
            if let Some(placement) = artifact.placements.get(id).filter(downloads_again) {
                peer.labels
                    .insert("download".into(), placement.fence.attempt.to_string());
            }
            Some(peer)
        };
        let peers: Vec<Peer> = ranks.into_iter().filter_map(peer).collect();
        let members = peers.iter().map(|peer| {
            // Who brought it in stays where it is in the graph when others have all of it too: those who copy from it go on to.
            let brought_in = |p: &Placement| p.kind == TaskKind::Acquire;
            let seed = peer.seed || artifact.placements.get(&peer.node).is_some_and(brought_in);
            let rack = peer.labels.get("rack").cloned().unwrap_or_default();
            (hash_id(&peer.node.0), rack, seed)
        });
        graph.update(members.collect());
        Self { peers, graph }
    }

    /// The neighbors of `node`, and `extra` if that has or gets the artifact. `None` if the list `before` is still right.
    pub(super) fn list(
        &self,
        node: &NodeId,
        extra: Option<&NodeId>,
        before: Option<&[Peer]>,
    ) -> Option<Vec<Peer>> {
        let position = |node| self.peers.binary_search_by(|peer| peer.node.cmp(node)).ok();
        let neighbours = position(node).map_or(&[][..], |at| &self.graph.neighbours[at]);
        let extra = extra.and_then(position).filter(|at| !neighbours.contains(at));
        let list = || neighbours.iter().chain(&extra).map(|at| &self.peers[*at]);
        let told = |before: &[Peer]| {
            before.len() == list().count() && before.iter().zip(list()).all(|(b, l)| serves_as(b, l))
        };
        (!before.is_some_and(told)).then(|| list().cloned().collect())
    }
}

/// Whether who was told of `before` needs not hear of `now`: that a seed is done does not matter to who knows it.
fn serves_as(before: &Peer, now: &Peer) -> bool {
    before == now
        || (before.seed
            && *before
                == Peer {
                    seed: true,
                    ..now.clone()
                })
}
