//! The expected digest of each block, and the peer that announced it. Pure.
//!
//! Until a digest list reproduces the seal's root, the first announcement of a block counts, unless a seed announces
//! another digest. A block is fetched only from peers that announced the expected digest. So a peer that sends other
//! bytes contradicts its own announcement, whether or not that was correct. A proven list overrides all announcements.

use mooncake_proto::digest::Digest;
use std::collections::HashMap;

/// A peer's number within one fetch.
pub type PeerIndex = u32;

/// The most conflicting announcements kept per peer. A peer with more is of no use to this fetch.
const MAX_DIFFERENT: usize = 1 << 16;

/// The origin of an expected digest, which decides which announcements may replace it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Authority {
    None,
    Peer(PeerIndex),
    Seed(PeerIndex),
    /// The peer that announced the digest has left, and no other peer announced the same one. The next announcement
    /// replaces it.
    Orphan,
    Proven,
}

/// How an announcement changes the set of peers that the chooser may ask for a block.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Change {
    /// These peers can now be asked for the block.
    pub usable: Vec<PeerIndex>,
    /// These peers can no longer be asked for the block.
    pub unusable: Vec<PeerIndex>,
}

/// The digests expected by one fetch.
#[derive(Debug)]
pub(crate) struct AnnouncedDigests {
    digests: Vec<Digest>,
    authorities: Vec<Authority>,
    /// For each peer, the blocks for which it announced the expected digest.
    agree: HashMap<PeerIndex, super::bits::Bits>,
    /// For each peer, its announcements that conflict with the expected digests.
    differ: HashMap<PeerIndex, HashMap<u32, Digest>>,
    proven: bool,
}

impl AnnouncedDigests {
    /// Starts without a digest for any of the `blocks`.
    pub(crate) fn new(blocks: u32) -> Self {
        Self {
            digests: vec![Digest::new([0; 32]); blocks as usize],
            authorities: vec![Authority::None; blocks as usize],
            agree: HashMap::new(),
            differ: HashMap::new(),
            proven: false,
        }
    }

    /// Whether a list that reproduces the seal is known.
    pub(crate) fn proven(&self) -> bool {
        self.proven
    }

    /// The digest to check block `block` against.
    pub(crate) fn expected(&self, block: u32) -> Option<Digest> {
        (self.authorities[block as usize] != Authority::None).then(|| self.digests[block as usize])
    }

    /// Records that `peer` has `block` with `digest`.
    pub(crate) fn announce(&mut self, peer: PeerIndex, seed: bool, block: u32, digest: Digest) -> Change {
        let at = block as usize;
        let blocks = self.authorities.len() as u32;
        let agree = self
            .agree
            .entry(peer)
            .or_insert_with(|| super::bits::Bits::new(blocks));
        let differ = self.differ.entry(peer).or_default();
        let known = self.authorities[at];
        if known != Authority::None && self.digests[at] == digest {
            differ.remove(&block);
            agree.set(block);
            match known {
                Authority::Peer(_) | Authority::Orphan if seed => {
                    self.authorities[at] = Authority::Seed(peer)
                }
                Authority::Orphan => self.authorities[at] = Authority::Peer(peer),
                _ => {}
            }
            return Change {
                usable: vec![peer],
                unusable: vec![],
            };
        }
        let overrides = match known {
            Authority::None | Authority::Orphan => true,
            Authority::Peer(_) => seed || known == Authority::Peer(peer),
            Authority::Seed(by) => by == peer,
            Authority::Proven => false,
        };
        if !overrides {
            agree.clear(block);
            if differ.len() < MAX_DIFFERENT || differ.contains_key(&block) {
                differ.insert(block, digest);
            }
            return Change {
                usable: vec![],
                unusable: vec![peer],
            };
        }
        // This replaces the peer's earlier announcement of the block.
        agree.clear(block);
        differ.insert(block, digest);
        self.expect(
            block,
            digest,
            if seed {
                Authority::Seed(peer)
            } else {
                Authority::Peer(peer)
            },
        )
    }

    /// Changes whether `peer` is a seed, and so the authority of the expected digests that it announced. Its
    /// conflicting announcements take effect only if it repeats them.
    pub(crate) fn set_seed(&mut self, peer: PeerIndex, seed: bool) {
        let (before, after) = match seed {
            true => (Authority::Peer(peer), Authority::Seed(peer)),
            false => (Authority::Seed(peer), Authority::Peer(peer)),
        };
        self.authorities
            .iter_mut()
            .filter(|w| **w == before)
            .for_each(|w| *w = after);
    }

