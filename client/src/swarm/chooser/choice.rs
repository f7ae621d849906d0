//! The rules by which the next request is chosen.

use super::{Asked, Chooser, Peer, PeerIndex, Pick, pace::WINDOW_MIN, shares::weight};
use crate::swarm::bits::ones;
use mooncake_proto::mesh::GATEWAYS;

/// How long a newly announced block is reserved for the receiver that it is assigned to. With a slow source, the node
/// that gets the seed's announcements first would otherwise fetch every first copy.
pub(super) const SHARE_US: u64 = 100_000;
/// How long a node must be nearly idle before it may ask any holder in its own zone (`STARVED_US`), or in any zone
/// (`ZONE_STARVED_US`).
pub(super) const STARVED_US: u64 = 250_000;
pub(super) const ZONE_STARVED_US: u64 = 2_000_000;
/// A rate in bytes per microsecond. If the node's own zone supplies less and another zone is far faster, the node
/// counts as starved.
const TRICKLE: f64 = 0.5;
/// One peer or zone counts as far faster than another if its rate exceeds this multiple of the other's.
const FAR_FASTER: f64 = 4.0;
/// A request is late once its age exceeds both this time and `ENDGAME_TIMES_USUAL` times the peers' usual latency.
pub(super) const ENDGAME_AGE_US: u64 = 300_000;
const ENDGAME_TIMES_USUAL: f64 = 3.0;
/// The endgame, in which late blocks are also requested from a second peer, needs at most this many blocks to be
/// missing.
const ENDGAME_BLOCKS: u32 = 64;
/// The number of duplicate requests that a fetch may make, however small the model is.
pub(super) const ENDGAME_MIN: u32 = 4;
/// A node is far behind a relay if the relay leads by `1 / BEHIND_PART` of the model's blocks, and by at least
/// `BEHIND_LEAST` blocks.
const BEHIND_PART: u32 = 16;
pub(super) const BEHIND_LEAST: u32 = 64;
/// The minimum number of blocks per receiver that a model needs before a seed in another zone is probed. Measuring a
/// seed's rate makes it send about four extra blocks per receiver, which is negligible from this size on.
const BLOCKS_PER_PROBE: usize = 128;
/// The number of candidate blocks that one search compares. The rarest of them is very likely among the rarest 1% of
/// all candidates.
const SAMPLE: u32 = 512;
/// The number of bitmap words searched for the next block in file order, before the search falls back to sampling.
const IN_ORDER_WORDS: usize = 64;

/// The rank of a candidate block at one peer, where the lowest is best: whether it is outside this node's share, its
/// number of holders, and a per-node tie-breaker.
type Score = (bool, u16, u64);

/// Which of the selection rules are relaxed in a search for the next block.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Strict,
    /// A seed that has no first copies for this node is asked for other blocks, in order to measure its rate.
    Probing,
    /// The relays are too slow. So seeds without first copies for this node, and relays in other racks that are well
    /// ahead, are asked regardless of racks and shares.
    Relieved,
    Starved,
}

impl Chooser {
    /// Chooses the next request, if there is one to make, and records it as sent.
    pub fn next(&mut self, now_us: u64) -> Option<Pick> {
        if self.missing() == 0 {
            return None;
        }
        let mut helps = false;
        let pick = if self.wanted.ones() == 0 {
            self.endgame(now_us)
        } else if let Some(pick) = self.choose(now_us, Mode::Strict) {
            self.starved_since_us = None;
            Some(pick)
        } else if let Some(pick) = self.relieved(now_us) {
            helps = true;
            Some(pick)
        } else {
            self.starved(now_us)
        };
        if let Some(pick) = pick {
            let p = self.peers.get_mut(&pick.peer).expect("chosen among the peers");
            if p.asked.is_empty() {
                p.pace.resume(now_us);
            }
            let depth = p.asked.len();
            p.asked.insert(
                pick.block,
                Asked {
                    at_us: now_us,
                    depth,
                    canceled: false,
                    helps,
                },
            );
            match self.asked.get_mut(&pick.block) {
                Some(list) => list.push(pick.peer),
                None => drop(self.asked.insert(pick.block, vec![pick.peer])),
            }
            self.set_wanted(pick.block, false);
        }
        pick
    }

