//! One model version on this node: its blocks, from the first written one to the published folder.

use super::{
    adopt::Adoption,
    checker::Checker,
    damage::{Damage, RecordState},
    error::StoreError,
    journal::{Journal, Recorded},
    plumbing::Plumbing,
    reuse::Donor,
    types::ArtifactState,
    usage::Probe,
    version::Version,
};
use mooncake_proto::{
    digest::{Algorithm, Digest},
    ids::ModelRef,
    manifest::{BlockMap, BlockRange, Manifest, Seal, root},
};
use parking_lot::{Condvar, Mutex, RwLock};
use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    fs::File,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::SystemTime,
};
use tokio::sync::{Semaphore, watch};

/// One model version on this node, shared as `Arc` by everyone who writes, serves or reports it.
///
/// Guaranteed: a block is seen by [`has`](Self::has) and the like only after its bytes matched their
/// digest and were written; the bytes of a held block are not written again until it is forgotten; a kill
/// loses at most the configured bytes of verified blocks. Not guaranteed: that the disk gives back what
/// was written (readers check digests); that a digest given to [`write_block`](Self::write_block) is the
/// sealed one ([`publish`](Self::publish) checks that).
#[derive(Debug)]
pub struct Artifact {
    pub(crate) id: u64,
    pub(crate) plumbing: Arc<Plumbing>,
    pub(crate) model: ModelRef,
    pub(crate) generation: AtomicU64,
    pub(crate) manifest: Arc<Manifest>,
    pub(crate) manifest_digest: Digest,
    pub(crate) blocks: BlockMap,
    /// [`BlockMap::total_bytes`], computed once because it visits every file.
    pub(super) size_bytes: u64,
    pub(crate) algorithm: Algorithm,
    /// `<root>/.mooncake/staging/<key>`.
    pub(crate) staging: PathBuf,
    /// `<root>/<provider>/<model_id>/<revision>/<format>`.
    pub(crate) final_path: PathBuf,
    /// The data folder, under whichever name.
    pub(crate) dir: File,
    /// Set if `dir` was found at the final path, without a record.
    pub(super) adoption: Option<Adoption>,
    /// This process has found that every file has the digest that the model's signature gives it.
    pub(crate) matches_signature: AtomicBool,
    /// With [`Self::replacements`] at the time when it was read.
    pub(super) summary: Mutex<Option<(u64, mooncake_proto::api::ModelSummary)>>,
    /// A directory with links to its files. A lock on that is a lease on this copy. A leaf lock.
    pub(crate) commit_dir: Mutex<Option<PathBuf>>,
    /// See `Holding.refused_pins`. A leaf lock.
    refused_pins: Mutex<std::collections::BTreeSet<String>>,
    pub(crate) activity: Arc<crate::activity::Activity>,
    /// First object of each file in `State::missing`.
    pub(crate) first_object: Vec<usize>,
    /// Whether whole blocks bypass the page cache. Cleared if the file system refuses that, and by the commit.
    pub(super) is_direct: AtomicBool,
    /// This model's share of the node's write slots.
    pub(super) write_slots: Arc<Semaphore>,
    /// Held for a whole commit.
    pub(super) committing: Mutex<()>,
    /// Held across the I/O of a flush, a forget, a rescan's end and a commit's renames, which so exclude each other:
    /// what is in the journal is in the order in which it became true. `None` once published or closed.
    /// Taken before `state`, never after.
    pub(crate) journal: Mutex<Option<Journal>>,
    /// Held while a file of the final directory is compared with its version or replaced, and while the record is written.
    pub(super) directory: Mutex<()>,
    pub(super) checker: Checker,
    /// What is true now. Short sections, never across I/O.
    pub(crate) state: Mutex<State>,
    /// Held while the root over all digests is computed, which takes a copy of the list (up to 32 MiB): many
    /// callers at once wait for one. Taken before `state`, after `journal`.
    sealing: Mutex<()>,
    /// Read-locked while the node has a published file open for its own purposes, one block at a time. Write-locked
    /// while it probes whether the model is in use.
    pub(super) probe: RwLock<Probe>,
    /// With `state`: a writer or the rescan is done with a block, or the rescan with all.
    pub(crate) idle: Condvar,
    progress: watch::Sender<u64>,
    #[cfg(test)]
    pub(crate) roots_computed: AtomicU64,
}

