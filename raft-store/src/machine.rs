//! The interface of a state machine, whose commands and replies are opaque bytes.

use std::io::{self, BufRead, Write};

use crate::types::{LogId, StoredMembership};

/// A deterministic state machine that the log is applied to.
///
/// Guaranteed by the store: each instance gets the entries in index order, each exactly once. After
/// [`replace`](Self::replace), they continue after the snapshot. Calls to `apply`, the `applied_*` methods, `image`,
/// `decode` and `replace` never overlap. `encode` may run concurrently with any of them.
///
/// Not guaranteed: that the applied state is on disk. It is rebuilt at startup from the newest snapshot and the log
/// entries after it.
pub trait StateMachine: Send + Sync + 'static {
    /// A copy of the whole state that is independent of the machine.
    type Image: Send + Sync + 'static;

    /// Applies one command and returns its reply.
    ///
    /// This must be deterministic: an invalid command gets a reply that says so. `log_id` gives the entry's term and
    /// index. It is called under the state's write lock on an async worker thread, so it must not block.
    ///
    /// An error means that this program cannot continue, not that the command was invalid. It is reported through the
    /// store's [`Fatal`](crate::Fatal), nothing more is applied, and the machine must not be used any more.
    fn apply(&mut self, log_id: LogId, command: &[u8]) -> Result<Vec<u8>, String>;

    /// An entry without a command (a new leader's blank entry) was applied. Most machines only care if
    /// they record the highest index they have seen.
    fn applied_blank(&mut self, log_id: LogId) {
        let _ = log_id;
    }

    /// A membership entry was applied.
    fn applied_membership(&mut self, membership: &StoredMembership) {
        let _ = membership;
    }

    /// A copy of the whole state. Called under the read lock, and while no entry is applied: it has to be cheap.
    fn image(&self) -> Self::Image;

    /// Encodes an image, always to the same bytes. Called on a blocking thread, while further entries are being
    /// applied.
    fn encode(image: &Self::Image, to: &mut dyn Write) -> io::Result<()>;

    /// Reads what [`encode`](Self::encode) wrote; other versions of this program may have written it. Called on a blocking
    /// thread, under the read lock. An error is reported and the process stops.
    fn decode(&self, snapshot: &mut dyn BufRead) -> Result<Self::Image, String>;

    /// Replaces the whole state with `image`, and returns the previous state. Called under the write lock, so it must
    /// be cheap.
    fn replace(&mut self, image: Self::Image) -> Self::Image;
}
