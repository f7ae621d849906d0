//! Seeds that help out beside slow relays, and leave it to the others where those suffice.

use super::*;
use std::collections::BTreeSet as Queue;

/// A fetch in virtual time: how long it took, and how many blocks that relays had came from seeds.
struct Fetch {
    took_us: u64,
    second_copies: u32,
}

/// Peers with what they have and what a block takes each of them; seeds are those that have all. At this node a block
/// takes `down_us`.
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
fn an_idle_seed_helps_out_beside_a_slow_relay() {
    const BLOCKS: u32 = 4000;
    let alone = u64::from(BLOCKS) * 2_000;
    // The relay has nearly all, or all but one; from it alone it would take ten times as long, a hundred, or a thousand, and then
    // it takes longer to see that it is slow.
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

/// What it sends crosses from rack to rack: so does what a far relay sends, but not what a near one does.
#[test]
fn a_far_seed_is_probed_beside_far_relays_only() {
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
        // The relay brings four blocks in a second, one of them in a quarter of it.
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
fn a_seed_is_idle_while_relays_suffice() {
    const BLOCKS: u32 = 4000;
    // The link carries a block in 10 ms, which seven relays fill; the seed alone could fill it five times.
    for relayed in [BLOCKS * 6 / 10, BLOCKS - 1] {
        let mut peers = vec![(0..relayed, 50_000); 7];
        peers.push((0..BLOCKS, 2_000));
        let fetched = fetch(BLOCKS, &peers, 10_000);
        assert!(
            fetched.took_us < u64::from(BLOCKS) * 10_500,
            "{} us",
            fetched.took_us
        );
        // To know its rate a few are asked of it.
        assert!(
            fetched.second_copies <= 16,
            "{} second copies",
            fetched.second_copies
        );
    }
}

#[test]
fn a_peer_that_becomes_a_seed_keeps_what_it_has_and_owes() {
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
