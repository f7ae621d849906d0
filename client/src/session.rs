//! The session with the leader: registers, reports inventory and progress, and receives task assignments.
//!
//! The session has its own thread and runtime, so that nothing that blocks or starves the node's other work (a slow
//! disk, a lock, hashing) delays its heartbeats.
//!
//! Guaranteed:
//! - Every configured or learned master is tried until one accepts the node; see [`dialer`].
//! - Each session begins with the registration, then the whole inventory, then every stored task outcome.
//! - The node disconnects from a silent master after a few heartbeat intervals, or as soon as another master [takes
//!   over](standby).
//! - On shutdown the master is notified, so it skips the grace period.
//!
//! Not guaranteed: that a report arrives. Nothing is acknowledged; the next session resends everything.

mod blobs;
pub mod dialer;
mod directory;
mod first_contact;
mod link;
mod masters;
mod meter;
mod pulls;
mod pump;
mod requests;
mod standby;

pub use masters::Masters;
pub(crate) use meter::RoundTrips;
pub(crate) use pump::Facts;

use crate::{engines::Engines, executor::Executor, policy::Policy, revocations::Revocations};
use blobs::Blobs;
use dialer::Ended;
use link::{Fixed, LinkEnd};
use mooncake_proto::{
    dns,
    hello::{HelloConfig, KEY_REVOKED},
    pb::session as pb,
};
use serde::Serialize;
use std::{
    io,
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};
use tokio::{
    sync::{Semaphore, oneshot, watch},
    time::Instant,
};
use tokio_util::sync::CancellationToken;

/// How often a continuing outage of the masters is logged again.
const OUTAGE_LOG_INTERVAL: Duration = Duration::from_secs(60);
const PREFETCH_INTERVAL: Duration = Duration::from_secs(10);

/// The session's settings.
pub(crate) struct SessionConfig {
    /// The masters' addresses, each as `host:port`. Must not be empty.
    pub masters: Vec<String>,
    /// Handshake settings.
    pub hello: Arc<HelloConfig>,
    /// The registration message with the node's id, addresses and labels. The session fills in the other fields.
    pub register: pb::Register,
    /// The store's free space, which heartbeats report. Another task samples it.
    pub free_bytes: Arc<AtomicU64>,
}

/// The state that the rest of the node receives from the leader, or reports to it, through the session.
#[derive(Clone)]
pub(crate) struct Leader {
    pub(crate) policy: Policy,
    pub(crate) revocations: Revocations,
    pub(crate) pulls: pulls::Pulls,
    pub(crate) engines: Engines,
    pub(crate) awaited: crate::awaited::Awaited,
    pub(crate) passed_over: watch::Sender<Vec<mooncake_proto::ids::ModelRef>>,
    pub(crate) unconfirmed_links: watch::Sender<Vec<(String, mooncake_proto::ids::ModelRef)>>,
    /// The node's URL for pushes, which is sent to the leader in the registration.
    pub(crate) push_url: String,
    pub(crate) push_secret: bytes::Bytes,
}

/// The session's state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum Status {
    /// Looking for the leader.
    Connecting,
    /// A master accepted the node.
    Registered {
        /// The master's id.
        master_id: String,
        /// The dialled address.
        address: String,
        /// The master's Raft term.
        term: u64,
        /// This node's incarnation, as counted by the masters.
        incarnation: u64,
    },
    /// A master refuses the node, which keeps retrying.
    Refused {
        /// The master's address.
        address: String,
        /// A stable error code.
        code: String,
        /// Human-readable reason.
        message: String,
    },
}

/// The running session.
pub(crate) struct Session {
    status: watch::Receiver<Status>,
    round_trips: RoundTrips,
    stop: CancellationToken,
    ended: oneshot::Receiver<()>,
}

