//! Blocking shortcuts for unit tests and crash tests, which use a store without a node.

use super::{LocalCopy, NewCopy, PublishError, Reusable, Store, StoreConfig, StoreError, checker::Reason};
use crate::{
    budget::{Limits, MemoryBudget},
    resources::Resources,
};
use mooncake_proto::manifest::Seal;
use std::{path::PathBuf, sync::Arc};

pub(super) fn default_resources() -> Arc<Resources> {
    Resources::new(Limits::detect(MemoryBudget::detect()))
}

impl Store {
    /// Opens a store with resources of its own, and rereads the files that changed while it was closed.
    pub fn open(config: StoreConfig) -> Result<Store, StoreError> {
        let store = Self::new(config, default_resources())?;
        for copy in store.copies() {
            // The store's threads retry a read that fails here.
            let _ = copy.work_off(copy.checker.ticket(Reason::Doubt), &|_| true);
        }
        Ok(store)
    }

    /// Creates or resumes the staging of a model version, and rehashes its journaled blocks.
    pub fn begin(&self, new: NewCopy) -> Result<Arc<LocalCopy>, StoreError> {
        let copy = self.begin_staging(new, &Reusable::default())?;
        copy.rescan(&|| self.inner.context.stopped());
        copy.check_open()?;
        Ok(copy)
    }

    /// Checks the files that have changed. Returns `false` if nothing is held, or the copy is damaged.
    #[cfg(test)]
    pub(super) fn recheck(&self, model: &mooncake_proto::ids::ModelRef) -> Result<bool, StoreError> {
        self.check(model, super::Depth::Changed, &|_| true)?;
        Ok(self.find(model).is_some_and(|copy| copy.damage().is_none()))
    }
}

impl LocalCopy {
    /// Commits the copy without reporting progress.
    pub fn publish(&self, seal: &Seal) -> Result<PathBuf, PublishError> {
        self.commit(seal, &|_| true)
    }
}
