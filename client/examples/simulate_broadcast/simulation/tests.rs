//! Performance and fault-tolerance tests of the swarm, at sizes that run in seconds. The example runs the full sizes.

use super::*;

const BLOCK: u32 = 256 << 10;
/// A link of 200 Mbit/s in bytes per second.
const LINK: f64 = 25e6;

fn run(scenario: &Scenario) -> Report {
    run_in_zones(scenario, 1).0
}

/// A scenario with a model of 512 MiB and links of 200 Mbit/s.
fn shaped(followers: usize) -> Scenario {
    Scenario::uniform(followers, 2048, BLOCK, LINK)
}

/// Many nodes and 1,024 blocks of 4 MiB, at 10 Gbit/s.
fn many(followers: usize) -> Scenario {
    Scenario::uniform(followers, 1024, 4 << 20, 1.25e9)
}

#[test]
#[ignore = "a simulation"]
fn broadcast_runs_at_link_speed_regardless_of_node_count() {
    let one = run(&shaped(1));
    let eight = run(&shaped(8));
    for r in [&one, &eight] {
        assert!(r.ratio() <= 1.10, "{r:?}");
        assert!(r.seed_copies <= 1.02 && r.received_max <= 1.02, "{r:?}");
    }
    assert!(
        eight.makespan_s <= one.makespan_s.map(|s| s * 1.05),
        "{one:?} {eight:?}"
    );
    let fifty = run(&Scenario::uniform(50, 2048, BLOCK, LINK));
    assert!(fifty.ratio() <= 1.08 && fifty.seed_copies <= 1.1, "{fifty:?}");
    let first = fifty
        .done_s
        .iter()
        .flatten()
        .copied()
        .fold(f64::INFINITY, f64::min);
    assert!(
        first * 1.05 > fifty.makespan_s.unwrap(),
        "somebody starves: {fifty:?}"
    );
}

#[test]
#[ignore = "a simulation"]
fn terabyte_model_transfers_at_link_speed() {
    let r = run(&Scenario::uniform(2, 200 * 1193, 4 << 20, 12.5e9));
    assert!(r.ratio() <= 1.05 && r.seed_copies <= 1.02, "{r:?}");
}

#[test]
#[ignore = "a simulation"]
fn replication_overlaps_with_the_download_from_the_source() {
    let mut s = shaped(8);
    s.source_bytes_per_s = Some(LINK / 2.0);
    let r = run(&s);
    assert!(r.ratio() <= 1.05, "{r:?}");
    assert!(r.seed_copies <= 1.1, "{r:?}");
}

#[test]
#[ignore = "a simulation"]
fn seed_with_a_four_times_faster_link_still_sends_about_one_copy() {
    let mut s = shaped(8);
    s.nodes[0].up_bytes_per_s *= 4.0;
    let r = run(&s);
    assert!(r.seed_copies <= 1.15 && r.received_max <= 1.02, "{r:?}");
    assert!(r.ratio() <= 1.10, "{r:?}");
}

#[test]
#[ignore = "a simulation"]
fn slow_nodes_do_not_slow_down_the_others() {
    let mut s = shaped(8);
    for slow in [3, 6] {
        s.nodes[slow].up_bytes_per_s /= 4.0;
        s.nodes[slow].down_bytes_per_s /= 4.0;
        s.nodes[slow].counts = false;
    }
    let r = run(&s);
    assert!(r.ratio() <= 1.15, "{r:?}");
    let slow_s = r.done_s[3].unwrap();
    assert!(slow_s <= 4.0 * r.bound_s * 1.15, "{r:?}");
}

#[test]
#[ignore = "a simulation"]
fn node_dying_and_node_joining_midway_do_not_delay_the_broadcast() {
    let whole = run(&shaped(8)).makespan_s.unwrap();
    let mut s = shaped(8);
    s.nodes[3].dies_us = Some(10_000_000);
    s.nodes[5].joins_us = 10_000_000;
    s.nodes[5].counts = false;
    let r = run(&s);
    assert!(r.makespan_s.unwrap() <= whole * 1.05, "{r:?}");
    assert!(r.done_s[5].unwrap() <= whole * 1.05, "{r:?}");
}

#[test]
#[ignore = "a simulation"]
fn mesh_with_bounded_neighbours_stays_close_to_link_speed() {
    let r = run(&many(200));
    assert!(r.neighbours_max <= mooncake_proto::mesh::MAX_NEIGHBOURS, "{r:?}");
    // The limit is loose because the first hops and the last requests take a fixed time. With 16 times as many blocks,
    // the ratio is below 1.05.
    assert!(r.ratio() <= 1.18, "{r:?}");
    assert!(r.seed_copies <= 1.05 && r.received_max <= 1.02, "{r:?}");
}

#[test]
#[ignore = "a simulation"]
fn each_rack_imports_the_model_about_once() {
    let mut s = many(120).in_racks(4);
    s.spine = Some(0.25);
    let r = run(&s);
    assert!(r.cross_rack_bytes <= 1.3 * 3.0 * s.size_bytes(), "{r:?}");
    assert!(r.ratio() <= 1.35, "{r:?}");
    // Repeat with a cluster that is small enough for a full mesh.
    let mut s = many(32).in_racks(4);
    s.spine = Some(0.25);
    let r = run(&s);
    assert!(r.cross_rack_bytes <= 1.3 * 3.0 * s.size_bytes(), "{r:?}");
    assert!(r.ratio() <= 1.35, "{r:?}");
}

