//! What is known to be wrong with a published copy, and how that survives a restart.
//!
//! A copy is staged only while every file has a version of the right size whose blocks are all verified. Otherwise it
//! is damaged, until a reread or a repair has verified them. It stays in place and keeps serving its intact blocks.
//!
//! Any finding first voids the copy's record by zeroing the record's modification time. That works on a full disk, and
//! makes the next start reread the whole copy. When the checker is done, the record is rewritten with an impossible
//! modification time for each damaged file.

use super::{
    checker::Reason,
    crash::broken,
    error::StoreError,
    fault,
    local_copy::LocalCopy,
    locks::FinalDirectory,
    phase::{Finding, Phase, Published, RecordUpdate},
    records::{DirectoryIdentity, StagedFile, StagedRecord},
    state::Place,
    trash,
    version::{Stamp, Version},
};
use mooncake_proto::manifest::Seal;
use std::{
    collections::BTreeSet,
    fs::File,
    ops::Range,
    sync::atomic::Ordering,
    time::{Instant, SystemTime, UNIX_EPOCH},
};

/// A modification time that no file has.
const UNKNOWN_MTIME: i64 = i64::MIN;

/// Where the directory at a model's final path comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    Published,
    /// The whole store was copied or restored.
    Copied,
    /// Someone put another directory there.
    Foreign,
}

impl LocalCopy {
    /// The reason why the published copy is damaged, and the id of this occurrence of damage.
    pub(crate) fn damage(&self) -> Option<(String, u64)> {
        let state = self.locks.state();
        let damage = state.phase.damage()?;
        Some((damage.reason.clone(), damage.id))
    }

    /// Whether some file is known to be wrong, and not just waiting for a reread.
    pub(crate) fn has_wrong_file(&self) -> bool {
        self.locks
            .state()
            .phase
            .damage()
            .is_some_and(|damage| !damage.wrong.is_empty())
    }

    pub(super) fn is_wrong(&self, index: usize) -> bool {
        self.locks
            .state()
            .phase
            .damage()
            .is_some_and(|damage| damage.wrong.contains(&index))
    }

    /// Whether the file is repaired in place instead of being replaced. `None` if it needs no repair.
    pub(super) fn repairs_in_place(&self, index: usize) -> Option<bool> {
        let state = self.locks.state();
        let damage = state
            .phase
            .damage()
            .filter(|damage| damage.files.contains(&index))?;
        Some(damage.repairs_in_place)
    }

    pub(super) fn damaged_files(&self) -> Vec<usize> {
        let state = self.locks.state();
        Vec::from_iter(
            state
                .phase
                .damage()
                .into_iter()
                .flat_map(|damage| &damage.files)
                .copied(),
        )
    }

    /// Treats the files that match the record as verified, and queues the others for a reread.
    pub(super) fn load(&self, record: &StagedRecord, origin: Origin) -> Result<(), StoreError> {
        let directory = self.locks.directory();
        let stored = self.layout.published_record_path().metadata().ok();
        let modified = stored.as_ref().and_then(|meta| meta.modified().ok());
        let reread_at = modified.filter(|at| origin == Origin::Published && *at != UNIX_EPOCH);
        let is_newer = |stamp: &Stamp| {
            stored
                .as_ref()
                .is_some_and(|meta| stamp.identity.is_younger_than(DirectoryIdentity::of(meta)))
        };
        let is_usable = reread_at.is_some();
        self.locks.state().phase =
            Phase::Published(Published::recovered(origin == Origin::Foreign, reread_at));
        for (index, (entry, recorded)) in self.layout.files().iter().zip(&record.files).enumerate() {
            let (found, blocks) = (self.stamp(index)?, self.blocks().of_file(index));
            let is_unchanged =
                |stamp: &Stamp| (stamp.size_bytes, stamp.mtime_ns) == (entry.size_bytes, recorded.mtime_ns);
            if let Some(stamp) = found.filter(|stamp| is_usable && is_unchanged(stamp) && !is_newer(stamp)) {
                let version = Version::new(&self.context.descriptors, index, blocks.clone(), stamp, false);
                blocks.for_each(|block| version.set(block, true));
                let _none = self
                    .locks
                    .state()
                    .swap_version(Place::Final, index, Some(version));
            } else {
                self.adopt_version(&directory, index, found);
                self.checker
                    .push(blocks.filter(|_| found.is_some() && self.is_published()));
                self.if_published(|copy| copy.record.mark_stale());
                self.clear_damage(&directory, index);
            }
        }
        if !is_usable {
            // Every block is queued, so this start counts as a full read.
            self.locks.state().reread_at = Some(SystemTime::now());
        }
        if origin == Origin::Copied {
            // The next start cannot detect that the store was copied, so the record must name the new directory.
            self.try_save_record(&directory);
        }
        self.conclude_check(&directory);
        Ok(())
    }

