//! One model version on this node, from its first written block to its published directory.

use super::{
    adopt::Adoption,
    checker::Checker,
    error::StoreError,
    held_blocks::HeldBlocks,
    journal::{Journal, Recorded},
    phase::{Phase, Published, Rescan, Staging},
    plumbing::StoreContext,
    reuse::Donors,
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
    time::{Instant, SystemTime},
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
    /// Set once a download has verified the extra digests.
    pub(crate) matches_extra_digests: AtomicBool,
    /// The cached summary, with the value of [`Self::replacements`] when it was computed.
    pub(super) summary: Mutex<Option<(u64, mooncake_proto::api::ModelSummary)>>,
    pub(crate) activity: Arc<crate::activity::Activity>,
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
    pub(super) state: Mutex<State>,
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

/// The phase, and the data that a first copy and a repair both use.
#[derive(Debug)]
pub(super) struct State {
    pub(super) phase: Phase,
    /// Parallel to the manifest's files.
    pub(super) files: Vec<Slot>,
    /// The number of times a file in the final directory has been replaced.
    replacements: u64,
    /// The blocks that a current version has verified.
    pub(super) held: HeldBlocks,
    /// Blocks being written or rehashed, each by one thread at a time.
    pub(super) busy: HashSet<u32>,
    pub(super) donors: Donors,
    /// Blocks that a reader could not read or found corrupt.
    pub(super) reported: BTreeSet<u32>,
    /// When this process last wrote or read every byte. A clone inherits the time of its origin.
    pub(super) reread_at: Option<SystemTime>,
}

impl State {
    pub(super) fn is_whole(&self) -> bool {
        self.phase.rescan().is_none() && self.held.bits().ones() == self.held.bits().len()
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
        let blocks = BlockMap::new(&parts.manifest, parts.block_size);
        let size_bytes = blocks.total_bytes();
        let is_direct = plumbing.direct_io.applies_in(&parts.dir, size_bytes);
        if is_direct {
            tracing::info!(model = %parts.model, size_bytes, "writing with direct I/O");
        }
        let staging = Staging::new(
            Rescan::new(recorded, &parts.manifest, &blocks, Instant::now()),
            is_direct,
        );
        Self {
            journal: Mutex::new(Some(journal)),
            ..Self::new(plumbing, parts, blocks, Phase::Staging(staging), &[])
        }
    }

    /// Creates a published artifact with its sealed digests. It holds no blocks until [`Self::load`].
    pub(crate) fn staged(plumbing: Arc<StoreContext>, parts: Parts, digests: &[Digest]) -> Self {
        let blocks = BlockMap::new(&parts.manifest, parts.block_size);
        Self::new(
            plumbing,
            parts,
            blocks,
            Phase::Published(Published::default()),
            digests,
        )
    }

    fn new(
        plumbing: Arc<StoreContext>,
        parts: Parts,
        blocks: BlockMap,
        phase: Phase,
        sealed: &[Digest],
    ) -> Self {
        let state = State {
            phase,
            files: vec![Slot::default(); parts.manifest.files.len()],
            replacements: 0,
            held: HeldBlocks::new(&parts.manifest, &blocks, sealed),
            busy: HashSet::new(),
            donors: Donors::default(),
            reported: BTreeSet::new(),
            reread_at: None,
        };
        Self {
            id: plumbing.next_id(),
            write_slots: Arc::new(Semaphore::new(plumbing.resources.limits.writers / 2)),
            plumbing,
            model: parts.model,
            generation: AtomicU64::new(parts.generation),
            manifest: parts.manifest,
            manifest_digest: parts.manifest_digest,
            size_bytes: blocks.total_bytes(),
            blocks,
            algorithm: parts.algorithm,
            staging: parts.staging,
            final_path: parts.final_path,
            dir: parts.dir,
            adoption: None,
            matches_signature: false.into(),
            matches_extra_digests: AtomicBool::default(),
            summary: Mutex::default(),
            activity: Arc::default(),
            committing: Mutex::default(),
            journal: Mutex::default(),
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

    /// Runs `access` under the state lock, if the copy is in staging.
    pub(super) fn if_staging<T>(&self, access: impl FnOnce(&mut Staging) -> T) -> Option<T> {
        self.state.lock().phase.staging().map(access)
    }

    /// Runs `access` under the state lock, if the copy is published.
    pub(super) fn if_published<T>(&self, access: impl FnOnce(&mut Published) -> T) -> Option<T> {
        self.state.lock().phase.published().map(access)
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
            Phase::Published(_) if state.phase.damage().is_some() => ArtifactState::Partial,
            Phase::Published(_) => ArtifactState::Staged {
                local_path: self.final_path.clone(),
            },
            Phase::Staging(_) if state.is_whole() => ArtifactState::Whole,
            Phase::Staging(_) | Phase::Closed { .. } => ArtifactState::Partial,
        }
    }

    /// The reason why this handle is closed, if it is: its staging was removed or replaced, or a write or sync failed.
    /// [`Store::begin`](super::Store::begin) returns a new handle.
    pub fn closed(&self) -> Option<String> {
        self.state.lock().phase.closed().cloned()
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
        matches!(self.state.lock().phase, Phase::Published(_))
    }

    /// Whether the block is verified.
    pub fn has(&self, block: u32) -> bool {
        self.state.lock().held.has(block)
    }

    /// The held blocks in `blocks` that were verified only against digests announced by peers: this node did not read
    /// them from the source, either before or since its last restart.
    pub fn unproven(&self, blocks: std::ops::Range<u32>) -> Vec<u32> {
        let state = self.state.lock();
        blocks
            .filter(|&b| state.held.has(b) && !state.held.recorded(b).own)
            .collect()
    }

    /// Marks the held blocks among `blocks` as read from the source. The mark may be lost in a restart.
    pub(crate) fn take_as_own(&self, blocks: &[u32]) {
        let mut state = self.state.lock();
        blocks.iter().for_each(|&block| state.held.set_own(block));
    }

    /// Number of verified blocks.
    pub fn have_count(&self) -> u32 {
        self.state.lock().held.bits().ones()
    }

    /// Sum of the verified blocks' lengths.
    pub fn verified_bytes(&self) -> u64 {
        self.state.lock().held.bytes()
    }

    /// Number of objects all of whose blocks are verified.
    pub fn objects_done(&self) -> u64 {
        self.state.lock().held.objects_done()
    }

    /// The digest of a verified block.
    pub fn digest(&self, block: u32) -> Option<Digest> {
        let state = self.state.lock();
        state
            .held
            .has(block)
            .then(|| state.held.digests()[block as usize])
    }

    /// The digest that the seal proves for a block of a published copy, even if the block is damaged.
    pub fn sealed_digest(&self, block: u32) -> Option<Digest> {
        let state = self.state.lock();
        let digest = state.held.digests().get(block as usize).copied();
        digest.filter(|_| matches!(state.phase, Phase::Published(_)))
    }

    /// All digests, once every block is verified.
    pub fn digests(&self) -> Option<Vec<Digest>> {
        let state = self.state.lock();
        state.is_whole().then(|| state.held.digests().to_vec())
    }

    /// Blocks in the order they were verified, starting at position `from`. The list is append-only for the life of the
    /// process, so a block that is forgotten and verified again appears again.
    pub fn added(&self, from: usize) -> Vec<u32> {
        let state = self.state.lock();
        state
            .held
            .added()
            .get(from..)
            .map(<[u32]>::to_vec)
            .unwrap_or_default()
    }

    /// A counter that increases when a block is verified or forgotten, or the state changes.
    pub fn progress(&self) -> watch::Receiver<u64> {
        self.progress.subscribe()
    }

    pub(crate) fn bump(&self) {
        self.progress.send_modify(|n| *n += 1);
    }

    pub(crate) fn refused_pins(&self) -> Vec<String> {
        self.if_published(|copy| copy.refused_pins.iter().cloned().collect())
            .unwrap_or_default()
    }

    /// `change` returns whether it has changed anything.
    pub(crate) fn change_refused_pins(&self, change: impl FnOnce(&mut BTreeSet<String>) -> bool) {
        if self.if_published(|copy| change(&mut copy.refused_pins)) == Some(true) {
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
        if state.phase.closed().is_some() {
            return version;
        }
        let old = std::mem::replace(&mut state.files[index].0[place as usize], version);
        let blocks = self.blocks.of_file(index);
        if place == Place::Final {
            state.replacements += 1;
            if let Some(published) = state.phase.published() {
                published.clear_suspects(blocks.clone());
            }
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
        if state.phase.closed().is_none() {
            let chunk_bytes = self.manifest.files[index].chunk_size_bytes;
            state
                .held
                .assign(block, self.block_range(block), chunk_bytes, is_held);
        }
    }

    /// The root of this node's digest list, once every block is verified.
    pub fn seal_if_whole(&self) -> Option<Seal> {
        {
            let state = self.state.lock();
            if !state.is_whole() || state.held.seal().is_some() {
                return state.held.seal().filter(|_| state.is_whole());
            }
        }
        let _sealing = self.sealing.lock();
        let digests = {
            let state = self.state.lock();
            if !state.is_whole() || state.held.seal().is_some() {
                return state.held.seal().filter(|_| state.is_whole());
            }
            state.held.digests().to_vec()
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
        self.state.lock().held.cache_seal(seal, &digests)
    }
}

// Names of the entries in a staging directory.
pub(crate) const DATA: &str = "data";
pub(crate) const JOURNAL: &str = "journal";
pub(crate) const RECORD: &str = "record";
