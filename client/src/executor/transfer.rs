//! The executor's interface to the sources and the swarm. It is a trait so that tests need neither.

use super::reports::Live;
use crate::{
    source::Comparison,
    store::LocalCopy,
    task::{SourceFailure, TaskFailure},
    transport::PeerAddress,
};
use mooncake_proto::{
    api::{ListSource, SourceListing},
    digest::Digest,
    failure::Code,
    manifest::{Manifest, Seal, Sources},
    scope::Scope,
};
use std::{future::Future, ops::Range, pin::Pin, sync::Arc};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// A boxed future, so that the trait can be used as an object.
pub(crate) type Boxed<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// A download of all missing blocks from the source.
pub(crate) struct AcquireJob {
    /// The local copy to write to.
    pub copy: Arc<LocalCopy>,
    /// One source for each file, in the manifest's order.
    pub sources: Sources,
    /// The seal that the download must reproduce.
    pub expected_seal: Option<Seal>,
    /// Receives progress and failed peers.
    pub live: Arc<Live>,
}

/// A replication of all missing blocks from peers.
pub(crate) struct FetchJob {
    /// The local copy to write to.
    pub copy: Arc<LocalCopy>,
    /// The nodes that may have blocks. The leader updates the list during the transfer.
    pub peers: watch::Receiver<Vec<PeerAddress>>,
    /// The seal, once it is committed.
    pub seal: watch::Receiver<Option<Seal>>,
    /// Receives progress and failed peers.
    pub live: Arc<Live>,
}

/// Fills a local copy with blocks. Transfers end soon after `cancel`, and do not touch the copy after they return.
pub(crate) trait Transfer: Send + Sync + 'static {
    /// Returns the copy's seal once it has every block and has verified every declared checksum.
    fn acquire(&self, job: AcquireJob, cancel: CancellationToken) -> Boxed<Result<Seal, TaskFailure>>;
    /// Succeeds once the copy has every block and, if the seal is known, reproduces it.
    fn fetch(&self, job: FetchJob, cancel: CancellationToken) -> Boxed<Result<(), TaskFailure>>;
    /// Reads these blocks from the source, as one of several seeds.
    fn download_blocks(
        &self,
        _job: AcquireJob,
        _blocks: Range<u32>,
        _cancel: CancellationToken,
    ) -> Boxed<Result<(), TaskFailure>> {
        no_sources()
    }
    /// Succeeds if this node may read the source. By default it may read none.
    fn check_access(&self, _source: String) -> Boxed<Result<(), TaskFailure>> {
        no_sources()
    }
    /// Identifies the bucket directory that has the manifest's objects, if there is one. Blocking.
    fn bucket_location(&self, _manifest: &Manifest, _sources: &Sources) -> Option<String> {
        None
    }
    /// The identity of each of the manifest's files. A download uses it to find files that an earlier download has
    /// finished. Blocking.
    fn file_identities(&self, _manifest: &Manifest, _sources: &Sources) -> Vec<Option<Digest>> {
        Vec::new()
    }
    /// Succeeds if this node can connect to the peer.
    fn dial(&self, _peer: PeerAddress) -> Boxed<Result<(), TaskFailure>> {
        Box::pin(async { Err(super::run::undecodable("request")) })
    }
    /// The sources that the node may read, as text to append to a refusal.
    fn allowed_sources(&self) -> String {
        String::new()
    }
    /// Reads a model's signature from its source.
    fn read_signature(&self, _source: String, _size_bytes: u64) -> Boxed<Result<bytes::Bytes, TaskFailure>> {
        no_sources()
    }
    /// Lists a source's files.
    fn list(&self, _source: ListSource) -> Boxed<Result<SourceListing, SourceFailure>> {
        Box::pin(async { Ok(no_sources().await?) })
    }
    /// Whether a listed source has the bytes of a sealed version.
    fn compare(&self, _comparison: Comparison, _scope: Option<Scope>) -> Boxed<Result<bool, TaskFailure>> {
        no_sources()
    }
}

fn no_sources<T>() -> Boxed<Result<T, TaskFailure>> {
    Box::pin(async {
        Err(TaskFailure::fatal(
            Code::SourceNotAllowed,
            "this node reads no sources",
        ))
    })
}
