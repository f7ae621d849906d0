//! Runs one distribution with Mooncake, and follows the job's status with long polls.

use super::{Benchmark, Carried, Payload, Round, since, usage::Monitor};
use crate::testbed::Testbed;
use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    time::{Duration, Instant},
};

const JOB: &str = "broadcast";
const SECOND_JOB: &str = "broadcast-joined";
/// The maximum duration of one long poll.
pub(crate) const WAIT: Duration = Duration::from_secs(20);
const SENT: &str = "mooncake_client_served_bytes_total";
const READ: &str = "mooncake_client_fetched_bytes_total";

/// Distributes the model to the seed and all targets. After `disturbed_after`, kills a target or adds one, as the setup
/// requests.
pub(super) async fn run(
    benchmark: &Benchmark,
    bed: &mut Testbed,
    round: &Round,
    disturbed_after: Option<Duration>,
    bound: Duration,
) -> Result<Carried> {
    let setup = &benchmark.setup;
    let base = match setup.source_bits_per_s {
        Some(_) => bed.source()?.url.clone(),
        None => format!("file://{}", benchmark.directory.display()),
    };
    let prepared = benchmark.prepared.in_chunks_of(round.chunk_bytes)?;
    let nodes = bed.cluster.nodes.clone();
    let targets = &nodes[..=round.followers];
    let mut body = prepared.request(JOB, &base, &nodes[0], targets)?;
    if setup.seeds > 1 {
        body["seeds"] = setup.seeds.into();
    }
    // Kill the last target with the normal link rate. Killing a slow one would say nothing about the effect on the
    // others.
    let victim = *setup.usual(round.followers).end();
    let disturbs = disturbed_after.is_some();
    let mut waited: BTreeSet<usize> = (0..=round.followers).collect();
    if disturbs && setup.kill {
        waited.remove(&victim);
    }

    if let Some((earlier, dir)) = benchmark.base.as_ref().zip(setup.base()) {
        let holders = &nodes[..=*setup.usual(round.followers).end()];
        let body = earlier.request("base", &format!("file://{}", dir.display()), &nodes[0], holders)?;
        bed.cluster.complete(&body, 10 * bound + WAIT).await?;
    }
    let (mut read_before, sent_before) = (Vec::new(), bed.cluster.client_metric(0, SENT).await?);
    for client in 0..=round.followers {
        read_before.push(bed.cluster.client_metric(client, READ).await?);
    }
    let term = bed.cluster.term().await?;
    let before = bed.network.traffic()?;
    let monitor = Monitor::start(bed, round.followers)?;
    let began = Instant::now();
    bed.cluster.create(&body).await?;
    let mut disturb_at = disturbed_after.map(|after| began + after);
    let mut second = None;
    let mut watch = Watch::new(JOB, waited);
    while !watch.is_done() {
        let wait = match disturb_at {
            Some(at) => at.saturating_duration_since(Instant::now()).min(WAIT),
            None => WAIT,
        };
        if wait.is_zero() {
            disturb_at = None;
            if setup.kill {
                bed.cluster.clients[victim].kill();
            }
            if setup.join {
                let joins = round.followers + 1;
                let body = prepared.request(SECOND_JOB, &base, &nodes[0], &nodes[joins..=joins])?;
                let began = Instant::now();
                bed.cluster.create(&body).await?;
                second = Some((joins, began));
            }
            continue;
        }
        watch.look(bed, wait).await?;
    }
    ensure!(
        !disturbs || disturb_at.is_none(),
        "all had it before half of the bound ({bound:?}) was over: nothing was disturbed; take a larger --size"
    );
    let usage = Some(monitor.finish());
    let traffic = since(&before, &bed.network.traffic()?);
    let mut read = Vec::new();
    for &client in watch
        .at
        .keys()
        .filter(|client| (1..=round.followers - setup.without_base()).contains(client))
    {
        read.push(bed.cluster.client_metric(client, READ).await? - read_before[client]);
    }
    let payload = Payload {
        sent_bytes: bed.cluster.client_metric(0, SENT).await? - sent_before,
        received_bytes: read.into_iter().max().unwrap_or_default(),
    };
    let mut at = watch.since(began);
    let mut joined = None;
    if let Some((joins, began)) = second {
        let mut watch = Watch::new(SECOND_JOB, BTreeSet::from([joins]));
        while !watch.is_done() {
            watch.look(bed, WAIT).await?;
        }
        let mut late = watch.since(began);
        joined = late.get(&joins).map(|(took, _)| *took);
        at.append(&mut late);
    }
    Ok(Carried {
        at,
        joined,
        traffic,
        payload: Some(payload),
        elections: Some(bed.cluster.term().await? - term),
        usage,
    })
}

