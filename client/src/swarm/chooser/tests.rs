//! Tests of the chooser's individual rules.

use super::{
    choice::{BEHIND_LEAST, ENDGAME_AGE_US, ENDGAME_MIN, SHARE_US, STARVED_US, ZONE_STARVED_US},
    stalls::{SILENT_DROP_US, STALL_DROP_US, STALL_US, STOPPED_US},
    *,
};
use std::collections::{BTreeSet, HashSet};

mod history;
mod relief;
mod windows;

const BS: u32 = 256 << 10;

fn traits(n: u32, seed: bool) -> PeerTraits {
    PeerTraits {
        hash: hash_id(&format!("n{n}")),
        seed,
        near: true,
    }
}

fn chooser(blocks: u32) -> Chooser {
    Chooser::new(hash_id("me"), blocks, BS)
}

/// Adds a peer that is already trusted, as if one of its blocks had been verified.
fn add(c: &mut Chooser, n: u32, t: PeerTraits) {
    c.add_peer(n, t);
    c.peers.get_mut(&n).unwrap().trusted = true;
}

fn drain(c: &mut Chooser, now_us: u64) -> Vec<Pick> {
    std::iter::from_fn(|| c.next(now_us)).collect()
}

#[test]
fn seed_is_asked_only_for_blocks_that_no_relay_has() {
    let mut c = chooser(8);
    add(&mut c, 0, traits(0, true));
    add(&mut c, 1, traits(1, false));
    (0..8).for_each(|b| {
        c.announce(0, b, 0);
    });
    (0..4).for_each(|b| {
        c.announce(1, b, 0);
    });
    let own = drain(&mut c, SHARE_US - 1);
    assert!(
        own.iter().all(|p| p.peer == 1 || c.shares.owns(p.block)),
        "{own:?}"
    );
    let picks: Vec<Pick> = own.into_iter().chain(drain(&mut c, SHARE_US)).collect();
    for p in &picks {
        assert_eq!(p.peer, u32::from(p.block < 4), "{p:?}");
        assert_eq!(p.unless_sent, p.peer == 0, "{p:?}");
    }
    assert_eq!(
        picks.iter().filter(|p| p.peer == 0).count(),
        4,
        "the window at the start"
    );
}

#[test]
fn blocks_assigned_to_this_node_are_requested_from_the_seed_in_file_order() {
    let mut c = chooser(4096);
    add(&mut c, 0, traits(0, true));
    add(&mut c, 1, traits(1, false));
    for block in (0..4096).rev() {
        c.announce(0, block, 0);
    }
    let requested: Vec<_> = drain(&mut c, SHARE_US).iter().map(|pick| pick.block).collect();
    let share: Vec<_> = (0..4096).filter(|block| c.shares.owns(*block)).take(4).collect();
    assert_eq!(requested, share);
}

#[test]
fn blocks_are_requested_in_file_order_within_each_stripe_and_no_stripe_is_starved() {
    let mut c = chooser(4096).with_stripes(4);
    add(&mut c, 0, traits(0, true));
    for block in 0..4096 {
        c.announce(0, block, 0);
    }
    let mut done = [0; 4];
    for step in 0..4096 {
        let block = c.next(step).expect("a block is missing").block;
        let stripe = &mut done[block as usize / 1024];
        assert_eq!(block % 1024, *stripe);
        *stripe += 1;
        c.delivered(0, block, BS.into(), step + 1);
        c.obtained(block);
        assert!(step < 100 || !done.contains(&0), "{done:?}");
    }
    assert!(c.whole());
}

#[test]
fn single_receiver_requests_all_blocks_from_the_seed_even_if_they_were_already_sent() {
    let mut c = chooser(3);
    add(&mut c, 0, traits(0, true));
    (0..3).for_each(|b| {
        c.announce(0, b, 0);
    });
    let picks = drain(&mut c, 0);
    assert_eq!(picks.len(), 3);
    assert!(picks.iter().all(|p| !p.unless_sent));
}