    /// Picks a request to an idle seed or to another rack if the relays deliver less than this node can receive, or a
    /// request that measures a seed's rate.
    fn relieved(&mut self, now_us: u64) -> Option<Pick> {
        // This node may be able to receive more than its relays have ever delivered. Measuring a seed's rate reveals
        // that.
        let untried = |p: &Peer| p.traits.seed && p.pace.rate().is_none();
        if self.intake.needs_relief() {
            self.choose(now_us, Mode::Relieved)
        } else if self.intake.relays_suffice() && self.peers.values().any(untried) {
            self.choose(now_us, Mode::Probing)
        } else {
            None
        }
    }

    /// The fallback when the other rules allow no request: picks any holder once this node has been starved for long
    /// enough.
    fn starved(&mut self, now_us: u64) -> Option<Pick> {
        if self.is_zone_trickling() {
            return self.choose(now_us, Mode::Starved);
        }
        if self.asked.len() >= WINDOW_MIN as usize {
            return None;
        }
        // Waiting for blocks that no peer has is not starvation.
        let Some(pick) = self.choose(now_us, Mode::Starved) else {
            self.starved_since_us = None;
            return None;
        };
        let since = *self.starved_since_us.get_or_insert(now_us);
        let patience_us = match self.peers[&pick.peer].other_zone {
            Some(_) => ZONE_STARVED_US.max(self.late_after_us()),
            None => STARVED_US,
        };
        (now_us >= since + patience_us).then_some(pick)
    }

    /// Whether this zone supplies less than [`TRICKLE`] while a peer in another zone is far faster. Until the rate of
    /// such a peer is known, this allows one request at a time to measure it.
    fn is_zone_trickling(&self) -> bool {
        let peers = |is_elsewhere| {
            self.peers
                .values()
                .filter(move |p| p.other_zone.is_some() == is_elsewhere && p.offers.ones() > 0)
        };
        let Some(own) = peers(false)
            .map(|p| p.pace.rate())
            .sum::<Option<f64>>()
            .filter(|rate| *rate > 0.0 && *rate < TRICKLE)
        else {
            return false;
        };
        match peers(true).filter_map(|p| p.pace.rate()).reduce(f64::max) {
            Some(rate) => rate > FAR_FASTER * own,
            None => peers(true).map(|p| p.asked.len()).max() == Some(0),
        }
    }

    fn choose(&mut self, now_us: u64, mode: Mode) -> Option<Pick> {
        self.refresh_shares();
        self.choices += 1;
        while let Some((since_us, block)) = self.fresh_since.front().copied()
            && now_us >= since_us + SHARE_US
        {
            self.fresh_since.pop_front();
            self.fresh.clear(block);
        }
        let exporter = self.exporting_zone;
        let leaves_seeds = mode == Mode::Strict && self.is_behind();

        let is_open = |p: &Peer| match mode {
            Mode::Starved => true,
            _ if p.other_zone.is_some() && now_us < self.imports_from_us => false,
            Mode::Strict => {
                !(p.traits.seed && (leaves_seeds || (exporter.is_some() && p.other_zone == exporter)))
            }
            _ if p.traits.seed && exporter.is_some() && p.other_zone == exporter && !self.may_be_idle(p) => {
                false
            }
            Mode::Probing => p.traits.seed,
            // Only peers that are well ahead are asked. While all nodes wait for a slow source there are none, so no
            // block crosses between racks twice.
            Mode::Relieved => (p.traits.seed && p.traits.near) || (!p.traits.near && self.is_well_ahead(p)),
        };
        // Try the peers in order of preference without sorting them, because the best one usually has a suitable block.
        let mut tried = None;
        loop {
            let open = self
                .peers
                .iter()
                .filter(|(_, p)| p.offers.ones() > 0 && p.has_capacity(now_us) && is_open(p));
            let ranked = open.map(|(i, p)| (self.preference(*i, p, mode), *i));
            let next = ranked.filter(|r| tried.is_none_or(|t| *r > t)).min()?;
            if let Some(pick) = self.best_of(next.1, now_us, mode) {
                return Some(pick);
            }
            tried = Some(next);
        }
    }

