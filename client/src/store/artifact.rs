//! One model version on this node, from its first written block to its published directory.

use super::{
    adopt::Adoption,
    checker::Checker,
    damage::{Damage, RecordState},
    error::StoreError,
    journal::{Journal, Recorded},
    plumbing::StoreContext,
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

/// One model version on this node, shared by the tasks that write, serve or report it.
///
/// Guaranteed: [`has`](Self::has) and similar methods report a block only after its bytes matched their digest and were
/// written. A held block is not rewritten until it is forgotten. Killing the process loses at most the configured
/// number of verified bytes. Not guaranteed: that the disk returns what was written (readers check digests), or that a
/// digest passed to [`write_block`](Self::write_block) is the sealed one ([`publish`](Self::publish) checks that).
#[derive(Debug)]
pub struct Artifact {
    pub(crate) id: u64,
    pub(crate) plumbing: Arc<StoreContext>,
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
    /// The open data directory. The handle stays valid when the directory is renamed.
    pub(crate) dir: File,
    /// Set if `dir` was found at the final path, without a record.
    pub(super) adoption: Option<Adoption>,
    /// Whether this process has verified every file against the digests in the model's signature.
    pub(crate) matches_signature: AtomicBool,
    /// Set once a download has computed the extra digests. The error is the path of a file that does not match.
    pub(crate) extra_digests: Mutex<Option<Result<(), String>>>,
    /// The cached summary, with the value of [`Self::replacements`] when it was computed.
    pub(super) summary: Mutex<Option<(u64, mooncake_proto::api::ModelSummary)>>,
    /// A directory of links to this copy's files. Locking that directory leases the copy. A leaf lock.
    pub(crate) commit_dir: Mutex<Option<PathBuf>>,
    /// See `Holding.refused_pins`. A leaf lock.
    refused_pins: Mutex<std::collections::BTreeSet<String>>,
    pub(crate) activity: Arc<crate::activity::Activity>,
    /// For each file, the index of its first object in `State::missing`.
    pub(crate) first_object: Vec<usize>,
    /// Whether whole blocks bypass the page cache. Cleared if the file system refuses that, and by the commit.
    pub(super) is_direct: AtomicBool,
    /// This model's share of the node's write slots.
    pub(super) write_slots: Arc<Semaphore>,
    /// Held for a whole commit.
    pub(super) committing: Mutex<()>,
    /// Serializes the I/O of flushing, forgetting, finishing a rescan and a commit's renames, so that the journal
    /// records events in the order they happened. `None` once published or closed. Lock it before `state`.
    pub(crate) journal: Mutex<Option<Journal>>,
    /// Held while a published file is compared with its version or replaced, and while the record is written.
    pub(super) directory: Mutex<()>,
    pub(super) checker: Checker,
    /// Held briefly, and never across I/O.
    pub(crate) state: Mutex<State>,
    /// Held while computing the root digest, which copies the digest list (up to 32 MiB), so that concurrent callers
    /// share one computation. Lock it after `journal` and before `state`.
    sealing: Mutex<()>,
    /// Read-locked while the node has a published file open for its own purposes, one block at a time. Write-locked
    /// while it probes whether the model is in use.
    pub(super) probe: RwLock<Probe>,
    /// Condition variable for `state`. Signaled when a writer or the rescan releases a block, and when the rescan ends.
    pub(crate) idle: Condvar,
    progress: watch::Sender<u64>,
    #[cfg(test)]
    pub(crate) roots_computed: AtomicU64,
}

/// The lifecycle stage of a local copy.
#[derive(Debug)]
pub(crate) enum Phase {
    Staging,
    Staged,
    /// Removed, replaced or failed, with the reason. The handle is no longer usable.
    Closed(String),
}

/// The location of a file version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    /// Being written, for the first copy or for a repair.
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

    /// Yields the version in staging first.
    pub(super) fn versions(&self) -> impl Iterator<Item = &Arc<Version>> {
        self.0.iter().flatten()
    }
}