/// Follows a job, and records when each selected client was first seen as staged, and the path of its copy.
pub(crate) struct Watch {
    job: String,
    waited: BTreeSet<usize>,
    version: u64,
    at: BTreeMap<usize, (Instant, PathBuf)>,
}

impl Watch {
    /// Watches `job` for the clients whose indexes are in `waited`.
    pub(crate) fn new(job: impl Into<String>, waited: BTreeSet<usize>) -> Self {
        Self {
            job: job.into(),
            waited,
            version: 0,
            at: BTreeMap::new(),
        }
    }

    /// Whether all watched clients have staged the model.
    pub(crate) fn is_done(&self) -> bool {
        self.at.len() == self.waited.len()
    }

    /// Waits up to `wait` for the job to change, and records the clients that are now staged.
    pub(crate) async fn look(&mut self, bed: &mut Testbed, wait: Duration) -> Result<()> {
        let snapshot = bed.cluster.job_after(&self.job, self.version, wait).await?;
        let now = Instant::now();
        self.version = snapshot["version"].as_u64().context("no version")?;
        self.take(&bed.cluster.nodes, &snapshot, now)
            .with_context(|| format!("{snapshot:#}\n{}", bed.cluster.log_tails()))
    }

    fn take(&mut self, nodes: &[String], snapshot: &Value, now: Instant) -> Result<()> {
        for placement in snapshot["placements"].as_array().into_iter().flatten() {
            let node = nodes.iter().position(|node| placement["node_id"] == **node);
            let Some(client) = node.filter(|client| self.waited.contains(client)) else {
                continue;
            };
            match placement["state"].as_str() {
                Some("staged") => {
                    ensure!(
                        placement["checksum_verified"] == true,
                        "client {client} says staged and has not checked every byte"
                    );
                    let directory = placement["local_path"].as_str().context("staged nowhere")?;
                    self.at.entry(client).or_insert((now, directory.into()));
                }
                Some("failed") => bail!("client {client} failed: {}", placement["last_error"]),
                _ => {}
            }
        }
        let ended = matches!(
            snapshot["status"].as_str(),
            Some("completed" | "failed" | "canceled")
        );
        ensure!(
            !ended || self.is_done(),
            "the job ended before all that were waited for had it"
        );
        Ok(())
    }

    /// Returns, by client index, the time from `began` until the client was staged, and the path of its copy.
    pub(crate) fn since(self, began: Instant) -> BTreeMap<usize, (Duration, PathBuf)> {
        let at = self.at.into_iter();
        at.map(|(client, (at, file))| (client, (at - began, file)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn nodes() -> Vec<String> {
        ["a:1", "b:1", "c:1"].map(str::to_owned).to_vec()
    }

    fn snapshot(status: &str, states: [&str; 3]) -> Value {
        let placements = nodes().into_iter().zip(states).map(|(node, state)| {
            json!({"node_id": node, "state": state, "local_path": "/m", "checksum_verified": true})
        });
        json!({"status": status, "placements": placements.collect::<Vec<_>>()})
    }

    #[test]
    fn watch_records_when_each_client_was_first_seen_staged() {
        let mut watch = Watch::new(JOB, BTreeSet::from([0, 1]));
        let began = Instant::now();
        let at = |s| began + Duration::from_secs(s);
        let nodes = nodes();
        let mut take = |s, states| {
            watch
                .take(&nodes, &snapshot("replicating", states), at(s))
                .unwrap()
        };
        take(1, ["staged", "acquiring", "staged"]);
        take(2, ["staged", "acquiring", "staged"]);
        assert!(!watch.is_done(), "the third is not waited for");
        watch
            .take(&nodes, &snapshot("completed", ["staged"; 3]), at(3))
            .unwrap();
        assert!(watch.is_done());
        let took: Vec<_> = watch.since(began).into_values().map(|(took, _)| took).collect();
        assert_eq!(took, [Duration::from_secs(1), Duration::from_secs(3)]);
    }

    #[test]
    fn watch_fails_on_failed_client_canceled_job_or_unverified_copy() {
        let now = Instant::now();
        let take = |snapshot: &Value| {
            let mut watch = Watch::new(JOB, BTreeSet::from([0, 1]));
            watch.take(&nodes(), snapshot, now)
        };
        assert!(take(&snapshot("replicating", ["staged", "failed", "acquiring"])).is_err());
        assert!(take(&snapshot("replicating", ["staged", "acquiring", "failed"])).is_ok());
        assert!(take(&snapshot("canceled", ["staged", "acquiring", "staged"])).is_err());
        let mut unchecked = snapshot("replicating", ["staged", "acquiring", "acquiring"]);
        unchecked["placements"][0]["checksum_verified"] = json!(false);
        assert!(take(&unchecked).is_err());
    }
}