    /// Whether a seed in another zone may have spare capacity. If it has none, every block that it sends to this node
    /// delays its own zone.
    fn may_be_idle(&self, seed: &Peer) -> bool {
        match seed.pace.rate() {
            Some(rate) => rate > self.intake.relayed_rate(),
            None => self.have.len() as usize >= BLOCKS_PER_PROBE * self.receivers,
        }
    }

    fn is_well_ahead(&self, p: &Peer) -> bool {
        p.has.ones() >= (self.have.ones() + BEHIND_LEAST).min(self.have.len())
    }

    /// Whether a relay is far ahead of this node, and the relays saturate this node's link. A first copy would then
    /// queue behind their blocks, and all other nodes would wait for it.
    fn is_behind(&self) -> bool {
        if !self.intake.relays_suffice() {
            return false;
        }
        let relays = self.peers.values().filter(|p| !p.traits.seed);
        let most = relays.map(|p| p.has.ones()).max().unwrap_or(0);
        let far = (self.have.len() / BEHIND_PART).max(BEHIND_LEAST);
        most >= self.have.ones() + far
    }

    /// The sort key for the order in which peers are asked, lowest first.
    fn preference(&self, peer: PeerIndex, p: &Peer, mode: Mode) -> (u8, u32, u64) {
        let (is_seed, is_far, is_elsewhere) = (
            u8::from(p.traits.seed),
            u8::from(!p.traits.near),
            u8::from(p.other_zone.is_some()),
        );
        // Seeds and distant peers come first, because other nodes wait for the blocks that this node imports. A starved
        // node instead tries the nearest relays first.
        let class = match mode {
            Mode::Starved => 3 * is_elsewhere + is_far.max(2 * is_seed),
            _ if p.traits.seed => 0,
            _ => 3 - is_far - is_elsewhere,
        };
        let load = p.asked.len() as u32 * 1024 / p.pace.window();
        (class, load, weight(self.node, peer))
    }

    fn refresh_shares(&mut self) {
        let (peers, node) = (&self.peers, self.node);
        let hashes = |select: &dyn Fn(&Peer) -> bool| {
            Vec::from_iter(
                peers
                    .values()
                    .filter(|p| select(p))
                    .map(|p| p.traits.hash)
                    .chain([node]),
            )
        };
        self.shares.refresh(|| match self.exporting_zone {
            Some(zone) => hashes(&|p| p.is_active_relay() && p.other_zone != Some(zone)),
            None if peers.values().any(|p| p.traits.seed && p.other_zone.is_none()) => {
                hashes(&|p| !p.traits.seed && p.other_zone.is_none())
            }
            None => hashes(&|p| !p.traits.seed),
        });
        // Select the gateways as `mooncake_proto::mesh` does. Only gateways are sure to have distant peers, so other
        // relays take over the imports only if no gateway is active.
        let gateways = |is_member: fn(&Peer) -> bool| {
            let mut gateways = hashes(&|p| !p.traits.seed && is_member(p));
            gateways.sort_unstable();
            gateways.truncate(GATEWAYS);
            let active = hashes(&|p| p.is_active_relay() && is_member(p));
            gateways.retain(|hash| active.contains(hash));
            if gateways.is_empty() { active } else { gateways }
        };
        self.imports.refresh(|| gateways(|p| p.traits.near));
        self.zone_imports.refresh(|| gateways(|p| p.other_zone.is_none()));
    }

