//! Overloads the masters with thousands of open long polls, and more writes than they can accept.
//!
//! The benchmark has three parts, so that none measures another's queue. The [`generator`] is a separate process on one
//! core. The probe is a high-priority thread on the other cores, which sends a small read and a write ten times a
//! second, like an ordinary caller. Heartbeats, which decide whether nodes stay up, are timed by the nodes themselves,
//! whose `/metrics` are read before and after the load.
//!
//! The masters, nodes and generator share this machine's cores, so each master has less than a whole machine.

use super::{
    GIVE_UP, Mooncake, Subject, generator,
    generator::{Generated, Offer},
};
use crate::report::percentile;
use anyhow::{Context, Result, ensure};
use std::{
    collections::BTreeMap,
    os::unix::process::CommandExt,
    process::Stdio,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    process::{Child, ChildStdin, ChildStdout},
};

/// The number of nodes, which gives enough heartbeats in a minute for a 99th percentile.
const NODES: usize = 4;
/// The interval between two probes of each kind.
const PROBE_EVERY: Duration = Duration::from_millis(100);
/// The probe's nice value. The raised priority keeps its own scheduling delay out of the measurement.
const PROBE_NICENESS: i32 = -15;
/// The interval between a node's heartbeats (`heartbeat_interval`).
const HEARTBEAT_EVERY: Duration = Duration::from_secs(1);
const HEARTBEAT: &str = "mooncake_client_heartbeat_seconds_bucket{le=\"";
/// The time allowed to the generator beyond the load's duration, for opening the long polls and awaiting the last
/// responses.
const GENERATOR_SPARE: Duration = Duration::from_secs(90);

/// How long heartbeats are still measured after the load.
const AFTERMATH: Duration = Duration::from_secs(3);

/// The load to generate.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// The number of concurrent long polls, spread over the masters.
    pub polls: usize,
    /// Writes offered per second, spread over the masters.
    pub writes_per_s: u32,
    /// How long writes are sent.
    pub lasts: Duration,
    /// The CPU core to which the generator is pinned.
    pub core: usize,
}

/// The results of one overload run.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// The generator's own results.
    pub generated: Generated,
    /// Peak resident memory of each master.
    pub peak_memory_bytes: Vec<u64>,
    /// The Raft terms before and after the load. They are equal if there was no election.
    pub terms: (u64, u64),
    /// How many times a node was suspected or declared down.
    pub nodes_lost: u64,
    /// The nodes' heartbeat round-trip times during the load.
    pub heartbeats: Heartbeats,
    /// The minimum number of heartbeats expected during the load.
    pub heartbeats_due: u64,
    /// The heartbeat round-trip times just after the load, when all long polls disconnect simultaneously.
    pub heartbeats_after: Heartbeats,
    /// The latencies of the probe's reads from the leader that got 200, sorted.
    pub reads: Vec<Duration>,
    /// The number of the probe's reads that got another status, or no response.
    pub reads_failed: u64,
    /// The latencies of the probe's writes to the leader that got 201, sorted.
    pub writes: Vec<Duration>,
    /// The number of the probe's writes that were refused, or got no response.
    pub writes_refused: u64,
}

/// Applies the load to a new cluster, and measures its effects. The current executable is started again as the
/// [`generator`].
pub async fn overload(load: Load, mut progress: impl FnMut()) -> Result<Outcome> {
    let mut subject = Mooncake::start_with(NODES).await?;
    subject.begin_series();
    let (leader, term) = settled(&mut subject).await?;
    let endpoints = subject.endpoints();
    let waiting = subject.unfinished_job().await?;
    let offer = Offer {
        polls: load.polls,
        writes_per_s: load.writes_per_s,
        lasts_ms: load.lasts.as_millis() as u64,
        core: load.core,
        endpoints: endpoints.clone(),
        body: subject.body(),
        waiting: waiting.clone(),
    };
    let probe = Probe::start(&subject, &endpoints[leader], &waiting, load.core)?;
    let before = Heartbeats::read(&subject).await?;
    let began = Instant::now();
    let mut generator = Generator::start(&offer).await?;
    let generated = generator
        .answer(load.lasts + GENERATOR_SPARE, &mut progress)
        .await?;
    let lasted = began.elapsed();
    let heartbeats = Heartbeats::read(&subject).await?;
    let probed = probe.stop()?;
    generator.hang_up().await?;
    tokio::time::sleep(AFTERMATH).await;
    let heartbeats_after = Heartbeats::read(&subject).await?.since(&heartbeats);
    let heartbeats = heartbeats.since(&before);
    let peak_memory_bytes = subject.peak_memory_bytes()?;
    let (_, after) = settled(&mut subject).await.context("after the load")?;
    let nodes_lost = subject.nodes_lost();
    subject.finish();
    Ok(Outcome {
        generated,
        peak_memory_bytes,
        terms: (term, after),
        nodes_lost,
        heartbeats,
        heartbeats_after,
        heartbeats_due: (lasted.as_secs() / HEARTBEAT_EVERY.as_secs()) * NODES as u64,
        reads: probed.reads,
        reads_failed: probed.reads_failed,
        writes: probed.writes,
        writes_refused: probed.writes_refused,
    })
}

