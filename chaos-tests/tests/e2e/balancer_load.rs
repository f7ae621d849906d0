//! Thousands of long polls over TLS through the shipped load balancers, while masters fail.

use crate::JOB;
use anyhow::{Context, Result, ensure};
use mooncake_testbed::{Model, Testbed, testbed::BalancerKind};
use mooncake_testing::eventually;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::{task::JoinSet, time::sleep};

const POLLS: usize = 2400;
/// The number of callers that read ten times a second, in addition to the long polls.
const READERS: usize = 8;
/// The interval between the starts of the long polls, which spreads out the callers' TLS handshakes. Their cost is not
/// part of a failover.
const RAMP: Duration = Duration::from_millis(10);
/// How long errors are counted after each fault.
const WATCH: Duration = Duration::from_secs(8);
/// The time within which the long polls must reach the leader again after a fault.
const MOVE_WITHIN: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    KillFollower,
    KillLeader,
    FreezeLeader,
}

/// A cluster whose only job never changes, and callers that watch it.
struct Load {
    bed: Testbed,
    callers: JoinSet<()>,
    polls: usize,
    /// The latest error of each caller that has seen one.
    errors: Arc<Mutex<BTreeMap<usize, String>>>,
}

struct Outcome {
    victim: usize,
    errors: BTreeMap<usize, String>,
    /// The time from the fault until the leader was last seen without all the long polls.
    moved_after: Duration,
    balancer_log: String,
}

impl Load {
    async fn start(kind: BalancerKind) -> Result<Self> {
        mooncake_runtime::process::raise_open_files();
        let mut bed = Testbed::start_secure_behind(kind).await?;
        let directory = bed.dir().join("models");
        let model = Model::create(&directory, "m", &[("w.bin", 4096)])?;
        let (source, node) = (
            bed.serve(&directory).await?.url.clone(),
            bed.cluster.nodes[0].clone(),
        );
        bed.source()?.hold_at(0);
        bed.cluster
            .create(&model.request("held", &source, &node, &[&node])?)
            .await?;
        let mut load = Self {
            bed,
            callers: JoinSet::new(),
            polls: 0,
            errors: Arc::default(),
        };
        (0..READERS).for_each(|_| load.add_caller("nodes", Duration::from_millis(100)));
        Ok(load)
    }

    fn add_caller(&mut self, path: &str, pause: Duration) {
        let (http, url) = (
            self.bed.cluster.http.clone(),
            format!("{}/api/v1/{path}", self.bed.url()),
        );
        let (caller, errors) = (self.callers.len(), self.errors.clone());
        self.callers.spawn(async move {
            loop {
                let request = async {
                    http.get(&url)
                        .timeout(JOB)
                        .send()
                        .await?
                        .error_for_status()?
                        .bytes()
                        .await
                };
                match request.await {
                    Ok(_) => sleep(pause).await,
                    Err(error) => {
                        errors
                            .lock()
                            .insert(caller, format!("{:#}", anyhow::Error::from(error)));
                        sleep(Duration::from_secs(1)).await;
                    }
                }
            }
        });
    }

    async fn raise_to(&mut self, polls: usize) {
        while self.polls < polls {
            self.add_caller(
                "model-distribution/jobs/held?wait=60s&since=1000000",
                Duration::ZERO,
            );
            self.polls += 1;
            sleep(RAMP).await;
        }
        sleep(Duration::from_secs(2)).await;
    }

