//! Reuses files that another model on this node already has. Files match by size and declared digest, or by being the
//! same object in a bucket. The file that supplies the data is called the donor.
//!
//! Where the filesystem can, a file is cloned, which moves no bytes. A clone is trusted if its origin is unchanged and
//! was verified recently. Otherwise the commit rereads it. Other files are copied and verified block by block.
//!
//! If a file differs from the one in another version of its model, its unchanged blocks are cloned instead of written.

use super::{
    LocalCopy, Store, WriteError,
    bulk::{self, bytes_of},
    check::Pace,
    checker::Reason,
    descriptors::Access,
    finished::Salvageable,
    journal::Recorded,
    state::Place,
    tree,
    version::Version,
};
use mooncake_proto::{
    codec,
    digest::Digest,
    ids::ModelRef,
    listed::Listed,
    manifest::{BlockRange, ManifestFile},
    scope::Scope,
};
use std::{
    collections::{BTreeMap, HashMap, HashSet},
    ops::Range,
    sync::{
        Arc, Weak,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

/// Clones of a copy need no reread for this long after this process wrote or read that copy.
const CLONE_TRUST: Duration = Duration::from_secs(3600);
/// The smallest file that is cloned. A smaller file is copied as quickly as it is cloned.
const MIN_CLONE_BYTES: u64 = 1 << 20;
/// The maximum number of bytes that one system call clones.
const CLONE_STEP_BYTES: u64 = 4 << 30;
/// The bytes that one [`Reuse::step`] copies. That takes milliseconds, after which other tasks can run.
const COPY_STEP_BYTES: u64 = 16 << 20;

/// Which files a transfer may take from the node's other models.
#[derive(Clone, Default)]
pub(crate) struct Reusable {
    /// Knowing a digest or an ETag must not give access to a file, so only the models in this scope count.
    pub(crate) scope: Option<Arc<Scope>>,
    /// The models from the same directory of a bucket, where a path, a size, an ETag and a time identify an object.
    pub(crate) bucket_copies: Vec<ModelRef>,
    /// Where to find files that earlier downloads have finished. Set only for a download from the source.
    pub(crate) salvageable: Option<Salvageable>,
}

/// A key that is equal for files with the same content. It uses the file's digest or, for files from the same directory
/// of a bucket, all listed metadata.
fn content_key(file: &ManifestFile, is_from_bucket: bool) -> Option<Vec<u8>> {
    let listed = match file.checksum.is_digest() {
        true => None,
        false => {
            let listed = Listed::of(file).filter(|_| is_from_bucket)?;
            Some((&file.path, listed.time_ms, listed.weak_etag))
        }
    };
    Some(codec::encode(0, &(file.size_bytes, &file.checksum, listed)))
}

/// Finds an intact file among `others` for each of the copy's files at `indexes`.
fn find_donors(
    copy: &LocalCopy,
    indexes: impl Iterator<Item = usize>,
    others: &[Arc<LocalCopy>],
    reusable: &Reusable,
) -> Vec<(usize, Donor)> {
    let (mut wanted, mut found) = (HashMap::<_, Vec<usize>>::new(), Vec::new());
    for index in indexes {
        if let Some(key) = content_key(&copy.layout.files()[index], !reusable.bucket_copies.is_empty()) {
            wanted.entry(key).or_default().push(index);
        }
    }
    for other in others {
        if wanted.is_empty() {
            break;
        }
        let is_from_bucket = reusable.bucket_copies.contains(other.model());
        for (from, file) in other.layout.files().iter().enumerate() {
            let is_usable =
                |key: &Vec<u8>| wanted.contains_key(key) && other.look(from).is_ok() && !other.is_wrong(from);
            let indexes = content_key(file, is_from_bucket)
                .filter(is_usable)
                .and_then(|key| wanted.remove(&key));
            found.extend(
                indexes
                    .into_iter()
                    .flatten()
                    .map(|index| (index, Donor::new(other, from))),
            );
        }
        copy.context.checkers.wake(other);
    }
    found
}

/// The files of other models that one copy takes blocks from.
#[derive(Debug, Default)]
pub(super) struct Donors {
    /// For each file index, a published file with the same content.
    identical: BTreeMap<usize, Donor>,
    /// For each file index, the file at the same path in another version of the model, which may have blocks in common
    /// with it.
    predecessors: BTreeMap<usize, Donor>,
    copying: Vec<u32>,
}

impl Donors {
    /// The blocks that are being copied from identical files, in ascending order.
    pub(super) fn copying(&self) -> &[u32] {
        &self.copying
    }

    /// Stops cloning blocks of this file from its predecessor, after one proved wrong. Returns the donor that the block
    /// may have come from.
    pub(super) fn distrust(&mut self, index: usize) -> Option<Donor> {
        let predecessor = self.predecessors.remove(&index);
        self.identical.get(&index).cloned().or(predecessor)
    }
}

/// A file of a published model.
#[derive(Clone, Debug)]
pub(super) struct Donor {
    copy: Weak<LocalCopy>,
    index: usize,
}

impl Donor {
    fn new(copy: &Arc<LocalCopy>, index: usize) -> Self {
        let copy = Arc::downgrade(copy);
        Self { copy, index }
    }

    /// The copy that has this file, if it still exists and the file covers `range`.
    fn holder(&self, range: BlockRange) -> Option<Arc<LocalCopy>> {
        let donor = self.copy.upgrade();
        donor.filter(|donor| bytes_of(range).end <= donor.layout.files()[self.index].size_bytes)
    }

    /// Requests a check of the blocks of this file that overlap `range`.
    pub(super) fn suspect(&self, range: BlockRange) {
        if let Some(donor) = self.holder(range) {
            donor
                .blocks()
                .overlapping(self.index, bytes_of(range))
                .for_each(|block| donor.suspect(block));
        }
    }

    /// This file's digest for the block at `range`, if its copy has the same block size and algorithm as `other`.
    fn digest(&self, other: &LocalCopy, range: BlockRange) -> Option<Digest> {
        let layout = |copy: &LocalCopy| (copy.blocks().block_size(), copy.algorithm());
        let donor = self
            .holder(range)
            .filter(|donor| layout(donor) == layout(other))?;
        let block = donor.blocks().overlapping(self.index, bytes_of(range)).start;
        donor.sealed_digest(block).or_else(|| donor.digest(block))
    }
}

/// For each file of more than one block, finds the first file with the same path in another version of the model.
fn predecessors(copy: &LocalCopy, others: &[Arc<LocalCopy>]) -> BTreeMap<usize, Donor> {
    let files = copy.layout.files().iter().enumerate();
    let large = files.filter(|(index, _)| copy.blocks().of_file(*index).len() > 1);
    let mut wanted: HashMap<_, _> = large.map(|(index, file)| (&file.path, index)).collect();
    let mut found = BTreeMap::new();
    for other in others
        .iter()
        .filter(|other| other.model().model_id == copy.model().model_id)
    {
        for (from, file) in other.layout.files().iter().enumerate() {
            found.extend(
                wanted
                    .remove(&file.path)
                    .map(|index| (index, Donor::new(other, from))),
            );
        }
    }
    found
}

/// Splits `bytes` into the ranges that one clone call each covers.
fn steps(bytes: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let starts = bytes.clone().step_by(CLONE_STEP_BYTES as usize);
    starts.map(move |start| start..bytes.end.min(start + CLONE_STEP_BYTES))
}

#[derive(Clone, Copy, PartialEq)]
enum Cloned {
    /// The donor file is unchanged and was verified recently, so the clone needs no reread.
    Trusted,
    Unverified,
    /// The filesystem cannot clone.
    Unsupported,
}

/// The blocks that are left to copy from other models. The transfer does not fetch them until this is dropped.
#[derive(Debug)]
pub(crate) struct Reuse {
    copy: Arc<LocalCopy>,
    blocks: Vec<u32>,
    next: AtomicUsize,
}

impl Reuse {
    /// Copies a few megabytes, and returns whether there may be more. Any number of threads may take part. Blocking.
    pub(crate) fn step(&self) -> bool {
        let (mut bytes, mut done) = (Vec::new(), 0);
        while done < COPY_STEP_BYTES {
            let Some(&block) = self.blocks.get(self.next.fetch_add(1, Ordering::Relaxed)) else {
                return false;
            };
            // Stop copying. The transfer fetches the remaining blocks, and reports the disk error itself.
            if self.copy.copy_block(block, &mut bytes).is_err() {
                self.next.store(self.blocks.len(), Ordering::Relaxed);
            }
            done += u64::from(self.copy.layout.block_range(block).len).max(MIN_CLONE_BYTES / 16);
        }
        true
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.blocks.is_empty()
    }
}

impl Drop for Reuse {
    fn drop(&mut self) {
        self.copy.locks.state().donors.copying = Vec::new();
        self.copy.bump();
    }
}

impl Store {
    /// The published models that may supply files, intact and recently verified ones first.
    fn suppliers(&self, copy: &LocalCopy, reusable: &Reusable) -> Vec<Arc<LocalCopy>> {
        // A node may have thousands of copies, so those that cannot match are skipped without taking their locks.
        let hint = |file: &ManifestFile| (file.size_bytes, file.checksum.sha256());
        let files = copy.layout.files();
        let hints: HashSet<_> = files
            .iter()
            .filter(|file| content_key(file, true).is_some())
            .map(hint)
            .collect();
        let has_large_file = (0..files.len()).any(|index| copy.blocks().of_file(index).len() > 1);
        if hints.is_empty() && !has_large_file {
            return Vec::new();
        }
        let mut others = self.listed();
        others.retain(|other| {
            let is_predecessor = has_large_file && other.model().model_id == copy.model().model_id;
            let has_match = || {
                other
                    .layout
                    .files()
                    .iter()
                    .any(|file| hints.contains(&hint(file)))
            };
            other.id != copy.id
                && (is_predecessor || (!hints.is_empty() && has_match()))
                && other.is_published()
        });
        others.retain(|other| {
            reusable
                .scope
                .as_ref()
                .is_none_or(|scope| scope.has_model(&other.model().model_id))
        });
        others.sort_by_cached_key(|other| {
            std::cmp::Reverse((other.damage().is_none(), other.locks.state().reread_at))
        });
        others
    }

    /// Creates, as clones, the files that [`Self::reuse_files`] will clone later, so that no space is reserved for
    /// them. Their blocks do not count as held yet. A file that cannot be cloned here is allocated in the usual way.
    /// Blocking.
    pub(super) fn allocate_as_clones(&self, copy: &LocalCopy, reusable: &Reusable) {
        let ((dir, _), files) = (copy.dir.staging_tree(), copy.layout.files());
        let large = (0..files.len()).filter(|index| files[*index].size_bytes >= MIN_CLONE_BYTES);
        if copy.dir.is_adopted() || large.clone().next().is_none() {
            return;
        }
        let donors = find_donors(copy, large, &self.suppliers(copy, reusable), reusable);
        if donors.is_empty() || tree::create_directories(dir, copy.manifest()).is_err() {
            return;
        }
        for (index, donor) in donors {
            let clone = || {
                // Skip a donor with another block size. Its file would be copied, and writing to a clone takes space.
                donor.digest(copy, copy.layout.block_range(copy.blocks().of_file(index).start))?;
                let other = donor.copy.upgrade()?;
                let from = other
                    .version(Place::Final, donor.index)
                    .filter(|from| from.is_whole())?;
                let to = tree::create_new(dir, &files[index].path).ok()?;
                steps(0..files[index].size_bytes).try_fold(true, |is_cloned, step| {
                    Some(
                        is_cloned
                            && other
                                .with_own_file(&from, |from| Ok(bulk::clone_range(from, &to, step)))
                                .ok()??,
                    )
                })
            };
            if clone() == Some(false) {
                return;
            }
        }
    }

    /// Accepts the matching files of an adopted directory, and clones files from published models where possible.
    /// Returns the blocks that must be copied from those models instead. Blocking.
    pub(crate) fn reuse_files(&self, copy: &Arc<LocalCopy>, reusable: &Reusable, pace: Pace<'_>) -> Reuse {
        let resumed = copy.local_blocks();
        let is_missing = |block: &u32| !copy.has(*block) && resumed.binary_search(block).is_err();
        let files = copy.layout.files();
        // A bucket object that was not downloaded is verified only through its donor. Drop the donors that an earlier
        // task found for such objects, because they may come from another object store.
        let is_object = |index: &usize| Listed::of(&files[*index]).is_some();
        copy.locks
            .state()
            .donors
            .identical
            .retain(|index, _| !is_object(index));
        let open = (0..files.len()).filter(|index| {
            is_object(index) || copy.blocks().of_file(*index).any(|block| is_missing(&block))
        });
        let (adopted, wanted): (Vec<_>, Vec<_>) = open.partition(|index| copy.is_adopted(*index));
        for index in adopted
            .into_iter()
            .filter(|index| files[*index].checksum.is_digest())
        {
            copy.take_adopted_file(index, pace);
        }
        let others = self.suppliers(copy, reusable);
        let (mut blocks, mut bytes, mut cloned_bytes, mut can_clone) =
            (Vec::new(), 0, 0, !copy.is_published());
        if can_clone {
            let found = predecessors(copy, &others);
            copy.locks.state().donors.predecessors = found;
        }
        for (index, donor) in find_donors(copy, wanted.into_iter(), &others, reusable) {
            let (own, size_bytes) = (copy.blocks().of_file(index), files[index].size_bytes);
            copy.locks.state().donors.identical.insert(index, donor.clone());
            bytes += size_bytes;
            if can_clone && size_bytes >= MIN_CLONE_BYTES && own.clone().all(|block| is_missing(&block)) {
                let is_cloned = copy.clone_file(index, &donor, pace);
                can_clone = is_cloned != Some(false);
                cloned_bytes += size_bytes * u64::from(is_cloned == Some(true));
            }
            blocks.extend(own.filter(is_missing));
        }
        if bytes > 0 {
            tracing::info!(model = %copy.model(), bytes, cloned_bytes, "taking files from other models on this node");
        }
        blocks.sort_unstable();
        copy.locks.state().donors.copying.clone_from(&blocks);
        Reuse {
            copy: copy.clone(),
            blocks,
            next: AtomicUsize::new(0),
        }
    }

    /// For each block that became corrupt in `copy`, requests a check in the files that may be its clones. Blocking.
    pub(crate) fn suspect_clones(&self, local_copy: &LocalCopy) {
        let rotten = local_copy
            .if_published(|copy| copy.take_rotten())
            .unwrap_or_default();
        for block in rotten {
            let (range, digest) = (
                local_copy.layout.block_range(block),
                local_copy.sealed_digest(block),
            );
            for other in self
                .copies()
                .iter()
                .filter(|other| other.id != local_copy.id && digest.is_some())
            {
                let files = (0..other.layout.files().len()).map(|index| Donor::new(other, index));
                files
                    .filter(|file| file.digest(local_copy, range) == digest)
                    .for_each(|file| file.suspect(range));
            }
        }
    }
}

impl LocalCopy {
    /// Whether all of the file's blocks match a published file that has the same declared digest, or is the same bucket
    /// object.
    pub(crate) fn is_proven_by_donor(&self, index: usize) -> bool {
        let donor = self.locks.state().donors.identical.get(&index).cloned();
        donor.is_some_and(|donor| {
            let is_same = |block| {
                self.digest(block)
                    .is_some_and(|own| Some(own) == donor.digest(self, self.layout.block_range(block)))
            };
            self.blocks().of_file(index).all(is_same)
        })
    }

    pub(crate) fn has_donors(&self) -> bool {
        !self.locks.state().donors.identical.is_empty()
    }

    /// Clones a whole file from `donor`. Returns `Some(false)` if the filesystem cannot clone, and `None` if only this
    /// file cannot be cloned.
    fn clone_file(&self, index: usize, donor: &Donor, pace: Pace<'_>) -> Option<bool> {
        let (blocks, size_bytes) = (
            self.blocks().of_file(index),
            self.layout.files()[index].size_bytes,
        );
        let digests = blocks
            .clone()
            .map(|block| donor.digest(self, self.layout.block_range(block)))
            .collect::<Option<Vec<_>>>()?;
        let to = self.bind(index).ok()?;
        match self.clone_bytes(donor, &to, 0..size_bytes, pace)? {
            Cloned::Trusted => {}
            Cloned::Unverified => to.set_doubted(true),
            Cloned::Unsupported => return Some(false),
        }
        // Not journaled: cloning again after a restart is quicker than a rehash.
        let mut state = self.locks.state();
        for (block, digest) in blocks.zip(digests) {
            state.accept(&to, block, Recorded { digest, own: false });
        }
        drop(state);
        self.bump();
        self.context.bump();
        Some(true)
    }

    /// Clones a block from the file's predecessor, if that has the same digest. Returns whether `to` now has the block.
    pub(super) fn clone_block(&self, to: &Version, range: BlockRange, digest: Digest) -> bool {
        let donor = self.locks.state().donors.predecessors.get(&range.file).cloned();
        let Some(donor) = donor.filter(|donor| donor.digest(self, range) == Some(digest)) else {
            return false;
        };
        match self.clone_bytes(&donor, to, bytes_of(range), &|_| true) {
            // The caller has the verified bytes, and may skip writing them only if the clone reads back correctly.
            Some(Cloned::Trusted | Cloned::Unverified) => {
                let mut hasher = self.algorithm().hasher();
                let read =
                    |file: &_| bulk::Buffer::default().read_disk(file, range, |piece| hasher.update(piece));
                if self.with_own_file(to, read).is_ok() && hasher.finish() == digest {
                    return true;
                }
                donor.suspect(range);
            }
            Some(Cloned::Unsupported) => self.locks.state().donors.predecessors.clear(),
            None => {}
        }
        false
    }

    /// Clones a byte range from `donor` into `to`. `None` if the donor is gone or damaged.
    fn clone_bytes(&self, donor: &Donor, to: &Version, bytes: Range<u64>, pace: Pace<'_>) -> Option<Cloned> {
        let other = donor.copy.upgrade()?;
        let from = other
            .version(Place::Final, donor.index)
            .filter(|from| from.is_whole())?;
        let known = from.stamp();
        let is_pending = other.checker.covers(Reason::Doubt, from.blocks.clone());
        let file = self.descriptor(to, Access::Write).ok()?;
        for step in steps(bytes) {
            pace(step.end - step.start).then_some(())?;
            let clone = |from: &_| to.change(&file, || Ok(bulk::clone_range(from, &file, step)));
            if !other.with_own_file(&from, clone).ok()?? {
                return Some(Cloned::Unsupported);
            }
        }
        let is_unchanged = !is_pending
            && from.is_whole()
            && other
                .stamp(donor.index)
                .ok()?
                .is_some_and(|now| now.follows(known));
        let read_at = other.locks.state().reread_at;
        let read_at = read_at.filter(|at| is_unchanged && at.elapsed().is_ok_and(|age| age < CLONE_TRUST));
        let mut state = self.locks.state();
        state.reread_at = state.reread_at.into_iter().chain(read_at).min();
        Some(read_at.map_or(Cloned::Unverified, |_| Cloned::Trusted))
    }

    /// Copies one block from its donor. Fails only if this copy cannot be written.
    fn copy_block(self: &Arc<Self>, block: u32, bytes: &mut Vec<u8>) -> Result<(), WriteError> {
        let range = self.layout.block_range(block);
        let donor = self.locks.state().donors.identical.get(&range.file).cloned();
        let other = donor.as_ref().and_then(|donor| donor.copy.upgrade());
        let Some((donor, other)) = donor.zip(other).filter(|_| !self.has(block)) else {
            return Ok(());
        };
        let digest = match donor.digest(self, range) {
            Some(digest) => {
                bytes.resize(range.len as usize, 0);
                other.read_at(donor.index, range.offset, bytes).then_some(digest)
            }
            None => other
                .read_across(donor.index, range, bytes)
                .map(|()| self.algorithm().digest(bytes)),
        };
        match digest.map(|digest| self.write_block(block, &digest, bytes)) {
            None | Some(Err(WriteError::DigestMismatch { .. })) => donor.suspect(range),
            Some(result) => result?,
        }
        Ok(())
    }

    /// Reads a range of a published file that is not aligned to its blocks, and verifies the blocks that it overlaps.
    fn read_across(&self, index: usize, range: BlockRange, bytes: &mut Vec<u8>) -> Option<()> {
        let (wanted, mut read) = (bytes_of(range), Vec::new());
        bytes.clear();
        for block in self.blocks().overlapping(index, wanted.clone()) {
            self.read_published(block, &mut read).then_some(())?;
            let held = bytes_of(self.layout.block_range(block));
            let within = |offset: u64| (offset.clamp(held.start, held.end) - held.start) as usize;
            bytes.extend_from_slice(&read[within(wanted.start)..within(wanted.end)]);
        }
        Some(())
    }
}
