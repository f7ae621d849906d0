//! Chooses the next block to request, and the peer to request it from. Pure: the caller supplies the clock
//! (microseconds from any origin) and does the I/O. The simulator drives the same code.
//!
//! A *seed* downloads the model from its source, and a *relay* is any other peer. A *first copy* is a block that only a
//! seed has. To *import* a block is to fetch it from another rack or zone. The rules, in order:
//! - A seed is asked only for first copies, so that it sends every block once before any twice. Rendezvous hashing
//!   divides them among the receivers. A receiver that has finished its share takes from the others' shares after
//!   [`choice::SHARE_US`], with `unless_sent`, so that the seed declines blocks already on their way to another node.
//! - A node that is far behind its relays, and whose link they already saturate, leaves first copies to other nodes.
//! - A block available in this rack is not requested from another. Other blocks are imported by one of the rack's
//!   gateways (nodes with peers in other racks), again chosen by rendezvous hashing. Any node may import a first copy,
//!   so if all nodes know the seed, a block may cross to another rack and back.
//! - Zones work like racks, but traffic between them is billed. So a block that the zone already has is imported only
//!   on starvation, and other zones leave the first copies to the receivers in the seed's zone. They then treat those
//!   receivers like a seed, so that each block leaves that zone once.
//! - A relay that has stopped receiving, as when it yields to another transfer, gets no share of the imports.
//! - The rarest block comes first. Ties are broken in a per-node order, so that nodes choose different blocks. Urgent
//!   blocks count as the rarest.
//! - A costly peer (one that cannot send deltas) is not asked for blocks that a delta-capable peer has, unless starved.
//! - Each peer has a window of outstanding requests that follows the bandwidth-delay product. It is one block until a
//!   block from that peer has been verified.
//! - A seed with no first copies left assists if relays alone deliver less than 0.4 of this node's capacity, so that
//!   slow relays do not hold the node back for long. Peers in other racks that are well ahead then assist too, so that
//!   a slow gateway does not hold up its rack.
//! - Starvation: if for [`choice::STARVED_US`] little is outstanding and these rules allow no request although a peer
//!   has a missing block, any holder is asked, regardless of role, rack or share. Other zones are asked after
//!   [`choice::ZONE_STARVED_US`].
//! - Endgame: once every missing block is requested, late ones are also requested from a second, idle peer. At most 1%
//!   of the blocks, or [`choice::ENDGAME_MIN`] if that is more, are requested twice, unless that peer is far faster.
//! - A peer whose outstanding requests make no [progress](crate::progress) is stalled: others are asked instead, and it counts as a
//!   holder again once it delivers. After a long stall the caller is told to drop it.
//!
//! Not guaranteed: global rarest-first, because a node knows only its own peers. With more than `SAMPLE` candidates,
//! the rarest of a sample is chosen, and the sample differs each time.

mod choice;
mod intake;
mod pace;
mod shares;
mod small_map;
mod stalls;
mod types;

pub use super::announced::PeerIndex;
use super::bits::Bits;
use intake::Intake;
use mooncake_proto::labels::Distance;
pub use mooncake_proto::mesh::hash_id;
use pace::{Pace, Sample, WINDOW_MIN};
use shares::Shares;
use small_map::SmallMap;
use stalls::{Arrivals, Growth};
use std::collections::{HashMap, VecDeque};
pub use types::{Decline, Delivery, PeerTraits, Pick, Stall};

/// The default for [`Chooser::with_window_bytes`]: the bandwidth-delay product of 10 Gbit/s and 25 ms.
pub(crate) const WINDOW_MAX_BYTES: u64 = 32 << 20;
/// Maximum requests outstanding at one peer, however short the blocks.
const WINDOW_MAX_REQUESTS: u64 = 512;
/// A transfer counts as nearly finished when it lacks at most this many blocks for each connection.
const ENDING_BLOCKS_PER_CONNECTION: usize = 3;
/// How long to wait before asking a peer again for a block that it declined as `sent elsewhere`. The other recipient
/// usually announces it much sooner.
const DEFER_US: u64 = 300_000;
/// How long no requests are sent to a peer after it declined one as busy.
pub(super) const BUSY_US: u64 = 200_000;
/// Time without any delivery before a peer that sent corrupt blocks is retried. Longer than it takes to detect that
/// another peer has stalled.
const DRY_US: u64 = 5_000_000;