#[test]
fn rarest_blocks_are_requested_first_and_each_only_once() {
    let mut c = chooser(6);
    for n in 0..3 {
        add(&mut c, n, traits(n, false));
    }
    (0..6).for_each(|b| {
        c.announce(0, b, 0);
    });
    (0..4).for_each(|b| {
        c.announce(1, b, 0);
    });
    (0..2).for_each(|b| {
        c.announce(2, b, 0);
    });
    let picks = drain(&mut c, 0);
    let blocks: Vec<u32> = picks.iter().map(|p| p.block).collect();
    assert_eq!(
        blocks.iter().collect::<BTreeSet<_>>().len(),
        6,
        "each once: {picks:?}"
    );
    let from_0: Vec<u32> = picks.iter().filter(|p| p.peer == 0).map(|p| p.block).collect();
    assert!(
        from_0.contains(&4) && from_0.contains(&5),
        "only 0 has these: {picks:?}"
    );
}

#[test]
fn other_rack_is_asked_only_for_blocks_missing_from_own_rack() {
    let mut c = chooser(4);
    c.add_peer(
        0,
        PeerTraits {
            near: false,
            ..traits(0, false)
        },
    );
    add(&mut c, 1, traits(1, false));
    (0..4).for_each(|b| {
        c.announce(0, b, 0);
    });
    (0..2).for_each(|b| {
        c.announce(1, b, 0);
    });
    for p in drain(&mut c, 0) {
        assert_eq!(p.peer == 1, p.block < 2, "{p:?}");
    }
}

#[test]
fn receivers_request_disjoint_blocks_from_seed() {
    // Three receivers know each other. The first 60 blocks that each requests from the seed must be disjoint.
    let names = ["x", "y", "z"];
    let mut seen = HashSet::new();
    for me in names {
        let mut c = Chooser::new(hash_id(me), 300, BS);
        add(&mut c, 0, traits(0, true));
        for (i, other) in names.iter().filter(|o| **o != me).enumerate() {
            c.add_peer(
                1 + i as u32,
                PeerTraits {
                    hash: hash_id(other),
                    seed: false,
                    near: true,
                },
            );
        }
        (0..300).for_each(|b| {
            c.announce(0, b, 0);
        });
        for i in 0..60 {
            let pick = c.next(i).expect("the seed has it");
            assert!(seen.insert(pick.block), "block {} is taken twice", pick.block);
            c.delivered(0, pick.block, BS.into(), i);
            c.obtained(pick.block);
        }
    }
}

#[test]
fn declined_block_is_requested_from_another_peer_or_later() {
    let mut c = chooser(1);
    add(&mut c, 0, traits(0, true));
    add(&mut c, 1, traits(1, false));
    c.announce(0, 0, 0);
    let begin = SHARE_US;
    assert_eq!(
        c.next(begin),
        Some(Pick {
            peer: 0,
            block: 0,
            unless_sent: true
        })
    );
    assert_eq!(c.next(begin), None);
    c.declined(0, 0, Decline::SentElsewhere, begin + 10);
    assert_eq!(c.next(begin + 20), None, "it is on its way to somebody");
    c.announce(1, 0, begin);
    assert_eq!(c.next(begin + 30).map(|p| p.peer), Some(1));
    c.declined(1, 0, Decline::NotHeld, begin + 40);
    assert_eq!(c.next(begin + 50), None);
    assert_eq!(
        c.next(begin + 10 + DEFER_US).map(|p| p.peer),
        Some(0),
        "nobody got it after all"
    );
}

#[test]
fn waiting_for_blocks_that_no_peer_has_is_not_starvation() {
    let mut c = chooser(2);
    add(&mut c, 0, traits(0, true));
    add(&mut c, 1, traits(1, false));
    for t in 0..10 {
        assert_eq!(c.next(t * STARVED_US), None);
    }
    // The earlier wait did not start the starvation timer, so the seed is not immediately asked for a block that the
    // busy relay has too.
    c.announce(0, 0, 10 * STARVED_US);
    c.announce(1, 0, 10 * STARVED_US);
    c.peers.get_mut(&1).unwrap().busy_until_us = u64::MAX;
    assert_eq!(c.next(10 * STARVED_US), None);
    assert_eq!(c.next(11 * STARVED_US).map(|p| p.peer), Some(0));
}

