//! The database interface that the store needs, so that a simulator can supply one in place of RocksDB.

use futures_util::future::BoxFuture;
use std::{io, ops::Range, sync::Arc};

/// A column family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Family {
    /// The entries, by big-endian index.
    Log,
    /// The identity, the vote and the log's bounds.
    Meta,
}

/// One step of an atomic write.
#[derive(Clone, Debug)]
pub enum Change {
    /// Sets a key to a value.
    Put(Family, Vec<u8>, Vec<u8>),
    /// Deletes a range of keys.
    Delete(Family, Range<Vec<u8>>),
}

/// An iterator over keys and values, in key order. Corruption is reported as an error of kind `InvalidData`.
pub type Records<'a> = Box<dyn Iterator<Item = io::Result<(Box<[u8]>, Box<[u8]>)>> + 'a>;

/// An ordered key-value database.
pub trait Engine: Send + Sync {
    /// Applies the changes atomically. With `sync`, they and all earlier ones are durable on return.
    fn write(&self, batch: Vec<Change>, sync: bool) -> io::Result<()>;

    /// Iterates over the records, starting at the key `from`.
    fn scan(&self, family: Family, from: &[u8]) -> Records<'_>;
}

/// An engine whose calls never block. The store awaits [`Self::delay`] instead, so its writer needs no thread.
pub trait AsyncEngine: Engine {
    /// Waits for as long as a write to this engine's disk would take.
    fn delay(&self, sync: bool) -> BoxFuture<'_, ()>;
}

/// Runs blocking work that syncs a file in the data directory.
pub(crate) async fn sync_file<T: Send + 'static>(
    engine: Option<Arc<dyn AsyncEngine>>,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, tokio::task::JoinError> {
    if let Some(engine) = engine {
        engine.delay(true).await;
    }
    tokio::task::spawn_blocking(work).await
}
