//! The peer lists that nodes are sent.

use super::*;
use mooncake_proto::mesh::GATEWAYS;
use std::collections::BTreeSet;

/// Reconciles for a while. Returns the length of the last list that each node was sent, and the seeds in it.
fn sent_lists(sim: &mut Sim) -> BTreeMap<NodeId, (usize, Vec<NodeId>)> {
    let mut told = BTreeMap::new();
    for _ in 0..5 {
        for (node, order) in sim.reconcile().assignments {
            let (OrderBody::Replicate { peers, .. } | OrderBody::PeersChanged { peers }) = order.body else {
                continue;
            };
            let seeds = peers.iter().filter(|p| p.seed).map(|p| p.node.clone());
            told.insert(node, (peers.len(), seeds.collect()));
        }
    }
    told
}

#[test]
fn node_with_the_only_whole_copy_is_marked_as_the_seed_in_peer_lists() {
    let mut sim = Sim::new(5);
    sim.create(0, 0, 0, &[0]);
    sim.settle();
    (1..5).for_each(|i| sim.fake(i).paused = true);
    let of = |peers, seeds: &[usize]| (peers, seeds.iter().map(|i| node(*i)).collect::<Vec<_>>());

    // Node 0 is listed as the seed, although its download has already ended.
    sim.create(1, 0, 0, &[1, 2]);
    let expected = BTreeMap::from([(node(1), of(2, &[0])), (node(2), of(2, &[0]))]);
    assert_eq!(sent_lists(&mut sim), expected);
    // It stays the seed when another target joins later.
    sim.create(2, 0, 0, &[3]);
    let expected = (1..=3).map(|i| (node(i), of(3, &[0]))).collect();
    assert_eq!(sent_lists(&mut sim), expected);

    // With two holders neither is the seed, and running tasks need no update.
    sim.fake(1).paused = false;
    let mut heard = BTreeMap::new();
    for _ in 0..3 {
        sim.work();
        heard.extend(sent_lists(&mut sim));
    }
    assert_eq!(
        sim.views(1)[..2],
        [PlacementState::Staged, PlacementState::Acquiring]
    );
    assert_eq!(heard, BTreeMap::new());
    sim.create(3, 0, 0, &[4]);
    let expected = (2..=4).map(|i| (node(i), of(4, &[]))).collect();
    assert_eq!(sent_lists(&mut sim), expected);

    // One holder is lost, so the other is the seed again.
    sim.kill(1);
    let mut heard = BTreeMap::new();
    while heard.is_empty() && sim.state.node(&node(1)).unwrap().status != NodeStatus::Down {
        sim.now += 1_000;
        heard.extend(sent_lists(&mut sim));
    }
    let expected = (2..=4).map(|i| (node(i), of(3, &[0]))).collect();
    assert_eq!(heard, expected);
}

/// By rack: the nodes other than the seed that have a peer in another rack.
fn gateways(sim: &Sim, rack: impl Fn(&NodeId) -> usize) -> BTreeMap<usize, BTreeSet<NodeId>> {
    let mut gateways: BTreeMap<usize, BTreeSet<NodeId>> = BTreeMap::new();
    for (id, fake) in sim.fakes.iter().filter(|(id, f)| f.alive && **id != node(0)) {
        let peers = &fake.peers[&model(0)];
        assert!(
            !peers.is_empty() && peers.len() <= MAX_PEERS,
            "{id}: {}",
            peers.len()
        );
        if peers.iter().any(|p| rack(p) != rack(id)) {
            gateways.entry(rack(id)).or_default().insert(id.clone());
        }
    }
    gateways
}

const NODES: usize = 160;
const RACKS: usize = 4;

fn in_racks() -> Sim {
    let mut sim = Sim::new(NODES);
    for i in 0..NODES {
        sim.kill(i);
        sim.fake(i).rack = Some(format!("r{}", i % RACKS));
        sim.restart(i);
    }
    sim
}

#[test]
fn seed_keeps_its_neighbors_when_another_node_finishes() {
    let mut sim = in_racks();
    sim.create(0, 0, 0, &[0]);
    sim.settle();
    (1..NODES).for_each(|i| sim.fake(i).paused = true);
    sim.create(1, 0, 0, &(1..NODES).collect::<Vec<_>>());
    sent_lists(&mut sim);
    let know_it = |sim: &Sim| -> BTreeSet<NodeId> {
        let knows = |f: &Fake| f.peers.get(&model(0)).is_some_and(|p| p.contains(&node(0)));
        sim.fakes
            .iter()
            .filter(|(_, f)| knows(f))
            .map(|(id, _)| id.clone())
            .collect()
    };
    let before = know_it(&sim);
    // The seed has more neighbors than the gateways. Those on the rack's rings would keep it as a peer in any case.
    assert!(before.len() > GATEWAYS, "{before:?}");
    // Another node in the seed's rack finishes.
    sim.fake(RACKS).paused = false;
    for _ in 0..5 {
        sim.work();
        sent_lists(&mut sim);
    }
    assert_eq!(sim.views(1)[RACKS - 1], PlacementState::Staged);
    assert_eq!(know_it(&sim), before);
}

#[test]
fn other_nodes_take_over_a_racks_cross_rack_connections_when_its_gateway_nodes_die() {
    let mut sim = in_racks();
    let rack: BTreeMap<NodeId, usize> = (0..NODES).map(|i| (node(i), i % RACKS)).collect();
    sim.create(0, 0, 0, &(0..NODES).collect::<Vec<_>>());
    sent_lists(&mut sim);
    let first = gateways(&sim, |id| rack[id]);
    assert_eq!(first.len(), RACKS);
    assert!(first.values().all(|g| g.len() == GATEWAYS), "{first:?}");

    // All gateways of one rack die together.
    let dead: Vec<usize> = (0..NODES).filter(|i| first[&1].contains(&node(*i))).collect();
    dead.iter().for_each(|i| sim.kill(*i));
    while sim.state.node(&node(dead[0])).unwrap().status != NodeStatus::Down {
        sim.now += 1_000;
        sent_lists(&mut sim);
    }
    sent_lists(&mut sim);
    let second = gateways(&sim, |id| rack[id]);
    assert_eq!(second[&1].len(), GATEWAYS);
    assert!(second[&1].is_disjoint(&first[&1]), "{second:?}");
    assert_eq!(
        (&second[&2], &second[&3]),
        (&first[&2], &first[&3]),
        "the others keep theirs"
    );
}