    /// Records that `peer` no longer has `block`.
    pub(crate) fn retract(&mut self, peer: PeerIndex, block: u32) -> Change {
        if let Some(bits) = self.agree.get_mut(&peer) {
            bits.clear(block);
        }
        if let Some(differ) = self.differ.get_mut(&peer) {
            differ.remove(&block);
        }
        self.relearn(peer, block, Authority::Orphan).unwrap_or_default()
    }

    /// Withdraws all announcements of `peer`. If it `is_corrupt`, digests that only it announced are forgotten. Returns
    /// the changes for other peers.
    pub(crate) fn leave(&mut self, peer: PeerIndex, is_corrupt: bool) -> Vec<(u32, Change)> {
        self.agree.remove(&peer);
        self.differ.remove(&peer);
        let otherwise = if is_corrupt {
            Authority::None
        } else {
            Authority::Orphan
        };
        (0..self.authorities.len() as u32)
            .filter_map(|b| Some((b, self.relearn(peer, b, otherwise)?)))
            .collect()
    }

    /// If the expected digest came from `peer`, attributes it to a peer that agrees, or else adopts a conflicting
    /// announcement. With neither, its authority becomes `otherwise`. Returns `Some` if the expected digest changed.
    fn relearn(&mut self, peer: PeerIndex, block: u32, otherwise: Authority) -> Option<Change> {
        let at = block as usize;
        if !matches!(self.authorities[at], Authority::Peer(by) | Authority::Seed(by) if by == peer) {
            return None;
        }
        // Pick the lowest peer index, so that the outcome does not depend on the iteration order of a hash map.
        let backer = self
            .agree
            .iter()
            .filter(|(_, bits)| bits.get(block))
            .map(|(p, _)| *p)
            .min();
        if let Some(backer) = backer {
            self.authorities[at] = Authority::Peer(backer);
            return None;
        }
        let said = self
            .differ
            .iter()
            .filter_map(|(p, d)| d.get(&block).map(|digest| (*p, *digest)));
        match said.min_by_key(|(p, _)| *p) {
            Some((by, digest)) => Some(self.expect(block, digest, Authority::Peer(by))),
            None => {
                self.authorities[at] = otherwise;
                None
            }
        }
    }

    /// Adopts the list that reproduces the seal's root. Returns the changes for blocks whose digest was unknown or
    /// different.
    pub(crate) fn prove(&mut self, list: &[Digest]) -> Vec<(u32, Change)> {
        assert_eq!(
            list.len(),
            self.authorities.len(),
            "a list has one digest per block"
        );
        self.proven = true;
        let mut changes = Vec::new();
        for (block, digest) in list.iter().enumerate() {
            if self.authorities[block] != Authority::None && self.digests[block] == *digest {
                self.authorities[block] = Authority::Proven;
            } else {
                changes.push((
                    block as u32,
                    self.expect(block as u32, *digest, Authority::Proven),
                ));
            }
        }
        changes
    }

