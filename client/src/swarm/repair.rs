//! Verifies a fetched copy against the seal, and replaces the blocks whose announced digests were wrong.
//!
//! As soon as the seal is known, the digest list is fetched from a peer that has every block and reports the seal's
//! root. From then on, every block is checked against this *proven* list. A list that does not reproduce the root is
//! discarded, and its sender is reported. Held blocks that differ from the proven list are discarded and fetched again.
//! If a peer does not respond to a request for its list, the next peer is asked, and the unresponsive peer is
//! eventually disconnected.

use super::{
    announced::PeerIndex,
    fetch::{Done, Fetch, Session},
    link::{Closed, DIGESTS_PER_FRAME, Link},
};
use crate::task::TaskFailure;
use futures_util::FutureExt;
use mooncake_proto::{
    digest::Digest,
    failure::Code,
    manifest::{Seal, root},
};
use std::{collections::BTreeSet, io, sync::Arc, time::Instant};

/// A digest list that is being fetched from a peer.
struct ListFetch {
    peer: PeerIndex,
    parts: Vec<Option<Vec<Digest>>>,
    /// When the list was requested, or when its latest part arrived.
    since: Instant,
}

impl ListFetch {
    /// Requests the whole list, in parts that each fit one frame.
    fn start(peer: PeerIndex, link: &Link, subscription: u32, blocks: u32) -> Result<Self, Closed> {
        let mut parts = Vec::new();
        for first in (0..blocks).step_by(DIGESTS_PER_FRAME as usize) {
            link.fetch_digests(subscription, first, DIGESTS_PER_FRAME.min(blocks - first))?;
            parts.push(None);
        }
        Ok(Self {
            peer,
            parts,
            since: Instant::now(),
        })
    }
}

/// The progress of verifying the copy against the seal.
#[derive(Default)]
pub(super) struct ListState {
    fetch: Option<ListFetch>,
    /// The peers that did not respond to a request for their digest list.
    silent: BTreeSet<PeerIndex>,
    /// Whether a digest list is being hashed, or blocks that contradict it are being discarded. No other list is
    /// fetched meanwhile.
    applying: bool,
    /// Whether the root of this node's own digest list is being computed.
    computing: bool,
    /// The seal computed from this node's own digest list. It is reset when blocks are discarded.
    own: Option<Seal>,
}

impl ListState {
    /// Forgets a peer that has disconnected, and abandons any list that was being fetched from it.
    pub(super) fn left(&mut self, peer: PeerIndex) {
        self.silent.remove(&peer);
        if self.fetch.as_ref().is_some_and(|f| f.peer == peer) {
            self.fetch = None;
        }
    }
}

impl Fetch {
    /// Stores the seal that the masters committed. Fails if its block size or digest algorithm differs from the copy's.
    pub(super) fn take_seal(&mut self, seal: Option<Seal>) -> Result<(), TaskFailure> {
        let Some(seal) = seal else { return Ok(()) };
        if seal.block_size_bytes != self.copy.blocks().block_size() || seal.algorithm != self.copy.algorithm()
        {
            let message = format!(
                "{} is sealed with blocks of {} bytes and {}, but this transfer was assigned {} and {}: the task \
                 assignment is out of date. Distribute the model again",
                self.copy.model(),
                seal.block_size_bytes,
                seal.algorithm.name(),
                self.copy.blocks().block_size(),
                self.copy.algorithm().name(),
            );
            return Err(TaskFailure::fatal(Code::SealMismatch, message));
        }
        self.seal = Some(seal);
        Ok(())
    }

    /// Starts the next step of verifying the copy against the seal. Returns `true` once the copy is complete and
    /// matches.
    pub(super) fn advance_proof(&mut self) -> Result<bool, TaskFailure> {
        let Some(seal) = self.seal else { return Ok(false) };
        let whole = self.chooser.whole() && self.writing == 0;
        if whole && !self.list.applying {
            match self.list.own {
                Some(own) if own == seal => return Ok(true),
                // The proven list is known, yet the root differs. Discard the blocks that the first comparison missed:
                // those still being written when the list arrived, and those from another writer.
                Some(_) if self.announced.proven() => {
                    let wrong = self.differing(|fetch, block| fetch.announced.expected(block));
                    self.list.own = None;
                    if !wrong.is_empty() {
                        self.forget(wrong);
                    }
                    return Ok(false);
                }
                Some(_) => {}
                None => {
                    if !self.list.computing {
                        self.list.computing = true;
                        let copy = self.copy.clone();
                        self.spawn_proof(move || Done::OwnRoot(copy.seal_if_whole()));
                    }
                    return Ok(false);
                }
            }
        }
        if !self.announced.proven() && self.list.fetch.is_none() && !self.list.applying {
            self.start_list(&seal);
        }
        Ok(false)
    }

    /// Stores the seal computed from this node's blocks. It is `None` if a check has discarded some blocks, which are
    /// then fetched again.
    pub(super) fn own_root(&mut self, seal: Option<Seal>) {
        (self.list.computing, self.list.own) = (false, seal);
        if seal.is_none() {
            for block in (0..self.copy.blocks().len()).filter(|&block| !self.copy.has(block)) {
                self.chooser.lost(block);
            }
        }
    }

    /// Runs a verification step on a blocking thread, once the node's limit on concurrent steps allows it.
    fn spawn_proof(&mut self, step: impl FnOnce() -> Done + Send + 'static) {
        let (turns, on_disk) = (self.swarm.proofs.clone(), self.on_disk.clone());
        self.tasks.spawn(
            async move {
                let turn = turns.acquire_owned().await.expect("never closed");
                let step = on_disk.spawn_blocking(move || {
                    let done = step();
                    drop(turn);
                    done
                });
                step.await.expect("a step of the proof does not panic")
            }
            .boxed(),
        );
    }