#[test]
fn rack_gateway_fetches_only_its_assigned_blocks_from_other_racks_and_fetches_them_first() {
    // Three gateways share a rack, and a relay in another rack has every block.
    let names = ["x", "y", "z"];
    let mut imported = BTreeSet::new();
    for me in names {
        let mut c = Chooser::new(hash_id(me), 300, BS);
        for (i, other) in names.iter().filter(|o| **o != me).enumerate() {
            let t = PeerTraits {
                hash: hash_id(other),
                seed: false,
                near: true,
            };
            add(&mut c, 1 + i as u32, t);
        }
        let far = PeerTraits {
            near: false,
            ..traits(9, false)
        };
        add(&mut c, 9, far);
        (0..300).for_each(|b| {
            c.announce(9, b, 0);
        });
        // The rack already has the first 30 blocks, so they must not be imported again.
        (0..30).for_each(|b| {
            c.announce(1, b, 0);
        });
        let first = c.next(0).unwrap();
        assert_eq!((first.peer, first.unless_sent), (9, false));
        let mut picks = vec![first];
        for i in 0.. {
            let last = *picks.last().unwrap();
            c.delivered(last.peer, last.block, BS.into(), i);
            c.obtained(last.block);
            match c.next(i) {
                Some(pick) => picks.push(pick),
                None => break,
            }
        }
        for p in picks {
            assert_eq!(p.peer == 9, p.block >= 30, "{p:?}");
            assert!(
                p.peer != 9 || imported.insert(p.block),
                "{p:?} is brought in twice"
            );
        }
    }
    assert_eq!(imported, (30..300).collect(), "all of it is somebody's");
}

#[test]
fn node_far_behind_its_relays_stops_asking_seed_until_it_catches_up() {
    let (blocks, relays) = (16 * BEHIND_LEAST, 8);
    let mut c = chooser(blocks);
    for n in 0..=relays {
        add(&mut c, n, traits(n, n == 0));
        (0..if n == 0 { blocks } else { blocks / 2 }).for_each(|b| {
            c.announce(n, b, 0);
        });
    }
    // In each round of 50 ms, peers 0 to `gives` deliver one block each. Returns how many blocks came from the seed.
    let mut now = SHARE_US;
    let mut firsts = |c: &mut Chooser, rounds: u32, gives: u32| {
        let mut firsts = 0;
        for _ in 0..rounds {
            while c.next(now).is_some() {}
            now += 50_000;
            for peer in 0..=gives {
                let first = c.peers[&peer].asked.iter().next();
                if let Some(block) = first.map(|(block, _)| *block) {
                    c.delivered(peer, block, BS.into(), now);
                    c.obtained(block);
                    firsts += u32::from(peer == 0);
                }
            }
        }
        firsts
    };
    assert_eq!(
        firsts(&mut c, 10, 2),
        10,
        "three of nine senders are the seed: it is needed"
    );
    // Let the requests that are already outstanding at the seed complete.
    firsts(&mut c, 15, relays);
    assert_eq!(
        firsts(&mut c, 15, relays),
        0,
        "relays fill the link, with what nobody else asks for"
    );
    firsts(&mut c, 30, relays);
    assert!(firsts(&mut c, 10, relays) >= 9, "caught up");
}

#[test]
fn starved_node_asks_seed_for_blocks_that_a_busy_relay_has() {
    let mut c = chooser(4);
    add(&mut c, 0, traits(0, true));
    add(&mut c, 1, traits(1, false));
    (0..4).for_each(|b| {
        (0..2).for_each(|p| {
            c.announce(p, b, 0);
        })
    });
    let first = drain(&mut c, 0);
    assert!(first.iter().all(|p| p.peer == 1));
    for p in first {
        c.declined(1, p.block, Decline::Busy, 10);
    }
    assert_eq!(c.next(11), None, "1 is busy, the seed is not for second copies");
    // The relay keeps declining every request as busy.
    let mut now = 11;
    while now < STARVED_US + 11 {
        now += BUSY_US;
        for p in drain(&mut c, now) {
            assert_eq!(p.peer, 1);
            c.declined(1, p.block, Decline::Busy, now);
        }
    }
    c.peers.get_mut(&1).unwrap().busy_until_us = u64::MAX;
    assert_eq!(c.next(now + 1), None);
    let pick = c.next(now + 1 + STARVED_US).expect("starved");
    assert_eq!((pick.peer, pick.unless_sent), (0, false));
}

