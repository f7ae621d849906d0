//! Starts or resumes the staging of a model, or the repair of its published copy.

use super::{
    Depth, NewCopy, Reusable, STAGED, STAGING, Store, adopt, crash, create_dir,
    data_dir::DataDir,
    durable,
    error::{self, StoreError, io_error},
    finished::Salvage,
    journal::Journal,
    layout::{JOURNAL, Layout, RECORD},
    local_copy::LocalCopy,
    naming,
    records::StagedRecord,
    recover,
    space::Unallocated,
    trash, tree,
};
use mooncake_proto::{
    digest::Digest,
    ids::ModelRef,
    listed,
    manifest::{BLOCK_SIZE_RANGE, MAX_BLOCKS, Manifest},
};
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use std::{
    collections::BTreeSet,
    fs::{self, File},
    path::Path,
    sync::{Arc, atomic::Ordering},
};

impl Store {
    /// Creates or resumes the staging of a model version. A published copy is returned unchanged. Staging that has the
    /// same name but another manifest is removed. Blocks until the space is allocated; files that are cloned from
    /// `reusable` take none. Journaled blocks count as held only after [`LocalCopy::rehash`].
    pub(crate) fn begin_staging(
        &self,
        new: NewCopy,
        reusable: &Reusable,
    ) -> Result<Arc<LocalCopy>, StoreError> {
        check(&new).map_err(|why| StoreError::Invalid {
            model: Box::new(new.model.clone()),
            why,
        })?;
        if !self.inner.copies.lock().contains_key(&new.model) {
            let _model = self.inner.models.lock(&new.model);
            self.look_again(&new.model)?;
        }
        let manifest_digest = new.manifest.digest();
        self.inner
            .context
            .manifests
            .insert(manifest_digest, &new.manifest);
        self.take_listed_times(&new, manifest_digest)?;
        self.check(&new.model, Depth::Changed, &|_| true)?;
        let existing = self.inner.copies.lock().get(&new.model).cloned();
        let is_new =
            existing.is_none_or(|copy| !copy.is_published() && copy.manifest_digest() != manifest_digest);
        let salvageable = reusable.salvageable.as_ref().filter(|_| is_new);
        let salvage = salvageable.map_or_default(|from| Salvage::collect(self, &new, from));
        let _model = self.inner.models.lock(&new.model);
        self.begin_locked(&new, manifest_digest, reusable, salvage)
    }

    /// Replaces a published copy's manifest if `new` describes the same version with other modification times. That
    /// happens when restored or rebuilt masters list the source again.
    fn take_listed_times(&self, new: &NewCopy, manifest_digest: Digest) -> Result<(), StoreError> {
        let _model = self.inner.models.lock(&new.model);
        let old = self.inner.copies.lock().get(&new.model).cloned();
        let Some(old) = old.filter(|old| {
            old.is_published()
                && old.manifest_digest() != manifest_digest
                && listed::is_same_version(old.manifest(), &new.manifest)
        }) else {
            return Ok(());
        };
        old.abandon_repair();
        // The locks keep the old handle from rewriting its record. It is closed only after the new handle is loaded, so
        // that links to the copy stay valid throughout.
        let _locks = old.locks.journal_and_directory();
        let path = self.inner.context.own.join(STAGED).join(naming::key(&new.model));
        if let Some((record, _)) = StagedRecord::read(&path)? {
            let manifest = new.manifest.encode();
            StagedRecord { manifest, ..record }.write(&path)?;
            if self.load_published(&new.model)?.is_some() {
                old.close_state("it was listed again".into());
            }
        }
        Ok(())
    }

    fn begin_locked(
        &self,
        new: &NewCopy,
        manifest_digest: Digest,
        reusable: &Reusable,
        salvage: Salvage,
    ) -> Result<Arc<LocalCopy>, StoreError> {
        let existing = self.inner.copies.lock().get(&new.model).cloned();
        if let Some(copy) = existing {
            let same_manifest = copy.manifest_digest() == manifest_digest;
            let same = same_manifest
                && copy.blocks().block_size() == new.block_size
                && copy.algorithm() == new.algorithm;
            if copy.is_published() {
                if !same_manifest {
                    return Err(StoreError::FinalFolderExists {
                        path: copy.final_path().to_owned(),
                    });
                }
                self.renew(&copy, new.generation)?;
                if copy.damage().is_some() {
                    copy.abandon_repair();
                    self.plan_repair(&copy);
                }
                return Ok(copy);
            } else if same && copy.resume()? {
                self.renew(&copy, new.generation)?;
                let _space = self.inner.space.lock();
                self.prepare(&copy)?;
                return Ok(copy);
            } else if copy.close("it was begun again") {
                self.inner.copies.lock().remove(&new.model);
                if same_manifest && same {
                    tracing::info!(model = %new.model, "staging is opened again from its journal");
                } else {
                    tracing::info!(model = %new.model, "staging of another manifest or layout is removed");
                    trash::discard(&self.inner.context.own, copy.layout.staging_path())?;
                }
                self.inner.context.bump();
            } else {
                // The copy was published after the check above.
                return if same_manifest {
                    Ok(copy)
                } else {
                    Err(StoreError::FinalFolderExists {
                        path: copy.final_path().to_owned(),
                    })
                };
            }
        }
        let copy = Arc::new(self.open_staging(new, salvage)?);
        self.allocate_as_clones(&copy, reusable);
        let space = self.inner.space.lock();
        let prepared = self.prepare(&copy);
        if prepared.is_err() && copy.rehashed() {
            drop(space);
            // The journal is empty, so nothing is lost.
            copy.close("it could not be prepared");
            trash::discard(&self.inner.context.own, copy.layout.staging_path())?;
        } else {
            self.inner.copies.lock().insert(new.model.clone(), copy.clone());
            self.inner.context.bump();
        }
        prepared.map(|()| copy)
    }

