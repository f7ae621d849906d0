//! Makes verified blocks durable, forgets blocks whose digests proved wrong, and closes copies.

use super::{
    crash::{broken, step},
    error::{StoreError, io_error},
    journal::{Entry, Journal},
    local_copy::LocalCopy,
};
use std::{collections::BTreeSet, fs::File, io};

impl LocalCopy {
    /// Durably marks blocks as no longer held, after their digests proved wrong.
    pub(crate) fn forget(&self, blocks: &[u32]) -> io::Result<()> {
        // Lock the journal first, so that no concurrent flush records these blocks after their tombstones.
        let mut journal = self.locks.journal();
        let journal_ref = journal.as_mut().ok_or_else(|| {
            io::Error::other(format!(
                "{} is published or closed: its blocks cannot be forgotten",
                self.model()
            ))
        })?;
        let mut gone = BTreeSet::new();
        let mut freed = 0;
        {
            let mut state = self.locks.state();
            for &block in blocks {
                if state.held().has(block) {
                    let file = state.files()[self.layout.block_range(block).file].clone();
                    file.versions()
                        .for_each(|version| state.set_verified(version, block, false));
                    gone.insert(block);
                }
            }
            if let Some(staging) = state.phase.staging() {
                freed = staging.take_unjournaled(|block| gone.contains(&block)).1;
            }
        }
        self.context.release(freed);
        let entries: Vec<_> = gone.into_iter().map(Entry::Forgotten).collect();
        if entries.is_empty() {
            return Ok(());
        }
        let result = journal_ref.append(&entries, || ());
        if let Err(e) = &result {
            self.fail(&mut journal, e);
        }
        drop(journal);
        self.bump();
        self.context.bump();
        result.map_err(|e| match e {
            StoreError::Io { source, .. } => source,
            other => io::Error::other(other),
        })
    }

    /// Makes every verified block durable and journaled.
    pub fn flush(&self) -> Result<(), StoreError> {
        let mut journal = self.locks.journal();
        self.flush_locked(&mut journal)
    }

    /// Like [`Self::flush`], but returns `None` if the journal is locked.
    pub(super) fn try_flush(&self) -> Option<Result<(), StoreError>> {
        let mut journal = self.locks.try_journal()?;
        Some(self.flush_locked(&mut journal))
    }

    pub(super) fn flush_locked(&self, journal: &mut Option<Journal>) -> Result<(), StoreError> {
        let Some(open) = journal.as_mut() else {
            return match self.closed() {
                Some(why) => Err(StoreError::Closed {
                    model: Box::new(self.model().clone()),
                    why,
                }),
                None => Ok(()), // A published copy has nothing to flush.
            };
        };
        let (batch, bytes, entries) = {
            let mut state = self.locks.state();
            let unjournaled = state
                .phase
                .staging()
                .map(|staging| staging.take_unjournaled(|_| true));
            let (batch, bytes) = unjournaled.unwrap_or_default();
            let entries: Vec<_> = batch
                .iter()
                .map(|&b| Entry::Verified(b, state.held().recorded(b)))
                .collect();
            (batch, bytes, entries)
        };
        if batch.is_empty() {
            return Ok(());
        }
        let result = self.sync_data(&batch).and_then(|()| {
            if broken("flush::skip_append") {
                return Ok(());
            }
            step("flush::before_append");
            open.append(&entries, || step("flush::after_append"))
        });
        step("flush::after_sync_journal");
        self.context.release(bytes);
        result.inspect_err(|e| self.fail(journal, e))
    }

    fn sync_data(&self, batch: &[u32]) -> Result<(), StoreError> {
        let files: BTreeSet<usize> = batch
            .iter()
            .map(|&b| self.blocks().locate(b).expect("it was written").file)
            .collect();
        step("flush::before_sync_data");
        if broken("flush::fail_sync") {
            return Err(io_error("sync", self.directory())(io::Error::from_raw_os_error(
                5,
            )));
        }
        if !broken("flush::skip_sync") {
            let state = self.locks.state();
            let versions = Vec::from_iter(
                files
                    .iter()
                    .flat_map(|&index| state.files()[index].versions())
                    .cloned(),
            );
            drop(state);
            self.sync_files(&versions, File::sync_data)?;
        }
        step("flush::after_sync_data");
        Ok(())
    }

    /// Closes the handle after a write-back or journal error. Only journaled blocks are then known to be on disk,
    /// whatever the page cache shows, so the next `begin` resumes from the journal.
    pub(crate) fn fail(&self, journal: &mut Option<Journal>, error: &StoreError) {
        tracing::error!(model = %self.model(), %error, "staging failed; the next attempt resumes from its journal");
        *journal = None;
        self.close_state(error.to_string());
    }

    /// Closes the handle, waits for current writers and rejects later ones. Returns `false` for a published copy, which
    /// is left unchanged.
    pub(crate) fn close(&self, why: &str) -> bool {
        let mut journal = self.locks.journal();
        if self.is_published() {
            return false;
        }
        *journal = None;
        self.close_state(why.to_owned());
        let mut state = self.locks.state();
        while state.has_claims() {
            self.locks.wait_idle(&mut state);
        }
        true
    }

    /// Closes the handle without waiting for its writers, which may hang. Their writes no longer count, and reopening
    /// the staging waits for them in [`close`](Self::close). A published copy is left unchanged.
    pub(crate) fn abandon(&self, why: &str) {
        if !self.is_published() {
            self.close_state(why.to_owned());
        }
    }

    /// Marks the handle as closed, and drops every file version. A file closes when its last reader is done.
    pub(super) fn close_state(&self, why: String) {
        let mut state = self.locks.state();
        let (bytes, retired) = state.close(why);
        drop((state, retired));
        self.checker.close();
        self.context.release(bytes);
        self.locks.notify_idle();
        self.bump();
        self.context.bump();
    }
}
