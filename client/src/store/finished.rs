//! The files that a download has finished, and their move into the staging of the next version.
//!
//! A finished file has a marker in staging. The marker is named after the file's identity, which the download chooses, and
//! holds a hash of the file's block digests, so it applies to no other content. A lost marker costs only time, so none is synced.
//!
//! A file is moved instead of copied, because a node may lack the space for a second copy of a large model. Its blocks enter
//! the new journal, so they are read again before they count, as after a restart.

use super::{
    NewCopy, Store, TRASH,
    error::{StoreError, io_error},
    journal::{Entry, Journal, Recorded},
    layout::{JOURNAL, Layout},
    local_copy::LocalCopy,
    recover, trash,
};
use mooncake_proto::{digest::Digest, ids::ModelRef};
use std::{
    collections::BTreeMap,
    fs,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

/// The markers of one copy. Blocking.
pub(crate) struct FinishedFiles<'a>(&'a LocalCopy);

impl<'a> FinishedFiles<'a> {
    pub(crate) fn of(copy: &'a LocalCopy) -> Self {
        Self(copy)
    }

    /// Marks the file with these blocks as finished. Does nothing if a block is missing.
    pub(crate) fn add(&self, blocks: Range<u32>, identity: Digest) {
        if let Some(digests) = self.digests(blocks) {
            let _ = fs::write(marker(&self.0.layout, identity), fingerprint(&digests));
        }
    }

    /// Whether all of the file's blocks are held, and their digests match its marker.
    pub(crate) fn has(&self, blocks: Range<u32>, identity: Digest) -> bool {
        let marked = || fs::read(marker(&self.0.layout, identity)).ok();
        self.digests(blocks)
            .is_some_and(|digests| marked() == Some(fingerprint(&digests)))
    }

    fn digests(&self, blocks: Range<u32>) -> Option<Vec<Digest>> {
        // A published copy's staging directory belongs to its repairs.
        (!self.0.is_published()).then_some(())?;
        blocks.map(|block| self.0.digest(block)).collect()
    }
}

fn marker(layout: &Layout, identity: Digest) -> PathBuf {
    layout.staging_path().join(format!("finished-{identity}"))
}

fn fingerprint(digests: &[Digest]) -> Vec<u8> {
    let bytes = Vec::from_iter(digests.iter().flat_map(|digest| *digest.as_bytes()));
    Digest::sha256(&bytes).as_bytes().to_vec()
}

/// Where a new download may find finished files.
#[derive(Clone)]
pub(crate) struct Salvageable {
    /// The identity of each file of the new manifest, in manifest order.
    pub(crate) identities: Arc<[Option<Digest>]>,
    /// Tells whether the download may take the files of a given version. It returns false while another task writes
    /// them.
    pub(crate) may_take: Arc<dyn Fn(&ModelRef) -> bool + Send + Sync>,
}

/// Finished files that are being moved from earlier staging directories to a new one. They are parked in the trash,
/// because an earlier directory may have the same name as the new one. Files that are not moved on are deleted.
#[derive(Default)]
pub(super) struct Salvage(BTreeMap<usize, SalvagedFile>);

struct SalvagedFile {
    path: PathBuf,
    identity: Digest,
    digests: Vec<Digest>,
}

impl Drop for SalvagedFile {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

impl Salvage {
    /// Collects the files of `new` that other unpublished copies have finished. The caller must hold no model's lock.
    pub(super) fn collect(store: &Store, new: &NewCopy, salvageable: &Salvageable) -> Self {
        let mut salvage = Self::default();
        for old in store.copies().iter().filter(|copy| !copy.is_published()) {
            if let Err(error) = salvage.take_from(store, old, new, salvageable) {
                tracing::warn!(model = %old.model(), %error, "cannot reuse the files of an earlier download");
            }
        }
        salvage
    }