impl Session {
    /// Starts the session's thread. Call it within the node's main runtime.
    pub(crate) fn spawn(
        config: SessionConfig,
        facts: Facts,
        executor: Executor,
        leader: Leader,
    ) -> io::Result<Self> {
        let stop = CancellationToken::new();
        let (status_tx, status) = watch::channel(Status::Connecting);
        let (ended_tx, ended) = oneshot::channel();
        let round_trips = RoundTrips::default();
        let fixed = Fixed {
            masters: config.masters,
            hello: config.hello,
            round_trips: round_trips.clone(),
            register: config.register,
            facts,
            executor,
            leader,
            free_bytes: config.free_bytes,
            capacity_bytes: Arc::default(),
            space_slot: Arc::new(Semaphore::new(1)),
            fence_slot: Arc::new(Semaphore::new(1)),
            main: tokio::runtime::Handle::current(),
            stop: stop.clone(),
        };
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            // One thread for each of the two disk calls that a registration makes.
            .max_blocking_threads(2)
            .build()?;
        std::thread::Builder::new()
            .name("session".into())
            .spawn(move || {
                runtime.block_on(run(&fixed, &status_tx));
                // A disk that hangs must not delay the exit.
                runtime.shutdown_background();
                drop(ended_tx);
            })?;
        Ok(Self {
            status,
            round_trips,
            stop,
            ended,
        })
    }

    /// Heartbeat round-trip times.
    pub(crate) fn round_trips(&self) -> RoundTrips {
        self.round_trips.clone()
    }

    /// Watches the session's state.
    pub(crate) fn status(&self) -> watch::Receiver<Status> {
        self.status.clone()
    }

    /// Waits until the thread exits, after [`Session::stop`] or because of a bug.
    pub(crate) async fn ended(&mut self) {
        let _ = (&mut self.ended).await;
    }

    /// Tells the leader that this node is shutting down, and waits for the session's thread to end.
    pub(crate) async fn stop(mut self) {
        self.stop.cancel();
        self.ended().await;
    }
}

/// Keeps every master's DNS name resolved. The node needs the other masters only after the leader has failed, and
/// should not wait for DNS then.
async fn prefetch_masters(configured: Vec<String>, policy: Policy) {
    let mut changes = policy.subscribe();
    loop {
        let learned = policy.masters(&configured);
        configured
            .iter()
            .chain(&learned)
            .for_each(|address| dns::prefetch(address));
        let _ = tokio::time::timeout(PREFETCH_INTERVAL, changes.changed()).await;
    }
}

/// Updates the stored policy whenever the node learns which masters respond at its configured addresses.
async fn store_addresses(mut directory: watch::Receiver<directory::Directory>, policy: Policy) {
    while directory.changed().await.is_ok() {
        policy.set_known_addresses(directory.borrow().known_addresses());
    }
}

/// Runs the session and its helpers in one task, so that a panic in any of them ends the thread and fails the node.
async fn run(fixed: &Fixed, status: &watch::Sender<Status>) {
    let policy = &fixed.leader.policy;
    let masters = Masters::new(
        fixed.masters.clone(),
        fixed.hello.clone(),
        &policy.current().unwrap_or_default(),
    );
    let directory = masters.directory.subscribe();
    tokio::select! {
        () = prefetch_masters(fixed.masters.clone(), policy.clone()) => {}
        () = store_addresses(directory, policy.clone()) => {}
        () = stay_registered(fixed, masters, status) => {}
    }
}

/// Opens one session after another, until the node stops.
async fn stay_registered(fixed: &Fixed, mut masters: Masters, status: &watch::Sender<Status>) {
    let (policy, revocations) = (&fixed.leader.policy, &fixed.leader.revocations);
    revocations.expect_list();
    let mut blobs = Blobs::default();
    let mut log = Log::new(fixed.register.node_id.clone());
    loop {
        let address = tokio::select! {
            () = fixed.stop.cancelled() => return,
            address = masters.next_address(policy.masters(&fixed.masters)) => address,
        };
        let key = revocations.own_key();
        let end = link::run(fixed, &mut masters, &address, &mut blobs, |welcome| {
            log.registered(&address, welcome);
            status.send_replace(Status::Registered {
                master_id: welcome.master_id.clone(),
                address: address.clone(),
                term: welcome.term,
                incarnation: welcome.incarnation,
            });
        });
        let end = end.await;
        // Record the key as revoked, unless the certificate was reloaded during the attempt. It is then unknown which
        // key the master refused.
        if let LinkEnd::Refused { code, .. } = &end
            && code == KEY_REVOKED
            && let Some(key) = key.filter(|_| key == revocations.own_key())
        {
            revocations.add_own_key(key);
        }
        let (ended, code, message) = match end {
            LinkEnd::Stopped => return,
            LinkEnd::Ended(ended, why) => {
                log.ended(&address, &ended, &why);
                masters.ended(&ended);
                status.send_if_modified(|s| {
                    let registered = matches!(s, Status::Registered { .. });
                    if registered {
                        *s = Status::Connecting;
                    }
                    registered
                });
                continue;
            }
            // A foreign cluster counts as unreachable, not as a refusal, so that the other addresses are not tried less
            // often.
            LinkEnd::Foreign(message) => (Ended::Unreachable, "foreign_cluster".into(), message),
            LinkEnd::Refused { code, message } => (Ended::Refused, code, message),
        };
        log.refused(&address, &code, &message);
        masters.ended(&ended);
        status.send_replace(Status::Refused {
            address,
            code,
            message,
        });
    }
}

