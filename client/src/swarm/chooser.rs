//! Which block to ask of whom next. Pure: the caller brings the clock (microseconds from any start) and does
//! the I/O; the simulator in the tests drives the same code.
//!
//! The rules, in the order in which they bite:
//! - A block is asked of a seed only while no other peer here has it: one copy out of the seed before any
//!   second. Which receiver takes which block of those is settled by rendezvous hashing among the receivers, so
//!   that they ask the seed for different ones; when the own share is used up they take from the others'
//!   (with `unless_sent`, so that the seed declines what is on its way to somebody already), but not before the
//!   other had [`choice::SHARE_US`] to ask for it.
//! - Who is far behind its relays, and gets all from them that it can take in, leaves first copies to others.
//! - A block that the rack has is not asked of another rack. One that it has not is brought in by one of its
//!   gateways (those of its members that have peers elsewhere; by rendezvous hashing again), unless it is a first
//!   copy, which whoever gets it brings in: where all know the seed, it may cross to another rack and back.
//! - Rarest first, ties in an order of this node's own, so that nodes differ. Urgent blocks count as the rarest.
//! - A costly peer, which cannot send deltas, is not asked for what another peer that can has, unless starved.
//! - Each peer has a window of outstanding requests which follows the bandwidth-delay product; it is one block
//!   until a block of that peer was verified.
//! - A seed that has no first copies left helps out where relays alone were seen to bring clearly less than this node can
//!   take in (less than 0.4 of it): who copies beside slow ones is not slowed down by them for long. Then peers in other
//!   racks that are well ahead help out too, so that a slow gateway does not hold up its rack.
//! - Starved (nothing to ask by these rules although somebody has what is missing, and little outstanding, for
//!   [`choice::STARVED_US`]): whoever has it is asked, seed or not, near or far, whosever share it is.
//! - Endgame: when everything missing is asked for, the last blocks are asked of a second, idle peer if the
//!   first is late; at most 1 % of the blocks (but [`choice::ENDGAME_MIN`] of them) are asked for twice.
//! - A peer that owes and delivers nothing is stalled: others are asked instead, and it counts as a holder
//!   again when it delivers. Stalled for long, it is to be dropped.
//!
//! Not guaranteed: global rarest-first (a node knows its own peers); for more than `SAMPLE` candidates the
//! rarest of a sample is taken, each time of another one.

mod choice;
mod intake;
mod pace;
mod shares;
mod small_map;
mod stalls;
mod types;

use super::bits::Bits;
pub use super::words::PeerIndex;
use intake::Intake;
pub use mooncake_proto::mesh::hash_id;
use pace::{Answer, Pace, WINDOW_MIN};
use shares::Shares;
use small_map::SmallMap;
use std::collections::{HashMap, VecDeque};
pub use types::{Decline, Delivery, PeerTraits, Pick, Stall};

/// Default for [`Chooser::with_window_bytes`]: 10 Gbit/s over 25 ms.
pub const WINDOW_MAX_BYTES: u64 = 32 << 20;
/// Most requests outstanding at one peer, however short the blocks.
const WINDOW_MAX_REQUESTS: u64 = 512;
/// A transfer is ending when it lacks at most this many blocks for each connection.
const ENDING_BLOCKS_PER_CONNECTION: usize = 3;
/// How long a block that a peer declined as `sent elsewhere` is not asked of it again: it usually is
/// announced by the other one much earlier.
const DEFER_US: u64 = 300_000;
/// How long a busy peer is left alone.
const BUSY_US: u64 = 200_000;
/// For how long nobody may have brought anything before a peer that sent wrong bytes is tried again: longer than it takes to
/// notice that another one stands still.
const DRY_US: u64 = 5_000_000;

#[derive(Clone, Copy, Debug)]
struct Asked {
    at_us: u64,
    /// How many were outstanding at the peer before.
    depth: usize,
    canceled: bool,
    /// It was asked for to help relays out: what it brings is not theirs.
    helps: bool,
}

#[derive(Debug)]
struct Peer {
    traits: PeerTraits,
    has: Bits,
    /// One bit per word of `has`: whether it contains a wanted block. A choice visits only these words.
    offers: Bits,
    asked: SmallMap<Asked>,
    deferred: HashMap<u32, u64>,
    busy_until_us: u64,
    pace: Pace,
    last_delivery_us: u64,
    stalled_since_us: Option<u64>,
    /// Blocks of it that are being verified: a window is not filled again before it is known to be good.
    verifying: u32,
    /// A block of it was verified.
    trusted: bool,
    /// See [`Chooser::set_costly`].
    is_costly: bool,
}