    /// Returns the next block, in file order within a random stripe, that is in this node's share and that only seeds
    /// have. No shuffling is needed, because the shares of different receivers are disjoint. File order lets the seed
    /// read sequentially, and leaves each receiver few files to sync at a time.
    fn next_of_share(&self, seed: &Peer, now_us: u64) -> Option<u32> {
        let stripe = weight(self.node, self.choices as u32) % self.stripes;
        let start = (stripe * self.wanted.words() as u64 / self.stripes) as u32;
        let words = seed.offers.iter_from(start).take(IN_ORDER_WORDS);
        let mut blocks = words.flat_map(|word| {
            let w = word as usize;
            let own = self.wanted.word(w) & seed.has.word(w) & !self.in_zone.word(w) & self.shares.word(w);
            ones(own).map(move |bit| word * 64 + bit)
        });
        blocks.find(|block| {
            !seed.asked.contains_key(block) && seed.deferred.get(block).is_none_or(|until| *until <= now_us)
        })
    }

    fn best_of(&self, peer: PeerIndex, now_us: u64, mode: Mode) -> Option<Pick> {
        let p = &self.peers[&peer];
        let strict = mode == Mode::Strict;
        let is_elsewhere = p.other_zone.is_some();
        // For a peer in this zone, only relays in this zone count as holders. Otherwise a block could leave the seed's
        // zone and be fetched back into it.
        let relayed = if is_elsewhere {
            &self.relayed
        } else {
            &self.in_zone
        };
        let only_here = |block: u32| !relayed.get(block);
        let is_exporter = is_elsewhere && p.other_zone == self.exporting_zone;
        let gives_first_copies = p.traits.seed && !is_exporter;
        let seed_helps = gives_first_copies && matches!(mode, Mode::Probing | Mode::Relieved);
        let imports = if is_elsewhere {
            &self.zone_imports
        } else {
            &self.imports
        };
        let spares_spine = !p.traits.near && mode != Mode::Relieved;
        if seed_helps && p.asked.keys().any(|block| only_here(*block)) {
            return None;
        }
        if strict
            && p.traits.seed
            && p.traits.near
            && (!p.is_costly
                || self
                    .peers
                    .values()
                    .all(|other| other.is_costly || !other.traits.seed))
            && let Some(block) = self.next_of_share(p, now_us)
        {
            return Some(Pick {
                peer,
                block,
                unless_sent: self.receivers > 0,
            });
        }
        let is_cheaper = |other: &&Peer| {
            let sends_deltas = p.is_costly
                && !other.is_costly
                && (is_elsewhere || other.other_zone.is_none())
                && (p.traits.seed || (!other.traits.seed && (other.traits.near || !p.traits.near)));
            let is_local_seed = is_elsewhere && other.traits.seed && other.other_zone.is_none();
            other.stalled_since_us.is_none() && (sends_deltas || is_local_seed)
        };
        let cheaper = match (p.is_costly || is_elsewhere) && mode != Mode::Starved {
            true => Vec::from_iter(self.peers.values().filter(is_cheaper)),
            false => Vec::new(),
        };
        let words = self.wanted.words();
        let start = (weight(self.node, self.choices as u32) % words as u64) as u32;
        let mut looked_at = 0;
        let mut best: Option<(Score, u32)> = None;
        for w in p.offers.iter_from(start).map(|w| w as usize) {
            let mut candidates = self.wanted.word(w) & p.has.word(w);
            cheaper.iter().for_each(|other| candidates &= !other.has.word(w));
            let first_copies = if gives_first_copies { !relayed.word(w) } else { 0 };
            if seed_helps && candidates & first_copies != 0 {
                return None;
            }
            if mode != Mode::Starved {
                if strict && p.traits.seed {
                    candidates &= first_copies;
                }
                if is_elsewhere {
                    candidates &= !self.in_zone.word(w);
                }
                if strict && is_exporter {
                    // If the peer is well ahead, also take blocks assigned to other zones, so that a zone that is slow
                    // to import its share does not hold this one back.
                    candidates &=
                        self.shares.word(w) | if self.is_well_ahead(p) { imports.word(w) } else { 0 };
                } else if spares_spine {
                    candidates &= !self.in_rack.word(w) & (first_copies | imports.word(w));
                }
                if p.traits.seed {
                    candidates &= !self.fresh.word(w) | self.shares.word(w);
                }
            }
            for bit in ones(candidates) {
                let block = w as u32 * 64 + bit;
                let holders = self.holders[block as usize];
                if mode != Mode::Starved && p.deferred.get(&block).is_some_and(|until| *until > now_us) {
                    continue;
                }
                looked_at += 1;
                let not_mine = match gives_first_copies || (strict && is_exporter) {
                    true => !self.shares.owns(block),
                    false => is_elsewhere && !imports.owns(block),
                };
                let copies = if self.urgent.get(block) { 0 } else { holders.all };
                let rough = (not_mine, copies);
                if best.is_some_and(|((not_mine, all, _), _)| rough > (not_mine, all)) {
                    continue;
                }
                let score = (not_mine, copies, weight(self.node, block));
                // Skip a block with a canceled request at this peer: the response must arrive before the block is
                // requested there again.
                if best.is_none_or(|(s, _)| score < s) && !p.asked.contains_key(&block) {
                    best = Some((score, block));
                }
            }
            if looked_at >= SAMPLE {
                break;
            }
        }
        let (_, block) = best?;
        // Only requests to a seed are conditional. A relay must not decline, because the nodes that ask it do not all
        // know each other, and so may be unable to get the block from its other recipient.
        let first_copy = p.traits.seed && only_here(block);
        let unless_sent = strict && first_copy && self.receivers > 0;
        Some(Pick {
            peer,
            block,
            unless_sent,
        })
    }