async fn settled(subject: &mut Mooncake) -> Result<(usize, u64)> {
    tokio::time::timeout(GIVE_UP, subject.settled())
        .await
        .context("the masters do not settle")?
}

/// The generator's process, which runs the current executable.
struct Generator {
    child: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Generator {
    async fn start(offer: &Offer) -> Result<Self> {
        let mut command = std::process::Command::new(std::env::current_exe()?);
        command
            .arg(generator::FLAG)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        // SAFETY: the closure only calls prctl, which is async-signal-safe and so may run between fork and exec. The
        // kernel then kills the generator when this thread exits, and this thread waits for the generator.
        unsafe {
            command.pre_exec(|| {
                let signal = Some(rustix::process::Signal::KILL);
                rustix::process::set_parent_process_death_signal(signal).map_err(Into::into)
            });
        }
        let mut child = tokio::process::Command::from(command)
            .kill_on_drop(true)
            .spawn()?;
        let mut input = child.stdin.take().context("no standard input")?;
        let output = BufReader::new(child.stdout.take().context("no standard output")?);
        let mut line = serde_json::to_vec(offer)?;
        line.push(b'\n');
        input.write_all(&line).await?;
        Ok(Self { child, input, output })
    }

    /// Waits for the generator's results. Its long polls stay open until [`Generator::hang_up`].
    async fn answer(&mut self, deadline: Duration, progress: &mut impl FnMut()) -> Result<Generated> {
        let mut line = String::new();
        {
            let read = self.output.read_line(&mut line);
            tokio::pin!(read);
            let mut seconds = tokio::time::interval(Duration::from_secs(1));
            let late = tokio::time::sleep(deadline);
            tokio::pin!(late);
            loop {
                tokio::select! {
                    read = &mut read => {
                        read?;
                        break;
                    }
                    () = &mut late => anyhow::bail!("the generator did not end within {deadline:?}"),
                    _ = seconds.tick() => progress(),
                }
            }
        }
        ensure!(
            !line.is_empty(),
            "the generator ended without an answer; see above"
        );
        serde_json::from_str(&line).context("the generator's answer")
    }

    async fn hang_up(mut self) -> Result<()> {
        drop(self.input);
        let status = tokio::time::timeout(GENERATOR_SPARE, self.child.wait())
            .await
            .context("the generator does not end")??;
        ensure!(status.success(), "the generator ended with {status}; see above");
        Ok(())
    }
}

/// The probe's latencies and failure counts.
#[derive(Default)]
struct Probed {
    reads: Vec<Duration>,
    reads_failed: u64,
    writes: Vec<Duration>,
    writes_refused: u64,
}

struct Probe {
    stop: Arc<AtomicBool>,
    thread: std::thread::JoinHandle<Result<Probed>>,
}

impl Probe {
    fn start(subject: &Mooncake, leader: &str, job: &str, not_on: usize) -> Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let read = format!("{leader}{}/{job}", super::mooncake::JOBS);
        // Use a separate HTTP client, so that the probe's requests do not queue behind others.
        let http = crate::cluster::http_client()?;
        let write = super::mooncake::writer(http.clone(), leader, &subject.body(), "probe-".into());
        let thread = std::thread::Builder::new().name("probe".into()).spawn({
            let stop = Arc::clone(&stop);
            move || {
                generator::keep_off(not_on)?;
                // This fails without the privilege. The latencies then include the probe's own scheduling delay.
                let _ = rustix::process::setpriority_process(None, PROBE_NICENESS);
                let runtime = tokio::runtime::Builder::new_current_thread()
                    .enable_all()
                    .build()?;
                Ok(runtime.block_on(probe(http, read, write, &stop)))
            }
        })?;
        Ok(Self { stop, thread })
    }

    fn stop(self) -> Result<Probed> {
        self.stop.store(true, Ordering::Relaxed);
        let probed = self.thread.join();
        probed.map_err(|_| anyhow::anyhow!("the probe panicked"))?
    }
}