impl Peer {
    fn index(&mut self, wanted: &Bits, block: u32) {
        let w = block as usize / 64;
        self.offers
            .assign(block / 64, self.has.word(w) & wanted.word(w) != 0);
    }

    /// Whether it may be asked for one more. A peer of which nothing was verified yet gets one block to prove itself.
    fn room(&self, now_us: u64) -> bool {
        let window = if self.trusted { self.pace.window() } else { 1 };
        self.stalled_since_us.is_none()
            && now_us >= self.busy_until_us
            && self.asked.len() as u32 + self.verifying < window
    }
}

/// How many of the peers that are not stalled have a block. In one piece: an announcement changes all three.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(align(8))]
struct Holders {
    all: u16,
    /// Those that are not seeds.
    relays: u16,
    /// Of these, those in the own rack.
    near: u16,
}

impl Holders {
    fn count(&mut self, traits: &PeerTraits, up: bool) {
        let add = |n: &mut u16, counts: bool| match up {
            true => *n += u16::from(counts),
            false => *n -= u16::from(counts),
        };
        add(&mut self.all, true);
        add(&mut self.relays, !traits.seed);
        add(&mut self.near, !traits.seed && traits.near);
    }
}

/// The state of one fetch.
#[derive(Debug)]
pub struct Chooser {
    node: u64,
    block_size: u64,
    window_bytes: u64,
    have: Bits,
    /// Delivered, being verified.
    verifying: Bits,
    /// Whose blocks these are.
    verifying_of: SmallMap<PeerIndex>,
    /// Neither held nor being verified nor asked of anybody.
    wanted: Bits,
    peers: SmallMap<Peer>,
    /// By block; kept for what is not held only, for that is what is chosen from.
    holders: Vec<Holders>,
    /// Blocks whose `holders` include a relay, and a relay in this rack: to rule out 64 blocks at a time.
    relayed: Bits,
    in_rack: Bits,
    /// At whom a block is outstanding (canceled requests do not count).
    asked: SmallMap<Vec<PeerIndex>>,
    /// Peers that are no seeds.
    receivers: usize,
    /// Which first copies of a seed are this node's, among all receivers that it knows.
    shares: Shares,
    /// Blocks that a seed has had for less than [`choice::SHARE_US`], and since when, in order.
    fresh: Bits,
    fresh_since: VecDeque<(u64, u32)>,
    /// What it brings into its rack, among the gateways.
    imports: Shares,
    intake: Intake,
    /// Choices so far.
    choices: u64,
    /// See [`Self::with_stripes`].
    stripes: u64,
    urgent: Bits,
    starved_since_us: Option<u64>,
    /// When the last block came, from whomever.
    delivered_us: u64,
    duplicates: u32,
}

impl Chooser {
    /// For an artifact of `blocks` blocks of `block_size` bytes, on the node with this [`hash_id`].
    pub fn new(node: u64, blocks: u32, block_size: u32) -> Self {
        let mut wanted = Bits::new(blocks);
        (0..blocks).for_each(|b| {
            wanted.set(b);
        });
        Self {
            node,
            block_size: block_size.into(),
            window_bytes: WINDOW_MAX_BYTES,
            have: Bits::new(blocks),
            verifying: Bits::new(blocks),
            verifying_of: SmallMap::new(),
            wanted,
            peers: SmallMap::new(),
            holders: vec![Holders::default(); blocks as usize],
            asked: SmallMap::new(),
            relayed: Bits::new(blocks),
            in_rack: Bits::new(blocks),
            receivers: 0,
            shares: Shares::new(node, blocks),
            fresh: Bits::new(blocks),
            fresh_since: VecDeque::new(),
            imports: Shares::new(node, blocks),
            intake: Intake::default(),
            choices: 0,
            stripes: 1,
            urgent: Bits::new(blocks),
            starved_since_us: None,
            delivered_us: 0,
            duplicates: 0,
        }
    }

