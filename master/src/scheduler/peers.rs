//! Chooses a node's peers: its neighbors in the [`Mesh`] of all nodes that have or fetch the model.
//!
//! A model's graph is rebuilt only when a member joins or leaves. Each round compares the peer list of every running
//! replication with the list that its node was last sent. The mesh bounds the length of those lists.

use super::{
    assignment::Peer,
    observed::{Held, HeldState, Observed},
};
use mooncake_proto::{
    api::{NodeStatus, PlacementState},
    ids::{ModelRef, NodeId},
    labels::Location,
    mesh::{self, Mesh, hash_id},
};
use mooncake_state::{ModelVersion, Placement, State, TaskKind};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    /// The node downloads the model, or has the only whole copy.
    Seed,
    Holder,
    Receiver,
}

/// The mesh of one model, as adjacency lists.
#[derive(Debug, Default)]
pub(super) struct Graph {
    /// Each member's id hash and location, and whether the mesh places it as a seed.
    members: Vec<(u64, Location, bool)>,
    /// Each member's neighbors, as indexes into `members`.
    neighbours: Vec<Vec<usize>>,
}

impl Graph {
    fn update(&mut self, members: Vec<(u64, Location, bool)>) {
        if self.members == members {
            return;
        }
        let mut mesh = Mesh::new();
        for (at, (hash, location, seed)) in members.iter().enumerate() {
            mesh.place(at, *hash, location.clone(), *seed);
        }
        self.neighbours = (0..members.len()).map(|at| mesh.neighbours(&at)).collect();
        self.members = members;
    }
}

/// All nodes that have or fetch one model.
pub(super) struct Candidates<'a> {
    /// The nodes, sorted by id like the graph's members.
    peers: Vec<Peer>,
    graph: &'a Graph,
    /// The indexes in `peers` of the nodes that have the whole model or download it.
    suppliers: Vec<usize>,
    /// The extra peer of some nodes, both as indexes in `peers`. See [`Self::bypass_yielding_relays`].
    bypasses: BTreeMap<usize, usize>,
}

/// Whether the reported copy has every byte of the sealed model.
pub(crate) fn holds_sealed(version: &ModelVersion, held: &Held) -> bool {
    held.state >= HeldState::Whole
        && held.manifest == version.manifest
        && version.seal.is_some()
        && held.seal == version.seal
}

/// Whether the node's copy is of other content that had the same name, before a deletion or a restore.
pub(crate) fn holds_other_content(version: &ModelVersion, held: &Held) -> bool {
    let other_seal = held.seal.zip(version.seal).is_some_and(|(a, b)| a != b);
    held.manifest != version.manifest || (held.state == HeldState::Staged && other_seal)
}

impl<'a> Candidates<'a> {
    /// Collects the model's candidate peers, and rebuilds `graph` if its members have changed.
    pub(super) fn new(
        state: &State,
        observed: &Observed,
        model: &ModelRef,
        version: &ModelVersion,
        graph: &'a mut Graph,
    ) -> Self {
        // A node that has yielded its slot keeps serving its blocks.
        let is_interrupted = |id: &NodeId, placement: &Placement| {
            let session = observed
                .sessions
                .get(id)
                .filter(|session| !session.summary.damaged.contains_key(model));
            let held = session.and_then(|session| session.holdings.get(model));
            placement.state == PlacementState::Planned
                && placement.kind == TaskKind::Replicate
                && placement.last_error.is_none()
                && held.is_some_and(|held| {
                    held.generation == version.generation && held.manifest == version.manifest
                })
                && state.live_job_for(model, id).is_some()
        };
        let mut roles = BTreeMap::new();
        for (id, placement) in &version.placements {
            let runs = placement.state == PlacementState::Acquiring;
            let seed = placement.kind == TaskKind::Acquire && runs;
            let role = match (seed, state.is_holder(id, placement)) {
                (true, _) => Role::Seed,
                (false, true) => Role::Holder,
                (false, false) if runs || is_interrupted(id, placement) => Role::Receiver,
                _ => continue,
            };
            roles.insert(id, role);
        }
        for (id, session) in &observed.sessions {
            if session.has_every_byte(model, version) {
                roles
                    .entry(id)
                    .and_modify(|r| *r = (*r).min(Role::Holder))
                    .or_insert(Role::Holder);
            }
        }
        roles.retain(|id, _| {
            state.node(id).is_some_and(|n| n.status != NodeStatus::Down) && !state.is_deleting(model, id)
        });
        let holders = roles.values().filter(|r| **r == Role::Holder).count();
        if holders == 1 && !roles.values().any(|r| *r == Role::Seed) {
            // All copies start from the only holder, so treat it as a seed, which sends every block once before it
            // sends any twice.
            let only = roles.values_mut().filter(|r| **r == Role::Holder);
            only.for_each(|role| *role = Role::Seed);
        }
        let peer = |(id, role)| {
            let mut peer = Peer::new(id, state.node(id)?, role == Role::Seed);
            // Label a repeated download with its attempt, because nodes immediately redial a peer whose entry changed.
            // This lifts the penalty of a holder that sent a corrupt block and is now repairing its copy from the
            // source.
            let downloads_again = |p: &&Placement| p.kind == TaskKind::Acquire && p.fence.attempt > 1;
            if let Some(placement) = version.placements.get(id).filter(downloads_again) {
                peer.labels
                    .insert("download".into(), placement.fence.attempt.to_string());
            }
            Some(peer)
        };
        let peers: Vec<Peer> = roles
            .iter()
            .map(|(id, role)| (*id, *role))
            .filter_map(peer)
            .collect();
        let suppliers =
            Vec::from_iter((0..peers.len()).filter(|at| roles[&peers[*at].node] != Role::Receiver));
        let members = peers.iter().map(|peer| {
            // A seed keeps its position after its download, so that its neighbors need not change.
            let has_downloaded = |p: &Placement| p.kind == TaskKind::Acquire;
            let seed = peer.seed || version.placements.get(&peer.node).is_some_and(has_downloaded);
            (hash_id(&peer.node.0), Location::of(&peer.labels), seed)
        });
        let mut members = Vec::from_iter(members);
        // A zone's gateways are connected to its seeds. In a zone without a seed, place one holder as a seed, or the
        // gateways would fetch from other zones what this zone already has.
        if members
            .iter()
            .any(|(_, location, _)| location.zone != members[0].1.zone)
        {
            let mut zones = BTreeSet::from_iter(
                members
                    .iter()
                    .filter(|(.., seed)| *seed)
                    .map(|(_, location, _)| location.zone.clone()),
            );
            for &at in &suppliers {
                let (_, location, seed) = &mut members[at];
                *seed |= zones.insert(location.zone.clone());
            }
        }
        graph.update(members);
        Self {
            peers,
            graph,
            suppliers,
            bypasses: BTreeMap::new(),
        }
    }