    /// Starts fetching the digest list from a responsive peer that reports the seal's root, if there is one.
    fn start_list(&mut self, seal: &Seal) {
        let found = self
            .sessions
            .iter()
            .find(|(p, s)| s.own_root == Some(seal.root) && !self.list.silent.contains(p))
            .map(|(p, _)| *p);
        let Some(peer) = found else { return };
        let session = &self.sessions[&peer];
        match ListFetch::start(
            peer,
            &session.link,
            session.subscription,
            self.copy.blocks().len(),
        ) {
            Ok(fetch) => self.list.fetch = Some(fetch),
            Err(_) => self.leave(peer, false),
        }
    }

    /// Abandons a list fetch that has timed out, so that the next peer is asked. If no other peer has the list,
    /// disconnects the unresponsive peers, because a new connection to them may work.
    pub(super) fn list_overdue(&mut self) {
        let timeout = self.swarm.config.list_timeout;
        if let Some(fetch) = self.list.fetch.take_if(|f| f.since.elapsed() >= timeout) {
            self.list.silent.insert(fetch.peer);
            if let Some(session) = self.sessions.get(&fetch.peer) {
                tracing::warn!(
                    model = %self.copy.model(), node = %session.node_id, waited_ms = timeout.as_millis() as u64,
                    "a peer did not send its digest list in time; asking another"
                );
            }
        }
        let Some(seal) = self.seal.filter(|_| !self.announced.proven()) else {
            return;
        };
        if self.list.fetch.is_some() || self.list.applying {
            return;
        }
        let named =
            |(p, s): &(&PeerIndex, &Session)| s.own_root == Some(seal.root) && !self.list.silent.contains(*p);
        if self.sessions.iter().any(|s| named(&s)) {
            return;
        }
        // Keep peers that still deliver blocks, which matter more than the list. If such a peer stalls, the chooser
        // drops it.
        let whole = self.chooser.whole();
        let idle = |p: &PeerIndex| whole || self.chooser.outstanding(*p) == 0;
        let idle: Vec<_> = self.list.silent.iter().copied().filter(idle).collect();
        for peer in idle {
            self.leave(peer, false);
        }
    }

    /// Handles one part of a digest list, and starts hashing the list once it is complete. `digests` is `None` if the
    /// peer declined.
    pub(super) fn list_part(&mut self, peer: PeerIndex, first: u32, digests: Option<Vec<Digest>>) {
        let Some(fetch) = self.list.fetch.as_mut().filter(|f| f.peer == peer) else {
            return;
        };
        let Some(digests) = digests else {
            // The peer has lost blocks since it reported a complete copy. Forget its root until its next status
            // message.
            self.list.fetch = None;
            if let Some(session) = self.sessions.get_mut(&peer) {
                session.own_root = None;
            }
            return;
        };
        fetch.since = Instant::now();
        fetch.parts[(first / DIGESTS_PER_FRAME) as usize] = Some(digests);
        if fetch.parts.iter().any(Option::is_none) {
            return;
        }
        let fetch = self.list.fetch.take().expect("just seen");
        let list: Vec<Digest> = fetch.parts.into_iter().flatten().flatten().collect();
        self.list.applying = true;
        let copy = self.copy.clone();
        self.spawn_proof(move || {
            let blocks = copy.blocks();
            let root = root(
                copy.algorithm(),
                blocks.block_size(),
                &copy.manifest_digest(),
                &list,
            );
            Done::ListChecked { peer, list, root }
        });
    }

    /// Handles a complete digest list whose `root` has been computed: adopts the list if it matches the seal, and
    /// blames the peer otherwise.
    pub(super) fn list_checked(&mut self, peer: PeerIndex, list: Vec<Digest>, root: Digest) {
        self.list.applying = false;
        let Some(seal) = self.seal else { return };
        if root != seal.root {
            self.blame(
                peer,
                "sent a digest list that does not match the root digest that it announced".into(),
            );
            return;
        }
        for (block, change) in self.announced.prove(&list) {
            self.apply(block, change);
        }
        let wrong = self.differing(|_, block| Some(list[block as usize]));
        if !wrong.is_empty() {
            self.forget(wrong);
        }
    }

    /// The held blocks whose digest differs from the one that `right` returns.
    fn differing(&self, right: impl Fn(&Self, u32) -> Option<Digest>) -> Vec<u32> {
        let have = self.chooser.have().iter();
        have.filter(|b| {
            self.copy
                .digest(*b)
                .is_some_and(|own| Some(own) != right(self, *b))
        })
        .collect()
    }

    fn forget(&mut self, blocks: Vec<u32>) {
        tracing::warn!(
            model = %self.copy.model(), count = blocks.len(), first = ?blocks.first(),
            "blocks were announced with wrong digests before the seal: fetching them again"
        );
        self.list.applying = true;
        self.list.own = None;
        let copy = self.copy.clone();
        self.spawn_proof(move || {
            let result = Arc::clone(&copy).forget(&blocks);
            Done::Forgot { blocks, result }
        });
    }

    pub(super) fn forgot(&mut self, blocks: Vec<u32>, result: io::Result<()>) -> Result<(), TaskFailure> {
        self.list.applying = false;
        if let Err(e) = result {
            let message = format!(
                "transfer of {}: cannot discard blocks with wrong digests: {e}; check the disk",
                self.copy.model()
            );
            return Err(TaskFailure::transient(Code::DiskError, message));
        }
        for block in blocks {
            self.chooser.lost(block);
        }
        Ok(())
    }
}
