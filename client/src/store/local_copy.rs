//! One model version on this node, from its first written block to its published directory.

use super::{
    checker::Checker,
    context::StoreContext,
    data_dir::DataDir,
    error::StoreError,
    journal::{Journal, Recorded},
    layout::Layout,
    locks::Locks,
    phase::{Phase, Published, Rescan, Staging},
    state::{Place, State},
    types::CopyState,
    version::Version,
};
use mooncake_proto::{
    digest::{Algorithm, Digest},
    ids::ModelRef,
    manifest::{BlockMap, Manifest, Seal},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Instant,
};
use tokio::sync::{Semaphore, watch};

/// One model version on this node, shared by the tasks that write, serve or report it.
///
/// Guaranteed: [`has`](Self::has) and similar methods report a block only after its bytes matched their digest and were
/// written. A held block is not rewritten until it is forgotten. Killing the process loses at most the configured
/// number of verified bytes. Not guaranteed: that the disk returns what was written (readers check digests), or that a
/// digest passed to [`write_block`](Self::write_block) is the sealed one (the commit checks that).
#[derive(Debug)]
pub struct LocalCopy {
    pub(crate) id: u64,
    pub(crate) context: Arc<StoreContext>,
    pub(super) layout: Arc<Layout>,
    pub(super) dir: DataDir,
    /// The journal and the state, with every other lock of this copy.
    pub(super) locks: Locks,
    pub(super) checker: Checker,
    pub(super) generation: AtomicU64,
    /// Whether this process has verified every file against the digests in the model's signature.
    pub(crate) matches_signature: AtomicBool,
    /// Set once a download has verified the extra digests.
    pub(crate) matches_extra_digests: AtomicBool,
    pub(crate) activity: Arc<crate::activity::Activity>,
    pub(crate) traffic: crate::traffic::Traffic,
    /// This model's share of the node's write slots.
    pub(super) write_slots: Arc<Semaphore>,
    progress: watch::Sender<u64>,
    #[cfg(test)]
    pub(super) roots_computed: AtomicU64,
}

impl LocalCopy {
    /// Creates a copy in staging. The `recorded` blocks from its journal still have to be rehashed.
    pub(super) fn staging(
        context: Arc<StoreContext>,
        dir: DataDir,
        generation: u64,
        journal: Journal,
        recorded: BTreeMap<u32, Recorded>,
    ) -> Self {
        let layout = dir.layout();
        let size_bytes = layout.size_bytes();
        let is_direct = context.config.direct_io.applies_in(dir.handle(), size_bytes);
        if is_direct {
            tracing::info!(model = %layout.model(), size_bytes, "writing with direct I/O"
            );
        }
        let traffic = crate::traffic::Traffic::new(!recorded.is_empty());
        let rescan = Rescan::new(recorded, layout.manifest(), layout.blocks(), Instant::now());
        let state = State::new(
            layout.clone(),
            Phase::Staging(Staging::new(rescan, is_direct)),
            &[],
        );
        Self {
            traffic,
            ..Self::new(context, dir, generation, Locks::new(Some(journal), state))
        }
    }

    /// Creates a published copy with its sealed digests. It holds no blocks until [`Self::load`].
    pub(super) fn staged(
        context: Arc<StoreContext>,
        dir: DataDir,
        generation: u64,
        digests: &[Digest],
    ) -> Self {
        let state = State::new(
            dir.layout().clone(),
            Phase::Published(Published::default()),
            digests,
        );
        Self::new(context, dir, generation, Locks::new(None, state))
    }

    fn new(context: Arc<StoreContext>, dir: DataDir, generation: u64, locks: Locks) -> Self {
        Self {
            id: context.next_id(),
            write_slots: Arc::new(Semaphore::new(context.resources.limits.writers / 2)),
            context,
            layout: dir.layout().clone(),
            dir,
            locks,
            checker: Checker::default(),
            generation: AtomicU64::new(generation),
            matches_signature: AtomicBool::default(),
            matches_extra_digests: AtomicBool::default(),
            activity: Arc::default(),
            traffic: crate::traffic::Traffic::new(false),
            progress: watch::Sender::new(0),
            #[cfg(test)]
            roots_computed: AtomicU64::new(0),
        }
    }

