//! Released items that the node itself no longer uses.

use crate::{
    budget::{Limits, MIN_CODING_BYTES, MIN_WINDOW_BYTES, MemoryBudget},
    config::{NodeConfig, Options, Settings},
    executor::{
        Assignment, Cursor, Executor, Head, Live, OrderError, Outcome, Reports, TaskKind, Transfer, What,
    },
    node::{self, Node},
    resources::Resources,
    session::{Facts, Leader, Session, SessionConfig},
    source::{self, AcquireTask, AllowList, Location, SourceConfig, limits::DEFAULT_MAX_CONNECTIONS},
    store::{Artifact, Fence, Store},
    swarm::{BadSources, Compression, PeerAddress, Swarm, SwarmConfig},
    task::{TaskFailure, TransferCounters},
    transport::rdma::Fabric,
};
use bytes::Bytes;
use mooncake_proto::{
    api::{ListRequest, ListSource, Listing},
    hello::HelloConfig,
    ids::ModelRef,
    manifest::Seal,
    pb::session as pb,
};
use std::{
    io,
    ops::{Deref, DerefMut},
    path::Path,
    sync::{Arc, OnceLock},
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

impl Reports {
    /// The outcomes and progress that have changed since `cursor`, and whether any task is still running.
    pub fn due(&self, cursor: &mut Cursor) -> (Vec<pb::TaskReport>, bool) {
        let (reports, any_live) = self.take_due(cursor);
        (reports, any_live)
    }
}

impl AllowList {
    /// The refusal of `location`. Its message names the allowed prefixes.
    pub fn refusal(&self, file: &str, location: &Location) -> TaskFailure {
        let mut failure = self.deny(file, location);
        failure.message += &self.summary();
        failure
    }
}

impl Reports {
    /// Records the start of a task, which replaces the artifact's earlier report.
    pub fn begin(&self, model: &ModelRef, generation: u64, fence: Fence, kind: TaskKind) -> Arc<Live> {
        let live = Arc::<Live>::default();
        self.start(model, generation, fence, kind, live.clone());
        live
    }

    /// Sets the outcome of the task under `fence`. Does nothing if the artifact has another task by now.
    pub fn set(&self, model: &ModelRef, fence: Fence, outcome: Outcome) {
        self.record(model, fence, outcome, "");
    }
}

/// A task assignment, as [`Executor::submit`] takes it.
#[derive(Clone, Debug)]
pub struct Order {
    /// The model version.
    pub model: ModelRef,
    /// The artifact's generation.
    pub generation: u64,
    /// The attempt's fencing token.
    pub fence: Fence,
    /// The Raft term of the leader that sent it.
    pub term: u64,
    /// The payload.
    pub what: What,
}

impl From<Order> for Assignment {
    fn from(order: Order) -> Self {
        Self::new(order.model, order.generation, order.fence, order.term, order.what)
    }
}

impl Order {
    /// Decodes the wire form. `blob` looks up a blob by its digest.
    pub fn from_wire(order: pb::Order, blob: impl Fn(&[u8]) -> Option<Bytes>) -> Result<Self, OrderError> {
        let new = Assignment::from_wire(order, blob)?;
        Ok(Self {
            model: new.model,
            generation: new.generation,
            fence: new.fence,
            term: new.term,
            what: new.what,
        })
    }

    /// The input of [`crate::executor::decide`].
    pub fn head(&self) -> Head {
        Assignment::from(self.clone()).head()
    }
}

impl Executor {
    /// Tasks will run on the current runtime.
    pub fn new(store: Store, transfer: Arc<dyn Transfer>, reports: Arc<Reports>) -> Self {
        Self::start(store, transfer, reports, None, Arc::default())
    }

    /// Queues a task assignment. Never blocks on a disk or on a task.
    pub fn submit(&self, order: Order) {
        self.assign(order.into());
    }
}

impl Session {
    /// Starts the session's thread. Call it within the node's main runtime.
    pub fn start(config: SessionConfig, facts: Facts, executor: Executor) -> io::Result<Self> {
        Self::spawn(config, facts, executor, Leader::default())
    }
}

impl Node {
    /// Starts everything. An error names the flag or directory that is at fault.
    pub async fn start(settings: Settings) -> anyhow::Result<Self> {
        Self::start_logging(settings, Options::default(), None).await
    }

    /// [`Node::start`] with more flags.
    pub async fn start_with(settings: Settings, options: Options) -> anyhow::Result<Self> {
        Self::start_logging(settings, options, None).await
    }

    /// [`Node::start_with`] and `--access-log`.
    pub async fn start_logging(
        mut settings: Settings,
        mut options: Options,
        access_log: Option<&Path>,
    ) -> anyhow::Result<Self> {
        // The caller may have changed the number that stood for `auto`.
        options.auto.max_uploads &= settings.max_uploads == crate::config::LEAST_AUTO_UPLOADS;
        settings.source_connections = MAX_CONNECTIONS.get().copied().or(settings.source_connections);
        Self::new(NodeConfig::new(settings, options, access_log.map(Path::to_owned))).await
    }
}

/// The limit on blocking threads for a node with the default memory budget and this many uploads.
pub fn blocking_calls(max_uploads: usize) -> usize {
    let limits = default_limits();
    node::blocking_threads(&limits, Some(max_uploads.max(limits.upload_slots + limits.lanes)))
}

pub(crate) fn default_limits() -> Limits {
    Limits::detect(MemoryBudget::detect())
}

impl Swarm {
    /// Serves from `store`. With `rdma`, blocks use it with peers that can, and `hello` must show that feature.
    pub fn new(
        store: Store,
        hello: Arc<HelloConfig>,
        config: SwarmConfig,
        rdma: Option<Arc<Fabric>>,
    ) -> Self {
        let resources = Resources::new(Limits {
            window_bytes: (config.buffer_bytes as u64).max(MIN_WINDOW_BYTES),
            coding_bytes: MIN_CODING_BYTES,
            upload_slots: config.max_uploads.max(1),
            ..store.resources().limits
        });
        Self::start(store, hello, config, rdma, Compression::Auto, resources)
    }

    /// Fetches what `artifact` lacks from `peers`, and returns `Ok` once every block is held and the digest list
    /// reproduces `seal`. Both may change at any time. Fails only for local reasons, and keeps what was verified.
    pub async fn fetch(
        &self,
        artifact: Arc<Artifact>,
        peers: watch::Receiver<Vec<PeerAddress>>,
        seal: watch::Receiver<Option<Seal>>,
        counters: Arc<TransferCounters>,
        bad_sources: BadSources,
        cancel: CancellationToken,
    ) -> Result<(), TaskFailure> {
        let result = self
            .replicate(
                artifact,
                peers,
                seal,
                (counters, Arc::default()),
                bad_sources,
                cancel,
            )
            .await;
        self.resources().buffers.release();
        result
    }
}

static MAX_CONNECTIONS: OnceLock<usize> = OnceLock::new();

/// Sets the process's limit on concurrent source requests, 1 to 4096. Each further concurrent download may add one.
/// Has no effect after the first call or the first download.
pub fn set_max_connections(limit: usize) {
    MAX_CONNECTIONS.get_or_init(|| limit.clamp(1, 4096));
}

/// [`acquire`] and [`list`] belong to no node, so their limits are the process's.
pub(crate) fn source_limits() -> Arc<source::Shared> {
    static SHARED: OnceLock<Arc<source::Shared>> = OnceLock::new();
    let new = || {
        source::Shared::new(&Resources::new(Limits {
            source_scale: 1,
            source_connections: MAX_CONNECTIONS.get().copied().unwrap_or(DEFAULT_MAX_CONNECTIONS),
            ..default_limits()
        }))
    };
    SHARED.get_or_init(new).clone()
}

/// Reads everything that is missing. [`crate::source`] has the guarantees.
pub async fn acquire(
    task: AcquireTask,
    config: SourceConfig,
    cancel: CancellationToken,
) -> Result<Seal, TaskFailure> {
    let shared = source_limits();
    let result = source::download(task, config, shared.clone(), cancel).await;
    shared.pool.release();
    result
}

/// Lists a source. The manifest pins the listed version and depends only on the request and the source.
///
/// Fails with `source_not_allowed`, before any network request, if `allow` does not cover the source.
/// Dropping the future cancels the listing.
pub async fn list(
    request: ListRequest,
    allow: &AllowList,
    config: &SourceConfig,
) -> Result<Listing, TaskFailure> {
    let mut source = ListSource::default();
    source.request = request;
    let listing = source::list_source(source, allow, config, &source_limits()).await?;
    Ok(Listing {
        manifest: listing.manifest,
        warnings: listing.warnings,
    })
}

/// Does nothing: a node allocates its buffers when it needs them.
pub fn warm(_pieces: usize) {}

/// Memory for one block.
#[derive(Debug)]
pub struct Block(Vec<u8>);

impl Block {
    /// Empty, with room for `len` bytes.
    pub fn take(len: usize) -> Self {
        Self(Vec::with_capacity(len))
    }
}

impl Deref for Block {
    type Target = Vec<u8>;
    fn deref(&self) -> &Vec<u8> {
        &self.0
    }
}

impl DerefMut for Block {
    fn deref_mut(&mut self) -> &mut Vec<u8> {
        &mut self.0
    }
}