#[derive(Clone, Copy, Debug)]
struct Asked {
    at_us: u64,
    /// Requests already outstanding at the peer when this one was sent.
    depth: usize,
    canceled: bool,
    /// The block was requested to make up for slow relays, so it does not count toward the relays' throughput.
    helps: bool,
}

#[derive(Debug)]
struct Peer {
    traits: PeerTraits,
    /// The hash of the peer's zone, or `None` if the peer is in this node's zone.
    other_zone: Option<u64>,
    growth: Growth,
    has: Bits,
    /// One bit per 64-bit word of `has`, set if that word contains a wanted block. The search for the next block visits
    /// only those words.
    offers: Bits,
    asked: SmallMap<Asked>,
    deferred: HashMap<u32, u64>,
    busy_until_us: u64,
    pace: Pace,
    last_delivery_us: u64,
    arrivals: Arrivals,
    stalled_since_us: Option<u64>,
    /// Blocks from this peer that are being verified. They count against its window until they prove valid.
    verifying: u32,
    /// At least one block from this peer was verified.
    trusted: bool,
    /// Whether the peer sends whole blocks where other peers may send deltas.
    is_costly: bool,
}

impl Peer {
    /// The amounts by which each block of this peer increases the holder counts.
    fn as_holder(&self) -> Holders {
        let is_relay = !self.traits.seed;
        Holders {
            all: 1,
            relays: is_relay.into(),
            near: (is_relay && self.traits.near).into(),
            in_zone: (is_relay && self.other_zone.is_none()).into(),
        }
    }

    /// Whether the peer can be expected to fetch its share of the blocks, and to forward them.
    fn is_active_relay(&self) -> bool {
        !self.traits.seed && !self.growth.has_stopped && self.stalled_since_us.is_none()
    }

    fn index(&mut self, wanted: &Bits, block: u32) {
        let w = block as usize / 64;
        self.offers
            .assign(block / 64, self.has.word(w) & wanted.word(w) != 0);
    }

    /// Whether the peer may get another request. Its window is one block until one of its blocks is verified.
    fn has_capacity(&self, now_us: u64) -> bool {
        let window = if self.trusted { self.pace.window() } else { 1 };
        self.stalled_since_us.is_none()
            && now_us >= self.busy_until_us
            && self.asked.len() as u32 + self.verifying < window
    }
}

/// The number of non-stalled peers that have a block. The counts are packed together, because an announcement updates
/// all of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(align(8))]
struct Holders {
    all: u16,
    /// Holders that are not seeds.
    relays: u16,
    /// Relays in this node's rack.
    near: u16,
    /// Relays in this node's zone.
    in_zone: u16,
}

impl Holders {
    fn count(&mut self, holder: Self, up: bool) {
        let add = |n: &mut u16, change: u16| match up {
            true => *n += change,
            false => *n -= change,
        };
        add(&mut self.all, holder.all);
        add(&mut self.relays, holder.relays);
        add(&mut self.near, holder.near);
        add(&mut self.in_zone, holder.in_zone);
    }
}

/// The state of one fetch.
#[derive(Debug)]
pub struct Chooser {
    node: u64,
    block_size: u64,
    window_bytes: u64,
    have: Bits,
    /// Blocks that have been delivered and are being verified.
    verifying: Bits,
    /// The sender of each block being verified.
    verifying_of: SmallMap<PeerIndex>,
    /// Blocks that are not held, being verified or requested.
    wanted: Bits,
    peers: SmallMap<Peer>,
    /// The holder counts, indexed by block. They are maintained only for blocks that this node lacks, because only
    /// those can be requested.
    holders: Vec<Holders>,
    /// The blocks held by any relay, by a relay in this rack, and by a relay in this zone. These bitmaps repeat
    /// `holders` so that a search can rule out 64 blocks at a time.
    relayed: Bits,
    in_rack: Bits,
    in_zone: Bits,
    /// The peers at which each block is outstanding, excluding canceled requests.
    asked: SmallMap<Vec<PeerIndex>>,
    /// Number of peers that are not seeds.
    receivers: usize,
    /// The first copies (blocks that only a seed has) that rendezvous hashing assigns to this node, among all receivers
    /// that it knows.
    shares: Shares,
    /// Blocks that a seed announced less than [`choice::SHARE_US`] ago; `fresh_since` has the times, oldest first.
    fresh: Bits,
    fresh_since: VecDeque<(u64, u32)>,
    /// This node's share of the blocks that the gateways import into the rack.
    imports: Shares,
    /// This node's share of the blocks that the gateways import into the zone.
    zone_imports: Shares,
    /// The hash of the seed's zone, if this node is in another zone and is connected to target nodes in that one.
    exporting_zone: Option<u64>,
    /// No block is requested from another zone before this time. See [`Self::defer_imports`].
    imports_from_us: u64,
    intake: Intake,
    /// The number of searches for a block so far. It varies where each search starts.
    choices: u64,
    /// The number of positions in the model at which first copies are requested. See [`Self::with_stripes`].
    stripes: u64,
    urgent: Bits,
    starved_since_us: Option<u64>,
    /// When the last block arrived from any peer.
    delivered_us: u64,
    duplicates: u32,
}

