//! The rules by which the next request is chosen.

use super::{Asked, Chooser, Peer, PeerIndex, Pick, pace::WINDOW_MIN, shares::weight};
use crate::swarm::bits::ones;
use mooncake_proto::mesh::GATEWAYS;

/// How long the receiver whose share a block is has to ask the seed for it, before others do: a few announcements and
/// requests. While a source is slower than the links, whoever hears first would otherwise get every first copy.
pub(super) const SHARE_US: u64 = 100_000;
/// How long a node does nearly nothing before it may ask a seed for second copies.
pub(super) const STARVED_US: u64 = 250_000;
/// How long a block must have been asked for, at least, before endgame asks a second peer; and so many times what a
/// request usually takes at this node's peers. Where many share a narrow link, a block takes as long as that.
pub(super) const ENDGAME_AGE_US: u64 = 300_000;
const ENDGAME_TIMES_USUAL: f64 = 3.0;
/// Missing blocks at which endgame begins, at most.
const ENDGAME_BLOCKS: u32 = 64;
/// Duplicates that are allowed whatever the number of blocks.
pub(super) const ENDGAME_MIN: u32 = 4;
/// How many blocks a node lacks that a relay has, at least, to be far behind: a part of all of them, and never few.
const BEHIND_PART: u32 = 16;
pub(super) const BEHIND_LEAST: u32 = 64;
/// Candidates looked at for one choice: exact rarest-first for artifacts of the usual 2,000 blocks.
/// Beyond, the rarest of so many is among the rarest hundredth, which is as good.
const SAMPLE: u32 = 512;
/// Bitmap words searched for the next block in file order, before sampling takes over.
const IN_ORDER_WORDS: usize = 64;

/// What makes a block the better choice at a peer, lowest first: own share, rarity, own order.
type Score = (bool, u16, u64);

/// How strictly the rules are taken.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Strict,
    /// Seeds that have no first copies to give are asked for what relays have, to learn their rate; far ones, as always, for
    /// what nobody in this rack has.
    Probing,
    /// Such seeds, and far relays that are well ahead, are asked whatever this rack has and whosever import it is.
    Relieved,
    Starved,
}

impl Chooser {
    /// The next request to send, noted as sent; `None`: nothing to ask for at the moment.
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

    /// All that relays can be asked for they are asked for. If that is less than this node can take in, and a seed has
    /// nothing left that only it has, then the seed may as well send what slow relays would be long about; and
    /// another rack what a slow gateway would.
    fn relieved(&mut self, now_us: u64) -> Option<Pick> {
        // What this node can take in may be more than its relays ever showed: a seed that had no first copies for it is
        // tried, until its rate is known.
        let untried = |p: &Peer| p.traits.seed && p.pace.rate().is_none();
        if self.intake.needs_relief() {
            self.choose(now_us, Mode::Relieved)
        } else if self.intake.relays_suffice() && self.peers.values().any(untried) {
            self.choose(now_us, Mode::Probing)
        } else {
            None
        }
    }

