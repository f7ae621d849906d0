//! The graph of peers along which one model version spreads. This module does no I/O. The leader tells each node its
//! neighbors, and the swarm's simulator runs on the same graph.
//!
//! Up to [`EVERYBODY`] members form a full mesh. A larger graph has three levels:
//! - **A rack's** members are placed on [`NEAR_RINGS`] rings, each ordered by another hash of their ids. Members that are
//!   adjacent on any ring are neighbors. The union of a few random rings is an expander (Law and Siu, *Distributed
//!   construction of random expander networks*, INFOCOM 2003), so it has short paths and no small cut.
//! - **A zone's** racks are joined by rings of their gateways, and **the zones** by rings of theirs.
//!
//! The **gateways** of a rack or zone are its [`GATEWAYS`] receivers with the lowest hashes. They are neighbors of each
//! other, so that they can divide the fetching of blocks from outside, and of the group's seeds. A seed is itself a
//! gateway only if its group has at most [`SEED_ALONE`] receivers. Otherwise the first copy of a block could leave the
//! group, only to be fetched back.
//!
//! # Guaranteed
//! - The graph is symmetric and connected, and a member has at most [`MAX_NEIGHBOURS`] neighbors.
//! - A member that joins or leaves changes only its neighbors' lists and, if it is or displaces a gateway, those of gateways.
//! - The graph depends on the members alone, not on the order in which they joined.
//!
//! # Not guaranteed
//! - That the graph stays connected until it is repaired. A rack or zone is cut off if all its gateways fail.

use crate::labels::Location;
use std::collections::{BTreeMap, BTreeSet};

/// The size of the largest full mesh, whose connections grow quadratically. Rings would be worse for so few members,
/// because some would have far fewer neighbors than others, and so a smaller share of the uplinks.
pub const EVERYBODY: usize = 64;
/// The number of rings within a rack, which gives up to 24 neighbors. In the simulator, more than 16 neighbors gain no
/// speed. The others are spares for failed ones.
pub(crate) const NEAR_RINGS: usize = 12;
/// The number of rings that join the racks of a zone.
pub(crate) const FAR_RINGS: usize = 6;
/// The number of rings that join the zones.
const ZONE_RINGS: usize = 5;
/// The number of gateways of each rack and zone. One link's rate is enough for the blocks that come from outside, so
/// this leaves a margin for slow gateways.
pub const GATEWAYS: usize = 8;
/// The seeds of a rack or zone are gateways only if it has at most this many receivers.
pub(crate) const SEED_ALONE: usize = 3;
/// The maximum number of neighbors of a member.
pub const MAX_NEIGHBOURS: usize = 2 * (NEAR_RINGS + FAR_RINGS + ZONE_RINGS) + 2 * (GATEWAYS - 1 + SEEDS);
/// The maximum number of seeds per rack or zone that its gateways connect to. There are two while one replaces another.
pub const SEEDS: usize = 2;

/// Hashes a node id with FNV-1a followed by [`mix`]. The result must be the same in every release and on every
/// platform, because all processes must agree on it.
pub fn hash_id(node_id: &str) -> u64 {
    mix(node_id.bytes().fold(0xcbf2_9ce4_8422_2325, |h, b| {
        (h ^ u64::from(b)).wrapping_mul(0x0100_0000_01b3)
    }))
}