impl Chooser {
    /// Creates a chooser for a model of `blocks` blocks of `block_size` bytes. `node` is this node's [`hash_id`].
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
            in_zone: Bits::new(blocks),
            receivers: 0,
            shares: Shares::new(node, blocks),
            fresh: Bits::new(blocks),
            fresh_since: VecDeque::new(),
            imports: Shares::new(node, blocks),
            zone_imports: Shares::new(node, blocks),
            exporting_zone: None,
            imports_from_us: 0,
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
    pub(crate) fn with_window_bytes(self, window_bytes: u64) -> Self {
        Self { window_bytes, ..self }
    }

    /// Spreads the requests for first copies over this many positions in the model, because buffered writes to one file
    /// do not run in parallel.
    pub(super) fn with_stripes(mut self, stripes: usize) -> Self {
        self.stripes = stripes.max(1) as u64;
        self
    }

    /// Requests these blocks before other blocks that are equally available.
    pub(super) fn with_urgent(mut self, blocks: impl Iterator<Item = u32>) -> Self {
        blocks.for_each(|block| self.urgent.assign(block, true));
        self
    }

    /// Records whether the peer is costly, which means that it sends whole blocks where other peers may send deltas.
    pub(super) fn set_costly(&mut self, peer: PeerIndex, is_costly: bool) {
        if let Some(p) = self.peers.get_mut(&peer) {
            p.is_costly = is_costly;
        }
    }

    /// Caps the latency from which the peer's window is computed, while other fetches share the connection. See
    /// `Pace::shared_latency_us`.
    pub(super) fn set_shared_latency(&mut self, peer: PeerIndex, latency: Option<std::time::Duration>) {
        if let Some(p) = self.peers.get_mut(&peer) {
            p.pace.shared_latency_us = latency.map(|latency| latency.as_micros() as f64);
        }
    }

    /// Keeps the peer's window large enough for this many parallel connections.
    pub(crate) fn set_connections(&mut self, peer: PeerIndex, connections: usize) {
        let is_ending =
            self.missing() as usize <= ENDING_BLOCKS_PER_CONNECTION * connections * self.peers.len();
        if let Some(p) = self.peers.get_mut(&peer) {
            p.pace.connections = connections as u32;
            p.pace.is_ending = is_ending;
        }
    }

    /// The blocks that this node holds.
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

    /// Requests to `peer` that have no response yet, including canceled ones.
    pub fn outstanding(&self, peer: PeerIndex) -> usize {
        self.peers.get(&peer).map_or(0, |p| p.asked.len())
    }

    /// Whether to retry even a peer that sent only corrupt blocks. That is the case if no peer is connected, or none
    /// has delivered for [`DRY_US`]. The network may have corrupted the blocks, and that peer may be the only one with
    /// the remaining ones.
    pub fn needs_anyone(&self, now_us: u64) -> bool {
        self.peers.is_empty() || now_us >= self.delivered_us + DRY_US
    }

    /// Adds a connected peer. It has no blocks until it announces them.
    pub fn add_peer(&mut self, peer: PeerIndex, traits: PeerTraits) {
        let fresh = Peer {
            traits,
            other_zone: None,
            growth: Growth::default(),
            has: Bits::new(self.have.len()),
            offers: Bits::new(self.have.words() as u32),
            asked: SmallMap::new(),
            deferred: HashMap::new(),
            busy_until_us: 0,
            pace: Pace::new(self.block_size, self.window_max()),
            last_delivery_us: 0,
            arrivals: Arrivals::default(),
            stalled_since_us: None,
            verifying: 0,
            trusted: false,
            is_costly: false,
        };
        assert!(
            self.peers.insert(peer, fresh).is_none(),
            "peer {peer} is there already"
        );
        self.peers_changed();
    }

