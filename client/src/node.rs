//! Builds a node from its configuration, and starts and stops its parts: store, swarm, executor, session and HTTP.

mod mover;
mod start;
mod tasks;
mod upkeep;

use crate::{
    catalog,
    config::NodeConfig,
    executor::{self, Executor},
    http, hub, scrub,
    session::{Session, Status},
    source,
    store::Store,
    swarm::SwarmConfig,
};
use mooncake_runtime::task::spawn_blocking;
use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tasks::Tasks;
use tokio::sync::watch;

/// How long each shutdown step waits. A task needs one disk operation to stop. After the timeout, shutdown continues
/// anyway, and journaled blocks are kept.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// How long shutdown waits for the session to notify the master (at most a second) and for its thread to exit.
const SESSION_STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// The blocking calls that no subsystem counts, one each for: the session's inventory scan, sampling free space,
/// expiring staging, the final flush, probing a source path, storing the policy, storing the revoked keys, and expiring
/// engines.
const OWN_BLOCKING_CALLS: usize = 8;

/// A running node.
pub struct Node {
    node_id: String,
    data_address: SocketAddr,
    http_address: SocketAddr,
    store: Store,
    executor: Executor,
    session: Option<Session>,
    /// Set when the node begins to stop, so that it reports not ready.
    draining: Arc<AtomicBool>,
    tasks: Tasks,
}

impl Node {
    /// The limit on blocking threads that the node's runtime needs: the sum of every part's limit on blocking calls, so
    /// that no part can starve another. The threads start when needed, and end when idle.
    pub(crate) fn blocking_threads(config: &NodeConfig) -> usize {
        let limits = &config.limits;
        SwarmConfig::within(limits, config.flags.max_uploads.fixed()).blocking_calls(limits)
            + source::blocking_calls(limits)
            + executor::blocking_calls(limits)
            + http::blocking_calls(limits)
            + hub::blocking_calls(limits)
            + catalog::BLOCKING_CALLS
            + scrub::BLOCKING_CALLS
            + OWN_BLOCKING_CALLS
    }

    /// The node's id.
    pub fn node_id(&self) -> &str {
        &self.node_id
    }

    /// The address on which the node listens for peers.
    pub fn data_address(&self) -> SocketAddr {
        self.data_address
    }

    /// The address on which the node serves HTTP.
    pub fn http_address(&self) -> SocketAddr {
        self.http_address
    }

    /// The store.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// The session's state.
    pub fn status(&self) -> Option<watch::Receiver<Status>> {
        self.session.as_ref().map(Session::status)
    }

    /// Waits until the session or a background task ends or panics. The error names it.
    pub async fn failed(&mut self) -> anyhow::Error {
        let session = async {
            match &mut self.session {
                Some(session) => session.ended().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = session => anyhow::anyhow!("the thread for the session with the leader exited unexpectedly; the log \
                has the reason"),
            error = self.tasks.failed() => error,
        }
    }

    /// Calls [`Node::stop`] and drops the node. Dropping waits for the store's threads, without a timeout.
    pub async fn shutdown(mut self) {
        self.stop().await;
    }

    /// Reports not ready, ends the session, stops tasks, flushes journals and closes the ports. Each wait is bounded.
    pub async fn stop(&mut self) {
        tracing::info!(node = %self.node_id, "stopping");
        self.draining.store(true, Ordering::Relaxed);
        // End the session first, so that the master reassigns this node's work while its tasks stop.
        if let Some(session) = self.session.take()
            && tokio::time::timeout(SESSION_STOP_TIMEOUT, session.stop())
                .await
                .is_err()
        {
            tracing::warn!(
                "the session did not end within {} s; continuing the shutdown",
                SESSION_STOP_TIMEOUT.as_secs()
            );
        }
        self.tasks.stop.cancel();
        if tokio::time::timeout(STOP_TIMEOUT, self.executor.shutdown())
            .await
            .is_err()
        {
            tracing::warn!(
                "tasks did not stop within {} s; continuing the shutdown",
                STOP_TIMEOUT.as_secs()
            );
        }
        let store = self.store.clone();
        let flush = spawn_blocking(move || {
            for copy in store.holdings().iter().filter_map(|h| store.find(&h.model)) {
                if let Err(error) = copy.flush() {
                    tracing::warn!(
                        model = %copy.model(), %error,
                        "cannot journal all verified blocks; some may be fetched again after a restart"
                    );
                }
            }
        });
        let _ = tokio::time::timeout(STOP_TIMEOUT, flush).await;
        if tokio::time::timeout(STOP_TIMEOUT, self.tasks.join())
            .await
            .is_err()
        {
            tracing::warn!(
                "the ports did not close within {} s; continuing the shutdown",
                STOP_TIMEOUT.as_secs()
            );
        }
        tracing::info!(node = %self.node_id, "stopped");
    }
}
