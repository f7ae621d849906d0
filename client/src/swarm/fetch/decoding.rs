//! Requests compressed blocks, and decodes them.
//!
//! No peer is blamed for a block that does not decode to its digest, because the base at either end may be damaged.
//! Both ends check their base, and the block is requested again: first without the base, and then raw. Only a corrupt
//! raw block gets a peer blamed.

use super::{Done, Fetch, Inner, PeerIndex, Session, writes::Received};
use crate::{
    store::{LocalCopy, WriteError},
    swarm::coding::{
        Base, Coding, Compression, LinkSpeed, ModelEncoder, Savings, are_small_deltas, has_tensors,
    },
    transport::{TCP, buffer::BlockBuffer},
};
use mooncake_codec::Format;
use mooncake_proto::{MAX_BASES, pb::peer as pb};
use std::{
    collections::{BTreeSet, HashMap},
    sync::{Arc, atomic::Ordering},
};

/// After this many decoding failures in one [`Form`], a peer is asked for the next simpler form.
const MAX_FAILURES: u32 = 3;
/// The maximum number of base blocks that are checked after a decoding failure. The tensors of one block span only a
/// few base blocks.
pub(in crate::swarm) const MAX_SUSPECTED_BLOCKS: usize = 32;
/// The number of bytes at the start of a GGUF file that are assumed to be header, which includes the tokenizer.
const GGUF_HEADER_BYTES: u64 = 16 << 20;

/// The weight of the latest block in the moving average of delta sizes.
const SMOOTHING: f64 = 0.05;

/// The encodings in which a block may arrive, simplest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Form {
    Raw,
    Compressed,
    Delta,
}

/// The decoding state of one fetch.
pub(super) struct Decoding {
    savings: Arc<Savings>,
    bases: Vec<Arc<Base>>,
    pub(super) offers: Vec<pb::Base>,
    /// Caches the encoded blocks that this node receives, so that it can relay them.
    encoder: Arc<ModelEncoder>,
    link_speed: LinkSpeed,
    /// The moving average of wire size divided by block size, over the blocks that were requested as deltas.
    delta_share: Option<f64>,
    /// The blocks that failed to decode, each with the form to request next.
    retries: HashMap<u32, Form>,
}

/// The decoding state for one peer.
#[derive(Default)]
pub(super) struct PeerCoding {
    base: Option<Arc<Base>>,
    /// The number of decoding failures without a base (index 0) and with one (index 1).
    failures: [u32; 2],
}

impl PeerCoding {
    /// The base to offer on an additional connection to this peer. Only the base already agreed on is offered, because
    /// all of the peer's blocks are decoded against it.
    pub(super) fn offer(&self) -> Option<pb::Base> {
        self.base.as_deref().map(Base::offer)
    }

    fn usable_base(&self) -> Option<&Arc<Base>> {
        self.base
            .as_ref()
            .filter(|base| self.failures[1] < MAX_FAILURES && base.is_usable())
    }
}

/// A block that did not decode to its digest.
pub(in crate::swarm) struct Failure {
    peer: PeerIndex,
    block: u32,
    base: Option<Arc<Base>>,
    base_blocks: BTreeSet<u32>,
}

impl Decoding {
    pub(super) fn new(swarm: &Inner, copy: &LocalCopy, savings: Arc<Savings>) -> Self {
        let candidates = savings.candidates.iter().take(MAX_BASES);
        let bases = Vec::from_iter(candidates.filter_map(|model| swarm.coding.base(model)));
        Self {
            offers: bases.iter().map(|base| base.offer()).collect(),
            bases,
            savings,
            encoder: swarm.coding.encoder(copy),
            link_speed: LinkSpeed::new(
                swarm.resources.limits.codec_cores(),
                copy.manifest().total_size_bytes,
            ),
            delta_share: None,
            retries: HashMap::new(),
        }
    }
}

