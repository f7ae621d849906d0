//! One lock per model, so that slow work on one does not delay the others.

use mooncake_proto::ids::ModelRef;
use parking_lot::{Condvar, Mutex};
use std::collections::BTreeSet;

#[derive(Debug, Default)]
pub(super) struct ModelLocks {
    locked: Mutex<BTreeSet<ModelRef>>,
    unlocked: Condvar,
}

pub(super) struct Guard<'a>(&'a ModelLocks, ModelRef);

impl ModelLocks {
    pub(super) fn lock(&self, model: &ModelRef) -> Guard<'_> {
        let mut locked = self.locked.lock();
        while !locked.insert(model.clone()) {
            self.unlocked.wait(&mut locked);
        }
        Guard(self, model.clone())
    }
}

impl Drop for Guard<'_> {
    fn drop(&mut self) {
        self.0.locked.lock().remove(&self.1);
        self.0.unlocked.notify_all();
    }
}
