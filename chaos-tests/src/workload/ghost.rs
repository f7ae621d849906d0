//! The ghost: a fake node that transfers no data and sends stale reports. It resends the report of each failed attempt
//! during the next attempt, like a node that returns after a partition. The state machine must ignore all of these.
//!
//! It speaks the session protocol itself ([`NodeSession`]) under its own id, and creates its own jobs for a model that
//! no other job uses. Each stale report is recorded as a [`Record::StaleReport`]. The replay of the log checks whether
//! it changed anything.

use super::{Planner, Scene};
use crate::{
    cluster::{JOBS_PATH, Security},
    history::{History, Record, StaleReport},
    session::NodeSession,
};
use anyhow::{Context, Result, bail};
use mooncake_proto::{
    hello::Secret,
    pb::session::{self as pb, master_frame::Body as Down, node_frame::Body as Up},
};
use mooncake_tls::Identity;
use std::{
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::sync::watch;

/// The fake node's id, which is an address on which nothing listens.
pub const GHOST: &str = "192.0.2.7:7000";
/// The prefix of the ids of the fake node's jobs.
pub const GHOST_JOB: &str = "ghost-";
/// The timeout for a master's response, after which the fake node searches for the leader again.
const SILENCE: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(500);
/// How long the fake node waits for its last job to end after the workload has stopped.
const LAST_JOB: Duration = Duration::from_secs(20);

/// The reported free space. It is less than any real node has, so that a drain chooses this node last.
const FREE_BYTES: u64 = 256 << 20;

/// The fake node that sends stale reports.
pub(super) struct Ghost {
    scene: Scene,
    history: Arc<History>,
    secret: Option<Secret>,
    made: u64,
    job: Option<String>,
}

impl Ghost {
    pub(super) fn new(scene: &Scene, history: Arc<History>, security: Option<&Security>) -> Result<Self> {
        Ok(Self {
            secret: scene.credentials(security, &Identity::Node(GHOST.into()))?,
            scene: scene.clone(),
            history,
            made: 0,
            job: None,
        })
    }

    /// Runs until it is stopped and its last job has ended, because a live job would keep the cluster from converging.
    pub(super) async fn run(mut self, mut stop: watch::Receiver<bool>) -> Result<()> {
        let mut until = None;
        loop {
            if *stop.borrow() {
                let until = *until.get_or_insert_with(|| Instant::now() + LAST_JOB);
                if self.job.is_none() || Instant::now() >= until {
                    return Ok(());
                }
            }
            // Ignore the error and reconnect, because injected faults are expected to end sessions.
            let _ = self.session(&stop).await;
            tokio::select! {
                () = tokio::time::sleep(PAUSE) => {}
                _ = stop.wait_for(|stop| *stop), if !*stop.borrow() => {}
            }
        }
    }

    async fn session(&mut self, stop: &watch::Receiver<bool>) -> Result<()> {
        let master = self.leader().await?;
        let rpc = &self.scene.rpc_addresses[master];
        let register = pb::Register {
            free_bytes: FREE_BYTES,
            ..NodeSession::registration(GHOST)
        };
        let join = NodeSession::join_as(rpc, register, self.secret.clone());
        let mut session = tokio::time::timeout(SILENCE, join).await??;
        let every = Duration::from_millis(session.welcome.heartbeat_interval_ms.max(1).into());
        let mut beats = tokio::time::interval(every);
        let (mut sequence, mut last) = (0, None::<pb::Order>);
        loop {
            if self.job.is_none() {
                if *stop.borrow() {
                    return Ok(());
                }
                self.create(master).await?;
            }
            tokio::select! {
                _ = beats.tick() => {
                    sequence += 1;
                    let beat = pb::Heartbeat { sequence, free_bytes: FREE_BYTES, answers: 0 };
                    session.send(Up::Heartbeat(beat)).await?;
                    self.look(master).await?;
                }
                frame = session.next() => match frame? {
                    Down::Order(order) if matches!(order.body, Some(pb::order::Body::Acquire(_))) => {
                        if let Some(old) = last.take().filter(|old| old.fence != order.fence) {
                            self.history.record(Record::StaleReport(StaleReport {
                                at_us: self.history.now_us(),
                                attempt: old.fence.map_or(0, |f| f.attempt),
                            }));
                            session.fail(&old).await?;
                        }
                        session.fail(&order).await?;
                        last = Some(order);
                    }
                    // A drain may assign a replication to this node once the real nodes have failed. Fail it too.
                    Down::Order(order) if matches!(order.body, Some(pb::order::Body::Replicate(_))) => {
                        session.fail(&order).await?;
                    }
                    Down::Request(request) => session.respond_as_empty(request).await?,
                    Down::Redirect(_) | Down::Refused(_) => bail!("sent away"),
                    _ => {}
                },
            }
        }
    }

    /// The index of a master that reports itself as the leader.
    async fn leader(&self) -> Result<usize> {
        for master in 0..self.scene.rpc_addresses.len() {
            let request = self.get(master, "/leaderz");
            if request.send().await.is_ok_and(|a| a.status().is_success()) {
                return Ok(master);
            }
        }
        bail!("nobody leads")
    }

    fn url(&self, master: usize, path: &str) -> String {
        // Skip the first endpoint, which is the load balancer.
        format!("{}{path}", self.scene.endpoints[master + 1].url)
    }

    fn get(&self, master: usize, path: &str) -> reqwest::RequestBuilder {
        self.scene.http.get(self.url(master, path)).timeout(SILENCE)
    }

    async fn create(&mut self, master: usize) -> Result<()> {
        let model = self.scene.library.reserved().context("no model is reserved")?;
        let id = format!("{GHOST_JOB}{}", self.made);
        let sent = Planner::job(&id, model, GHOST, &[GHOST.to_owned()]);
        let url = self.url(master, JOBS_PATH);
        let post = self.scene.http.post(url).json(&*sent.request).timeout(SILENCE);
        // If the response is lost, the retry uses the same id and finds the existing job.
        let answer = post.send().await?.error_for_status();
        answer.context("the job of a node that reports too late")?;
        self.made += 1;
        self.job = Some(id);
        Ok(())
    }

    /// Forgets the job if it has ended.
    async fn look(&mut self, master: usize) -> Result<()> {
        let Some(job) = &self.job else { return Ok(()) };
        let answer = self.get(master, &format!("{JOBS_PATH}/{job}")).send().await?;
        let seen: mooncake_proto::api::JobDetails = answer.error_for_status()?.json().await?;
        if seen.status.is_terminal() {
            self.job = None;
        }
        Ok(())
    }
}