    fn take_from(
        &mut self,
        store: &Store,
        old: &Arc<LocalCopy>,
        new: &NewCopy,
        Salvageable { identities, may_take }: &Salvageable,
    ) -> Result<(), StoreError> {
        let layout = &old.layout;
        let marked = identities.iter().enumerate().filter_map(|(index, identity)| {
            let identity = identity.filter(|_| !self.0.contains_key(&index))?;
            Some((fs::read(marker(layout, identity)).ok()?, (index, identity)))
        });
        let wanted = BTreeMap::from_iter(marked);
        let has_same_blocks = (old.blocks().block_size(), old.algorithm()) == (new.block_size, new.algorithm);
        if wanted.is_empty() || !has_same_blocks || old.dir.is_adopted() {
            return Ok(());
        }
        let _model = store.inner.models.lock(old.model());
        let is_current = store
            .inner
            .copies
            .lock()
            .get(old.model())
            .is_some_and(|it| Arc::ptr_eq(it, old));
        if !is_current || !may_take(old.model()) {
            return Ok(());
        }
        // A copy that fails to flush still has what it journaled before.
        let _ = old.flush();
        if !old.close("its finished files were moved to another version") {
            return Ok(());
        }
        let moved = self.move_files(store, layout, wanted);
        // Reopen what is left of the old copy, so that it can still be resumed, or expire.
        if let Some(rest) = recover::staging(&store.inner.context, layout.staging_path())? {
            store
                .inner
                .copies
                .lock()
                .insert(old.model().clone(), Arc::new(rest));
            store.inner.context.bump();
        }
        moved
    }

    /// Moves files out of a closed staging directory. `wanted` maps the content of a file's marker to the file's index
    /// in the new manifest and its identity.
    fn move_files(
        &mut self,
        store: &Store,
        layout: &Layout,
        mut wanted: BTreeMap<Vec<u8>, (usize, Digest)>,
    ) -> Result<(), StoreError> {
        let (mut journal, recorded) =
            Journal::open(&layout.staging_path().join(JOURNAL), &layout.journal_binding())?;
        let mut forgotten = Vec::new();
        for (old_index, file) in layout.files().iter().enumerate() {
            let blocks = layout.blocks().of_file(old_index);
            let digests = blocks.clone().map(|block| Some(recorded.get(&block)?.digest));
            let Some(digests) = digests.collect::<Option<Vec<_>>>() else {
                continue;
            };
            let Some((index, identity)) = wanted.remove(&fingerprint(&digests)) else {
                continue;
            };
            let from = layout.data_path().join(&file.path);
            let path = store
                .inner
                .context
                .own
                .join(TRASH)
                .join(trash::unique(Path::new("finished")));
            fs::rename(&from, &path).map_err(io_error("move", &from))?;
            self.0.insert(
                index,
                SalvagedFile {
                    path,
                    identity,
                    digests,
                },
            );
            forgotten.extend(blocks.map(Entry::Forgotten));
        }
        journal.append(&forgotten, || ())
    }

    /// Moves the files into a new staging directory, and adds their blocks to `journal` and `recorded`.
    pub(super) fn place(
        self,
        layout: &Layout,
        journal: &mut Journal,
        recorded: &mut BTreeMap<u32, Recorded>,
    ) -> Result<(), StoreError> {
        if self.0.is_empty() {
            return Ok(());
        }
        let mut entries = Vec::new();
        for (index, file) in &self.0 {
            let to = layout.data_path().join(&layout.files()[*index].path);
            fs::create_dir_all(to.parent().expect("a file is in a directory"))
                .and_then(|()| fs::rename(&file.path, &to))
                .map_err(io_error("create", &to))?;
            let _ = fs::write(marker(layout, file.identity), fingerprint(&file.digests));
            for (block, &digest) in layout.blocks().of_file(*index).zip(&file.digests) {
                let held = Recorded { digest, own: true };
                recorded.insert(block, held);
                entries.push(Entry::Verified(block, held));
            }
        }
        tracing::info!(model = %layout.model(), files = self.0.len(), "taking finished files from an earlier download");
        journal.append(&entries, || ())
    }
}