/// The blocks to fetch first: file headers, which a relay needs in order to encode the rest of each file, and the
/// signature file, which may cause the whole model to be rejected.
pub(super) fn header_blocks(copy: &LocalCopy) -> impl Iterator<Item = u32> {
    copy.manifest().files.iter().enumerate().flat_map(|(at, file)| {
        let bytes = match Format::of(&file.path) {
            Some(Format::Gguf) => GGUF_HEADER_BYTES,
            None if file.path == mooncake_proto::manifest::SIGNATURE_FILE => file.size_bytes,
            other => u64::from(other.is_some()),
        };
        copy.blocks().overlapping(at, 0..bytes.min(file.size_bytes))
    })
}

impl Fetch {
    /// Records which of the offered bases the peer has. `number` is its 1-based position in the offer, or 0 for none.
    pub(super) fn set_base(&mut self, peer: PeerIndex, number: u32) {
        let Some(session) = self.sessions.get_mut(&peer) else {
            return;
        };
        let base = (number as usize)
            .checked_sub(1)
            .and_then(|at| self.decoding.bases.get(at));
        session.coding.base = base.cloned();
        self.avoid_costly_peers();
    }

    /// While small deltas arrive, tells the chooser to avoid the peers that cannot send deltas. If a seed can send
    /// them, those peers do not count as relays either, so that their blocks are still requested from that seed.
    pub(super) fn avoid_costly_peers(&mut self) {
        let are_small = are_small_deltas(self.decoding.delta_share);
        let is_cheap = |session: &Session| session.coding.usable_base().is_some();
        let has_cheap_seed = self
            .sessions
            .values()
            .any(|session| session.seed && is_cheap(session));
        for (peer, session) in &self.sessions {
            let is_costly = are_small && !is_cheap(session) && session.link.transport() == TCP;
            self.chooser.set_costly(*peer, is_costly);
            self.chooser
                .set_seed(*peer, session.seed || (is_costly && has_cheap_seed));
        }
    }

    /// Chooses the encoding in which to request this block from the peer, and the base for a delta, if any.
    pub(super) fn encoding(&mut self, peer: PeerIndex, block: u32) -> (pb::Encoding, Option<Arc<Base>>) {
        let (session, mode) = (&self.sessions[&peer], self.swarm.coding.mode);
        let form = self
            .decoding
            .retries
            .get(&block)
            .map_or(Form::Delta, |form| *form);
        if mode == Compression::Off
            || form == Form::Raw
            || session.coding.failures[0] >= MAX_FAILURES
            || session.link.transport() != TCP
            || !has_tensors(&self.copy, block)
        {
            return (pb::Encoding::Raw, None);
        }
        let base = session.coding.usable_base().filter(|_| form == Form::Delta);
        let (delta_share, len) = (base.and(self.decoding.delta_share), self.block_len(block));
        let is_wanted = mode == Compression::On
            || self.swarm.config.download.is_limited()
            || !self.decoding.link_speed.prefers_raw(delta_share, len.into());
        (
            if is_wanted {
                pb::Encoding::Wanted
            } else {
                pb::Encoding::Accepted
            },
            base.cloned(),
        )
    }

    /// Updates the compression statistics for a received block, and refunds the saved bytes to the download limit,
    /// which was charged for the block's full length.
    pub(super) fn count_arrival(&mut self, peer: PeerIndex, block: u32, bytes: &BlockBuffer) {
        let (wire_bytes, now_us) = (bytes.len() as u64, self.now_us());
        let saved_bytes = u64::from(self.block_len(block)).saturating_sub(wire_bytes);
        self.owed = self.owed.saturating_sub_unsigned(saved_bytes);
        self.swarm
            .coding
            .count_received(&self.decoding.savings, saved_bytes);
        let request = self
            .sessions
            .get(&peer)
            .and_then(|session| session.requests.get(&block));
        if request.is_some_and(|request| request.base.is_some()) {
            let (share, earlier) = (
                wire_bytes as f64 / (wire_bytes + saved_bytes) as f64,
                self.decoding.delta_share,
            );
            self.decoding.delta_share =
                Some(earlier.map_or(share, |usual| usual + SMOOTHING * (share - usual)));
            if earlier.is_none() {
                self.avoid_costly_peers();
            }
        }
        let took_us = bytes.arrival_time().as_micros() as u64;
        self.decoding
            .link_speed
            .arrived(wire_bytes, wire_bytes + saved_bytes, took_us, now_us);
    }