    /// Limits the bytes outstanding at each peer that is added from now on.
    pub fn with_window_bytes(self, window_bytes: u64) -> Self {
        Self { window_bytes, ..self }
    }

    /// Requests first copies at this many positions in the model, because buffered writes to one file do not run in parallel.
    pub(super) fn with_stripes(mut self, stripes: usize) -> Self {
        self.stripes = stripes.max(1) as u64;
        self
    }

    /// Requests these blocks before others that are as easy to get.
    pub(super) fn with_urgent(mut self, blocks: impl Iterator<Item = u32>) -> Self {
        blocks.for_each(|block| self.urgent.assign(block, true));
        self
    }

    /// Whether the peer sends whole blocks where others may send deltas.
    pub(super) fn set_costly(&mut self, peer: PeerIndex, is_costly: bool) {
        if let Some(p) = self.peers.get_mut(&peer) {
            p.is_costly = is_costly;
        }
    }

    /// Keeps the peer's window large enough for this many parallel connections.
    pub fn set_connections(&mut self, peer: PeerIndex, connections: usize) {
        let is_ending =
            self.missing() as usize <= ENDING_BLOCKS_PER_CONNECTION * connections * self.peers.len();
        if let Some(p) = self.peers.get_mut(&peer) {
            p.pace.connections = connections as u32;
            p.pace.is_ending = is_ending;
        }
    }

    /// What is held.
    pub fn have(&self) -> &Bits {
        &self.have
    }

    /// How many blocks are neither held nor being verified.
    pub fn missing(&self) -> u32 {
        self.have.len() - self.have.ones() - self.verifying.ones()
    }

    /// Whether every block is held.
    pub fn whole(&self) -> bool {
        self.have.ones() == self.have.len()
    }

    /// How many peers there are.
    pub fn peer_count(&self) -> usize {
        self.peers.len()
    }

    /// Blocks asked of `peer` and not answered, canceled ones included.
    pub fn outstanding(&self, peer: PeerIndex) -> usize {
        self.peers.get(&peer).map_or(0, |p| p.asked.len())
    }

    /// Whether even a peer that sent nothing but wrong bytes is worth another try: there is nobody else, or the others have brought
    /// nothing for [`DRY_US`]. The fault may have been the wire's, and it may be the only one that has the rest.
    pub fn needs_anyone(&self, now_us: u64) -> bool {
        self.peers.is_empty() || now_us >= self.delivered_us + DRY_US
    }

    /// A peer is connected. It has nothing until it says so.
    pub fn add_peer(&mut self, peer: PeerIndex, traits: PeerTraits) {
        let fresh = Peer {
            traits,
            has: Bits::new(self.have.len()),
            offers: Bits::new(self.have.words() as u32),
            asked: SmallMap::new(),
            deferred: HashMap::new(),
            busy_until_us: 0,
            pace: Pace::new(self.block_size, self.window_max()),
            last_delivery_us: 0,
            stalled_since_us: None,
            verifying: 0,
            trusted: false,
            is_costly: false,
        };
        assert!(
            self.peers.insert(peer, fresh).is_none(),
            "peer {peer} is there already"
        );
        self.receivers += usize::from(!traits.seed);
        self.shares.stale();
        self.imports.stale();
    }

    /// A peer is a seed from now on, or none any more; what it has and what was asked of it stays.
    pub fn set_seed(&mut self, peer: PeerIndex, seed: bool) {
        let Some(p) = self.peers.get(&peer).filter(|p| p.traits.seed != seed) else {
            return;
        };
        let counts = p.stalled_since_us.is_none();
        if counts {
            self.count(peer, false);
        }
        self.peers.get_mut(&peer).expect("just seen").traits.seed = seed;
        if counts {
            self.count(peer, true);
        }
        match seed {
            true => self.receivers -= 1,
            false => self.receivers += 1,
        }
        self.shares.stale();
        self.imports.stale();
    }

    /// A peer is gone; what was asked of it is wanted again.
    pub fn remove_peer(&mut self, peer: PeerIndex) {
        let Some(gone) = self.peers.get(&peer) else { return };
        if gone.stalled_since_us.is_none() {
            self.count(peer, false);
        }
        let gone = self.peers.remove(&peer).expect("just seen");
        for (block, asked) in gone.asked {
            if !asked.canceled {
                self.release(peer, block);
            }
        }
        self.receivers -= usize::from(!gone.traits.seed);
        self.shares.stale();
        self.imports.stale();
    }

