//! A seeded workload that calls the cluster's API as a control plane would, and records everything.
//!
//! - [`Planner`] chooses one caller's next request from a seed, without I/O.
//! - [`Workload`] runs the callers, through the load balancer and directly against each master. It also runs a
//!   fixed-rate writer whose gaps show when no write was possible, an observer that probes the masters, an auditor that
//!   hashes every directory reported as staged, and a fake node that sends stale reports (`ghost`).
//! - [`Churn`] damages, replaces and deletes a model of its own.
//! - [`Pool`] updates pins on nodes with small stores, and drains and replaces those nodes.
//!
//! The seed determines each caller's requests, models and nodes. It does not determine the responses, nor therefore
//! which jobs a caller revisits.
//!
//! The workload does not use the typed API client, which retries and fails over. The history needs the outcome of each
//! single attempt, and the workers must notice an unknown outcome or a 500.

mod api;
mod audit;
mod caller;
mod churn;
mod ghost;
mod library;
mod observe;
mod planner;
mod pool;
mod standstill;

pub use audit::Auditor;
pub use caller::{Caller, Endpoint, writes};
pub use churn::Churn;
pub use ghost::{GHOST, GHOST_JOB};
pub use library::{Library, Template};
pub use observe::{Observer, probe};
pub use planner::{Known, Planner, Sent, Step};
pub use pool::Pool;
pub use standstill::StandstillWatch;

use crate::{cluster::Security, history::History};
use anyhow::{Result, anyhow};
use ghost::Ghost;
use mooncake_proto::hello::Secret;
use mooncake_tls::Identity;
use std::{sync::Arc, time::Duration};
use tokio::{sync::watch, task::JoinSet};

/// The timeout for a response, which is longer than any election.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// The caller number of the fixed-rate writer. Ordinary callers count up from 0.
pub const WRITER: u32 = 1_000_000;
/// The caller number of the final pass that reads every job once more.
pub const LAST_READER: u32 = 1_000_001;

/// The cluster and the models that a workload uses.
#[derive(Clone)]
pub struct Scene {
    /// The load balancer first, then each master.
    pub endpoints: Vec<Endpoint>,
    /// `host:port` of each master's RPC port, in the order of their Raft ids from 1.
    pub rpc_addresses: Vec<String>,
    /// Cluster secret.
    pub secret: Option<String>,
    /// Node ids.
    pub nodes: Vec<String>,
    /// The models.
    pub library: Arc<Library>,
    /// The HTTP client for all requests.
    pub http: reqwest::Client,
}

impl Scene {
    /// A certificate for `identity` in a secured cluster, otherwise the cluster secret.
    fn credentials(&self, security: Option<&Security>, identity: &Identity) -> Result<Option<Secret>> {
        if let Some(security) = security {
            return security.credentials(identity).map(Some);
        }
        let secret = self.secret.as_ref().map(|s| Secret::new(s.as_bytes()));
        secret.transpose().map_err(|e| anyhow!("the cluster secret: {e}"))
    }
}

/// The seed and intensity of a workload.
#[derive(Clone, Debug)]
pub struct WorkloadOptions {
    /// The seed of every random choice.
    pub seed: u64,
    /// The number of callers.
    pub callers: u32,
    /// Longest pause of a caller between two requests.
    pub max_pause: Duration,
    /// The interval between two writes of the fixed-rate writer.
    pub write_every: Duration,
    /// The interval between two probes of each master.
    pub observe_every: Duration,
}

impl Default for WorkloadOptions {
    fn default() -> Self {
        Self {
            seed: 0,
            callers: 6,
            max_pause: Duration::from_millis(100),
            write_every: Duration::from_millis(100),
            observe_every: Duration::from_millis(500),
        }
    }
}

/// A running workload.
pub struct Workload {
    stop: watch::Sender<bool>,
    tasks: JoinSet<Result<()>>,
    auditor: Arc<Auditor>,
    known: Arc<Known>,
}

impl Workload {
    /// Starts the callers, the writer, the fake node and the observer.
    pub fn start(scene: &Scene, options: &WorkloadOptions, history: &Arc<History>) -> Result<Self> {
        Self::start_with(scene, options, history, None)
    }

    /// Like [`Workload::start`], for a cluster that may be secured.
    pub fn start_with(
        scene: &Scene,
        options: &WorkloadOptions,
        history: &Arc<History>,
        security: Option<&Security>,
    ) -> Result<Self> {
        let stop = watch::Sender::new(false);
        let auditor = Arc::new(Auditor::new(scene.library.clone(), history.clone()));
        let known = Arc::new(Known::default());
        let mut tasks = JoinSet::new();
        for number in 0..options.callers {
            let planner = Planner::new(
                options.seed,
                number,
                scene.library.clone(),
                scene.nodes.clone(),
                known.clone(),
            );
            let caller = Caller::new(number, scene, history.clone(), auditor.clone());
            tasks.spawn(caller.run(planner, options.seed, options.max_pause, stop.subscribe()));
        }
        let writer = Caller::new(WRITER, scene, history.clone(), auditor.clone());
        tasks.spawn(writes(
            writer,
            scene.clone(),
            known.clone(),
            options.write_every,
            stop.subscribe(),
        ));
        let ghost = Ghost::new(scene, history.clone(), security)?;
        tasks.spawn(ghost.run(stop.subscribe()));
        let observer = Observer::with_security(scene, history.clone(), security)?;
        tasks.spawn(observer.run(options.observe_every, stop.subscribe()));
        Ok(Self {
            stop,
            tasks,
            auditor,
            known,
        })
    }

    /// Stops the workload, and waits for running requests. When this returns, all directory audits are recorded.
    pub async fn stop(mut self) -> Result<(Arc<Known>, Arc<Auditor>)> {
        self.stop.send_replace(true);
        while let Some(ended) = self.tasks.join_next().await {
            ended??;
        }
        self.auditor.settle().await?;
        Ok((self.known, self.auditor))
    }
}