#[test]
fn stalled_peer_is_skipped_until_it_delivers() {
    let mut c = chooser(2);
    add(&mut c, 0, traits(0, false));
    c.announce(0, 0, 0);
    c.announce(0, 1, 0);
    assert_eq!(drain(&mut c, 0).len(), 2);
    assert_eq!(c.tick(STALL_US * 3), [], "nobody else has these");
    add(&mut c, 1, traits(1, false));
    c.announce(1, 0, 0);
    let stalls = c.tick(STALL_US * 3);
    assert_eq!(
        stalls,
        [Stall {
            peer: 0,
            cancel: vec![0],
            drop: false
        }]
    );
    assert_eq!(
        c.next(STALL_US * 3),
        Some(Pick {
            peer: 1,
            block: 0,
            unless_sent: false
        })
    );
    // The stalled peer delivers after all, so the request to the other peer must be canceled.
    let d = c.delivered(0, 0, BS.into(), STALL_US * 3 + 1);
    assert_eq!(
        d,
        Delivery {
            wanted: true,
            cancel: vec![1]
        }
    );
    assert_eq!(c.holders[1].all, 1, "it counts again");
    // The canceled block may still arrive from peer 1, and is then not wanted.
    assert!(!c.delivered(1, 0, BS.into(), STALL_US * 3 + 2).wanted);
}

#[test]
fn a_peer_that_stays_stalled_is_dropped() {
    let mut c = chooser(1);
    for n in 0..2 {
        add(&mut c, n, traits(n, false));
        c.announce(n, 0, 0);
    }
    let first = c.next(0).unwrap();
    assert_eq!(c.tick(STALL_US).len(), 1);
    let drops = c.tick(STALL_US + STALL_DROP_US);
    assert_eq!(
        drops,
        [Stall {
            peer: first.peer,
            cancel: vec![],
            drop: true
        }]
    );
    c.remove_peer(first.peer);
    assert_ne!(c.next(STALL_US + STALL_DROP_US).unwrap().peer, first.peer);
}

/// Returns the stalls, as `(peer, drop)`, that a minute of ticks reports while each peer has one request outstanding
/// and sends at the given rate. With `is_shared`, every peer has every block.
fn stalls_at_rates(bytes_per_second: &[u64], is_shared: bool) -> BTreeSet<(PeerIndex, bool)> {
    let peers = 0..bytes_per_second.len() as u32;
    let mut c = chooser(peers.end);
    for peer in peers.clone() {
        c.add_peer(peer, traits(peer, false));
        for block in peers.clone().filter(|block| is_shared || *block == peer) {
            c.announce(peer, block, 0);
        }
    }
    assert_eq!(drain(&mut c, 0).len(), peers.len());
    let second = |second: u64| {
        for (peer, rate) in (0..).zip(bytes_per_second) {
            c.arrived(peer, rate * second, second * 1_000_000);
        }
        c.tick(second * 1_000_000)
    };
    (1..60)
        .flat_map(second)
        .map(|stall| (stall.peer, stall.drop))
        .collect()
}

#[test]
fn peers_that_share_a_slow_link_do_not_count_as_stalled() {
    assert_eq!(stalls_at_rates(&[1_000, 2_000, 8_000], true), [].into());
}

#[test]
fn far_slower_peer_is_replaced_unless_it_is_the_only_holder() {
    assert_eq!(
        stalls_at_rates(&[100, 8_000], true),
        [(0, false), (0, true)].into()
    );
    assert_eq!(stalls_at_rates(&[100, 8_000], false), [].into());
    assert_eq!(stalls_at_rates(&[0, 8_000], false), [(0, true)].into());
}