    fn expect(&mut self, block: u32, digest: Digest, authority: Authority) -> Change {
        let at = block as usize;
        let mut change = Change::default();
        if self.authorities[at] != Authority::None && self.digests[at] != digest {
            let old = self.digests[at];
            for (peer, bits) in &mut self.agree {
                if bits.clear(block) {
                    self.differ.entry(*peer).or_default().insert(block, old);
                    change.unusable.push(*peer);
                }
            }
        }
        let blocks = self.authorities.len() as u32;
        for (peer, differ) in &mut self.differ {
            if differ.get(&block) == Some(&digest) {
                differ.remove(&block);
                self.agree
                    .entry(*peer)
                    .or_insert_with(|| super::bits::Bits::new(blocks))
                    .set(block);
                change.usable.push(*peer);
            }
        }
        change.usable.sort_unstable();
        change.unusable.sort_unstable();
        self.digests[at] = digest;
        self.authorities[at] = authority;
        change
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn d(n: u8) -> Digest {
        Digest::new([n; 32])
    }

    #[test]
    fn digest_from_seed_overrides_digests_from_other_peers() {
        let mut w = AnnouncedDigests::new(2);
        assert_eq!(
            w.announce(1, false, 0, d(1)).usable,
            [1],
            "the first announcement counts"
        );
        assert_eq!(
            w.announce(2, false, 0, d(2)),
            Change {
                usable: vec![],
                unusable: vec![2]
            }
        );
        assert_eq!(w.expected(0), Some(d(1)));
        assert_eq!(
            w.announce(0, true, 0, d(2)),
            Change {
                usable: vec![0, 2],
                unusable: vec![1]
            }
        );
        assert_eq!(w.expected(0), Some(d(2)));
        assert_eq!(w.announce(1, false, 0, d(2)).usable, [1], "it now agrees");
        assert_eq!(w.announce(1, false, 0, d(3)).unusable, [1]);
        assert_eq!(w.expected(0), Some(d(2)), "nobody overrides the seed");
        assert_eq!(w.expected(1), None);
    }

    #[test]
    fn digest_from_current_seed_overrides_digest_from_former_seed() {
        let mut w = AnnouncedDigests::new(1);
        w.announce(0, true, 0, d(1));
        w.set_seed(0, false);
        assert_eq!(
            w.announce(1, false, 0, d(2)).unusable,
            [1],
            "the first announcement still counts"
        );
        w.set_seed(1, true);
        assert_eq!(w.expected(0), Some(d(1)), "nothing was announced again");
        assert_eq!(w.announce(1, true, 0, d(2)).unusable, [0]);
        assert_eq!(w.expected(0), Some(d(2)));
        w.set_seed(0, true);
        assert_eq!(
            w.announce(0, true, 0, d(1)).unusable,
            [0],
            "the earlier of two seeds wins"
        );
    }

    #[test]
    fn digests_from_a_corrupt_peer_are_replaced_or_forgotten() {
        let mut w = AnnouncedDigests::new(3);
        for block in 0..3 {
            w.announce(1, false, block, d(1));
        }
        w.announce(2, false, 0, d(2));
        w.announce(3, false, 1, d(1));
        let changes = w.leave(1, true);
        assert_eq!(
            changes,
            [(
                0,
                Change {
                    usable: vec![2],
                    unusable: vec![]
                }
            )]
        );
        assert_eq!(w.expected(0), Some(d(2)), "re-learned from 2");
        assert_eq!(w.expected(1), Some(d(1)), "3 says the same");
        assert_eq!(w.expected(2), None, "nobody else said anything");
    }

    #[test]
    fn digest_list_matching_the_seal_overrides_all_announcements() {
        let mut w = AnnouncedDigests::new(2);
        w.announce(1, true, 0, d(1));
        w.announce(2, false, 0, d(9));
        w.announce(1, true, 1, d(5));
        let changes = w.prove(&[d(9), d(5)]);
        assert_eq!(
            changes,
            [(
                0,
                Change {
                    usable: vec![2],
                    unusable: vec![1]
                }
            )]
        );
        assert_eq!(
            w.announce(1, true, 0, d(1)).unusable,
            [1],
            "not even a seed overrides the list"
        );
        w.leave(2, true);
        assert_eq!((w.expected(0), w.expected(1)), (Some(d(9)), Some(d(5))));
    }

    #[test]
    fn peers_latest_announcement_replaces_its_earlier_one() {
        let mut w = AnnouncedDigests::new(1);
        w.announce(1, false, 0, d(1));
        assert_eq!(
            w.announce(1, false, 0, d(2)),
            Change {
                usable: vec![1],
                unusable: vec![]
            }
        );
        assert_eq!(w.retract(1, 0), Change::default());
        assert_eq!(w.expected(0), Some(d(2)), "nobody says otherwise");
        assert_eq!(
            w.announce(2, false, 0, d(1)).usable,
            [2],
            "the digest was retracted, so the next one replaces it"
        );
    }

    #[test]
    fn digest_outlasts_its_announcer_while_another_peer_agrees() {
        let mut w = AnnouncedDigests::new(1);
        w.announce(0, true, 0, d(1));
        w.announce(1, false, 0, d(1));
        assert_eq!(w.leave(0, false), []);
        assert_eq!(w.announce(2, false, 0, d(7)).unusable, [2]);
        assert_eq!(
            w.leave(1, false),
            [(
                0,
                Change {
                    usable: vec![2],
                    unusable: vec![]
                }
            )]
        );
    }
}
