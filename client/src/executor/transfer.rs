//! What moves the bytes: the sources and the swarm, behind a trait so that the executor's rules can be tested
//! without either.

use super::reports::Live;
use crate::{store::Artifact, task::TaskFailure, transport::PeerAddress};
use mooncake_proto::{
    api::{ListRequest, ListSource, Listing, SourceListing},
    failure::Code,
    manifest::{Seal, Sources},
};
use std::{future::Future, ops::Range, pin::Pin, sync::Arc};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// A boxed future, so that the trait can be used as an object.
pub type Boxed<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Read everything that is missing from the sources.
pub struct AcquireJob {
    /// Where the bytes go.
    pub artifact: Arc<Artifact>,
    /// Parallel to the manifest's files.
    pub sources: Sources,
    /// The result must reproduce it.
    pub expected_seal: Option<Seal>,
    /// Counts and complaints.
    pub live: Arc<Live>,
}

/// Fetch everything that is missing from peers.
pub struct FetchJob {
    /// Where the bytes go.
    pub artifact: Arc<Artifact>,
    /// Who may have blocks; changes as it goes on.
    pub peers: watch::Receiver<Vec<PeerAddress>>,
    /// Once committed.
    pub seal: watch::Receiver<Option<Seal>>,
    /// Counts and complaints.
    pub live: Arc<Live>,
}

/// Moves bytes into an artifact. Both end soon after `cancel`, and touch the artifact no more once they have
/// returned.
pub trait Transfer: Send + Sync + 'static {
    /// Every block held and every declared checksum checked: the seal of the copy.
    fn acquire(&self, job: AcquireJob, cancel: CancellationToken) -> Boxed<Result<Seal, TaskFailure>>;
    /// Every block held and, where the seal is known, the copy reproduces it.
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
    /// Continues the refusal of a source with what the node may read.
    #[doc(hidden)]
    fn allowed_sources(&self) -> String {
        String::new()
    }
    /// Reads a model's signature from its source.
    fn read_signature(&self, _source: String, _size_bytes: u64) -> Boxed<Result<bytes::Bytes, TaskFailure>> {
        no_sources()
    }
    /// Lists a source's files.
    fn list(&self, _request: ListRequest) -> Boxed<Result<Listing, TaskFailure>> {
        no_sources()
    }
    /// [`Transfer::list`] with the options and results that later releases added. By default it ignores them.
    fn list_source(&self, source: ListSource) -> Boxed<Result<SourceListing, TaskFailure>> {
        let listed = self.list(source.request);
        Box::pin(async move {
            let (Listing { manifest, warnings }, mut listing) = (listed.await?, SourceListing::default());
            (listing.manifest, listing.warnings) = (manifest, warnings);
            Ok(listing)
        })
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