    /// By the rules there is nothing to ask for.
    fn starved(&mut self, now_us: u64) -> Option<Pick> {
        if self.asked.len() >= WINDOW_MIN as usize {
            return None;
        }
        // Who waits for what nobody has is not helped by a second copy.
        let Some(pick) = self.choose(now_us, Mode::Starved) else {
            self.starved_since_us = None;
            return None;
        };
        let since = *self.starved_since_us.get_or_insert(now_us);
        (now_us >= since + STARVED_US).then_some(pick)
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
        let leaves_seeds = mode == Mode::Strict && self.is_behind();
        let well_ahead = (self.have.ones() + BEHIND_LEAST).min(self.have.len());
        let is_open = |p: &Peer| match mode {
            Mode::Strict => !(leaves_seeds && p.traits.seed),
            Mode::Probing => p.traits.seed,
            // Where all wait for a source that has slowed down nobody is ahead, and nothing needs to cross twice.
            Mode::Relieved => {
                (p.traits.seed && p.traits.near) || (!p.traits.near && p.has.ones() >= well_ahead)
            }
            Mode::Starved => true,
        };
        // The best peer mostly has something: the order of the others is not worth a list.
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

    /// Whether first copies are for others to bring in: some relay has far more than this node, and relays give it all that
    /// it can take. What it brought in would wait behind that on its way here, and all the others for it.
    fn is_behind(&self) -> bool {
        // First, for it needs no look at the peers, and this is asked for each choice.
        if !self.intake.relays_suffice() {
            return false;
        }
        let relays = self.peers.values().filter(|p| !p.traits.seed);
        let most = relays.map(|p| p.has.ones()).max().unwrap_or(0);
        let far = (self.have.len() / BEHIND_PART).max(BEHIND_LEAST);
        most >= self.have.ones() + far
    }

    /// Whom to ask before whom, lowest first.
    fn preference(&self, peer: PeerIndex, p: &Peer, mode: Mode) -> (u8, u32, u64) {
        // What this node brings in, from a seed or from another rack, is what others wait for. In need, those come
        // last.
        let class = match (mode, p.traits.seed, p.traits.near) {
            (Mode::Starved, false, true) => 3,
            (Mode::Starved, false, false) => 4,
            (Mode::Starved, true, _) => 5,
            (_, true, _) => 0,
            (_, false, false) => 1,
            (_, false, true) => 2,
        };
        let load = p.asked.len() as u32 * 1024 / p.pace.window();
        (class, load, weight(self.node, peer))
    }

    /// Whose is what, among those that are there now.
    fn refresh_shares(&mut self) {
        let (peers, node) = (&self.peers, self.node);
        let receivers = || peers.values().map(|p| p.traits).filter(|t| !t.seed);
        let and_this_one = |mut hashes: Vec<u64>| {
            hashes.push(node);
            hashes
        };
        self.shares
            .refresh(|| and_this_one(receivers().map(|t| t.hash).collect()));
        self.imports.refresh(|| {
            // The gateways of a rack are those of its members with the lowest hashes (`mooncake_proto::mesh`), and
            // they know each other.
            let near = receivers().filter(|t| t.near).map(|t| t.hash);
            let mut rack = and_this_one(near.collect());
            rack.sort_unstable();
            rack.truncate(GATEWAYS);
            rack
        });
    }

    /// The next block of this node's share that only seeds have, in a random stripe. Shares already keep receivers
    /// apart, and in file order the seed reads sequentially and each receiver has few files to sync at a time.
    fn next_of_share(&self, seed: &Peer, now_us: u64) -> Option<u32> {
        let stripe = weight(self.node, self.choices as u32) % self.stripes;
        let start = (stripe * self.wanted.words() as u64 / self.stripes) as u32;
        let words = seed.offers.iter_from(start).take(IN_ORDER_WORDS);
        let mut blocks = words.flat_map(|word| {
            let w = word as usize;
            let own = self.wanted.word(w) & seed.has.word(w) & !self.relayed.word(w) & self.shares.word(w);
            ones(own).map(move |bit| word * 64 + bit)
        });
        blocks.find(|block| {
            !seed.asked.contains_key(block) && seed.deferred.get(block).is_none_or(|until| *until <= now_us)
        })
    }

    fn best_of(&self, peer: PeerIndex, now_us: u64, mode: Mode) -> Option<Pick> {
        let p = &self.peers[&peer];
        let strict = mode == Mode::Strict;
        let only_here = |block: u32| self.holders[block as usize].relays == 0;
        let seed_helps = p.traits.seed && matches!(mode, Mode::Probing | Mode::Relieved);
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
            !other.is_costly
                && other.stalled_since_us.is_none()
                && (p.traits.seed || (!other.traits.seed && (other.traits.near || !p.traits.near)))
        };
        let cheaper = match p.is_costly && mode != Mode::Starved {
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
            let first_copies = !self.relayed.word(w);
            if seed_helps && candidates & first_copies != 0 {
                return None;
            }
            if mode != Mode::Starved {
                if strict && p.traits.seed {
                    candidates &= first_copies;
                }
                if spares_spine {
                    candidates &= !self.in_rack.word(w) & (first_copies | self.imports.word(w));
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
                let not_mine = p.traits.seed && !self.shares.owns(block);
                let copies = if self.urgent.get(block) { 0 } else { holders.all };
                let rough = (not_mine, copies);
                if best.is_some_and(|((not_mine, all, _), _)| rough > (not_mine, all)) {
                    continue;
                }
                let score = (not_mine, copies, weight(self.node, block));
                // Canceled there and not answered yet: a second request would make two of one answer.
                if best.is_none_or(|(s, _)| score < s) && !p.asked.contains_key(&block) {
                    best = Some((score, block));
                }
            }
            if looked_at >= SAMPLE {
                break;
            }
        }
        let (_, block) = best?;
        // Of a relay no such thing is asked: it is one of many, and those who ask it do not all know each other.
        let first_copy = p.traits.seed && self.holders[block as usize].relays == 0;
        let unless_sent = strict && first_copy && self.receivers > 0;
        Some(Pick {
            peer,
            block,
            unless_sent,
        })
    }

    /// From when on a block is late. By the median of the peers, of two in the middle by the quicker one: one that is
    /// slow does not make lateness usual.
    fn late_after_us(&self) -> u64 {
        let peers = self.peers.values();
        let mut usual: Vec<f64> = peers.filter_map(|p| p.pace.usual_latency_us()).collect();
        usual.sort_by(f64::total_cmp);
        let median = usual
            .get(usual.len().saturating_sub(1) / 2)
            .copied()
            .unwrap_or(0.0);
        ENDGAME_AGE_US.max((ENDGAME_TIMES_USUAL * median) as u64)
    }

    /// Everything missing is asked for: ask a second, idle peer for what is late.
    fn endgame(&mut self, now_us: u64) -> Option<Pick> {
        let allowed = (self.have.len() / 100).max(ENDGAME_MIN);
        if self.missing() > ENDGAME_BLOCKS || self.duplicates >= allowed {
            return None;
        }
        let late_after_us = self.late_after_us();
        let mut late: Vec<_> = self
            .asked
            .iter()
            .filter(|(_, at)| at.len() == 1)
            .filter_map(|(block, at)| Some((self.peers.get(&at[0])?.asked.get(block)?.at_us, *block, at[0])))
            .filter(|(at_us, ..)| now_us >= at_us + late_after_us)
            .collect();
        late.sort_unstable();
        for (_, block, slow) in late {
            let idle = |(i, p): &(&PeerIndex, &Peer)| {
                **i != slow && p.asked.is_empty() && p.has_capacity(now_us) && p.has.get(block)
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