    /// Runs `access` under the state lock, if the copy is in staging.
    pub(super) fn if_staging<T>(&self, access: impl FnOnce(&mut Staging) -> T) -> Option<T> {
        self.locks.state().phase.staging().map(access)
    }

    /// Runs `access` under the state lock, if the copy is published.
    pub(super) fn if_published<T>(&self, access: impl FnOnce(&mut Published) -> T) -> Option<T> {
        self.locks.state().phase.published().map(access)
    }

    /// The model version.
    pub fn model(&self) -> &ModelRef {
        self.layout.model()
    }

    /// The generation passed to the latest `Store::begin_staging`.
    pub(crate) fn generation(&self) -> u64 {
        self.generation.load(Ordering::Relaxed)
    }

    /// The stored encoding of its manifest. Blocking.
    pub(crate) fn encode_manifest(&self) -> Result<Vec<u8>, super::StoreError> {
        Ok(self.context.manifests.get(&self.layout)?.encode())
    }

    /// The manifest that lists the model's files. It may lack their object ids, so it must not be encoded.
    pub(crate) fn manifest(&self) -> &Arc<Manifest> {
        self.layout.manifest()
    }

    /// [`Manifest::digest`], computed once.
    pub(crate) fn manifest_digest(&self) -> Digest {
        self.layout.manifest_digest()
    }

    /// How the files are divided into blocks.
    pub fn blocks(&self) -> &BlockMap {
        self.layout.blocks()
    }

    /// The hash algorithm of the block digests and the root.
    pub(crate) fn algorithm(&self) -> Algorithm {
        self.layout.algorithm()
    }

    /// The staging directory, which may no longer exist. Unique per model within a store.
    pub(crate) fn staging_directory(&self) -> &Path {
        self.layout.staging_path()
    }

    /// The directory in which the copy is, or will be, published.
    pub(crate) fn final_path(&self) -> &Path {
        self.layout.final_path()
    }

    /// The metadata of the directory that holds the files.
    pub(crate) fn dir_metadata(&self) -> std::io::Result<std::fs::Metadata> {
        self.dir.handle().metadata()
    }

    /// The state of this copy. A closed or damaged copy is `Partial`.
    pub fn state(&self) -> CopyState {
        let state = self.locks.state();
        match state.phase {
            Phase::Published(_) if state.phase.damage().is_some() => CopyState::Partial,
            Phase::Published(_) => CopyState::Staged {
                local_path: self.final_path().to_owned(),
            },
            Phase::Staging(_) if state.is_whole() => CopyState::Whole,
            Phase::Staging(_) | Phase::Closed { .. } => CopyState::Partial,
        }
    }

    /// The reason why this handle is closed, if it is: its staging was removed or replaced, or a write or sync failed.
    /// `Store::begin_staging` returns a new handle.
    pub fn closed(&self) -> Option<String> {
        self.locks.state().phase.closed().cloned()
    }

    /// Fails if the handle is [`closed`](Self::closed).
    pub(crate) fn check_open(&self) -> Result<(), StoreError> {
        self.closed().map_or(Ok(()), |why| {
            Err(StoreError::Closed {
                model: Box::new(self.model().clone()),
                why,
            })
        })
    }

    /// Whether the copy is in its final directory, intact or not.
    pub(crate) fn is_published(&self) -> bool {
        matches!(self.locks.state().phase, Phase::Published(_))
    }

    /// Whether the block is verified.
    pub fn has(&self, block: u32) -> bool {
        self.locks.state().held().has(block)
    }

    /// The held blocks in `blocks` that were verified only against digests announced by peers: this node did not read
    /// them from the source, either before or since its last restart.
    pub(crate) fn unproven(&self, blocks: std::ops::Range<u32>) -> Vec<u32> {
        let state = self.locks.state();
        blocks
            .filter(|&b| state.held().has(b) && !state.held().recorded(b).own)
            .collect()
    }