    /// Changes whether a peer is a seed. Its blocks and outstanding requests are kept.
    pub(crate) fn set_seed(&mut self, peer: PeerIndex, seed: bool) {
        if self.peers.get(&peer).is_some_and(|p| p.traits.seed != seed) {
            self.change_peer(peer, |p| p.traits.seed = seed);
        }
    }

    /// Records where a peer is. `zone` identifies its zone.
    pub fn set_distance(&mut self, peer: PeerIndex, distance: Distance, zone: u64) {
        self.change_peer(peer, |p| {
            p.traits.near = distance == Distance::Rack;
            p.other_zone = (distance == Distance::Elsewhere).then_some(zone);
        });
    }

    /// Requests nothing from other zones before `until_us`, because a peer in this zone has yet to announce its blocks.
    pub(super) fn defer_imports(&mut self, until_us: u64) {
        self.imports_from_us = until_us;
    }

    /// Resets the rate measurements and the starvation timer. Call it when this node holds back its requests, because
    /// the low rate then says nothing about its peers.
    pub(super) fn yielded(&mut self) {
        (self.intake, self.starved_since_us) = Default::default();
    }

    fn change_peer(&mut self, peer: PeerIndex, change: impl FnOnce(&mut Peer)) {
        let Some(p) = self.peers.get(&peer) else { return };
        let counts = p.stalled_since_us.is_none();
        if counts {
            self.count(peer, false);
        }
        change(self.peers.get_mut(&peer).expect("just seen"));
        if counts {
            self.count(peer, true);
        }
        self.peers_changed();
    }

    fn peers_changed(&mut self) {
        self.receivers = self.peers.values().filter(|p| !p.traits.seed).count();
        let mut seed_zones = self
            .peers
            .values()
            .filter(|p| p.traits.seed)
            .filter_map(|p| p.other_zone);
        self.exporting_zone = seed_zones.find(|zone| {
            self.peers
                .values()
                .any(|p| p.other_zone == Some(*zone) && p.is_active_relay())
        });
        for shares in [&mut self.shares, &mut self.imports, &mut self.zone_imports] {
            shares.stale();
        }
    }

