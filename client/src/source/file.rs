//! One file of a source, and the failures that name it.

use super::location::Location;
use crate::{checksum::FileCheck, store::LocalCopy, task::TaskFailure};
use mooncake_model_files::Entry;
use mooncake_proto::{digest::Digest, failure::Code, listed::Listed, manifest::Checksum, source::Source};
use std::{fmt::Display, ops::Range, sync::Arc, time::Duration};
use tokio::sync::{Mutex, OwnedMappedMutexGuard, OwnedMutexGuard};
use tokio_util::task::TaskTracker;

/// One file to read.
#[derive(Clone)]
pub(super) struct SourceFile {
    /// The path in the manifest, for messages. Empty for a source that is being listed.
    pub(super) path: String,
    pub(super) size_bytes: u64,
    pub(super) checksum: Checksum,
    pub(super) location: Location,
    pub(super) blocks: Range<u32>,
    /// Whether some blocks were already held, from an earlier download or from peers.
    pub(super) carried_over: bool,
    /// The listed time and weak ETag. `None` unless a listing has recorded more than the checksum.
    pub(super) listed: Option<Listed>,
    /// See [`mooncake_proto::listed::is_listed_object`].
    pub(super) is_listed_object: bool,
    /// Whether the file's version must be checked again after its last byte. A gateway to a filesystem keeps sending a
    /// file while it is overwritten.
    pub(super) needs_last_request: bool,
    /// Identifies its content across model versions: see [`super::finished`].
    pub(super) identity: Option<Digest>,
    /// Whether an earlier download has read and verified the whole file.
    pub(super) is_finished: bool,
    /// This file's writes in progress.
    pub(super) writes: TaskTracker,
    pub(super) digest: RunningDigest,
}

impl Display for SourceFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.location.describe(&self.path))
    }
}

impl SourceFile {
    /// A placeholder that names a source in error messages when there is no manifest.
    pub(super) fn named(name: &str, location: Location) -> Self {
        Self {
            path: name.into(),
            size_bytes: 0,
            checksum: Checksum::Opaque(String::new()),
            location,
            blocks: 0..0,
            carried_over: false,
            listed: None,
            is_listed_object: false,
            needs_last_request: false,
            identity: None,
            is_finished: false,
            writes: TaskTracker::new(),
            digest: Default::default(),
        }
    }

    /// The file for an entry of a listing. Its version is not compared when it is read.
    pub(super) fn listed(entry: &Entry) -> Result<Self, TaskFailure> {
        Ok(Self {
            size_bytes: entry.size_bytes,
            ..Self::named(&entry.path, Location::parse(&entry.url)?)
        })
    }

    /// The remedy to suggest for a transient failure.
    pub(super) fn retry_advice(&self) -> &'static str {
        match self.blocks.is_empty() {
            true => "Try again",
            false => "What was verified is kept. Try again",
        }
    }

    /// Fails if the manifest pins another version of the source than `found`. An empty version pins nothing.
    pub(super) fn check_listed_version(&self, found: &str) -> Result<(), TaskFailure> {
        match self.checksum.source_version() {
            Some(listed) if !listed.is_empty() && listed != found => {
                Err(self.differs_from_listing(format!("its version was {listed:?} and is now {found:?}")))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn differs_from_listing(&self, how: impl Display) -> TaskFailure {
        // Only a web URL can be served by several mirrors. A change in a bucket or directory was confirmed by listing
        // it again.
        let mirrors = match self.location.source() {
            Ok(Source::Web(_)) => {
                "If mirrors behind this URL disagree on its ETag or time, name one of them, or send a manifest with \
                 checksums. Otherwise request"
            }
            _ => "Request",
        };
        let message = format!(
            "{} changed after it was listed: {how}. {mirrors} the source again to get its current content (a pin needs \
             an update), and change the revision if you have named one",
            self.location
        );
        TaskFailure::fatal(Code::SourceChanged, message)
    }

    /// Fails if the source has reported another size than the manifest's.
    pub(super) fn check_size(&self, found: Option<u64>) -> Result<(), TaskFailure> {
        match found {
            Some(size) if size != self.size_bytes => Err(self.size_mismatch(format!("{size} bytes"))),
            _ => Ok(()),
        }
    }

    /// The failure for a source whose size differs from the manifest's.
    pub(super) fn size_mismatch(&self, found: impl Display) -> TaskFailure {
        TaskFailure::fatal(
            Code::SizeMismatch,
            format!(
                "{self} has {found}, but the manifest says {} bytes: correct the manifest or the source",
                self.size_bytes
            ),
        )
    }

    /// The failure for a file that was not read because other reads hold all of a shared resource and have stalled.
    pub(super) fn starved(&self, what: &str, limit: Duration) -> TaskFailure {
        TaskFailure::transient(
            Code::SourceUnavailable,
            format!(
                "{self} was not read: none of the {what} for local sources became free for {limit:?}, because other \
                 reads are hanging. Check the network shares and the disk"
            ),
        )
    }

    pub(super) fn differs_from_seal(&self) -> TaskFailure {
        let message = format!(
            "{self} no longer has the sealed content. Restore the original file, or distribute \
             the new content under another revision"
        );
        TaskFailure::fatal(Code::SourceChanged, message)
    }

    /// The failure for a source that changed during this download.
    pub(super) fn changed(&self, how: impl Display) -> TaskFailure {
        TaskFailure::transient(
            Code::SourceChanged,
            format!(
                "{self} changed while it was read ({how}): what was read of it is discarded; \
                 make sure that nobody writes it, then try again"
            ),
        )
    }
}

/// A file's digest so far. It is empty unless the file's checksum is being verified.
#[derive(Clone, Default)]
pub(super) struct RunningDigest(pub(super) Arc<Mutex<Option<Prefix>>>);

/// The hash of the blocks before `next`.
pub(super) struct Prefix {
    pub(super) hasher: FileCheck,
    pub(super) next: u32,
    /// Where the later blocks are read back from.
    pub(super) copy: Arc<LocalCopy>,
}

pub(super) type Locked = OwnedMappedMutexGuard<Option<Prefix>, Prefix>;

impl RunningDigest {
    pub(super) async fn next_block(&self) -> Option<u32> {
        Some(self.lock().await?.next)
    }

    pub(super) async fn lock(&self) -> Option<Locked> {
        OwnedMutexGuard::try_map(self.0.clone().lock_owned().await, Option::as_mut).ok()
    }
}
