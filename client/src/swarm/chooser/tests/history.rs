//! A property test that feeds the chooser random sequences of events.

use super::*;
use proptest::prelude::*;
use std::collections::BTreeMap;

#[derive(Clone, Debug)]
enum Op {
    Add(u32, bool, bool),
    SetSeed(u32, bool),
    Remove(u32),
    Announce(u32, u32),
    Retract(u32, u32),
    Next,
    Deliver(usize, bool),
    Decline(usize, u8),
    Lose(u32),
    Pass(u64),
}

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        1 => (0u32..6, any::<bool>(), any::<bool>()).prop_map(|(p, s, n)| Op::Add(p, s, n)),
        1 => (0u32..6, any::<bool>()).prop_map(|(p, s)| Op::SetSeed(p, s)),
        1 => (0u32..6).prop_map(Op::Remove),
        12 => (0u32..6, any::<u32>()).prop_map(|(p, b)| Op::Announce(p, b)),
        2 => (0u32..6, any::<u32>()).prop_map(|(p, b)| Op::Retract(p, b)),
        12 => Just(Op::Next),
        6 => (any::<usize>(), prop::bool::weighted(0.9)).prop_map(|(i, ok)| Op::Deliver(i, ok)),
        3 => (any::<usize>(), 0u8..4).prop_map(|(i, w)| Op::Decline(i, w)),
        1 => any::<u32>().prop_map(Op::Lose),
        2 => (0u64..4_000_000).prop_map(Op::Pass),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    /// For any sequence of events, the chooser makes only valid requests, keeps its counts consistent, and eventually
    /// fetches every block that some peer has.
    #[test]
    #[ignore = "a simulation"]
    fn random_events_keep_invariants_and_all_available_blocks_are_fetched(blocks in 1u32..150, ops in prop::collection::vec(op(), 0..400)) {
        let mut c = chooser(blocks);
        let mut peers: BTreeMap<u32, (PeerTraits, BTreeSet<u32>)> = BTreeMap::new();
        let mut open: Vec<Pick> = Vec::new();
        let mut now = 0;
        for op in ops {
            now += 1;
            match op {
                Op::Add(p, seed, near) => {
                    if let std::collections::btree_map::Entry::Vacant(e) = peers.entry(p) {
                        let t = PeerTraits { near, ..traits(p, seed) };
                        e.insert((t, BTreeSet::new()));
                        c.add_peer(p, t);
                    }
                }
                Op::SetSeed(p, seed) => {
                    c.set_seed(p, seed);
                    if let Some((t, _)) = peers.get_mut(&p) {
                        t.seed = seed;
                    }
                }
                Op::Remove(p) => {
                    c.remove_peer(p);
                    peers.remove(&p);
                    open.retain(|o| o.peer != p);
                }
                Op::Announce(p, b) => {
                    c.announce(p, b % blocks, now);
                    if let Some((_, has)) = peers.get_mut(&p) {
                        has.insert(b % blocks);
                    }
                }
                Op::Retract(p, b) => {
                    let standing = c.peers.get(&p).and_then(|p| p.asked.get(&(b % blocks))).is_some_and(|a| !a.canceled);
                    prop_assert_eq!(c.retract(p, b % blocks), standing);
                    if let Some((_, has)) = peers.get_mut(&p) {
                        has.remove(&(b % blocks));
                    }
                }
                Op::Next => {
                    if let Some(pick) = c.next(now) {
                        prop_assert!(peers[&pick.peer].1.contains(&pick.block), "{pick:?}: it has it not");
                        prop_assert!(!c.have.get(pick.block) && !c.verifying.get(pick.block));
                        prop_assert!(!open.iter().any(|o| o.peer == pick.peer && o.block == pick.block));
                        let copies = open.iter().filter(|o| o.block == pick.block && !c.peers[&o.peer].asked[&o.block].canceled).count();
                        prop_assert!(copies <= 1, "{pick:?} is asked for {copies} times already");
                        open.push(pick);
                        prop_assert!(c.outstanding(pick.peer) <= c.window_max() as usize);
                    }
                }
                Op::Deliver(i, ok) if !open.is_empty() => {
                    let o = open.swap_remove(i % open.len());
                    let d = c.delivered(o.peer, o.block, BS.into(), now);
                    for other in &d.cancel {
                        prop_assert!(open.iter().any(|p| p.peer == *other && p.block == o.block));
                    }
                    if d.wanted {
                        if ok { c.obtained(o.block) } else { c.failed(o.block) }
                    }
                }
                Op::Decline(i, why) if !open.is_empty() => {
                    let o = open.swap_remove(i % open.len());
                    let why = [Decline::NotHeld, Decline::Busy, Decline::SentElsewhere, Decline::Canceled][why as usize];
                    c.declined(o.peer, o.block, why, now);
                    if why == Decline::NotHeld {
                        peers.get_mut(&o.peer).unwrap().1.remove(&o.block);
                    }
                }
                Op::Lose(b) => {
                    if c.have.get(b % blocks) {
                        c.lost(b % blocks);
                    }
                }
                Op::Pass(us) => {
                    now += us;
                    c.tick(now);
                }
                Op::Deliver(..) | Op::Decline(..) => {}
            }
            for b in 0..blocks {
                let live = |f: &dyn Fn(&PeerTraits) -> bool| {
                    peers.iter().filter(|(p, (t, has))| {
                        has.contains(&b) && f(t) && c.peers[*p].stalled_since_us.is_none()
                    }).count() as u16
                };
                let counted = Holders {
                    all: live(&|_| true),
                    relays: live(&|t| !t.seed),
                    in_zone: live(&|t| !t.seed),
                    near: live(&|t| t.near && !t.seed),
                };
                if !c.have.get(b) {
                    prop_assert_eq!(c.holders[b as usize], counted);
                    prop_assert_eq!((c.relayed.get(b), c.in_rack.get(b)), (counted.relays > 0, counted.near > 0));
                }
                let idle = !c.have.get(b) && !c.verifying.get(b) && !c.asked.contains_key(&b);
                prop_assert_eq!(c.wanted.get(b), idle, "block {}", b);
            }
            for p in c.peers.values() {
                let offered: BTreeSet<u32> = p.has.iter().filter(|b| c.wanted.get(*b)).map(|b| b / 64).collect();
                prop_assert!(p.offers.iter().eq(offered));
            }
            prop_assert_eq!(c.receivers, peers.values().filter(|(t, _)| !t.seed).count());
        }
        // From here on every peer delivers, so the fetch must obtain every block that some peer has.
        let reachable: BTreeSet<u32> =
            peers.values().flat_map(|(_, has)| has.iter().copied()).chain(c.have.iter()).collect();
        for _ in 0..20_000 {
            now += 10_000;
            if reachable.iter().all(|b| c.have.get(*b)) {
                break;
            }
            for stall in c.tick(now) {
                prop_assert!(!stall.drop || c.peers.len() > 1);
            }
            open.extend(std::iter::from_fn(|| c.next(now)));
            for o in std::mem::take(&mut open) {
                if c.delivered(o.peer, o.block, BS.into(), now).wanted {
                    c.obtained(o.block);
                }
            }
        }
        prop_assert!(reachable.iter().all(|b| c.have.get(*b)), "stuck: {:?}", c);
    }
}