/// The finalizer of SplitMix64.
pub fn mix(mut x: u64) -> u64 {
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Member {
    hash: u64,
    location: Location,
    seed: bool,
}

/// A few rings with the same members, each in its own order.
#[derive(Clone, Debug)]
struct Rings<K> {
    /// A hash salt, which gives each level of the graph different ring orders.
    salt: u64,
    rings: Vec<BTreeSet<(u64, K)>>,
}

impl<K: Ord + Clone> Rings<K> {
    fn new(count: usize, salt: u64) -> Self {
        Self {
            salt,
            rings: vec![BTreeSet::new(); count],
        }
    }

    fn place(&self, ring: usize, hash: u64) -> u64 {
        mix(hash ^ mix(self.salt + ring as u64))
    }

    fn insert(&mut self, key: &K, hash: u64) {
        for ring in 0..self.rings.len() {
            let place = self.place(ring, hash);
            self.rings[ring].insert((place, key.clone()));
        }
    }

    fn remove(&mut self, key: &K, hash: u64) {
        for ring in 0..self.rings.len() {
            let place = self.place(ring, hash);
            self.rings[ring].remove(&(place, key.clone()));
        }
    }

    /// Adds the predecessor and the successor of `key` on each ring to `into`.
    fn neighbours(&self, key: &K, hash: u64, into: &mut BTreeSet<K>) {
        for (ring, members) in self.rings.iter().enumerate() {
            let at = (self.place(ring, hash), key.clone());
            let after = members.range((std::ops::Bound::Excluded(&at), std::ops::Bound::Unbounded));
            let after = after.chain(members).next();
            let before = members.range(..&at).next_back();
            let before = before.or_else(|| members.last());
            into.extend(after.into_iter().chain(before).map(|(_, k)| k.clone()));
        }
    }
}

/// A rack or a zone.
#[derive(Clone, Debug)]
struct Group<K> {
    /// The rings of a rack's members, or of the gateways of a zone's racks.
    rings: Rings<K>,
    /// The members that are not seeds. Both sets are sorted by hash.
    receivers: BTreeSet<(u64, K)>,
    seeds: BTreeSet<(u64, K)>,
}

impl<K: Ord + Clone> Group<K> {
    fn new(rings: Rings<K>) -> Self {
        Self {
            rings,
            receivers: BTreeSet::new(),
            seeds: BTreeSet::new(),
        }
    }

    fn len(&self) -> usize {
        self.receivers.len() + self.seeds.len()
    }

    fn gateways(&self) -> BTreeSet<(u64, K)> {
        let seeds = self
            .seeds
            .iter()
            .take(SEEDS)
            .filter(|_| self.receivers.len() <= SEED_ALONE);
        self.receivers
            .iter()
            .take(GATEWAYS)
            .chain(seeds)
            .cloned()
            .collect()
    }

    /// Adds or removes a member, and keeps the group's gateways on the `outer` rings.
    fn update(&mut self, key: &K, member: &Member, is_present: bool, outer: &mut Rings<K>) {
        let (before, entry) = (self.gateways(), (member.hash, key.clone()));
        let set = if member.seed {
            &mut self.seeds
        } else {
            &mut self.receivers
        };
        match is_present {
            true => set.insert(entry),
            false => set.remove(&entry),
        };
        let after = self.gateways();
        before
            .difference(&after)
            .for_each(|(hash, key)| outer.remove(key, *hash));
        after
            .difference(&before)
            .for_each(|(hash, key)| outer.insert(key, *hash));
    }

    /// Adds the neighbors that a member has as a gateway or seed of this group.
    fn neighbours(&self, key: &K, hash: u64, outer: &Rings<K>, into: &mut BTreeSet<K>) {
        let (gateways, entry) = (self.gateways(), (hash, key.clone()));
        let seeds = || self.seeds.iter().take(SEEDS);
        if gateways.contains(&entry) {
            into.extend(seeds().map(|(_, key)| key.clone()));
            outer.neighbours(key, hash, into);
        }
        if gateways.contains(&entry) || seeds().any(|seed| *seed == entry) {
            into.extend(gateways.into_iter().map(|(_, key)| key));
        }
    }
}

/// The peer graph of one model version. The module documentation describes its structure.
#[derive(Clone, Debug)]
pub struct Mesh<K> {
    members: BTreeMap<K, Member>,
    racks: BTreeMap<Location, Group<K>>,
    zones: BTreeMap<String, Group<K>>,
    zone_gateways: Rings<K>,
}

impl<K: Ord + Clone> Default for Mesh<K> {
    fn default() -> Self {
        Self {
            members: BTreeMap::new(),
            racks: BTreeMap::new(),
            zones: BTreeMap::new(),
            zone_gateways: Rings::new(ZONE_RINGS, 0x7a6f_6e65),
        }
    }
}

impl<K: Ord + Clone> Mesh<K> {
    /// An empty graph.
    pub fn new() -> Self {
        Self::default()
    }

    /// How many members there are.
    pub fn len(&self) -> usize {
        self.members.len()
    }

    /// Whether the graph has no members.
    pub fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Whether `key` is a member.
    pub fn contains(&self, key: &K) -> bool {
        self.members.contains_key(key)
    }

    /// [`Self::place`] for a member without a zone.
    pub fn insert(&mut self, key: K, hash: u64, rack: &str, seed: bool) {
        self.place(key, hash, Location::new("", rack), seed);
    }

    /// Adds or changes a member. `hash` is its [`hash_id`]. A `seed` is a member from which the copies start.
    pub fn place(&mut self, key: K, hash: u64, location: Location, seed: bool) {
        let member = Member { hash, location, seed };
        if self.members.get(&key) != Some(&member) {
            self.remove(&key);
            self.update(&key, &member, true);
            self.members.insert(key, member);
        }
    }

    /// Removes a member.
    pub fn remove(&mut self, key: &K) {
        if let Some(member) = self.members.remove(key) {
            self.update(key, &member, false);
        }
    }

    fn update(&mut self, key: &K, member: &Member, is_present: bool) {
        let location = &member.location;
        let rack = self
            .racks
            .entry(location.clone())
            .or_insert_with(|| Group::new(Rings::new(NEAR_RINGS, 0x6e65_6172)));
        let zone = self
            .zones
            .entry(location.zone.clone())
            .or_insert_with(|| Group::new(Rings::new(FAR_RINGS, 0x0066_6172)));
        match is_present {
            true => rack.rings.insert(key, member.hash),
            false => rack.rings.remove(key, member.hash),
        }
        rack.update(key, member, is_present, &mut zone.rings);
        zone.update(key, member, is_present, &mut self.zone_gateways);
        if rack.len() == 0 {
            self.racks.remove(location);
        }
        if zone.len() == 0 {
            self.zones.remove(&location.zone);
        }
    }

    /// The member's neighbors, in ascending order. Empty for a key that is no member.
    pub fn neighbours(&self, key: &K) -> Vec<K> {
        let Some(member) = self.members.get(key) else {
            return Vec::new();
        };
        if self.members.len() <= EVERYBODY {
            return self.members.keys().filter(|k| *k != key).cloned().collect();
        }
        let mut all = BTreeSet::new();
        let (rack, zone) = (&self.racks[&member.location], &self.zones[&member.location.zone]);
        rack.rings.neighbours(key, member.hash, &mut all);
        if rack.len() < zone.len() {
            rack.neighbours(key, member.hash, &zone.rings, &mut all);
        }
        if self.zones.len() > 1 {
            zone.neighbours(key, member.hash, &self.zone_gateways, &mut all);
        }
        all.remove(key);
        all.into_iter().collect()
    }
}

#[cfg(test)]
mod tests;
