//! Detects peers whose requests make no progress, and relays that have stopped receiving blocks themselves.

use super::{Chooser, PeerIndex, Stall};
use crate::progress;

/// The minimum time without progress after which a peer counts as stalled.
pub(super) const STALL_US: u64 = progress::WINDOW.as_micros() as u64;
/// A peer that remains stalled for this long is dropped.
pub(super) const STALL_DROP_US: u64 = 15_000_000;
/// A peer that sends no byte for this long is dropped, even if no other has the requested blocks.
pub(super) const SILENT_DROP_US: u64 = 30_000_000;

/// The minimum time for which a relay must lag behind and announce no block before it counts as no longer receiving.
pub(super) const STOPPED_US: u64 = 1_000_000;

/// Tracks whether a peer is still receiving blocks.
#[derive(Debug, Default)]
pub(super) struct Growth {
    blocks: u32,
    /// The time since which this peer has gained no block although another peer has more.
    lags_since_us: Option<u64>,
    pub(super) has_stopped: bool,
}

impl Growth {
    /// Returns whether `has_stopped` has changed.
    fn update(&mut self, blocks: u32, most_blocks: u32, patience_us: u64, now_us: u64) -> bool {
        let has_grown = std::mem::replace(&mut self.blocks, blocks) != blocks;
        self.lags_since_us =
            (!has_grown && blocks < most_blocks).then(|| self.lags_since_us.unwrap_or(now_us));
        let has_stopped = self
            .lags_since_us
            .is_some_and(|since| self.has_stopped || now_us >= since + patience_us);
        std::mem::replace(&mut self.has_stopped, has_stopped) != has_stopped
    }
}

/// The bytes of blocks that have arrived from one peer, including those of unfinished blocks.
#[derive(Debug, Default)]
pub(super) struct Arrivals {
    total_bytes: u64,
    /// The recently received bytes: a sum that decays exponentially with the time constant [`STALL_US`].
    pub(super) recent_bytes: f64,
    updated_us: u64,
    last_byte_us: u64,
}

impl Arrivals {
    fn update(&mut self, total_bytes: u64, now_us: u64) {
        let new_bytes = total_bytes - std::mem::replace(&mut self.total_bytes, total_bytes);
        let elapsed_us = now_us - std::mem::replace(&mut self.updated_us, now_us);
        self.recent_bytes =
            self.recent_bytes * (-(elapsed_us as f64) / STALL_US as f64).exp() + new_bytes as f64;
        if new_bytes > 0 {
            self.last_byte_us = now_us;
        }
    }
}

impl Chooser {
    /// Records how many bytes have arrived from the peer so far. Call it for every peer before [`Self::tick`].
    pub(in crate::swarm) fn arrived(&mut self, peer: PeerIndex, total_bytes: u64, now_us: u64) {
        if let Some(p) = self.peers.get_mut(&peer) {
            p.arrivals.update(total_bytes, now_us);
        }
    }

    fn find_stopped_relays(&mut self, now_us: u64) {
        let most_blocks = self.peers.values().map(|p| p.has.ones()).max().unwrap_or(0);
        let (patience_us, mut has_changed) = (STOPPED_US.max(self.late_after_us()), false);
        for p in self.peers.values_mut() {
            has_changed |= p.growth.update(p.has.ones(), most_blocks, patience_us, now_us);
        }
        if has_changed {
            self.peers_changed();
        }
    }

    /// Returns the peers that have stalled, or are to be dropped. Call it a few times per second.
    pub fn tick(&mut self, now_us: u64) -> Vec<Stall> {
        self.find_stopped_relays(now_us);
        let fastest = self
            .peers
            .values()
            .map(|p| p.arrivals.recent_bytes)
            .fold(0.0, f64::max);
        let mut stalls = Vec::new();
        let peers: Vec<PeerIndex> = self.peers.keys().copied().collect();
        for peer in peers {
            let p = &self.peers[&peer];
            let progress_us = match progress::lags(p.arrivals.recent_bytes, fastest) {
                true => p.last_delivery_us,
                false => p.last_delivery_us.max(p.arrivals.last_byte_us),
            };
            if let Some(since) = p.stalled_since_us {
                if now_us >= since.max(progress_us) + STALL_DROP_US {
                    stalls.push(Stall {
                        peer,
                        cancel: vec![],
                        drop: true,
                    });
                }
                continue;
            }
            let Some(oldest) = p.asked.values().map(|a| a.at_us).min() else {
                continue;
            };
            let usual = p.pace.base_latency_us().map_or(0, |base| (base * 8.0) as u64);
            let waiting_since_us = oldest.max(progress_us);
            if now_us.saturating_sub(waiting_since_us) < STALL_US.max(usual) {
                continue;
            }
            // Cancel only requests for blocks that are available elsewhere. A canceled request stays outstanding until
            // its response arrives.
            let standing = p.asked.iter().filter(|(_, a)| !a.canceled).map(|(b, _)| *b);
            let standing: Vec<u32> = standing.collect();
            let others_have = |b: &u32| self.have.get(*b) || self.holders[*b as usize].all > 1;
            let cancel: Vec<u32> = standing.iter().copied().filter(others_have).collect();
            if cancel.is_empty() && !standing.is_empty() {
                // No other peer has these blocks. Still drop a connection that stays silent: its requests hold memory,
                // and a new connection to the same peer may work.
                let silent_us = now_us.saturating_sub(waiting_since_us.max(p.arrivals.last_byte_us));
                if silent_us >= SILENT_DROP_US.max(usual) {
                    stalls.push(Stall {
                        peer,
                        cancel,
                        drop: true,
                    });
                }
                continue;
            }
            self.count(peer, false);
            let p = self.peers.get_mut(&peer).expect("just seen");
            p.stalled_since_us = Some(now_us);
            p.pace.reset();
            for block in &cancel {
                p.asked.get_mut(block).expect("standing").canceled = true;
            }
            for block in &cancel {
                self.release(peer, *block);
            }
            self.peers_changed();
            stalls.push(Stall {
                peer,
                cancel,
                drop: false,
            });
        }
        stalls
    }
}