#[derive(Debug)]
pub(crate) struct State {
    pub(crate) phase: Phase,
    /// Parallel to the manifest's files.
    pub(super) files: Vec<Slot>,
    /// The number of times a file in the final directory has been replaced.
    replacements: u64,
    /// One bit per block: whether a current version has it verified.
    have: Vec<u64>,
    /// One bit per block: whether it is held and this node read it from the source.
    own: Vec<u64>,
    /// Indexed by block. In staging, an entry is valid only if its bit in `have` is set.
    pub(crate) digests: Vec<Digest>,
    added: Vec<u32>,
    have_count: u32,
    pub(crate) verified_bytes: u64,
    /// The number of missing blocks of each object.
    pub(super) missing: Vec<u32>,
    objects_done: u64,
    /// Blocks being written or rehashed, each by one thread at a time.
    pub(crate) busy: HashSet<u32>,
    /// Blocks that are verified but not yet journaled.
    pub(crate) pending: Vec<u32>,
    pub(crate) pending_bytes: u64,
    /// Blocks that the journal listed at startup and whose rehash has not started.
    pub(crate) recorded: BTreeMap<u32, Recorded>,
    /// The initial keys of `recorded`, kept until the rehash ends.
    pub(super) resumed: Vec<u32>,
    /// The number of recorded blocks that are being rehashed.
    pub(crate) rehashing: usize,
    /// Recorded blocks that failed their rehash.
    pub(crate) damaged: BTreeSet<u32>,
    /// Whether all recorded blocks, if any, have been rehashed.
    pub(crate) rescanned: bool,
    /// Whether the file tree exists and its space is reserved.
    pub(crate) prepared: bool,
    /// Bytes that the file system could not preallocate, minus those written since.
    pub(crate) unallocated_bytes: u64,
    /// The cached root of `digests`. Cleared when a block is no longer held.
    seal: Option<Seal>,
    /// By file, the published file with the same content that it is copied from.
    pub(super) donors: BTreeMap<usize, Donor>,
    /// The blocks that are being copied from `donors`, in ascending order.
    pub(super) reusing: Vec<u32>,
    /// By file, the file at the same path in another version of the model, which may have blocks in common with it.
    pub(super) predecessors: BTreeMap<usize, Donor>,
    /// Set while a published copy needs repair.
    pub(super) damage: Option<Damage>,
    /// Blocks that a reader could not read or found corrupt.
    pub(super) reported: BTreeSet<u32>,
    /// The reported blocks that the checker has not yet found intact.
    pub(super) suspects: BTreeSet<u32>,
    /// Blocks that became corrupt on disk. Clones of their files may share the damage.
    pub(super) rotten: BTreeSet<u32>,
    /// The final directory is not the one that was published, and is not yet known to hold the model.
    pub(super) is_foreign: bool,
    pub(super) record: RecordState,
    /// When this process last wrote or read every byte. A clone inherits the time of its origin.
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

    /// The journal entry for a held block.
    pub(crate) fn recorded_of(&self, block: u32) -> Recorded {
        Recorded {
            digest: self.digests[block as usize],
            own: self.is_own(block),
        }
    }
}

/// The inputs for constructing an [`Artifact`].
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
    /// Creates an artifact in staging. The `recorded` blocks from its journal still have to be rehashed.
    pub(crate) fn staging(
        plumbing: Arc<StoreContext>,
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

    /// Creates a published artifact with its sealed digests. It holds no blocks until [`Self::load`].
    pub(crate) fn staged(plumbing: Arc<StoreContext>, parts: Parts, digests: &[Digest]) -> Self {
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

    fn new(plumbing: Arc<StoreContext>, parts: Parts, journal: Option<Journal>, phase: Phase) -> Self {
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
        if is_direct {
            tracing::info!(model = %parts.model, size_bytes, "writing with direct I/O");
        }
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
            extra_digests: Mutex::default(),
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

    /// The model version.
    pub fn model(&self) -> &ModelRef {
        &self.model
    }

    /// The generation passed to the latest [`Store::begin`](super::Store::begin).
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::Relaxed)
    }

    /// The manifest that lists the model's files.
    pub fn manifest(&self) -> &Arc<Manifest> {
        &self.manifest
    }

    /// [`Manifest::digest`], computed once.
    pub fn manifest_digest(&self) -> Digest {
        self.manifest_digest
    }

    /// How the files are divided into blocks.
    pub fn blocks(&self) -> &BlockMap {
        &self.blocks
    }

    /// The hash algorithm of the block digests and the root.
    pub fn algorithm(&self) -> Algorithm {
        self.algorithm
    }

    /// The staging directory, which may no longer exist. Unique per model within a store.
    pub fn staging_folder(&self) -> &Path {
        &self.staging
    }

    /// The state of this copy. A closed or damaged copy is `Partial`.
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

    /// The reason why this handle is closed, if it is: its staging was removed or replaced, or a write or sync failed.
    /// [`Store::begin`](super::Store::begin) returns a new handle.
    pub fn closed(&self) -> Option<String> {
        match &self.state.lock().phase {
            Phase::Closed(why) => Some(why.clone()),
            _ => None,
        }
    }

    /// Fails if the handle is [`closed`](Self::closed).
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

    /// The held blocks in `blocks` that were verified only against digests announced by peers: this node did not read
    /// them from the source, either before or since its last restart.
    pub fn unproven(&self, blocks: std::ops::Range<u32>) -> Vec<u32> {
        let state = self.state.lock();
        blocks.filter(|&b| state.has(b) && !state.is_own(b)).collect()
    }

    /// Marks the held blocks among `blocks` as read from the source. The mark may be lost in a restart.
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

    /// Blocks in the order they were verified, starting at position `from`. The list is append-only for the life of the
    /// process, so a block that is forgotten and verified again appears again.
    pub fn added(&self, from: usize) -> Vec<u32> {
        let state = self.state.lock();
        state.added.get(from..).map(<[u32]>::to_vec).unwrap_or_default()
    }

    /// A counter that increases when a block is verified or forgotten, or the state changes.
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

    /// Marks a block as held or not held. Only this and [`Self::swap_version`] change that. It has no effect on the
    /// artifact if `version` is no longer current.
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

    /// Records that `version` has moved from staging into the final directory.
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

    /// Frees the state that only staging needs, once the copy is published. `added` is kept because its readers may not
    /// have reached its end.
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

    /// The root of this node's digest list, once every block is verified.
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
        // The root is stale if a block was forgotten or rewritten in the meantime.
        if self.is_whole(&state) && state.digests == digests {
            state.seal = Some(seal);
            Some(seal)
        } else {
            None
        }
    }
}

// Names of the entries in a staging directory.
pub(crate) const DATA: &str = "data";
pub(crate) const JOURNAL: &str = "journal";
pub(crate) const RECORD: &str = "record";
