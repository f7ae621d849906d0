//! What the HTTP API, the node sessions and the reconciler of one master share.

use crate::{
    clock::wall_ms, config::Options, consensus::Handle, leader::Sessions, manifests::ManifestCache,
    metrics::Metrics, stalls::Stalls, waiters::JobWaiters, work::WorkSlots,
};
use mooncake_proto::pb::session as pb;
use mooncake_runtime::audit_log::AuditLog;
use mooncake_tls::Tls;
use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::sync::{Notify, Semaphore, watch};
use tokio_util::sync::CancellationToken;

/// The maximum number of concurrent writes, and separately of reads. Probes do not count. Beyond it, callers get 429
/// rather than a growing queue.
pub const MAX_REQUESTS: usize = 1024;
/// Maximum concurrent long polls, which all masters forward to the leader. Higher than the request limit, since each
/// costs only a task and tens of KiB with its connection, and no body buffer. Both limits together fit the HTTP
/// connection limit.
pub(crate) const MAX_LONG_POLLS: usize = 16_384;

/// A master stays ready this long after leader contact, so that it remains in service during an election.
pub(crate) const LEADER_WITHIN: Duration = Duration::from_secs(5);

/// The state that all parts of one master share.
pub struct MasterContext {
    pub(crate) consensus: Handle,
    pub(crate) options: Options,
    pub(crate) metrics: Metrics,
    /// Connected nodes and their reported state.
    pub sessions: Sessions,
    /// Wakes the reconciler.
    pub(crate) wake: Notify,
    pub(crate) tls: Option<Tls>,
    /// The revocations that this master enforces, in the form in which nodes get them.
    pub(crate) revocations: watch::Sender<pb::Revocations>,
    pub(crate) audit: OnceLock<AuditLog>,
    pub(crate) waiters: JobWaiters,
    pub(crate) pin_counts: crate::metrics::PinCounts,
    pub(crate) pin_watchers: crate::waiters::PinWatchers,
    pub(crate) manifests: ManifestCache,
    /// The permits for concurrent writes. They are separate from those for reads, so that an operator can still inspect
    /// a backlog of writes.
    pub(crate) writes: Arc<Semaphore>,
    pub(crate) reads: Arc<Semaphore>,
    pub(crate) long_polls: Arc<Semaphore>,
    pub(crate) slots: WorkSlots,
    pub(crate) stalls: Stalls,
    draining: AtomicBool,
    /// Canceled when the master stops, which makes long polls return immediately.
    pub(crate) stopping: CancellationToken,
}

impl MasterContext {
    /// Wraps running consensus. Nothing is served yet: see [`crate::serving::Serving`].
    pub fn new(consensus: Handle, options: Options) -> Arc<Self> {
        Self::with_tls(consensus, options, None)
    }

    pub(crate) fn with_tls(consensus: Handle, options: Options, tls: Option<Tls>) -> Arc<Self> {
        Arc::new(Self {
            metrics: Metrics::register(consensus.versions()),
            sessions: Sessions::default(),
            wake: Notify::new(),
            audit: OnceLock::new(),
            waiters: JobWaiters::default(),
            pin_counts: Default::default(),
            pin_watchers: Default::default(),
            manifests: ManifestCache::default(),
            tls,
            revocations: Default::default(),
            writes: Arc::new(Semaphore::new(MAX_REQUESTS)),
            reads: Arc::new(Semaphore::new(MAX_REQUESTS)),
            long_polls: Arc::new(Semaphore::new(MAX_LONG_POLLS)),
            stopping: CancellationToken::new(),
            slots: WorkSlots::default(),
            stalls: Stalls::default(),
            draining: AtomicBool::new(false),
            consensus,
            options,
        })
    }

    /// Cluster time, for commands: see [`crate::clock`].
    pub(crate) fn now_ms(&self) -> u64 {
        self.consensus.clock().now_ms().unwrap_or_else(wall_ms)
    }

    /// Confirms a leader's provisional cluster time as soon as a majority agrees. Never returns.
    pub(crate) async fn confirm_clock(&self) {
        const POLL: Duration = Duration::from_millis(20);
        while self.consensus.clock().is_provisional() && self.consensus.leadership().borrow().is_serving {
            {
                // Hold the lock while the time steps forward, so that no plan counts the step against a node's grace
                // period.
                let mut facts = self.sessions.facts_mut();
                if self.consensus.confirm_clock() {
                    facts.observed.begin_again(self.now_ms());
                }
            }
            tokio::time::sleep(POLL).await;
        }
        std::future::pending().await
    }

    /// Starts leading in `term`, discarding observations from other terms.
    pub(crate) fn begin(&self, term: u64) {
        let mut facts = self.sessions.facts_mut();
        if facts.is_new(term) {
            facts.begin(term, self.now_ms(), self.options.scheduler);
        }
    }

    /// Whether this master should get requests.
    pub(crate) fn is_ready(&self) -> bool {
        !self.is_draining()
            && self.consensus.sickness().is_none()
            && self.consensus.readiness(LEADER_WITHIN).is_ok()
    }

    /// Makes the readiness probe fail, so that a load balancer removes this master while it still responds.
    pub fn drain(&self) {
        self.draining.store(true, Ordering::Release);
    }

    /// Whether [`MasterContext::drain`] has been called.
    pub(crate) fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Acquire)
    }
}