    /// Injects the fault, watches the callers, and then restarts the master.
    async fn survive(&mut self, fault: Fault) -> Result<Outcome> {
        let leader = self.bed.cluster.leader().await?;
        let victim = if fault == Fault::KillFollower {
            (leader + 1) % 3
        } else {
            leader
        };
        let (logged, began) = (self.balancer_log()?.len(), Instant::now());
        match fault {
            Fault::FreezeLeader => self.bed.cluster.masters[victim].freeze()?,
            _ => self.bed.cluster.masters[victim].kill(),
        }
        let mut moved_after = Duration::ZERO;
        while began.elapsed() < WATCH {
            sleep(Duration::from_millis(100)).await;
            let mut most = 0;
            for master in (0..3).filter(|master| *master != victim) {
                most = most.max(
                    self.bed
                        .cluster
                        .master_metric(master, "master_long_polls")
                        .await?,
                );
            }
            // A few polls are always between the end of one wait and the next.
            if (most as usize) < self.polls * 99 / 100 {
                moved_after = began.elapsed();
            }
        }
        let balancer_log = self.balancer_log()?.split_off(logged);
        self.bed.cluster.masters[victim].kill();
        self.bed.cluster.masters[victim].start()?;
        self.bed.cluster.wait_ready().await?;
        Ok(Outcome {
            victim,
            errors: std::mem::take(&mut self.errors.lock()),
            moved_after,
            balancer_log,
        })
    }

    fn balancer_log(&self) -> Result<String> {
        Ok(self.bed.balancer.as_ref().context("no balancer")?.process.log())
    }

    /// Waits until the renewed long polls are spread over all masters again.
    async fn spread(&mut self) -> Result<()> {
        let began = Instant::now();
        for master in 0..3 {
            while self
                .bed
                .cluster
                .master_metric(master, "master_long_polls")
                .await?
                < self.polls as u64 / 4
            {
                ensure!(began.elapsed() < JOB, "master {} gets no polls", master + 1);
                sleep(Duration::from_millis(500)).await;
            }
        }
        Ok(())
    }
}

const FAULTS: [Fault; 3] = [Fault::KillFollower, Fault::KillLeader, Fault::FreezeLeader];

#[tokio::test]
async fn thousands_of_polls_through_haproxy_survive_each_failure() -> Result<()> {
    let mut load = Load::start(BalancerKind::HaProxy).await?;
    load.raise_to(POLLS).await;
    eventually("the job runs", async || Ok(load.bed.source()?.bodies() > 0)).await?;
    for fault in FAULTS {
        load.spread().await?;
        let Outcome {
            victim,
            errors,
            moved_after,
            balancer_log,
        } = load.survive(fault).await?;
        println!(
            "HAProxy, {fault:?}: {} of {POLLS} callers saw an error; moved in {moved_after:.1?}",
            errors.len()
        );
        let victim = format!("/master-{} ", victim + 1);
        let lost = balancer_log
            .lines()
            .filter(|line| line.contains("is DOWN") && !line.contains(&victim));
        assert_eq!(
            Vec::from_iter(lost),
            [""; 0],
            "{fault:?}: HAProxy dropped a healthy master"
        );
        assert!(
            errors.len() <= POLLS / 100,
            "{fault:?}: {:?}",
            errors.first_key_value()
        );
        assert!(moved_after < MOVE_WITHIN, "{fault:?}");
    }
    load.bed.finish();
    Ok(())
}

/// nginx speaks only HTTP/1.1 to the masters, and cuts each wait to 2 s, so it sustains fewer callers.
#[tokio::test]
async fn hundreds_of_polls_through_nginx_survive_each_failure() -> Result<()> {
    let (mut load, mut sustained) = (Load::start(BalancerKind::Nginx).await?, 0);
    'rising: for polls in [150, 300, 600, 1200, POLLS] {
        load.raise_to(polls).await;
        for fault in FAULTS {
            let errors = load.survive(fault).await?.errors;
            println!(
                "nginx, {fault:?}: {} of {polls} callers saw an error",
                errors.len()
            );
            if errors.len() > polls / 100 {
                println!("for example: {:?}", errors.first_key_value());
                break 'rising;
            }
        }
        sustained = polls;
    }
    println!("nginx sustains {sustained} callers");
    assert!(sustained >= 150);
    load.bed.finish();
    Ok(())
}