    /// Makes the file found at the final path the current version, with no verified blocks.
    pub(super) fn adopt_version(&self, directory: &FinalDirectory, index: usize, found: Option<Stamp>) {
        let blocks = self.blocks().of_file(index);
        let finding = match found {
            None => Finding::Missing,
            Some(stamp) if stamp.size_bytes != self.layout.files()[index].size_bytes => Finding::Size,
            Some(_) => Finding::Unread,
        };
        self.mark_damaged(directory, index, blocks.clone(), finding);
        let version = found.map(|stamp| Version::new(&self.context.descriptors, index, blocks, stamp, false));
        let old = self.locks.state().swap_version(Place::Final, index, version);
        drop(old);
    }

    /// Marks a published file as damaged, and these blocks of it as not held.
    pub(super) fn mark_damaged(
        &self,
        directory: &FinalDirectory,
        index: usize,
        blocks: Range<u32>,
        finding: Finding,
    ) {
        let reason = finding.describe(&self.layout.files()[index]);
        let mut state = self.locks.state();
        let was_held = state.held().has(blocks.start);
        let Some(published) = state.phase.published() else {
            return;
        };
        let (is_new, is_newly_wrong) = published.add_damage(index, finding, &reason);
        let (is_rot, is_foreign) = (matches!(finding, Finding::Block(_)), published.is_foreign());
        if is_rot && was_held {
            published.add_rotten(blocks.start);
            self.context.suspected.notify_one();
        }
        if let Some(version) = state.files()[index].at(Place::Final).clone() {
            blocks.for_each(|block| state.set_verified(&version, block, false));
        }
        drop(state);
        if is_newly_wrong && is_foreign {
            return self.disown(&reason);
        }
        if is_newly_wrong {
            self.context.damaged_files.fetch_add(1, Ordering::Relaxed);
            tracing::error!(model = %self.model(), reason, "a published model is damaged");
        }
        if is_rot {
            self.void_record(directory);
        }
        self.bump();
        if is_new || is_newly_wrong {
            self.context.bump();
        }
    }

    /// Removes a file from the damaged set if its published version is fully verified.
    pub(super) fn clear_damage(&self, _directory: &FinalDirectory, index: usize) {
        let size_bytes = self.layout.files()[index].size_bytes;
        let is_intact = |version: &Version| version.is_whole() && version.stamp().size_bytes == size_bytes;
        if !self
            .version(Place::Final, index)
            .is_some_and(|version| is_intact(&version))
        {
            return;
        }
        let mut state = self.locks.state();
        let is_being_repaired = state.files()[index].at(Place::Staging).is_some();
        if !is_being_repaired
            && state
                .phase
                .published()
                .is_some_and(|copy| copy.remove_damage(index))
        {
            self.context.bump();
        }
    }

    /// Closes the copy because another directory, which does not hold the model, is at its final path. That directory
    /// is neither repaired nor deleted.
    fn disown(&self, why: &str) {
        tracing::error!(
            model = %self.model(), path = %self.final_path().display(), why,
            "the model's directory was replaced by one with other content; the node will not repair or delete it"
        );
        if let Err(error) = trash::move_to_quarantine(&self.context.own, self.layout.published_record_path())
        {
            tracing::error!(%error, "cannot quarantine the record of the replaced model");
        }
        self.close_state(why.to_owned());
    }

    pub(super) fn is_disowned(&self) -> bool {
        matches!(
            self.locks.state().phase,
            Phase::Closed {
                is_disowned: true,
                ..
            }
        )
    }

    /// Whether the final directory is not the one that was published, and is not yet known to hold the model.
    pub(super) fn is_foreign(&self) -> bool {
        self.if_published(|copy| copy.is_foreign()) == Some(true)
    }

    /// Updates the record once the checker has no read left.
    pub(super) fn conclude_check(&self, directory: &FinalDirectory) {
        if let Some(requested) = self.checker.take_finished_full() {
            self.note_reread(directory, Some(requested));
        }
        if self.checker.is_idle() {
            match self
                .if_published(|copy| copy.conclude_check(Instant::now()))
                .flatten()
            {
                Some(RecordUpdate::Rewrite) => self.try_save_record(directory),
                Some(RecordUpdate::RestoreTime) => self.note_reread(directory, None),
                None => {}
            }
        }
    }