/// Which life a copy is in.
#[derive(Debug)]
pub(crate) enum Phase {
    Staging,
    Staged,
    /// Removed, replaced or failed: this handle does nothing any more.
    Closed(String),
}

/// Where a version of a file is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    /// It is being written, for the first copy or for a repair.
    Staging,
    /// In the final directory.
    Final,
}

/// The current versions of one file.
#[derive(Clone, Debug, Default)]
pub(super) struct Slot([Option<Arc<Version>>; 2]);

impl Slot {
    pub(super) fn at(&self, place: Place) -> &Option<Arc<Version>> {
        &self.0[place as usize]
    }

    /// The one in staging first.
    pub(super) fn versions(&self) -> impl Iterator<Item = &Arc<Version>> {
        self.0.iter().flatten()
    }
}

#[derive(Debug)]
pub(crate) struct State {
    pub(crate) phase: Phase,
    /// Parallel to the manifest's files.
    pub(super) files: Vec<Slot>,
    /// How often a file in the final directory has been replaced.
    replacements: u64,
    /// One bit per block: whether a current version has it verified.
    have: Vec<u64>,
    /// One bit per block: of those held, which this node read from their source.
    own: Vec<u64>,
    /// Parallel to the blocks; in staging, meaningless where `have` has no bit.
    pub(crate) digests: Vec<Digest>,
    added: Vec<u32>,
    have_count: u32,
    pub(crate) verified_bytes: u64,
    /// For each object how many of its blocks are missing.
    pub(super) missing: Vec<u32>,
    objects_done: u64,
    /// Blocks being written or re-hashed: one at a time each.
    pub(crate) busy: HashSet<u32>,
    /// Verified, not journaled.
    pub(crate) pending: Vec<u32>,
    pub(crate) pending_bytes: u64,
    /// What the journal knew at start and nobody has begun to re-hash.
    pub(crate) recorded: BTreeMap<u32, Recorded>,
    /// The blocks that `recorded` had at first, until the rehash ends.
    pub(super) resumed: Vec<u32>,
    /// Blocks of it that are being re-hashed.
    pub(crate) rehashing: usize,
    /// Blocks of it that are not what was recorded.
    pub(crate) damaged: BTreeSet<u32>,
    /// The recorded blocks were re-hashed (or there were none).
    pub(crate) rescanned: bool,
    /// The tree is there and its space is taken.
    pub(crate) prepared: bool,
    /// Bytes the filesystem could not allocate beforehand, less those written since.
    pub(crate) unallocated_bytes: u64,
    /// Root over the own digests, once computed; gone when one is forgotten.
    seal: Option<Seal>,
    /// By file, the published file with the same content that it is copied from.
    pub(super) donors: BTreeMap<usize, Donor>,
    /// The blocks that are being copied from them, in ascending order.
    pub(super) reusing: Vec<u32>,
    /// By file, the one at its path in another version of the model, with which it may share blocks.
    pub(super) predecessors: BTreeMap<usize, Donor>,
    /// Set while a published copy needs repair.
    pub(super) damage: Option<Damage>,
    /// Blocks that a reader could not read or found corrupt.
    pub(super) reported: BTreeSet<u32>,
    /// Of these, the ones that the checker has not yet found intact.
    pub(super) suspects: BTreeSet<u32>,
    /// Blocks that went bad, which clones of their files may share.
    pub(super) rotten: BTreeSet<u32>,
    /// The final directory is not the one that was published, and is not yet known to hold the model.
    pub(super) is_foreign: bool,
    pub(super) record: RecordState,
    /// When this process last wrote or read every byte. For clones, when it did that of their origin.
    pub(super) reread_at: Option<SystemTime>,
}

