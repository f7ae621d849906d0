//! Counts what a copy takes from the network, for the cost of its jobs.

use mooncake_proto::pb::session as pb;
use parking_lot::Mutex;

/// The bytes that have not been reported yet, over all attempts. It holds `None` if an earlier process received some.
#[derive(Debug)]
pub(crate) struct Traffic(Mutex<Option<pb::Traffic>>);

impl Traffic {
    /// `is_resumed`: the copy already has bytes that nobody has counted.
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