    /// Loads a published copy that could not be examined when the store was opened.
    pub(super) fn look_again(&self, model: &ModelRef) -> Result<Option<Arc<LocalCopy>>, StoreError> {
        if let Some(known) = self.inner.copies.lock().get(model) {
            return Ok(Some(known.clone()));
        }
        self.load_published(model)
    }

    fn load_published(&self, model: &ModelRef) -> Result<Option<Arc<LocalCopy>>, StoreError> {
        let context = &self.inner.context;
        let record = context.own.join(STAGED).join(naming::key(model));
        let Some(copy) = recover::staged(context, &record, None)? else {
            return Ok(None);
        };
        let copy = Arc::new(copy);
        self.inner.copies.lock().insert(model.clone(), copy.clone());
        context.checkers.wake(&copy);
        context.bump();
        Ok(Some(copy))
    }

    /// Creates or opens the staging directory, with its record and journal.
    fn open_staging(&self, new: &NewCopy, salvage: Salvage) -> Result<LocalCopy, StoreError> {
        let context = &self.inner.context;
        let layout = Layout::new(
            self.root(),
            new.model.clone(),
            new.manifest.clone(),
            new.block_size,
            new.algorithm,
        );
        let found = adopt::survey(layout.final_path(), &new.manifest)?;
        let stagings = context.own.join(STAGING);
        check_same_mount(&stagings, layout.final_path()).map_err(|why| StoreError::Invalid {
            model: Box::new(new.model.clone()),
            why,
        })?;
        let staging = layout.staging_path();
        crash::step("begin::before_create_folder");
        fs::create_dir_all(staging).map_err(io_error("create", staging))?;
        crash::step("begin::after_create_folder");
        let record = layout.staging_record(new.generation, &new.manifest);
        // Free space is checked later, before the data files are created. If the disk is already full, this write fails
        // with a plain I/O error.
        record.write(&staging.join(RECORD))?;
        let data = layout.data_path();
        create_dir(&data)?;
        let data = File::open(&data).map_err(io_error("open", &data))?;
        let dir = match found {
            Some((dir, survey)) => DataDir::adopted(layout.clone(), dir, survey, data),
            None => DataDir::new(layout.clone(), data),
        };
        let (mut journal, mut recorded) = Journal::open(&staging.join(JOURNAL), &layout.journal_binding())?;
        let is_resumed = !recorded.is_empty();
        if !dir.is_adopted() {
            salvage.place(&layout, &mut journal, &mut recorded)?;
        }
        durable::sync_dir(staging)?;
        durable::sync_dir(&stagings)?;
        crash::step("begin::after_journal");
        let mut copy = LocalCopy::staging(context.clone(), dir, new.generation, journal, recorded);
        // Salvaged files were not transferred for this copy, so they do not make its traffic count as resumed.
        copy.traffic = crate::traffic::Traffic::new(is_resumed);
        Ok(copy)
    }