/// Logs each message once, so that a long outage of the masters does not fill the disk.
struct Log {
    node_id: String,
    registered: bool,
    since: Instant,
    said_at: Instant,
    /// The last message logged for each address during this outage.
    said: Vec<(String, String)>,
}

/// The maximum number of addresses that [`Log`] remembers.
const MAX_SAID: usize = 64;

impl Log {
    fn new(node_id: String) -> Self {
        let now = Instant::now();
        Self {
            node_id,
            registered: false,
            since: now,
            said_at: now,
            said: Vec::new(),
        }
    }

    fn registered(&mut self, address: &str, welcome: &mooncake_proto::pb::session::Welcome) {
        tracing::info!(
            node = %self.node_id, master = %welcome.master_id, %address, term = welcome.term,
            incarnation = welcome.incarnation, after_ms = self.since.elapsed().as_millis() as u64,
            "registered with the leading master"
        );
        self.registered = true;
        self.said.clear();
    }

    /// Records `what` as the latest message for this address, and returns whether it differs from the previous one.
    fn news(&mut self, address: &str, what: &str) -> bool {
        match self.said.iter_mut().find(|(a, _)| a == address) {
            Some((_, said)) if said == what => return false,
            Some((_, said)) => what.clone_into(said),
            None => {
                if self.said.len() == MAX_SAID {
                    self.said.remove(0);
                }
                self.said.push((address.to_owned(), what.to_owned()));
            }
        }
        true
    }

    fn ended(&mut self, address: &str, ended: &Ended, why: &str) {
        if std::mem::take(&mut self.registered) {
            self.since = Instant::now();
            self.said_at = self.since;
            tracing::warn!(node = %self.node_id, %address, "session lost: {why}; looking for the leader");
            return;
        }
        match ended {
            Ended::Redirected(_) | Ended::NoLeader => {
                tracing::debug!(node = %self.node_id, %address, "{why}")
            }
            _ if self.news(address, why) => {
                tracing::info!(node = %self.node_id, %address, "no session with this master: {why}; trying the others, then retrying");
            }
            _ => tracing::debug!(node = %self.node_id, %address, "no session with this master: {why}"),
        }
        if self.said_at.elapsed() >= OUTAGE_LOG_INTERVAL {
            self.said_at = Instant::now();
            tracing::warn!(
                node = %self.node_id, outage_s = self.since.elapsed().as_secs(), %address,
                "no master accepts this node, last error: {why}; transfers continue; check the masters and --masters"
            );
        }
    }

    fn refused(&mut self, address: &str, code: &str, message: &str) {
        if std::mem::take(&mut self.registered) {
            self.since = Instant::now();
        }
        if self.news(address, &format!("{code}: {message}")) {
            let advice = advice(code);
            tracing::error!(
                node = %self.node_id, %address, %code,
                "the master refuses this node: {message}{advice}; retrying"
            );
        } else {
            tracing::debug!(node = %self.node_id, %address, %code, "refused again");
        }
    }
}

/// The remedy for a refusal whose message has none (handshake refusals have one).
fn advice(code: &str) -> &'static str {
    match code {
        "node_id_taken" => {
            "; another running client has this node id: stop it, or give one of the two another --node-id"
        }
        "unsupported" => "; upgrade mooncake_client or the masters",
        _ => "",
    }
}
