//! Tests of the window: the number of requests outstanding at one peer.

use super::*;

#[test]
fn new_peer_gets_one_request_at_a_time_until_a_block_is_verified() {
    let mut c = chooser(20);
    c.add_peer(1, traits(1, false));
    (0..20).for_each(|b| {
        c.announce(1, b, 0);
    });
    let first = drain(&mut c, 0);
    assert_eq!(first.len(), 1);
    c.delivered(1, first[0].block, BS.into(), 1000);
    assert_eq!(c.next(1001), None, "not while it is being verified");
    c.failed(first[0].block);
    assert_eq!(drain(&mut c, 1002).len(), 1, "still one");
    let again = *c.peers[&1].asked.keys().next().unwrap();
    c.delivered(1, again, BS.into(), 2000);
    c.obtained(again);
    assert!(drain(&mut c, 2001).len() > 1);
}

#[test]
fn request_window_grows_with_the_connection_count_up_to_the_byte_budget() {
    for (budget_blocks, expected) in [(1000, 200), (10, 10)] {
        let mut c = chooser(400).with_window_bytes(budget_blocks * u64::from(BS));
        add(&mut c, 0, traits(0, false));
        c.set_connections(0, 100);
        for block in 0..400 {
            c.announce(0, block, 0);
        }
        assert_eq!(drain(&mut c, 0).len(), expected);
    }
}

#[test]
fn window_follows_the_bandwidth_delay_product() {
    let mut c = chooser(4000);
    add(&mut c, 0, traits(0, false));
    (0..4000).for_each(|b| {
        c.announce(0, b, 0);
    });
    // 100 MB/s with 50 ms of latency: a block takes 2.6 ms on the wire, 19 are in flight.
    let (mut now, mut wire_free, mut flying) = (0, 0, std::collections::VecDeque::new());
    let mut most = 0;
    while !c.whole() {
        for p in drain(&mut c, now) {
            wire_free = now.max(wire_free) + 2621;
            flying.push_back((wire_free + 50_000, p.block));
        }
        most = most.max(flying.len());
        let (at, block) = flying.pop_front().unwrap();
        now = now.max(at);
        assert!(c.delivered(0, block, BS.into(), now).wanted);
        c.obtained(block);
    }
    assert!(most >= 20, "the window grew to {most}");
    assert!(most <= 60, "the window grew to {most}");
    let ideal = 4000 * 2621;
    assert!(now < ideal * 11 / 10, "took {now} us, the wire alone {ideal}");
}

/// Within one host or rack, a block usually arrives before the task that waits for it is scheduled on a core.
#[test]
fn window_keeps_a_low_latency_path_busy_despite_scheduling_delays() {
    const WAITS_US: u64 = 2_000;
    let mut c = chooser(8000);
    add(&mut c, 0, traits(0, false));
    (0..8000).for_each(|b| {
        c.announce(0, b, 0);
    });
    // 1 GB/s with 0.1 ms of latency.
    let (mut now, mut wire_free, mut flying) = (0, 0, std::collections::VecDeque::new());
    let (mut most, mut looks) = (0, 0);
    while !c.whole() {
        for p in drain(&mut c, now) {
            wire_free = now.max(wire_free) + 262;
            flying.push_back((wire_free + 100, p.block));
        }
        most = most.max(flying.len());
        looks += 1;
        now = match looks % 16 {
            0 => now.max(flying[0].0),
            _ => now + WAITS_US,
        };
        while let Some((_, block)) = flying.pop_front_if(|(at, _)| *at <= now) {
            assert!(c.delivered(0, block, BS.into(), now).wanted);
            c.obtained(block);
        }
    }
    let ideal = 8000 * 262;
    assert!(now < ideal * 12 / 10, "took {now} us, the wire alone {ideal}");
    assert!(most <= 64, "the window grew to {most}");
}