    /// A peer can be asked for a block. Whether that is news of a block that is asked of nobody: there may be something
    /// to choose that was not there before.
    pub fn announce(&mut self, peer: PeerIndex, block: u32, now_us: u64) -> bool {
        let Some(p) = self.peers.get_mut(&peer) else {
            return false;
        };
        let (news, traits, counts) = (p.has.set(block), p.traits, p.stalled_since_us.is_none());
        p.index(&self.wanted, block);
        if news && counts {
            self.count_one(&traits, block, true);
        }
        if news && traits.seed && self.fresh.set(block) {
            self.fresh_since.push_back((now_us, block));
        }
        news && self.wanted.get(block)
    }

    /// A peer cannot be asked for a block any more. `true`: it was asked, and what it would send is of no use;
    /// the request is to be canceled.
    pub fn retract(&mut self, peer: PeerIndex, block: u32) -> bool {
        let Some(p) = self.peers.get_mut(&peer) else {
            return false;
        };
        let (traits, stalled) = (p.traits, p.stalled_since_us.is_some());
        let standing = p.asked.get_mut(&block).filter(|a| !a.canceled);
        let released = standing.map(|a| a.canceled = true).is_some();
        let had = p.has.clear(block);
        p.index(&self.wanted, block);
        if had && !stalled {
            self.count_one(&traits, block, false);
        }
        if released {
            self.release(peer, block);
        }
        released
    }

    /// A peer lost everything it had.
    pub fn retract_all(&mut self, peer: PeerIndex) {
        let Some(p) = self.peers.get(&peer) else { return };
        let blocks: Vec<u32> = p.has.iter().collect();
        for block in blocks {
            // Nothing to cancel: it declines what it has not.
            self.retract(peer, block);
        }
    }

    /// A delivered block waits for the disk. Unless it or its peer is in doubt, it no longer counts against the peer's
    /// window, which covers only the network. `is_intact` is `None` if the block has not been hashed yet.
    pub(super) fn queued(&mut self, block: u32, is_intact: Option<bool>) {
        let peer = self
            .verifying_of
            .get(&block)
            .and_then(|peer| self.peers.get(peer));
        if is_intact.unwrap_or(peer.is_some_and(|peer| peer.trusted)) {
            self.verified(block, true);
        }
    }

    /// A block is held: verified, or found on the disk.
    pub fn obtained(&mut self, block: u32) {
        self.verified(block, true);
        self.have.set(block);
        self.verifying.clear(block);
        self.set_wanted(block, false);
    }

    /// A block on the disk is being verified. It is not requested unless it is reported as [`Self::failed`].
    pub(super) fn verifying_locally(&mut self, block: u32) {
        self.verifying.set(block);
        self.set_wanted(block, false);
    }

    /// A delivered block was not right or could not be kept.
    pub fn failed(&mut self, block: u32) {
        self.verified(block, false);
        self.verifying.clear(block);
        self.want_if_idle(block);
    }

    /// A held block is not held any more.
    pub fn lost(&mut self, block: u32) {
        if self.have.clear(block) {
            self.recount(block);
        }
        self.want_if_idle(block);
    }

    fn verified(&mut self, block: u32, good: bool) {
        if let Some(peer) = self.verifying_of.remove(&block)
            && let Some(p) = self.peers.get_mut(&peer)
        {
            p.verifying -= 1;
            p.trusted |= good;
        }
    }

    fn set_wanted(&mut self, block: u32, wanted: bool) {
        if self.wanted.get(block) != wanted {
            self.wanted.assign(block, wanted);
            self.peers.values_mut().for_each(|p| p.index(&self.wanted, block));
        }
    }

    fn index_holders(&mut self, block: u32) {
        let holders = self.holders[block as usize];
        self.relayed.assign(block, holders.relays > 0);
        self.in_rack.assign(block, holders.near > 0);
    }

    fn want_if_idle(&mut self, block: u32) {
        if !self.have.get(block) && !self.verifying.get(block) && !self.asked.contains_key(&block) {
            self.set_wanted(block, true);
        }
    }

