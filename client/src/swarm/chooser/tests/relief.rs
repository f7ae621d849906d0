//! Tests that a seed assists when the relays are slow, and is left to other nodes when they are fast enough.

use super::*;
use std::collections::BTreeSet as Queue;

/// The result of a simulated fetch: its duration, and how many blocks came from seeds although a relay had them.
struct Fetch {
    took_us: u64,
    second_copies: u32,
}

/// Simulates a fetch. Each entry of `peers` gives a peer's blocks and the microseconds that it needs to send one. Peers
/// with all blocks are seeds. This node needs `down_us` to receive a block.
fn fetch(blocks: u32, peers: &[(std::ops::Range<u32>, u64)], down_us: u64) -> Fetch {
    let mut c = chooser(blocks);
    let seed = |peer: u32| peers[peer as usize].0 == (0..blocks);
    let mut relayed = Bits::new(blocks);
    for (peer, (has, _)) in (0..).zip(peers) {
        add(&mut c, peer, traits(peer, seed(peer)));
        for block in has.clone() {
            c.announce(peer, block, 0);
            if !seed(peer) {
                relayed.set(block);
            }
        }
    }
    let (mut now, mut down_free) = (SHARE_US, 0);
    let mut free = vec![0; peers.len()];
    let mut coming = Queue::new();
    let mut second_copies = 0;
    while !c.whole() {
        for pick in drain(&mut c, now) {
            let at = &mut free[pick.peer as usize];
            *at = now.max(*at) + peers[pick.peer as usize].1;
            coming.insert((*at, pick.peer, pick.block));
            second_copies += u32::from(seed(pick.peer) && relayed.get(pick.block));
        }
        let Some((at, peer, block)) = coming.pop_first() else {
            now += 10_000;
            continue;
        };
        down_free = at.max(down_free + down_us);
        now = now.max(down_free);
        c.delivered(peer, block, BS.into(), now);
        c.obtained(block);
    }
    Fetch {
        took_us: now,
        second_copies,
    }
}

#[test]
fn blocks_are_fetched_from_an_idle_seed_when_the_other_peer_is_slow() {
    const BLOCKS: u32 = 4000;
    let alone = u64::from(BLOCKS) * 2_000;
    // The relay has most of the blocks, and is 10, 100 or 1,000 times slower than the seed. The slowest case gets a
    // higher time limit, because detecting the slowness takes longer.
    for (relayed, takes_us, times) in [
        (BLOCKS * 9 / 10, 200_000, 3),
        (BLOCKS * 9 / 10, 2_000_000, 5),
        (BLOCKS - 1, 200_000, 3),
        (BLOCKS - 1, 20_000, 3),
        (BLOCKS - 8, 20_000, 3),
    ] {
        let fetched = fetch(BLOCKS, &[(0..BLOCKS, 2_000), (0..relayed, takes_us)], 0);
        assert!(
            fetched.took_us < alone * times,
            "{} us, the seed alone needs {alone}",
            fetched.took_us
        );
    }
}

/// Blocks from a seed in another rack cross racks. So do those from a relay in another rack, but not those from a relay
/// in this one.
#[test]
fn seed_in_another_rack_is_probed_only_if_the_relays_are_in_another_rack_too() {
    for near_relay in [true, false] {
        let far = |peer, seed| PeerTraits {
            near: false,
            ..traits(peer, seed)
        };
        let mut c = chooser(400);
        add(&mut c, 0, far(0, true));
        add(
            &mut c,
            1,
            if near_relay {
                traits(1, false)
            } else {
                far(1, false)
            },
        );
        for block in 0..400 {
            c.announce(0, block, 0);
            c.announce(1, block, 0);
        }
        let mut now = SHARE_US;
        let mut from_seed = 0;
        // The relay delivers one block every 250 ms.
        for _ in 0..40 {
            for pick in drain(&mut c, now) {
                from_seed += usize::from(pick.peer == 0);
                if pick.peer == 1 {
                    now += 250_000;
                }
                c.delivered(pick.peer, pick.block, BS.into(), now);
                c.obtained(pick.block);
            }
        }
        assert_eq!(from_seed > 0, !near_relay, "{from_seed} blocks of the seed");
    }
}

#[test]
fn seed_stays_nearly_idle_while_relays_saturate_the_link() {
    const BLOCKS: u32 = 4000;
    // This node's link carries a block in 10 ms, and seven relays saturate it. The seed alone is five times as fast as
    // the link.
    for relayed in [BLOCKS * 6 / 10, BLOCKS - 1] {
        let mut peers = vec![(0..relayed, 50_000); 7];
        peers.push((0..BLOCKS, 2_000));
        let fetched = fetch(BLOCKS, &peers, 10_000);
        assert!(
            fetched.took_us < u64::from(BLOCKS) * 10_500,
            "{} us",
            fetched.took_us
        );
        // A few blocks are requested from the seed to measure its rate.
        assert!(
            fetched.second_copies <= 16,
            "{} second copies",
            fetched.second_copies
        );
    }
}

#[test]
fn peer_that_becomes_a_seed_keeps_its_blocks_and_outstanding_requests() {
    let mut c = chooser(20);
    add(&mut c, 0, traits(0, false));
    add(&mut c, 1, traits(1, false));
    (0..20).for_each(|b| {
        c.announce(0, b, 0);
    });
    (0..10).for_each(|b| {
        c.announce(1, b, 0);
    });
    let asked: Vec<_> = drain(&mut c, 0).into_iter().filter(|p| p.peer == 0).collect();
    assert!(!asked.is_empty());
    c.set_seed(0, true);
    assert_eq!(c.outstanding(0), asked.len());
    for pick in asked {
        assert!(c.delivered(0, pick.block, BS.into(), 1000).wanted);
        c.obtained(pick.block);
    }
    let now = SHARE_US + 1000;
    assert!(
        drain(&mut c, now).iter().all(|p| p.peer != 0 || p.block >= 10),
        "first copies only"
    );
    let counts = c.holders.clone();
    c.set_seed(0, false);
    c.set_seed(0, true);
    assert_eq!((c.holders.clone(), c.receivers), (counts, 1));
}