/// A peer that responds to pings but to no request would otherwise hold its requests, and their memory budget, forever.
#[test]
fn only_peer_with_a_block_is_disconnected_if_it_responds_to_no_request() {
    let mut c = chooser(2);
    add(&mut c, 0, traits(0, true));
    c.announce(0, 0, 0);
    c.announce(0, 1, 0);
    assert_eq!(drain(&mut c, 0).len(), 2);
    // Any response restarts the peer's silence timer.
    c.delivered(0, 0, BS.into(), 1000);
    c.obtained(0);
    assert_eq!(
        c.tick(SILENT_DROP_US + 999),
        [],
        "nobody else has the other one: waiting is all there is"
    );
    let stalls = c.tick(SILENT_DROP_US + 1000);
    let dropped = Stall {
        peer: 0,
        cancel: vec![],
        drop: true,
    };
    assert_eq!(stalls, [dropped]);
    // After the peer reconnects, the block is requested from it again.
    c.remove_peer(0);
    add(&mut c, 1, traits(0, true));
    c.announce(1, 1, SILENT_DROP_US);
    let next = c.next(SILENT_DROP_US + 1000);
    assert_eq!(next.map(|p| (p.peer, p.block)), Some((1, 1)));
}

#[test]
fn retracted_block_is_requested_from_another_peer_immediately() {
    let mut c = chooser(1);
    for n in 0..2 {
        add(&mut c, n, traits(n, false));
    }
    c.announce(0, 0, 0);
    assert_eq!(c.next(0).map(|p| p.peer), Some(0));
    // The expected digest changes: peer 1 has the matching block, and the one from peer 0 would be useless.
    assert!(c.retract(0, 0), "the request is to be canceled");
    assert!(!c.retract(0, 0), "once");
    c.announce(1, 0, 0);
    assert_eq!(c.next(1).map(|p| p.peer), Some(1), "at once");
    // Peer 0 does not even respond to the cancellation, so it is reported as stalled and then dropped.
    c.delivered(1, 0, BS.into(), 2);
    c.failed(0);
    let stall = |drop| Stall {
        peer: 0,
        cancel: vec![],
        drop,
    };
    assert_eq!(c.tick(STALL_US), [stall(false)]);
    assert_eq!(c.tick(STALL_US + STALL_DROP_US), [stall(true)]);
}

#[test]
fn endgame_duplicates_only_late_requests_and_at_most_a_few() {
    let mut c = chooser(8);
    for n in 0..4 {
        add(&mut c, n, traits(n, false));
        (0..8).for_each(|b| {
            c.announce(n, b, 0);
        });
    }
    let first = drain(&mut c, 0);
    assert_eq!(first.len(), 8);
    assert_eq!(c.next(ENDGAME_AGE_US - 1), None, "nothing is late yet");
    // Two peers deliver their blocks, and the other two are late.
    let (fast, slow): (Vec<Pick>, Vec<Pick>) = first.iter().partition(|p| p.peer < 2);
    for p in &fast {
        c.delivered(p.peer, p.block, BS.into(), 1000);
        c.obtained(p.block);
    }
    let again = drain(&mut c, ENDGAME_AGE_US);
    assert!(
        !again.is_empty() && again.len() <= 2,
        "one for each idle peer: {again:?}"
    );
    for p in &again {
        assert!(p.peer < 2 && slow.iter().any(|s| s.block == p.block));
    }
    // The duplicate request completes first, so the original one must be canceled.
    let won = again[0];
    let lost = slow.iter().find(|s| s.block == won.block).unwrap();
    assert_eq!(
        c.delivered(won.peer, won.block, BS.into(), ENDGAME_AGE_US + 1)
            .cancel,
        [lost.peer]
    );
    assert!(c.duplicates() <= ENDGAME_MIN);
}

#[test]
fn request_is_not_late_while_within_the_usual_latency() {
    const USUAL_US: u64 = 400_000;
    let mut c = chooser(16);
    for n in 0..4 {
        add(&mut c, n, traits(n, false));
        (0..16).for_each(|b| {
            c.announce(n, b, 0);
        });
    }
    // All peers share a slow link, so every request takes `USUAL_US`.
    let mut now_us = 0;
    let mut last = drain(&mut c, now_us);
    while c.missing() > 2 {
        now_us += USUAL_US;
        let few = last.len().saturating_sub(2);
        for p in last.drain(..few.max(1)) {
            c.delivered(p.peer, p.block, BS.into(), now_us);
            c.obtained(p.block);
        }
        last.extend(drain(&mut c, now_us));
    }
    assert_eq!(c.duplicates(), 0, "nothing was late");
    let idle_at = now_us + 10 * USUAL_US;
    assert!(
        !drain(&mut c, idle_at).is_empty(),
        "and what is late is asked of others"
    );
}