    /// Marks the held blocks among `blocks` as read from the source. The mark may be lost in a restart.
    pub(crate) fn take_as_own(&self, blocks: &[u32]) {
        let mut state = self.locks.state();
        blocks.iter().for_each(|&block| state.set_own(block));
    }

    /// Number of verified blocks.
    pub fn have_count(&self) -> u32 {
        self.locks.state().held().bits().ones()
    }

    /// Sum of the verified blocks' lengths.
    pub(crate) fn verified_bytes(&self) -> u64 {
        self.locks.state().held().bytes()
    }

    /// Number of objects all of whose blocks are verified.
    pub(crate) fn objects_done(&self) -> u64 {
        self.locks.state().held().objects_done()
    }

    /// The digest of a verified block.
    pub fn digest(&self, block: u32) -> Option<Digest> {
        let state = self.locks.state();
        state
            .held()
            .has(block)
            .then(|| state.held().digests()[block as usize])
    }

    /// The digest that the seal proves for a block of a published copy, even if the block is damaged.
    pub(crate) fn sealed_digest(&self, block: u32) -> Option<Digest> {
        let state = self.locks.state();
        let digest = state.held().digests().get(block as usize).copied();
        digest.filter(|_| matches!(state.phase, Phase::Published(_)))
    }

    /// Blocks in the order they were verified, starting at position `from`. The list is append-only for the life of the
    /// process, so a block that is forgotten and verified again appears again.
    pub fn added(&self, from: usize) -> Vec<u32> {
        let state = self.locks.state();
        state
            .held()
            .added()
            .get(from..)
            .map(<[u32]>::to_vec)
            .unwrap_or_default()
    }

    /// A counter that increases when a block is verified or forgotten, or the state changes.
    pub fn progress(&self) -> watch::Receiver<u64> {
        self.progress.subscribe()
    }

    pub(super) fn bump(&self) {
        self.progress.send_modify(|n| *n += 1);
    }

    pub(crate) fn refused_pins(&self) -> Vec<String> {
        self.if_published(|copy| copy.refused_pins.iter().cloned().collect())
            .unwrap_or_default()
    }

    /// Updates the refused pins of a published copy. `change` returns whether it has changed the set.
    pub(crate) fn change_refused_pins(&self, change: impl FnOnce(&mut BTreeSet<String>) -> bool) {
        if self.if_published(|copy| change(&mut copy.refused_pins)) == Some(true) {
            self.context.bump();
        }
    }

    pub(super) fn version(&self, place: Place, index: usize) -> Option<Arc<Version>> {
        self.locks.state().files()[index].at(place).clone()
    }

    pub(super) fn is_current(&self, place: Place, version: &Arc<Version>) -> bool {
        let state = self.locks.state();
        state.files()[version.index]
            .at(place)
            .as_ref()
            .is_some_and(|current| Arc::ptr_eq(current, version))
    }

    /// A counter that increases whenever a file in the final directory is replaced.
    pub(crate) fn replacements(&self) -> u64 {
        self.locks.state().replacements()
    }

    /// Records that `version` has moved from staging into the final directory.
    pub(super) fn promote(&self, version: &Arc<Version>) {
        let mut state = self.locks.state();
        let old = state.swap_version(Place::Final, version.index, Some(version.clone()));
        let staged = state.swap_version(Place::Staging, version.index, None);
        drop((state, old, staged));
    }

    /// The root of this node's digest list, once every block is verified.
    pub(crate) fn seal_if_whole(&self) -> Option<Seal> {
        {
            let state = self.locks.state();
            if !state.is_whole() || state.held().seal().is_some() {
                return state.held().seal().filter(|_| state.is_whole());
            }
        }
        let _sealing = self.locks.seal();
        let digests = {
            let state = self.locks.state();
            if !state.is_whole() || state.held().seal().is_some() {
                return state.held().seal().filter(|_| state.is_whole());
            }
            state.held().digests().to_vec()
        };
        #[cfg(test)]
        self.roots_computed.fetch_add(1, Ordering::Relaxed);
        let seal = self.layout.seal(&digests);
        self.locks.state().cache_seal(seal, &digests)
    }
}