    /// Routes around relays that put other models first: each node that needs this model urgently gets one extra peer.
    /// The extra peers join a zone's urgent nodes in a tree below the nearest supplier. Parents are chosen by hash, so
    /// that most of them stay the same when other nodes finish.
    pub(super) fn bypass_yielding_relays(
        &mut self,
        is_urgent: impl Fn(&NodeId) -> bool,
        has_yielded: impl Fn(&NodeId) -> bool,
    ) {
        let (peers, Graph { members, neighbours }) = (&self.peers, self.graph);
        if peers.len() <= mesh::EVERYBODY || !peers.iter().any(|peer| has_yielded(&peer.node)) {
            return;
        }
        let (mut trees, mut importing_zones) = (BTreeMap::<_, BTreeMap<_, _>>::new(), BTreeSet::new());
        for (at, (hash, location, _)) in members.iter().enumerate() {
            if is_urgent(&peers[at].node) && self.suppliers.binary_search(&at).is_err() {
                trees.entry(&location.zone).or_default().insert(*hash, at);
            }
            if neighbours[at]
                .iter()
                .any(|other| members[*other].1.zone != location.zone)
                && !has_yielded(&peers[at].node)
            {
                importing_zones.insert(&location.zone);
            }
        }
        for (zone, tree) in trees {
            let root = *tree.values().next().expect("not empty");
            for (hash, &at) in tree.iter().skip(1) {
                self.bypasses.insert(
                    at,
                    tree.range(..hash / 2)
                        .next_back()
                        .map_or(root, |(_, parent)| *parent),
                );
            }
            let suppliers = self
                .suppliers
                .iter()
                .filter(|at| members[**at].1.zone == *zone || !importing_zones.contains(zone));
            let nearest = suppliers.min_by_key(|at| members[root].1.distance(&members[**at].1));
            self.bypasses.extend(nearest.map(|supplier| (root, *supplier)));
        }
    }

    /// Returns the neighbors of `node`, plus `extra` if that node has or fetches the model version. Returns `None` if
    /// the list `before` is still right.
    pub(super) fn list(
        &self,
        node: &NodeId,
        extra: Option<&NodeId>,
        before: Option<&[Peer]>,
    ) -> Option<Vec<Peer>> {
        let position = |node| self.peers.binary_search_by(|peer| peer.node.cmp(node)).ok();
        let neighbours = position(node).map_or(&[][..], |at| &self.graph.neighbours[at]);
        let extra = extra
            .and_then(position)
            .or_else(|| self.bypasses.get(&position(node)?).copied())
            .filter(|at| !neighbours.contains(at));
        let list = || neighbours.iter().chain(&extra).map(|at| &self.peers[*at]);
        let is_current = |before: &[Peer]| {
            before.len() == list().count() && before.iter().zip(list()).all(|(b, l)| is_equivalent(b, l))
        };
        (!before.is_some_and(is_current)).then(|| list().cloned().collect())
    }
}

/// Whether a node that was sent the entry `before` needs no update for `now`. It need not learn that a seed has
/// finished.
fn is_equivalent(before: &Peer, now: &Peer) -> bool {
    before == now
        || (before.seed
            && *before
                == Peer {
                    seed: true,
                    ..now.clone()
                })
}