impl State {
    pub(crate) fn has(&self, block: u32) -> bool {
        self.have
            .get(block as usize / 64)
            .is_some_and(|word| word >> (block % 64) & 1 == 1)
    }

    pub(super) fn set_own(&mut self, block: u32) {
        self.own[block as usize / 64] |= u64::from(self.has(block)) << (block % 64);
    }

    fn is_own(&self, block: u32) -> bool {
        self.own[block as usize / 64] >> (block % 64) & 1 == 1
    }

    /// What the journal is to say of a held block.
    pub(crate) fn recorded_of(&self, block: u32) -> Recorded {
        Recorded {
            digest: self.digests[block as usize],
            own: self.is_own(block),
        }
    }
}

/// What an artifact is made from.
pub(crate) struct Parts {
    pub(crate) model: ModelRef,
    pub(crate) generation: u64,
    pub(crate) manifest: Arc<Manifest>,
    pub(crate) manifest_digest: Digest,
    pub(crate) block_size: u32,
    pub(crate) algorithm: Algorithm,
    pub(crate) staging: PathBuf,
    pub(crate) final_path: PathBuf,
    pub(crate) dir: File,
}

impl Artifact {
    /// In staging, with what its journal recorded (to be re-hashed).
    pub(crate) fn staging(
        plumbing: Arc<Plumbing>,
        parts: Parts,
        journal: Journal,
        recorded: BTreeMap<u32, Recorded>,
    ) -> Self {
        let artifact = Self::new(plumbing, parts, Some(journal), Phase::Staging);
        {
            let mut state = artifact.state.lock();
            state.rescanned = recorded.is_empty();
            state.resumed = recorded.keys().copied().collect();
            state.recorded = recorded;
        }
        artifact
    }

    /// Published, with its sealed digests. It holds nothing until [`Self::load`].
    pub(crate) fn staged(plumbing: Arc<Plumbing>, parts: Parts, digests: &[Digest]) -> Self {
        let artifact = Self::new(plumbing, parts, None, Phase::Staged);
        let mut state = artifact.state.lock();
        state
            .digests
            .iter_mut()
            .zip(digests)
            .for_each(|(own, sealed)| *own = *sealed);
        drop(state);
        artifact
    }

    fn new(plumbing: Arc<Plumbing>, parts: Parts, journal: Option<Journal>, phase: Phase) -> Self {
        let blocks = BlockMap::new(&parts.manifest, parts.block_size);
        let mut first_object = Vec::with_capacity(parts.manifest.files.len());
        let mut missing = Vec::with_capacity(parts.manifest.object_count() as usize);
        for (f, file) in parts.manifest.files.iter().enumerate() {
            first_object.push(missing.len());
            for chunk in 0..file.chunk_count {
                missing.push(blocks.overlapping(f, file.chunk_range(chunk)).len() as u32);
            }
        }
        let size_bytes = blocks.total_bytes();
        let is_direct =
            matches!(phase, Phase::Staging) && plumbing.direct_io.applies_in(&parts.dir, size_bytes);
        let state = State {
            phase,
            files: vec![Slot::default(); parts.manifest.files.len()],
            replacements: 0,
            have: vec![0; (blocks.len() as usize).div_ceil(64)],
            own: vec![0; (blocks.len() as usize).div_ceil(64)],
            digests: vec![Digest::new([0; 32]); blocks.len() as usize],
            added: Vec::new(),
            have_count: 0,
            verified_bytes: 0,
            missing,
            objects_done: 0,
            busy: HashSet::new(),
            pending: Vec::new(),
            pending_bytes: 0,
            recorded: BTreeMap::new(),
            resumed: Vec::new(),
            rehashing: 0,
            damaged: BTreeSet::new(),
            rescanned: true,
            prepared: false,
            unallocated_bytes: 0,
            seal: None,
            donors: BTreeMap::new(),
            predecessors: BTreeMap::new(),
            reusing: Vec::new(),
            damage: None,
            reported: BTreeSet::new(),
            rotten: BTreeSet::new(),
            is_foreign: false,
            record: RecordState::default(),
            suspects: BTreeSet::new(),
            reread_at: None,
        };
        Self {
            id: plumbing.next_id(),
            is_direct: is_direct.into(),
            write_slots: Arc::new(Semaphore::new(plumbing.resources.limits.writers / 2)),
            plumbing,
            model: parts.model,
            generation: AtomicU64::new(parts.generation),
            manifest: parts.manifest,
            manifest_digest: parts.manifest_digest,
            size_bytes,
            blocks,
            algorithm: parts.algorithm,
            staging: parts.staging,
            final_path: parts.final_path,
            dir: parts.dir,
            adoption: None,
            matches_signature: false.into(),
            summary: Mutex::default(),
            commit_dir: Mutex::default(),
            refused_pins: Mutex::default(),
            activity: Arc::default(),
            first_object,
            committing: Mutex::default(),
            journal: Mutex::new(journal),
            directory: Mutex::default(),
            checker: Checker::default(),
            state: Mutex::new(state),
            sealing: Mutex::default(),
            probe: RwLock::default(),
            idle: Condvar::new(),
            progress: watch::Sender::new(0),
            #[cfg(test)]
            roots_computed: AtomicU64::new(0),
        }
    }