#[test]
#[ignore = "a simulation"]
fn a_gateway_with_a_slow_uplink_does_not_hold_up_its_rack() {
    let mut s = shaped(16).in_racks(2);
    // This gateway imports an eighth of its rack's blocks. Waiting for it would take 3.5 times the lower bound.
    s.nodes[3].up_bytes_per_s /= 20.0;
    s.nodes[3].counts = false;
    let r = run(&s);
    assert!(r.ratio() <= 1.6, "{r:?}");
}

#[test]
#[ignore = "a simulation"]
fn surviving_nodes_finish_when_peers_or_the_seed_die() {
    let mut s = many(120);
    for i in 0..6 {
        s.nodes[7 + 17 * i].dies_us = Some(400_000 * (1 + i as u64));
    }
    let r = run(&s);
    assert!(r.makespan_s.is_some(), "{r:?}");
    // Allow extra time, because a node takes 3 s to detect that a peer has fallen silent.
    assert!(r.makespan_s.unwrap() <= r.bound_s * 1.12 + 3.5, "{r:?}");
    // The seed may die too, once it has sent every block.
    let mut s = shaped(8);
    s.nodes[0].dies_us = Some((s.bound_s() * 1.02e6) as u64);
    let r = run(&s);
    assert!(r.makespan_s.is_some_and(|m| m <= r.bound_s * 1.10 + 3.5), "{r:?}");
}

#[test]
#[ignore = "a simulation"]
fn frozen_node_does_not_block_the_others_and_finishes_after_thawing() {
    let mut s = shaped(8);
    s.nodes[4].frozen_us = Some((5_000_000, 60_000_000));
    s.nodes[4].counts = false;
    let r = run(&s);
    assert!(r.makespan_s.is_some_and(|m| m <= r.bound_s * 1.10 + 3.5), "{r:?}");
    assert!(r.done_s[4].is_some(), "it goes on when it can: {r:?}");
}

#[test]
#[ignore = "a simulation"]
fn corrupt_peer_is_disconnected_after_one_block() {
    let mut s = many(80);
    s.nodes[9].corrupts = true;
    s.nodes[30].corrupts = true;
    let r = run(&s);
    assert!(r.corrupt > 0 && r.corrupt == r.corrupt_pairs, "{r:?}");
    // Allow extra time, because the seed resends the blocks that only corrupt nodes got once their reservations expire.
    let held_s = mooncake_client::swarm::sent::HOLD_MS as f64 / 1e3;
    assert!(r.makespan_s.unwrap() <= r.bound_s * 1.15 + held_s, "{r:?}");
    // A corrupt peer is not asked again after its penalty ends, because no node needs it.
    let mut s = Scenario::uniform(8, 1024, BLOCK, LINK / 4.0);
    s.nodes[5].corrupts = true;
    let r = run(&s);
    assert!(r.makespan_s.unwrap() > 40.0 && r.corrupt > 0, "{r:?}");
    assert_eq!(r.corrupt, r.corrupt_pairs, "{r:?}");
}

#[test]
#[ignore = "a simulation"]
fn simulation_is_deterministic() {
    let s = many(80).in_racks(2);
    assert_eq!(run(&s), run(&s));
}

#[test]
#[ignore = "a simulation"]
fn block_enters_each_zone_once_and_does_not_return() {
    for (s, max_ratio) in [
        (shaped(8).in_racks(3), 1.1),
        (shaped(8).in_racks(9), 1.1),
        (shaped(2).in_racks(3), 1.1),
        (many(89).in_racks(6), 1.35),
    ] {
        let (r, imported) = run_in_zones(&s, 3);
        let [back, b, c] = [0, 1, 2].map(|zone| imported.iter().skip(zone).step_by(3).sum::<f64>());
        assert!(
            back == 0.0 && b.max(c) <= 1.05 && r.ratio() <= max_ratio,
            "{back} {b} {c} {r:?}"
        );
    }
}

#[test]
#[ignore = "a simulation"]
fn late_node_fetches_only_from_its_own_zone() {
    let mut s = shaped(7).in_racks(6);
    s.nodes[7].joins_us = 30_000_000;
    let (r, imported) = run_in_zones(&s, 3);
    assert!(imported[7] == 0.0 && r.ratio() <= 1.1, "{imported:?} {r:?}");
}

#[test]
#[ignore = "a simulation"]
fn rollout_survives_the_loss_of_a_zone_or_of_the_seeds_relays() {
    for lost in [&[1, 4, 7][..], &[3, 6]] {
        let mut s = shaped(8).in_racks(3);
        lost.iter()
            .for_each(|&node| s.nodes[node].dies_us = Some(5_000_000));
        let (r, imported) = run_in_zones(&s, 3);
        assert!(
            r.ratio() <= 1.2 && imported.iter().sum::<f64>() <= 2.1,
            "{imported:?} {r:?}"
        );
    }
}

#[test]
#[ignore = "a simulation"]
fn late_node_fetches_from_another_zone_only_if_its_own_is_very_slow() {
    for (up_bytes_per_s, leaves) in [(2e6, false), (1e5, true)] {
        let mut s = Scenario::uniform(4, 256, BLOCK, LINK).in_racks(2);
        (s.nodes[1].up_bytes_per_s, s.nodes[3].joins_us) = (up_bytes_per_s, 10_000_000);
        let imported = run_in_zones(&s, 2).1[3];
        assert!(
            if leaves { imported > 0.9 } else { imported == 0.0 },
            "{imported}"
        );
    }
}
