//! The errors of opening a store, and the channel that reports a storage failure at run time.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use tokio::sync::watch;

/// The remedy that every error about damaged or lost data ends with.
pub(crate) const REPLACE_MASTER: &str = "This master must not run with the remaining data, because it may have \
     acknowledged votes or log entries that are now lost. If the other masters are healthy, remove this one from the \
     membership, move its data directory away, and add it again under a new node id. Otherwise restore the directory \
     from a backup of the same instant, or a snapshot";

/// Why a store cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// A file system operation in the data directory failed.
    #[error(
        "data directory {}: {what}: {error}. Check that the path exists, that this user may write there, and that \
         the disk is not full",
        path.display()
    )]
    Directory {
        /// The directory or file.
        path: PathBuf,
        /// What was attempted.
        what: &'static str,
        /// The error from the operating system.
        error: io::Error,
    },
    /// Another process has the data directory open.
    #[error(
        "data directory {}: another process has it open ({detail}). Two masters must never share a directory: stop \
         the other one, or give each its own",
        path.display()
    )]
    Locked {
        /// The data directory.
        path: PathBuf,
        /// RocksDB's error message.
        detail: String,
    },
    /// The data directory belongs to another cluster or node id.
    #[error(
        "data directory {}: its {what} is \"{found}\", but this process was started with \"{wanted}\". Nothing was \
         changed. Correct the flag or the path; a data directory cannot be reused for another cluster or node id",
        path.display()
    )]
    Foreign {
        /// The data directory.
        path: PathBuf,
        /// Which value differs: `cluster id` or `node id`.
        what: &'static str,
        /// The value stored on disk.
        found: String,
        /// The value in the options.
        wanted: String,
    },
    /// Stored data is damaged or missing.
    #[error(
        "data directory {}: {record} is damaged: {detail}. Nothing was changed. {REPLACE_MASTER}",
        path.display()
    )]
    Damaged {
        /// The directory or file.
        path: PathBuf,
        /// The name of the damaged record.
        record: String,
        /// What is wrong with the record.
        detail: String,
    },
    /// A newer release wrote the data.
    #[error(
        "data directory {}: {record} has format version {found}, but this program supports only {known}. Nothing was \
         changed. Start the newer release that wrote it",
        path.display()
    )]
    Newer {
        /// The directory or file.
        path: PathBuf,
        /// The name of the record.
        record: String,
        /// The record's format version.
        found: u64,
        /// The newest format version that this build knows.
        known: u64,
    },
    /// A recovery or restore of the data directory was interrupted.
    #[error("data directory {}: {what} was interrupted. {advice}", path.display())]
    Unfinished {
        /// The data directory.
        path: PathBuf,
        /// The interrupted command.
        what: String,
        /// The remedy.
        advice: &'static str,
    },
    /// The data directory is not suitable for the requested recovery or restore.
    #[error("data directory {}: {detail}. Nothing was changed", path.display())]
    Unfit {
        /// The data directory.
        path: PathBuf,
        /// The reason and the remedy.
        detail: String,
    },
    /// RocksDB failed in another way.
    #[error(
        "data directory {}: {what}: {detail}. Check the disk (free space, `dmesg`) and start again",
        path.display()
    )]
    Database {
        /// The data directory.
        path: PathBuf,
        /// What was attempted.
        what: &'static str,
        /// RocksDB's error message.
        detail: String,
    },
    /// The state machine cannot decode the snapshot.
    #[error(
        "snapshot {}: its checksum is right, but the state machine refuses it: {detail}. Start the program that \
         wrote it, or a newer one",
        path.display()
    )]
    Restore {
        /// The snapshot file.
        path: PathBuf,
        /// The state machine's error message.
        detail: String,
    },
}

/// Holds the store's first storage failure, for the code that must end the process.
///
/// After a failure nothing is acknowledged: every later write is refused with the same reason. openraft gets the error
/// too, and shuts down. The process must exit, because only rereading the disk shows what it really holds.
#[derive(Clone, Debug)]
pub struct Fatal {
    first: Arc<watch::Sender<Option<Arc<str>>>>,
}

impl Fatal {
    pub(crate) fn new() -> Self {
        Self {
            first: Arc::new(watch::Sender::new(None)),
        }
    }

    /// Records a failure, unless there was an earlier one, and returns it as the error to report.
    pub(crate) fn set(&self, what: impl Into<String>) -> io::Error {
        let what: Arc<str> = what.into().into();
        let first = self.first.send_if_modified(|slot| {
            if slot.is_some() {
                return false;
            }
            *slot = Some(Arc::clone(&what));
            true
        });
        if first {
            tracing::error!(error = %what, "the Raft store failed: this process must exit and be restarted");
        }
        io::Error::other(what.to_string())
    }

    /// The first failure, if there was one.
    pub fn get(&self) -> Option<Arc<str>> {
        self.first.borrow().clone()
    }

    /// Returns an error if a failure has been recorded.
    pub(crate) fn check(&self) -> io::Result<()> {
        match self.get() {
            None => Ok(()),
            Some(what) => Err(io::Error::other(format!(
                "the Raft store accepts no more writes after an earlier failure: {what}"
            ))),
        }
    }

    /// Waits for the first failure and returns its message.
    pub async fn wait(&self) -> Arc<str> {
        let mut receiver = self.first.subscribe();
        let value = receiver.wait_for(Option::is_some).await.map(|slot| slot.clone());
        match value {
            Ok(Some(what)) => what,
            // The sender lives in `self`, so the channel cannot close. Even if it did, that would not be a storage
            // failure.
            _ => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn fatal_error_cell_keeps_the_first_failure_and_wakes_every_waiter() {
        let fatal = Fatal::new();
        assert!(fatal.check().is_ok());
        let waiter = tokio::spawn({
            let fatal = fatal.clone();
            async move { fatal.wait().await }
        });
        fatal.set("first");
        fatal.set("second");
        assert_eq!(&*waiter.await.unwrap(), "first");
        assert_eq!(&*fatal.wait().await, "first");
        assert!(fatal.check().unwrap_err().to_string().contains("first"));
    }
}
