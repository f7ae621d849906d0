//! Counts the network traffic that a copy causes, so that the cost of its jobs can be reported.

use mooncake_proto::pb::session as pb;
use parking_lot::Mutex;

/// The traffic that has not been reported yet, over all attempts. It is `None`, for unknown, if an earlier process
/// received part of the copy.
#[derive(Debug)]
pub(crate) struct Traffic(Mutex<Option<pb::Traffic>>);

impl Traffic {
    /// Starts counting. `is_resumed` means that the copy already has bytes that were never counted.
    pub(crate) fn new(is_resumed: bool) -> Self {
        Self(Mutex::new((!is_resumed).then(pb::Traffic::default)))
    }

    pub(crate) fn add(&self, count: impl FnOnce(&mut pb::Traffic)) {
        self.0.lock().as_mut().map(count);
    }

    /// Returns the count for a report, and starts a new one.
    pub(crate) fn take(&self) -> Option<pb::Traffic> {
        self.0.lock().replace(pb::Traffic::default())
    }
}