#[test]
fn slower_of_two_peers_does_not_raise_the_lateness_threshold() {
    const SLOW_US: u64 = 5_000_000;
    let mut c = chooser(3);
    for n in 0..2 {
        add(&mut c, n, traits(n, false));
        c.announce(n, n, 0);
    }
    assert_eq!(drain(&mut c, 0).len(), 2);
    for (peer, at_us) in [(0, 50_000), (1, SLOW_US)] {
        c.delivered(peer, peer, BS.into(), at_us);
        c.obtained(peer);
    }
    c.announce(1, 2, SLOW_US);
    assert_eq!(drain(&mut c, SLOW_US)[0].peer, 1);
    c.announce(0, 2, SLOW_US);
    assert_eq!(c.next(SLOW_US + ENDGAME_AGE_US - 1), None);
    let again = c.next(SLOW_US + ENDGAME_AGE_US).map(|p| (p.peer, p.block));
    assert_eq!(again, Some((0, 2)));
}

#[test]
fn peer_without_deltas_is_asked_only_for_blocks_that_no_delta_peer_has() {
    // Peer 0 can send deltas. Peer 1 cannot, but has one more block. Both are seeds, or both are relays.
    for is_seed in [true, false] {
        let mut c = chooser(4);
        add(&mut c, 0, traits(0, is_seed));
        add(&mut c, 1, traits(1, false));
        for (peer, block) in [(0, 0), (0, 1), (0, 2), (1, 0), (1, 1), (1, 2), (1, 3)] {
            c.announce(peer, block, 0);
        }
        c.set_costly(1, true);
        c.set_seed(1, is_seed);
        let picks = BTreeSet::from_iter(drain(&mut c, SHARE_US).iter().map(|p| (p.peer, p.block)));
        assert_eq!(picks, [(0, 0), (0, 1), (0, 2), (1, 3)].into());
    }
}

#[test]
fn urgent_blocks_are_requested_first() {
    let mut c = chooser(100).with_urgent([57].into_iter());
    add(&mut c, 1, traits(1, false));
    for block in 0..100 {
        c.announce(1, block, 0);
    }
    assert_eq!(c.next(0).unwrap().block, 57);
}

#[test]
fn block_held_in_own_zone_is_requested_from_another_only_after_starvation() {
    let mut c = chooser(1);
    for peer in 0..2 {
        add(&mut c, peer, traits(peer, false));
        c.announce(peer, 0, 0);
    }
    c.set_distance(1, Distance::Elsewhere, 7);
    c.peers.get_mut(&0).unwrap().busy_until_us = u64::MAX;
    assert_eq!(
        [0, STARVED_US, ZONE_STARVED_US].map(|now_us| c.next(now_us).map(|pick| pick.peer)),
        [None, None, Some(1)]
    );
}

#[test]
fn relays_that_stop_receiving_are_bypassed() {
    let mut c = chooser(64);
    for (peer, distance) in [
        (0, Distance::Elsewhere),
        (1, Distance::Elsewhere),
        (2, Distance::Rack),
    ] {
        add(&mut c, peer, traits(peer, peer == 0));
        c.set_distance(peer, distance, 7);
    }
    (0..64).for_each(|block| _ = c.announce(0, block, 0));
    c.tick(0);
    assert_eq!(c.next(0), None, "first copies are for the seed's zone");
    c.tick(STOPPED_US);
    assert_eq!(c.next(STOPPED_US).map(|pick| pick.peer), Some(0));
    assert!((0..64).all(|block| c.zone_imports.owns(block)));
}

#[test]
fn far_faster_peer_takes_over_all_remaining_blocks() {
    let mut c = chooser(12);
    for peer in 0..3 {
        add(&mut c, peer, traits(peer, false));
        (0..12).for_each(|block| _ = c.announce(peer, block, 0));
    }
    for now_us in (0..2 * ENDGAME_AGE_US).step_by(10_000) {
        for pick in drain(&mut c, now_us).into_iter().filter(|pick| pick.peer == 0) {
            c.delivered(0, pick.block, BS.into(), now_us + 1_000);
            c.obtained(pick.block);
        }
        c.arrived(0, u64::from(c.have().ones() * BS), now_us + 1_000);
    }
    assert!(c.whole() && c.duplicates() > ENDGAME_MIN);
}