    /// Decodes, verifies and writes an encoded block on a blocking thread.
    pub(super) fn decode(&mut self, received: Received, encoded: BlockBuffer, base: Option<Arc<Base>>) {
        let job = Job {
            coding: self.swarm.coding.clone(),
            savings: self.decoding.savings.clone(),
            relay: (self.sessions.len() > 1).then(|| self.decoding.encoder.clone()),
            len: self.block_len(received.block),
            base,
        };
        let (decoders, len) = (job.coding.decoders.clone(), job.len);
        self.spawn_write(
            async move { decoders.reserve(decoders.bytes_for(len)).await },
            move |copy| job.run(copy, received, &encoded),
        );
    }

    pub(super) fn decoding_failed(&mut self, failure: Failure) {
        let Failure {
            peer,
            block,
            base,
            base_blocks,
        } = failure;
        self.dequeue(block);
        self.chooser.failed(block);
        self.swarm.coding.failures.fetch_add(1, Ordering::Relaxed);
        let next = if base.is_some() {
            Form::Compressed
        } else {
            Form::Raw
        };
        self.decoding.retries.insert(block, next);
        if let Some(base) = &base {
            base_blocks.iter().for_each(|block| base.copy.suspect(*block));
        }
        if let Some(session) = self.sessions.get_mut(&peer) {
            let failures = &mut session.coding.failures[usize::from(base.is_some())];
            *failures += 1;
            if *failures == 1 {
                let (model, node) = (self.copy.model(), &session.node_id);
                let base = base.map(|base| tracing::field::display(base.copy.model().clone()));
                tracing::info!(
                    %model, %node, base, block,
                    "a compressed block did not decode to its digest; requesting it again"
                );
            }
            let base_blocks = Vec::from_iter(base_blocks);
            session
                .link
                .report_bad_block(session.subscription, block, base_blocks);
        }
    }
}

struct Job {
    coding: Arc<Coding>,
    savings: Arc<Savings>,
    relay: Option<Arc<ModelEncoder>>,
    base: Option<Arc<Base>>,
    len: u32,
}

impl Job {
    fn run(self, copy: &Arc<LocalCopy>, received: Received, encoded: &[u8]) -> Done {
        let (mut bytes, mut base_blocks) =
            (copy.resources().buffers.take(self.len as usize), BTreeSet::new());
        bytes.grow_to(self.len as usize).fill(0);
        let mut read_base = |at, bytes: &mut [u8]| {
            self.base.as_ref().is_some_and(|base| {
                let room = MAX_SUSPECTED_BLOCKS - base_blocks.len();
                base_blocks.extend(base.blocks(at, bytes.len()).into_iter().flatten().take(room));
                base.read(at, bytes)
            })
        };
        let decoders = &self.coding.decoders;
        let decoded = decoders.with(|decoder| decoder.decode(encoded, &mut read_base, &mut bytes));
        let (peer, block, digest) = (received.peer, received.block, received.digest);
        match decoded.map(|()| received.write(copy, bytes.into())) {
            Ok((.., Err(WriteError::DigestMismatch { .. }))) | Err(_) => Done::Undecodable(Failure {
                peer,
                block,
                base: self.base,
                base_blocks,
            }),
            Ok(outcome) => {
                // A sender that has lost its base compresses without it. Such a block reads no base blocks, and must
                // not be recorded as a delta.
                let base = self.base.as_deref().filter(|_| !base_blocks.is_empty());
                if let Some(relay) = self.relay.filter(|_| outcome.2.is_ok()) {
                    relay.remember(digest, base, encoded);
                }
                if let Some(base) = base {
                    self.coding
                        .note_base(&self.savings, copy.model(), base.copy.model());
                }
                Done::Written(outcome)
            }
        }
    }
}