async fn probe(
    http: reqwest::Client,
    read: String,
    write: impl Fn(u64) -> super::Write,
    stop: &AtomicBool,
) -> Probed {
    let mut probed = Probed::default();
    let mut ticks = tokio::time::interval(PROBE_EVERY);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut number = 0;
    while !stop.load(Ordering::Relaxed) {
        ticks.tick().await;
        let timed = async |answer: super::Write| {
            let sent = Instant::now();
            let status = answer.await.ok().map(|answer| answer.status().as_u16());
            (status, sent.elapsed())
        };
        let request = http.get(&read).timeout(generator::TIMEOUT).send();
        let reading = timed(Box::pin(async { Ok(request.await?) }));
        let writing = timed(write(number));
        number += 1;
        let ((read_status, read_took), (write_status, write_took)) = tokio::join!(reading, writing);
        match read_status {
            Some(200) => probed.reads.push(read_took),
            _ => probed.reads_failed += 1,
        }
        match write_status {
            Some(201) => probed.writes.push(write_took),
            _ => probed.writes_refused += 1,
        }
    }
    probed.reads.sort();
    probed.writes.sort();
    probed
}

/// A histogram of heartbeat round-trip times: the count for each bucket's upper bound in microseconds. `u64::MAX` is
/// the overflow bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Heartbeats(BTreeMap<u64, u64>);

impl Heartbeats {
    async fn read(subject: &Mooncake) -> Result<Self> {
        let mut all = Self::default();
        for endpoint in subject.node_endpoints() {
            let url = format!("{endpoint}/metrics");
            let text = subject.http().get(url).send().await?.text().await?;
            all.add(&text).with_context(|| format!("{endpoint}/metrics"))?;
        }
        Ok(all)
    }

    /// Adds the cumulative buckets of one node's metrics.
    fn add(&mut self, metrics: &str) -> Result<()> {
        let mut lower = 0;
        let mut found = false;
        for line in metrics.lines().filter_map(|line| line.strip_prefix(HEARTBEAT)) {
            let (end, count) = line.split_once("\"} ").context("not a bucket")?;
            let end_us = match end {
                "+Inf" => u64::MAX,
                seconds => (seconds.parse::<f64>()? * 1e6).round() as u64,
            };
            let count: u64 = count.trim().parse()?;
            *self.0.entry(end_us).or_default() += count - lower;
            lower = count;
            found = true;
        }
        ensure!(found, "no {HEARTBEAT}");
        Ok(())
    }

    fn since(mut self, before: &Self) -> Self {
        for (end, count) in &mut self.0 {
            *count -= before.0.get(end).copied().unwrap_or(0).min(*count);
        }
        self
    }

    /// The total number of heartbeats.
    pub fn count(&self) -> u64 {
        self.0.values().sum()
    }

    /// The upper bound of the bucket that contains quantile `p`. `None` if that is the overflow bucket, or if there are
    /// no heartbeats.
    pub fn at_most(&self, p: f64) -> Option<Duration> {
        let rank = (p * self.count() as f64).ceil() as u64;
        let mut seen = 0;
        for (end_us, count) in &self.0 {
            seen += count;
            if seen >= rank && rank > 0 {
                return (*end_us != u64::MAX).then(|| Duration::from_micros(*end_us));
            }
        }
        None
    }
}

impl Outcome {
    /// The latency of the probe's reads at quantile `p` (0 to 1).
    pub fn read_at(&self, p: f64) -> Duration {
        percentile(&self.reads, p)
    }

    /// The latency of the probe's acknowledged writes at quantile `p` (0 to 1).
    pub fn write_at(&self, p: f64) -> Duration {
        percentile(&self.writes, p)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heartbeat_histogram_sums_nodes_and_subtracts_earlier_counts() {
        let text = |counts: [u64; 3]| {
            let [a, b, all] = counts;
            format!(
                "# TYPE\nmooncake_client_heartbeat_seconds_sum 1\n{HEARTBEAT}0.05\"}} {a}\n{HEARTBEAT}0.1\"}} {b}\n\
                 {HEARTBEAT}+Inf\"}} {all}\n"
            )
        };
        let mut before = Heartbeats::default();
        before.add(&text([1, 1, 2])).unwrap();
        let mut after = Heartbeats::default();
        after.add(&text([90, 91, 93])).unwrap();
        after.add(&text([10, 10, 10])).unwrap();
        let during = after.since(&before);
        assert_eq!(during.count(), 89 + 1 + 1 + 10);
        assert_eq!(during.at_most(0.5), Some(Duration::from_millis(50)));
        assert_eq!(during.at_most(0.99), Some(Duration::from_millis(100)));
        assert_eq!(during.at_most(1.0), None);
        assert_eq!(Heartbeats::default().at_most(0.99), None);
        assert!(Heartbeats::default().add("nothing").is_err());
    }
}