    /// Reserves the space and creates the files, once per handle.
    fn prepare(&self, copy: &LocalCopy) -> Result<(), StoreError> {
        if copy.if_staging(|staging| staging.is_prepared()) != Some(false) {
            return Ok(());
        }
        self.check_limit(copy)?;
        let needed_bytes = self.check_space(copy)?;
        crash::step("begin::before_tree");
        let (data, files) = copy.dir.staging_tree();
        let sparse = tree::create(data, files).map_err(|(what, path, e)| {
            if error::io_code(&e) == "disk_full" && e.kind() != std::io::ErrorKind::FileTooLarge {
                return self.disk_full(copy, needed_bytes, self.free_bytes().unwrap_or(0));
            }
            io_error(what, copy.directory().join(path))(e)
        })?;
        crash::step("begin::after_tree");
        self.inner
            .has_sparse_files
            .fetch_or(!sparse.is_empty(), Ordering::SeqCst);
        let mut state = copy.locks.state();
        let files = copy.layout.files().iter().enumerate();
        let blocks = files
            .filter(|(_, file)| sparse.contains(&*file.path))
            .flat_map(|(index, _)| copy.blocks().of_file(index));
        let mut unallocated = Unallocated::new(copy.blocks().len());
        for block in blocks.filter(|block| !state.held().has(*block)) {
            unallocated.insert(block, copy.layout.block_range(block).len);
        }
        if let Some(staging) = state.phase.staging() {
            staging.set_prepared(unallocated);
        }
        Ok(())
    }

    /// Records the generation of a new task assignment.
    fn renew(&self, copy: &LocalCopy, generation: u64) -> Result<(), StoreError> {
        if copy.generation() == generation {
            return Ok(());
        }
        // The journal lock keeps a commit from writing the records meanwhile.
        let _journal = copy.locks.journal();
        if copy.is_published() {
            let directory = copy.locks.directory();
            let earlier = copy.generation.swap(generation, Ordering::Relaxed);
            if !copy.is_foreign() {
                let restore = |_: &_| copy.generation.store(earlier, Ordering::Relaxed);
                copy.save_record(&directory).inspect_err(restore)?;
            }
        } else {
            let record = copy
                .layout
                .staging_record(generation, &*self.inner.context.manifests.get(&copy.layout)?);
            record.write(&copy.layout.staging_path().join(RECORD))?;
        }
        copy.generation.store(generation, Ordering::Relaxed);
        self.inner.context.bump();
        Ok(())
    }
}

/// Fails unless staging and the final path are on one mount, because publishing is a rename between them.
fn check_same_mount(staging: &Path, final_path: &Path) -> Result<(), String> {
    let mount = |path: &Path| {
        let stat = statx(CWD, path, AtFlags::empty(), StatxFlags::MNT_ID).ok()?;
        Some((stat.stx_dev_major, stat.stx_dev_minor, stat.stx_mnt_id))
    };
    let parent = final_path
        .ancestors()
        .skip(1)
        .find_map(|path| Some((path, mount(path)?)));
    match parent.zip(mount(staging)) {
        Some(((path, other), own)) if other != own => Err(format!(
            "{} is on another file system than the rest of the store. Remove that link or mount, and join the drives into one \
             volume for --root, or run one client for each",
            path.display()
        )),
        _ => Ok(()),
    }
}

/// Validates a task assignment. The master has done so too, but the store does not rely on that.
fn check(new: &NewCopy) -> Result<(), String> {
    if new.manifest.model != new.model {
        return Err(format!("the manifest is of {}", new.manifest.model));
    }
    check_layout(&new.manifest, new.block_size)
}

pub(super) fn check_layout(manifest: &Manifest, block_size: u32) -> Result<(), String> {
    if !block_size.is_power_of_two() || !BLOCK_SIZE_RANGE.contains(&block_size) {
        return Err(format!(
            "the block size {block_size} is not a power of two within {BLOCK_SIZE_RANGE:?}"
        ));
    }
    let mut paths = BTreeSet::new();
    for file in &manifest.files {
        if !paths.insert(file.path.as_str()) {
            return Err(format!("the path {:?} appears twice in the manifest", file.path));
        }
    }
    let directories = tree::directories(manifest);
    if let Some(both) = directories.iter().find(|f| paths.contains(*f)) {
        return Err(format!("{both:?} is a file and a directory"));
    }
    let mut blocks = 0u64;
    for file in &manifest.files {
        let plain = !file.path.is_empty()
            && !file.path.contains('\0')
            && file.path.split('/').all(|part| !matches!(part, "" | "." | ".."));
        if !plain {
            return Err(format!(
                "the path {:?} may leave the model's directory",
                file.path
            ));
        }
        let chunks = match (file.size_bytes, file.chunk_size_bytes) {
            (0, _) => 0,
            (_, 0) => return Err(format!("{:?} has chunks of 0 bytes", file.path)),
            (size, chunk) => size.div_ceil(chunk),
        };
        if file.chunk_count != chunks || file.objects.len() != chunks {
            return Err(format!(
                "{:?} does not have {} chunks",
                file.path, file.chunk_count
            ));
        }
        blocks = blocks.saturating_add(file.size_bytes.div_ceil(block_size.into()));
    }
    if blocks > MAX_BLOCKS {
        return Err(format!(
            "{blocks} blocks of {block_size} bytes, the limit is {MAX_BLOCKS}"
        ));
    }
    Ok(())
}
