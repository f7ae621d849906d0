//! The interface that every kind of source implements.

use super::{
    AllowList, Location, Shared, SourceConfig,
    bucket::Object,
    connections::Connections,
    context::{Context, SourceFile},
    http::{Fetcher, Target, Web},
    inline::Inline,
    limits::MAX_PAGES,
    local::Local,
    oci::Registry,
    push::Push,
};
use crate::task::{SourceFailure, TaskFailure};
use async_trait::async_trait;
use bytes::Bytes;
use mooncake_model_files::{Entry, Filter};
use mooncake_proto::{
    api::{CommitTree, ModelSpec, Warning},
    failure::Code,
    listed::Listed,
    source::{Invalid, Source},
};
use std::{
    collections::HashMap,
    fmt::Display,
    io::ErrorKind,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicUsize},
    },
};
use url::Url;

/// Reads one [`Source`].
#[async_trait]
pub(super) trait Backend: Send + Sync {
    /// Lists the files that `filter` selects, with their versions.
    async fn list(&self, lister: &Lister<'_>, filter: Filter) -> Result<Tree, SourceFailure>;

    /// Reads a few bytes of `file`, which this source names. Returns none if the server cannot skip to them.
    async fn read(
        &self,
        lister: &Lister<'_>,
        file: &SourceFile,
        range: Range<u64>,
    ) -> Result<Bytes, SourceFailure>;

    /// Downloads the missing blocks of `file`, which this source names.
    async fn fetch(&self, context: &Arc<Context>, file: &Arc<SourceFile>) -> Result<(), TaskFailure>;
}

/// Picks the implementation for a location. Does no I/O.
pub(super) fn open(location: &Location) -> Result<Box<dyn Backend>, SourceFailure> {
    let source = match location {
        Location::Path(path) => Source::Path(path.clone()),
        Location::Url(url) => Source::from_url(url)?,
    };
    Ok(match source {
        Source::Path(path) => Box::new(Local(path)),
        Source::Web(url) => Box::new(Web(url)),
        Source::Hub(path) => Box::new(path),
        Source::Registry(reference) => Box::new(Registry(reference)),
        Source::Bucket(key) => Box::new(Object::new(key)),
        Source::Inline(url) => Box::new(Inline::parse(&url)?),
        Source::Push => Box::new(Push),
        Source::Staged(_) => return Err(invalid(STAGED)),
    })
}

pub(super) const STAGED: &str = "a node cannot read model:// or pin://, which only name a version";

/// What a listing works with.
pub(super) struct Lister<'a> {
    /// The source, for error messages.
    pub(super) subject: SourceFile,
    /// The parts of the name that the caller chose.
    pub(super) given: ModelSpec,
    pub(super) allow: &'a AllowList,
    pub(super) config: SourceConfig,
    pub(super) shared: &'a Shared,
    pub(super) fetcher: Fetcher,
    pub(super) connections: Connections,
    /// Requests that have succeeded so far.
    pub(super) successes: AtomicUsize,
    /// Throttled requests since the last success that had no other beside them.
    pub(super) refusals: AtomicU32,
    /// Read nothing of the files, and judge them by their names and sizes.
    pub(super) names_only: bool,
    /// The hub's files that are being read, with their download links.
    pub(super) hub_files: parking_lot::Mutex<HashMap<Url, Arc<Target>>>,
}

/// The result of [`Backend::list`].
#[derive(Default)]
pub(super) struct Tree {
    pub(super) provider: &'static str,
    pub(super) model_id: String,
    /// The id of a commit or an artifact, and how many files it has. Without one, the entries give the revision.
    pub(super) whole: Option<(String, usize)>,
    pub(super) entries: Vec<Entry>,
    /// Without `whole`: identifies all of the source's files, including those that were not selected.
    pub(super) listing: Option<String>,
    /// By path, what the entries' checksums do not say. Empty files need nothing.
    pub(super) listed: HashMap<String, Listed>,
    /// Why nothing would show a change of some entry, if that is so.
    pub(super) unversioned: Option<&'static str>,
    /// The node's setting that selects the server, if the source's URL does not.
    pub(super) endpoint: String,
    pub(super) warnings: Vec<Warning>,
    /// The commit of a hub source, and the branch or tag that named it.
    pub(super) commit: Option<(CommitTree, Option<String>)>,
}

pub(super) fn invalid(why: impl Display) -> SourceFailure {
    TaskFailure::fatal(Code::SourceInvalid, format!("invalid source: {why}")).into()
}

pub(super) fn too_many_pages() -> SourceFailure {
    invalid(format!(
        "the listing has more than {MAX_PAGES} pages. Name a smaller source"
    ))
}

/// `variables` are those of the environment that configure this scheme.
pub(super) fn misconfigured(scheme: &str, variables: &str, cause: impl Display) -> SourceFailure {
    let message = format!(
        "this node is not configured for {scheme}:// sources: {cause}. Check its {variables} environment variables"
    );
    TaskFailure::fatal(Code::SourceConfig, message).into()
}

impl From<Invalid> for SourceFailure {
    fn from(why: Invalid) -> Self {
        invalid(why)
    }
}

impl From<mooncake_model_files::Error> for SourceFailure {
    fn from(error: mooncake_model_files::Error) -> Self {
        use mooncake_model_files::Error;
        let code = match &error {
            Error::NotAllowed(_) => Code::SourceNotAllowed,
            Error::Empty => Code::SourceNotFound,
            Error::Io { cause, .. } => match cause.kind() {
                ErrorKind::NotFound | ErrorKind::NotADirectory => Code::SourceNotFound,
                ErrorKind::PermissionDenied => Code::SourceForbidden,
                ErrorKind::Other => Code::SourceInvalid,
                _ => return TaskFailure::transient(Code::SourceUnavailable, error.to_string()).into(),
            },
            _ => Code::SourceInvalid,
        };
        TaskFailure::fatal(code, error.to_string()).into()
    }
}