    /// Removes a peer. Blocks requested from it become wanted again.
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
        self.peers_changed();
    }

    /// Records that a peer has a block. Returns `true` if that is new and the block is wanted, in which case there may
    /// be a new request to make.
    pub fn announce(&mut self, peer: PeerIndex, block: u32, now_us: u64) -> bool {
        let Some(p) = self.peers.get_mut(&peer) else {
            return false;
        };
        let (news, is_seed, counts) = (p.has.set(block), p.traits.seed, p.stalled_since_us.is_none());
        let holder = p.as_holder();
        p.index(&self.wanted, block);
        if news && counts {
            self.count_one(holder, block, true);
        }
        if news && is_seed && self.fresh.set(block) {
            self.fresh_since.push_back((now_us, block));
        }
        news && self.wanted.get(block)
    }

    /// Records that a peer can no longer supply a block. Returns `true` if a request for it is outstanding there, which
    /// the caller must cancel.
    pub(crate) fn retract(&mut self, peer: PeerIndex, block: u32) -> bool {
        let Some(p) = self.peers.get_mut(&peer) else {
            return false;
        };
        let (holder, stalled) = (p.as_holder(), p.stalled_since_us.is_some());
        let standing = p.asked.get_mut(&block).filter(|a| !a.canceled);
        let released = standing.map(|a| a.canceled = true).is_some();
        let had = p.has.clear(block);
        p.index(&self.wanted, block);
        if had && !stalled {
            self.count_one(holder, block, false);
        }
        if released {
            self.release(peer, block);
        }
        released
    }

    /// Retracts every block that a peer announced.
    pub(crate) fn retract_all(&mut self, peer: PeerIndex) {
        let Some(p) = self.peers.get(&peer) else { return };
        let blocks: Vec<u32> = p.has.iter().collect();
        for block in blocks {
            // Nothing to cancel: the peer declines requests for blocks that it lacks.
            self.retract(peer, block);
        }
    }

    /// Records that a delivered block is queued for writing. The peer's window covers only the network, so the block
    /// stops counting against it if the block is intact, or is not hashed yet and comes from a trusted peer.
    /// `is_intact` is `None` if the block has not been hashed yet.
    pub(super) fn queued(&mut self, block: u32, is_intact: Option<bool>) {
        let peer = self
            .verifying_of
            .get(&block)
            .and_then(|peer| self.peers.get(peer));
        if is_intact.unwrap_or(peer.is_some_and(|peer| peer.trusted)) {
            self.verified(block, true);
        }
    }

    /// Marks a block as held, after it was verified or found on disk.
    pub fn obtained(&mut self, block: u32) {
        self.verified(block, true);
        self.have.set(block);
        self.verifying.clear(block);
        self.set_wanted(block, false);
    }

    /// Records that a block on the local disk is being verified. It is not requested unless it is reported as
    /// [`Self::failed`].
    pub(super) fn verifying_locally(&mut self, block: u32) {
        self.verifying.set(block);
        self.set_wanted(block, false);
    }

    /// Records that a delivered block was corrupt or could not be stored.
    pub fn failed(&mut self, block: u32) {
        self.verified(block, false);
        self.verifying.clear(block);
        self.want_if_idle(block);
    }

    /// Records that a held block was lost.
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
        self.in_zone.assign(block, holders.in_zone > 0);
    }

    fn want_if_idle(&mut self, block: u32) {
        if !self.have.get(block) && !self.verifying.get(block) && !self.asked.contains_key(&block) {
            self.set_wanted(block, true);
        }
    }

    /// Forgets the request for `block` at `peer`. The block is wanted again unless it is held or on its way.
    fn release(&mut self, peer: PeerIndex, block: u32) {
        if let Some(list) = self.asked.get_mut(&block) {
            list.retain(|p| *p != peer);
            if list.is_empty() {
                self.asked.remove(&block);
            }
        }
        self.want_if_idle(block);
    }

    fn count_one(&mut self, holder: Holders, block: u32, up: bool) {
        if !self.have.get(block) {
            self.holders[block as usize].count(holder, up);
            self.index_holders(block);
        }
    }

    fn count(&mut self, peer: PeerIndex, up: bool) {
        let p = &self.peers[&peer];
        let (has, holder) = (p.has.clone(), p.as_holder());
        has.iter().for_each(|block| self.count_one(holder, block, up));
    }

    /// Recomputes a block's holder counts, which are not maintained while it is held.
    fn recount(&mut self, block: u32) {
        let mut holders = Holders::default();
        let live = self.peers.values().filter(|p| p.stalled_since_us.is_none());
        live.filter(|p| p.has.get(block))
            .for_each(|p| holders.count(p.as_holder(), true));
        self.holders[block as usize] = holders;
        self.index_holders(block);
    }

    fn window_max(&self) -> u32 {
        (self.window_bytes / self.block_size).clamp(WINDOW_MIN.into(), WINDOW_MAX_REQUESTS) as u32
    }

    /// Records that a requested block arrived from `peer`.
    pub fn delivered(&mut self, peer: PeerIndex, block: u32, bytes: u64, now_us: u64) -> Delivery {
        let (helps, was_measured) = self.peers.get(&peer).map_or((false, false), |p| {
            (
                p.asked.get(&block).is_some_and(|a| a.helps),
                p.pace.rate().is_some(),
            )
        });
        self.complete_request(peer, block, Some(bytes), now_us);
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

    /// Records that `peer` declined a request.
    pub fn declined(&mut self, peer: PeerIndex, block: u32, why: Decline, now_us: u64) {
        self.complete_request(peer, block, None, now_us);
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

    fn complete_request(&mut self, peer: PeerIndex, block: u32, bytes: Option<u64>, now_us: u64) {
        let Some(p) = self.peers.get_mut(&peer) else {
            return;
        };
        let Some(asked) = p.asked.remove(&block) else {
            return;
        };
        p.last_delivery_us = now_us;
        if let Some(bytes) = bytes {
            let sample = Sample {
                bytes,
                asked_at_us: asked.at_us,
                depth: asked.depth,
                outstanding: p.asked.len(),
            };
            p.pace.record(sample, now_us);
        }
        let woke = p.stalled_since_us.take().is_some();
        if woke {
            self.count(peer, true);
            self.peers_changed();
        }
        if !asked.canceled {
            self.release(peer, block);
        }
    }

    /// Duplicate requests so far.
    #[cfg(test)]
    pub(crate) fn duplicates(&self) -> u32 {
        self.duplicates
    }
}

#[cfg(test)]
mod tests;