    /// The age at which a request is late. It is based on the lower median of the peers' latencies, so that one slow
    /// peer does not raise it.
    pub(super) fn late_after_us(&self) -> u64 {
        let peers = self.peers.values();
        let mut usual: Vec<f64> = peers.filter_map(|p| p.pace.usual_latency_us()).collect();
        usual.sort_by(f64::total_cmp);
        let median = usual
            .get(usual.len().saturating_sub(1) / 2)
            .copied()
            .unwrap_or(0.0);
        ENDGAME_AGE_US.max((ENDGAME_TIMES_USUAL * median) as u64)
    }

    /// Picks a duplicate request once every missing block is requested: a late block is also requested from an idle
    /// peer in this zone.
    fn endgame(&mut self, now_us: u64) -> Option<Pick> {
        let allowed = (self.have.len() / 100).max(ENDGAME_MIN);
        if self.missing() > ENDGAME_BLOCKS {
            return None;
        }
        let late_after_us = self.late_after_us();
        let mut late: Vec<_> = self
            .asked
            .iter()
            .filter(|(_, at)| at.len() == 1)
            .filter_map(|(block, at)| Some((self.peers.get(&at[0])?.asked.get(block)?.at_us, *block, at[0])))
            .filter(|(at_us, ..)| now_us >= at_us + ENDGAME_AGE_US)
            .collect();
        late.sort_unstable();
        for (at_us, block, slow) in late {
            let is_late = now_us >= at_us + late_after_us && self.duplicates < allowed;
            // On a saturated link, TCP can starve most connections, which raises the median latency so that no request
            // looks late. So a far faster peer may also take over a request.
            let is_overtaken_by = |p: &Peer| {
                p.arrivals.recent_bytes > FAR_FASTER * self.peers[&slow].arrivals.recent_bytes
                    && p.pace
                        .usual_latency_us()
                        .is_some_and(|usual| (now_us - at_us) as f64 > ENDGAME_TIMES_USUAL * usual)
            };
            let idle = |(i, p): &(&PeerIndex, &Peer)| {
                **i != slow
                    && (is_late || is_overtaken_by(p))
                    && p.other_zone.is_none()
                    && p.asked.is_empty()
                    && p.has_capacity(now_us)
                    && p.has.get(block)
            };
            let peer = self
                .peers
                .iter()
                .filter(idle)
                .min_by_key(|(i, p)| (p.traits.seed, !p.traits.near, **i));
            if let Some((peer, _)) = peer {
                let peer = *peer;
                self.duplicates += 1;
                return Some(Pick {
                    peer,
                    block,
                    unless_sent: false,
                });
            }
        }
        None
    }
}
