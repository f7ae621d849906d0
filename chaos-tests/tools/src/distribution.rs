//! Measures what losing masters costs a distribution, by running it once without faults and once with the leader killed
//! (SIGKILL) every few seconds.
//!
//! Each run has its own testbed with links of one rate, so that the network is the bottleneck. The time runs from the
//! request until a caller reads `completed`, so it includes any failover during which the status cannot be read. The
//! nodes and the source count the bytes that were fetched twice.

use crate::{
    model::{Model, Prepared},
    testbed::{Testbed, TestbedOptions},
};
use anyhow::{Result, ensure};
use serde_json::Value;
use std::{
    path::Path,
    time::{Duration, Instant},
};

/// A killed master is started again after this time, as a supervisor does.
const RESTART: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(50);
/// A run times out after this many times the link's minimum transfer time, plus [`SPARE`].
const PATIENCE: u32 = 5;
const SPARE: Duration = Duration::from_secs(120);
/// The maximum size of one file of the model.
const FILE_BYTES: u64 = 256 << 20;
const JOB: &str = "distribution";

/// The model size, the number of nodes and the link rate.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    /// The size of the model.
    pub size_bytes: u64,
    /// The number of target nodes. The first is the seed.
    pub clients: usize,
    /// The rate of every link, in both directions.
    pub link_bits_per_s: u64,
}

impl Setup {
    /// The lower bound on a run's time: the size divided by the link rate.
    pub fn bound(&self) -> Duration {
        Duration::from_secs_f64(self.size_bytes as f64 * 8.0 / self.link_bits_per_s as f64)
    }
}

/// Creates the model in `directory`, which is served in every run.
pub fn prepare(directory: &Path, setup: &Setup) -> Result<Prepared> {
    let count = setup.size_bytes.div_ceil(FILE_BYTES);
    let names: Vec<String> = (0..count).map(|i| format!("model-{i:05}.bin")).collect();
    let sizes = (0..count).map(|i| FILE_BYTES.min(setup.size_bytes - i * FILE_BYTES));
    let files: Vec<(&str, u64)> = names.iter().map(String::as_str).zip(sizes).collect();
    let mut model = Model::create(directory, "distribution", &files)?;
    model.chunk_size = 4 << 20;
    Prepared::of(model)
}

/// The result of one run.
#[derive(Clone, Debug)]
pub struct Distributed {
    /// The time from the request until the job was read as `completed`.
    pub took: Duration,
    /// The number of leaders killed during the run.
    pub kills: usize,
    /// The increase of the Raft term during the run, including the elections that the kills caused.
    pub terms: u64,
    /// Bytes that the source served more than once.
    pub source_again_bytes: u64,
    /// Bytes that nodes fetched again although they had already fetched and accepted them.
    pub refetched_bytes: u64,
    /// Bytes that nodes received and discarded, such as duplicate blocks at the end of a transfer.
    pub duplicate_bytes: u64,
    /// The longest time that one read of the job's status took.
    pub longest_unreadable: Duration,
}

impl Distributed {
    /// The total number of bytes that were fetched twice.
    pub fn twice_bytes(&self) -> u64 {
        self.source_again_bytes + self.refetched_bytes + self.duplicate_bytes
    }
}

/// Runs one distribution on a new testbed. `progress` receives the verified bytes of all nodes, and the number of
/// leaders killed so far.
pub async fn distribute(
    setup: &Setup,
    prepared: &Prepared,
    kill_every: Option<Duration>,
    mut progress: impl FnMut(u64, usize),
) -> Result<Distributed> {
    let mut bed = Testbed::start(TestbedOptions {
        masters: 3,
        clients: setup.clients,
        link: Some(setup.link_bits_per_s),
        ..Default::default()
    })
    .await?;
    let source = bed.serve(&prepared.model.directory).await?.url.clone();
    let body = prepared.request(JOB, &source, &bed.cluster.nodes[0], &bed.cluster.nodes)?;
    let before = bed.cluster.term().await?;
    let mut killer = Killer::new(kill_every);
    let deadline = setup.bound() * PATIENCE + SPARE;
    let began = Instant::now();
    bed.cluster.create(&body).await?;
    let mut longest_unreadable = Duration::ZERO;
    let took = loop {
        let asked = Instant::now();
        let snapshot = bed.cluster.job(JOB).await?;
        longest_unreadable = longest_unreadable.max(asked.elapsed());
        match snapshot["status"].as_str() {
            Some("completed") => break began.elapsed(),
            Some("failed" | "canceled") => anyhow::bail!("the job did not complete: {snapshot:#}"),
            _ => {}
        }
        ensure!(
            began.elapsed() < deadline,
            "the job is not completed after {deadline:?}: {snapshot:#}\n{}",
            bed.cluster.log_tails()
        );
        progress(staged(&snapshot), killer.kills);
        killer.look(&mut bed).await?;
        tokio::time::sleep(POLL).await;
    };
    killer.restart(&mut bed)?;
    bed.cluster.wait_ready().await?;
    let terms = bed.cluster.term().await? - before;
    let again = |name: &'static str| format!("mooncake_client_{name}_bytes_total");
    let refetched_bytes = sum(&bed, &again("refetched")).await?;
    let duplicate_bytes = sum(&bed, &again("duplicate")).await?;
    let served = bed.source()?.bytes_served();
    let source_again_bytes = bed.source()?.bytes_served_again();
    ensure!(
        served >= setup.size_bytes,
        "the source served {served} bytes of {}: this run measured something else",
        setup.size_bytes
    );
    bed.finish();
    Ok(Distributed {
        took,
        kills: killer.kills,
        terms,
        source_again_bytes,
        refetched_bytes,
        duplicate_bytes,
        longest_unreadable,
    })
}

/// Kills the leader periodically, and restarts it.
struct Killer {
    every: Option<Duration>,
    next: Instant,
    down: Option<(usize, Instant)>,
    kills: usize,
}

impl Killer {
    fn new(every: Option<Duration>) -> Self {
        Self {
            every,
            next: Instant::now() + every.unwrap_or_default(),
            down: None,
            kills: 0,
        }
    }

    async fn look(&mut self, bed: &mut Testbed) -> Result<()> {
        let Some(every) = self.every else { return Ok(()) };
        if self.down.is_some_and(|(_, at)| at.elapsed() >= RESTART) {
            self.restart(bed)?;
        }
        // Wait until the last killed master has been restarted, so that two of the three stay up.
        if Instant::now() >= self.next && self.down.is_none() {
            let leader = bed.cluster.leader().await?;
            bed.cluster.masters[leader].kill();
            self.down = Some((leader, Instant::now()));
            self.kills += 1;
            self.next += every;
        }
        Ok(())
    }

    fn restart(&mut self, bed: &mut Testbed) -> Result<()> {
        match self.down.take() {
            Some((master, _)) => bed.cluster.masters[master].start(),
            None => Ok(()),
        }
    }
}

fn staged(snapshot: &Value) -> u64 {
    let placements = snapshot["placements"].as_array();
    let bytes = placements
        .into_iter()
        .flatten()
        .map(|p| p["staged_bytes"].as_u64());
    bytes.map(Option::unwrap_or_default).sum()
}

/// The sum of a counter metric over all clients.
async fn sum(bed: &Testbed, name: &str) -> Result<u64> {
    let mut total = 0;
    for client in 0..bed.cluster.clients.len() {
        total += bed.cluster.client_metric(client, name).await?;
    }
    Ok(total)
}