    /// Which model version.
    pub fn model(&self) -> &ModelRef {
        &self.model
    }

    /// As last begun.
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::Relaxed)
    }

    /// What it consists of.
    pub fn manifest(&self) -> &Arc<Manifest> {
        &self.manifest
    }

    /// [`Manifest::digest`], computed once.
    pub fn manifest_digest(&self) -> Digest {
        self.manifest_digest
    }

    /// How it is cut.
    pub fn blocks(&self) -> &BlockMap {
        &self.blocks
    }

    /// Of block digests and root.
    pub fn algorithm(&self) -> Algorithm {
        self.algorithm
    }

    /// Where its work in progress is or was: one folder per model of a store.
    pub fn staging_folder(&self) -> &Path {
        &self.staging
    }

    /// How far it is. A closed one is `Partial`: it holds nothing that counts. So is a damaged one.
    pub fn state(&self) -> ArtifactState {
        let state = self.state.lock();
        match state.phase {
            Phase::Staged if state.damage.is_some() => ArtifactState::Partial,
            Phase::Staged => ArtifactState::Staged {
                local_path: self.final_path.clone(),
            },
            Phase::Staging if self.is_whole(&state) => ArtifactState::Whole,
            Phase::Staging | Phase::Closed(_) => ArtifactState::Partial,
        }
    }

    /// Why the handle does nothing any more, if that is so: the staging was removed, replaced, or a write
    /// or sync failed. [`Store::begin`](super::Store::begin) gives a new one.
    pub fn closed(&self) -> Option<String> {
        match &self.state.lock().phase {
            Phase::Closed(why) => Some(why.clone()),
            _ => None,
        }
    }

    /// Fails where [`closed`](Self::closed) is something.
    pub fn check_open(&self) -> Result<(), StoreError> {
        self.closed().map_or(Ok(()), |why| {
            Err(StoreError::Closed {
                model: Box::new(self.model.clone()),
                why,
            })
        })
    }

    /// Whether the copy is in its final directory, intact or not.
    pub fn is_published(&self) -> bool {
        matches!(self.state.lock().phase, Phase::Staged)
    }

    pub(crate) fn is_whole(&self, state: &State) -> bool {
        state.rescanned && state.have_count == self.blocks.len()
    }

    /// Whether the block is verified.
    pub fn has(&self, block: u32) -> bool {
        self.state.lock().has(block)
    }

    /// Of these blocks, those that are held and were only compared with what peers announced: this node did
    /// not read them from their source, in this life of the process or an earlier one.
    pub fn unproven(&self, blocks: std::ops::Range<u32>) -> Vec<u32> {
        let state = self.state.lock();
        blocks.filter(|&b| state.has(b) && !state.is_own(b)).collect()
    }

    /// Counts those of these blocks that are held as read from the source. A restart may undo that.
    pub(crate) fn take_as_own(&self, blocks: &[u32]) {
        let mut state = self.state.lock();
        blocks.iter().for_each(|&block| state.set_own(block));
    }

    /// Number of verified blocks.
    pub fn have_count(&self) -> u32 {
        self.state.lock().have_count
    }

    /// Sum of the verified blocks' lengths.
    pub fn verified_bytes(&self) -> u64 {
        self.state.lock().verified_bytes
    }

    /// Number of objects all of whose blocks are verified.
    pub fn objects_done(&self) -> u64 {
        self.state.lock().objects_done
    }

    /// The digest of a verified block.
    pub fn digest(&self, block: u32) -> Option<Digest> {
        let state = self.state.lock();
        state.has(block).then(|| state.digests[block as usize])
    }

    /// The digest that the seal proves for a block of a published copy, even if the block is damaged.
    pub fn sealed_digest(&self, block: u32) -> Option<Digest> {
        let state = self.state.lock();
        let digest = state.digests.get(block as usize).copied();
        digest.filter(|_| matches!(state.phase, Phase::Staged))
    }

    /// All digests, once every block is verified.
    pub fn digests(&self) -> Option<Vec<Digest>> {
        let state = self.state.lock();
        self.is_whole(&state).then(|| state.digests.clone())
    }

    /// Verified blocks in the order in which they were verified, from position `from` on: append-only while
    /// the process lives. A block that was forgotten is named again once it is verified again.
    pub fn added(&self, from: usize) -> Vec<u32> {
        let state = self.state.lock();
        state.added.get(from..).map(<[u32]>::to_vec).unwrap_or_default()
    }

    /// Counts up whenever a block was verified or forgotten, or the state changed.
    pub fn progress(&self) -> watch::Receiver<u64> {
        self.progress.subscribe()
    }

    pub(crate) fn bump(&self) {
        self.progress.send_modify(|n| *n += 1);
    }

    pub(crate) fn refused_pins(&self) -> Vec<String> {
        self.refused_pins.lock().iter().cloned().collect()
    }

    /// `change` returns whether it has changed anything.
    pub(crate) fn change_refused_pins(
        &self,
        change: impl FnOnce(&mut std::collections::BTreeSet<String>) -> bool,
    ) {
        if change(&mut self.refused_pins.lock()) {
            self.plumbing.bump();
        }
    }

    pub(super) fn block_range(&self, block: u32) -> BlockRange {
        self.blocks.locate(block).expect("a block of this model")
    }

    pub(super) fn version(&self, place: Place, index: usize) -> Option<Arc<Version>> {
        self.state.lock().files[index].at(place).clone()
    }

    pub(super) fn is_current(&self, place: Place, version: &Arc<Version>) -> bool {
        let state = self.state.lock();
        state.files[version.index]
            .at(place)
            .as_ref()
            .is_some_and(|current| Arc::ptr_eq(current, version))
    }

    /// Changes whenever a file in the final directory is replaced.
    pub(crate) fn replacements(&self) -> u64 {
        self.state.lock().replacements
    }

    /// The only way in which a block becomes held, or stops being so, besides [`Self::swap_version`]. A version that is
    /// no longer current affects nothing.
    pub(super) fn set_verified(&self, state: &mut State, version: &Version, block: u32, is_verified: bool) {
        version.set(block, is_verified);
        self.recount(state, version.index, block);
    }

    /// Returns the earlier version, which must be dropped after `state`.
    #[must_use]
    pub(super) fn swap_version(
        &self,
        state: &mut State,
        place: Place,
        index: usize,
        version: Option<Arc<Version>>,
    ) -> Option<Arc<Version>> {
        if matches!(state.phase, Phase::Closed(_)) {
            return version;
        }
        let old = std::mem::replace(&mut state.files[index].0[place as usize], version);
        let blocks = self.blocks.of_file(index);
        if place == Place::Final {
            state.replacements += 1;
            state.suspects.retain(|block| !blocks.contains(block));
        }
        blocks.for_each(|block| self.recount(state, index, block));
        old
    }

    /// A version has been moved from staging into the final directory.
    pub(super) fn promote(&self, version: &Arc<Version>) {
        let mut state = self.state.lock();
        let old = self.swap_version(&mut state, Place::Final, version.index, Some(version.clone()));
        let staged = self.swap_version(&mut state, Place::Staging, version.index, None);
        drop((state, old, staged));
    }

    fn recount(&self, state: &mut State, index: usize, block: u32) {
        let is_held = state.files[index].versions().any(|version| version.has(block));
        if is_held == state.has(block) || matches!(state.phase, Phase::Closed(_)) {
            return;
        }
        let range = self.block_range(block);
        state.have[block as usize / 64] ^= 1 << (block % 64);
        if is_held {
            state.added.push(block);
            state.have_count += 1;
            state.verified_bytes += u64::from(range.len);
            for object in self.objects_of(range) {
                state.missing[object] -= 1;
                state.objects_done += u64::from(state.missing[object] == 0);
            }
        } else {
            state.own[block as usize / 64] &= !(1 << (block % 64));
            state.have_count -= 1;
            state.seal = None;
            state.verified_bytes -= u64::from(range.len);
            for object in self.objects_of(range) {
                state.objects_done -= u64::from(state.missing[object] == 0);
                state.missing[object] += 1;
            }
        }
    }

    /// A published copy takes no more blocks: what only writing needs goes. (`added` stays: those who follow it
    /// may not have seen its end yet.)
    pub(crate) fn shrink(state: &mut State) {
        state.busy = HashSet::new();
        state.pending = Vec::new();
        state.added.shrink_to_fit();
        state.recorded = BTreeMap::new();
        state.donors = BTreeMap::new();
        state.predecessors = BTreeMap::new();
    }

    /// The objects that overlap a block, as indices into `State::missing`.
    fn objects_of(&self, range: BlockRange) -> std::ops::Range<usize> {
        let chunk = self.manifest.files[range.file].chunk_size_bytes;
        let base = self.first_object[range.file];
        let first = range.offset / chunk;
        let last = (range.offset + u64::from(range.len) - 1) / chunk;
        base + first as usize..base + last as usize + 1
    }

    /// The root over the node's own digest list, once every block is verified.
    pub fn seal_if_whole(&self) -> Option<Seal> {
        {
            let state = self.state.lock();
            if !self.is_whole(&state) || state.seal.is_some() {
                return state.seal.filter(|_| self.is_whole(&state));
            }
        }
        let _sealing = self.sealing.lock();
        let digests = {
            let state = self.state.lock();
            if !self.is_whole(&state) || state.seal.is_some() {
                return state.seal.filter(|_| self.is_whole(&state));
            }
            state.digests.clone()
        };
        #[cfg(test)]
        self.roots_computed.fetch_add(1, Ordering::Relaxed);
        let block_size_bytes = self.blocks.block_size();
        let own = root(self.algorithm, block_size_bytes, &self.manifest_digest, &digests);
        let seal = Seal {
            block_size_bytes,
            algorithm: self.algorithm,
            root: own,
        };
        let mut state = self.state.lock();
        // Forgotten and written again meanwhile? Then the root is not this list's.
        if self.is_whole(&state) && state.digests == digests {
            state.seal = Some(seal);
            Some(seal)
        } else {
            None
        }
    }
}

/// The data folder's name in staging.
pub(crate) const DATA: &str = "data";
/// The journal's.
pub(crate) const JOURNAL: &str = "journal";
/// The record's.
pub(crate) const RECORD: &str = "record";