    /// When every byte was last read. The record keeps that as its modification time.
    pub(crate) fn last_reread(&self) -> SystemTime {
        let recorded = self.if_published(|copy| copy.record.reread_at()).flatten();
        self.locks.state().reread_at.or(recorded).unwrap_or(UNIX_EPOCH)
    }

    /// Records that the scrub has read every byte since `began`. Blocking.
    pub(crate) fn scrubbed(&self, began: SystemTime) {
        self.note_reread(&self.locks.directory(), Some(began));
    }

    fn note_reread(&self, _directory: &FinalDirectory, began: Option<SystemTime>) {
        let mut state = self.locks.state();
        state.reread_at = began.or(state.reread_at);
        if state.phase.published().is_some_and(|copy| !copy.record.is_void()) {
            drop(state);
            let _ = File::open(self.layout.published_record_path())
                .and_then(|record| record.set_modified(self.last_reread()));
        }
    }

    /// Makes the next start reread the whole copy. Best effort: a read-only store keeps its findings in memory.
    pub(super) fn void_record(&self, _directory: &FinalDirectory) {
        if self.if_published(|copy| copy.record.mark_void()) == Some(true) && !broken("damage::forget") {
            let zero = |record: File| record.set_modified(UNIX_EPOCH).and_then(|()| record.sync_all());
            let _ = File::open(self.layout.published_record_path()).and_then(zero);
        }
    }

    pub(super) fn has_failed_to_record(&self) -> bool {
        self.if_published(|copy| copy.record.has_failed()) == Some(true)
    }

    /// Rewrites the record of a published copy, and only logs a failure.
    pub(super) fn try_save_record(&self, directory: &FinalDirectory) {
        if broken("damage::forget") || self.is_foreign() {
            return;
        }
        if let Err(error) = self.save_record(directory)
            && self.if_published(|copy| copy.record.mark_failed(Instant::now())) == Some(true)
        {
            tracing::warn!(model = %self.model(), %error, "cannot record the result of a check");
        }
    }

    /// Rewrites the record of a published copy.
    pub(super) fn save_record(&self, _directory: &FinalDirectory) -> Result<(), StoreError> {
        let (Some(seal), true) = (self.published_seal(), self.is_published()) else {
            return self.check_open();
        };
        let is_checking = !self.checker.is_idle();
        let mut unknown = BTreeSet::from_iter(self.damaged_files());
        // Damage tends to affect several files. So once some is found, record the files that the full read has not
        // reached as unknown too, and a restart will reread them.
        let reasons = [Reason::Doubt, Reason::Full];
        let reasons = &reasons[..if unknown.is_empty() { 1 } else { 2 }];
        let is_pending = |index: &usize| {
            reasons
                .iter()
                .any(|reason| self.checker.covers(*reason, self.blocks().of_file(*index)))
        };
        unknown.extend((0..self.layout.files().len()).filter(is_pending));
        let mtime_ns = |index| {
            let version = self
                .version(Place::Final, index)
                .filter(|version| !unknown.contains(&index) && !version.is_racy());
            version.map_or(UNKNOWN_MTIME, |version| version.stamp().mtime_ns)
        };
        self.write_record(seal, mtime_ns, self.last_reread())?;
        self.if_published(|copy| copy.record.mark_written(is_checking));
        Ok(())
    }

    pub(super) fn write_record(
        &self,
        seal: Seal,
        mtime_ns: impl Fn(usize) -> i64,
        last_reread: SystemTime,
    ) -> Result<(), StoreError> {
        let files = self
            .layout
            .files()
            .iter()
            .enumerate()
            .map(|(index, file)| StagedFile {
                mtime_ns: mtime_ns(index),
                sha256: file.checksum.sha256(),
            });
        let digests = self.locks.state().held().digests().to_vec();
        let record = StagedRecord {
            model: self.model().clone(),
            generation: self.generation(),
            seal,
            manifest: self.encode_manifest()?,
            digests,
            files: files.collect(),
            directory: DirectoryIdentity::of(
                &self
                    .dir
                    .handle()
                    .metadata()
                    .map_err(fault::unexamined(&self.directory()))?,
            ),
        };
        let path = self.layout.published_record_path();
        record.write(path)?;
        let _ = File::open(path).and_then(|record| record.set_modified(last_reread));
        Ok(())
    }

    /// The seal that the copy was published under, even if the copy is damaged.
    pub(crate) fn published_seal(&self) -> Option<Seal> {
        self.seal_if_whole().or_else(|| {
            let state = self.locks.state();
            let digests =
                matches!(state.phase, Phase::Published(_)).then(|| state.held().digests().to_vec())?;
            drop(state);
            Some(self.layout.seal(&digests))
        })
    }
}
