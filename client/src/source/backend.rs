//! The interface that every kind of source implements.

use super::{
    AllowList, Location, Shared, SourceConfig,
    connections::Connections,
    context::Context,
    file::SourceFile,
    http::{Fetcher, Target},
};
use crate::task::{SourceFailure, TaskFailure};
use async_trait::async_trait;
use bytes::Bytes;
use mooncake_model_files::{Entry, Filter};
use mooncake_proto::{
    api::{CommitTree, ModelSpec, Warning},
    listed::Listed,
};
use std::{
    collections::HashMap,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicUsize},
    },
    time::Duration,
};
use url::Url;

/// The number of retries per listing request. Fewer than for a download, because a caller is waiting.
const RETRIES: u32 = 3;
/// The longest pause that a listing accepts from a rate limit. A longer one is reported immediately.
const MAX_PAUSE: Duration = Duration::from_secs(30);

/// Reads one source.
#[async_trait]
pub(super) trait Backend: Send + Sync {
    /// Lists the files that `filter` selects, with their versions.
    async fn list(&self, lister: &Lister<'_>, filter: Filter) -> Result<Tree, SourceFailure>;

    /// Reads a short range of `file`, which belongs to this source. Returns no bytes if the server cannot seek to the
    /// range.
    async fn read(
        &self,
        lister: &Lister<'_>,
        file: &SourceFile,
        range: Range<u64>,
    ) -> Result<Bytes, SourceFailure>;

    /// Downloads the missing blocks of `file`, which belongs to this source.
    async fn fetch(&self, context: &Arc<Context>, file: &Arc<SourceFile>) -> Result<(), TaskFailure>;
}

/// Picks the implementation for a location.
pub(super) type Open = fn(&Location) -> Result<Box<dyn Backend>, SourceFailure>;

/// The configuration and shared state of one listing.
pub(super) struct Lister<'a> {
    /// The source, for error messages.
    pub(super) subject: SourceFile,
    open: Open,
    /// The parts of the model's name that the caller specified.
    pub(super) given: ModelSpec,
    pub(super) allow: &'a AllowList,
    pub(super) config: SourceConfig,
    pub(super) shared: &'a Shared,
    pub(super) fetcher: Fetcher,
    pub(super) connections: Connections,
    /// Requests that have succeeded so far.
    pub(super) successes: AtomicUsize,
    /// The number of requests since the last success that were throttled although no other request was running.
    pub(super) refusals: AtomicU32,
    /// Read nothing of the files, and judge them by their names and sizes.
    pub(super) names_only: bool,
    /// The hub's files that are being read, with their download links.
    pub(super) hub_files: parking_lot::Mutex<HashMap<Url, Arc<Target>>>,
}

impl<'a> Lister<'a> {
    pub(super) fn new(
        subject: SourceFile,
        allow: &'a AllowList,
        config: &SourceConfig,
        shared: &'a Shared,
        open: Open,
    ) -> Result<Self, TaskFailure> {
        let config = SourceConfig {
            retries: config.retries.min(RETRIES),
            retry_after_max: config.retry_after_max.min(MAX_PAUSE),
            ..config.clone()
        };
        Ok(Self {
            subject,
            open,
            given: ModelSpec::default(),
            allow,
            fetcher: Fetcher::new(allow.clone(), &config, shared)?,
            connections: Connections::new(&shared.connections).at_maximum(),
            successes: Default::default(),
            refusals: 0.into(),
            shared,
            config,
            names_only: false,
            hub_files: Default::default(),
        })
    }

    /// Reads a few bytes of a file from its own source.
    pub(super) async fn read(&self, file: SourceFile, range: Range<u64>) -> Result<Bytes, SourceFailure> {
        (self.open)(&file.location)?.read(self, &file, range).await
    }
}

/// The result of [`Backend::list`].
#[derive(Default)]
pub(super) struct Tree {
    pub(super) provider: &'static str,
    pub(super) model_id: String,
    /// The id of a commit or an OCI artifact, and its number of files. If `None`, the revision is derived from the
    /// entries.
    pub(super) whole: Option<(String, usize)>,
    pub(super) entries: Vec<Entry>,
    /// If `whole` is `None`: a digest of all of the source's files, including those that were not selected.
    pub(super) listing: Option<String>,
    /// The listed version metadata that the entries' checksums do not include, by path. Empty files need none.
    pub(super) listed: HashMap<String, Listed>,
    /// If a change to some entry could not be detected, the reason why.
    pub(super) unversioned: Option<&'static str>,
    /// The node's setting that selects the server, if the source's URL does not.
    pub(super) endpoint: String,
    pub(super) warnings: Vec<Warning>,
    /// The commit of a hub source, and the branch or tag that named it.
    pub(super) commit: Option<(CommitTree, Option<String>)>,
}