    /// The request at `peer` does not stand any more.
    fn release(&mut self, peer: PeerIndex, block: u32) {
        if let Some(list) = self.asked.get_mut(&block) {
            list.retain(|p| *p != peer);
            if list.is_empty() {
                self.asked.remove(&block);
            }
        }
        self.want_if_idle(block);
    }

    fn count_one(&mut self, traits: &PeerTraits, block: u32, up: bool) {
        if !self.have.get(block) {
            self.holders[block as usize].count(traits, up);
            self.index_holders(block);
        }
    }

    fn count(&mut self, peer: PeerIndex, up: bool) {
        let p = &self.peers[&peer];
        let (has, traits) = (p.has.clone(), p.traits);
        has.iter().for_each(|block| self.count_one(&traits, block, up));
    }

    /// Anew, after the block was held.
    fn recount(&mut self, block: u32) {
        let mut holders = Holders::default();
        let live = self.peers.values().filter(|p| p.stalled_since_us.is_none());
        live.filter(|p| p.has.get(block))
            .for_each(|p| holders.count(&p.traits, true));
        self.holders[block as usize] = holders;
        self.index_holders(block);
    }

    fn window_max(&self) -> u32 {
        (self.window_bytes / self.block_size).clamp(WINDOW_MIN.into(), WINDOW_MAX_REQUESTS) as u32
    }

    /// A block arrived from `peer`, in answer to a request.
    pub fn delivered(&mut self, peer: PeerIndex, block: u32, bytes: u64, now_us: u64) -> Delivery {
        let (helps, was_measured) = self.peers.get(&peer).map_or((false, false), |p| {
            (
                p.asked.get(&block).is_some_and(|a| a.helps),
                p.pace.rate().is_some(),
            )
        });
        self.answered(peer, block, Some(bytes), now_us);
        self.delivered_us = now_us;
        if let Some(p) = self.peers.get(&peer) {
            self.intake.delivered(bytes, !p.traits.seed && !helps, now_us);
            if let Some(rate) = p.pace.rate().filter(|_| p.traits.seed && !was_measured) {
                self.intake.probed(rate);
            }
        }
        if self.have.get(block) || self.verifying.get(block) {
            return Delivery {
                wanted: false,
                cancel: vec![],
            };
        }
        self.verifying.set(block);
        self.set_wanted(block, false);
        if let Some(p) = self.peers.get_mut(&peer) {
            p.verifying += 1;
            self.verifying_of.insert(block, peer);
        }
        let cancel = self.asked.remove(&block).unwrap_or_default();
        for other in &cancel {
            if let Some(asked) = self.peers.get_mut(other).and_then(|p| p.asked.get_mut(&block)) {
                asked.canceled = true;
            }
        }
        Delivery { wanted: true, cancel }
    }

    /// A request brought no block.
    pub fn declined(&mut self, peer: PeerIndex, block: u32, why: Decline, now_us: u64) {
        self.answered(peer, block, None, now_us);
        match why {
            Decline::NotHeld => {
                self.retract(peer, block);
            }
            Decline::Busy => {
                if let Some(p) = self.peers.get_mut(&peer) {
                    p.busy_until_us = now_us + BUSY_US;
                    p.pace.halve();
                }
            }
            Decline::SentElsewhere => {
                if let Some(p) = self.peers.get_mut(&peer) {
                    p.deferred.retain(|_, until| *until > now_us);
                    p.deferred.insert(block, now_us + DEFER_US);
                }
            }
            Decline::Canceled => {}
        }
    }

    fn answered(&mut self, peer: PeerIndex, block: u32, bytes: Option<u64>, now_us: u64) {
        let Some(p) = self.peers.get_mut(&peer) else {
            return;
        };
        let Some(asked) = p.asked.remove(&block) else {
            return;
        };
        p.last_delivery_us = now_us;
        if let Some(bytes) = bytes {
            let answer = Answer {
                bytes,
                asked_at_us: asked.at_us,
                depth: asked.depth,
                outstanding: p.asked.len(),
            };
            p.pace.answered(answer, now_us);
        }
        let woke = p.stalled_since_us.take().is_some();
        if woke {
            self.count(peer, true);
        }
        if !asked.canceled {
            self.release(peer, block);
        }
    }

    /// Duplicate requests so far.
    #[cfg(test)]
    pub fn duplicates(&self) -> u32 {
        self.duplicates
    }
}

#[cfg(test)]
mod tests;
