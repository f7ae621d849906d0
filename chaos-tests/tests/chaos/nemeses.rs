//! Checks that each nemesis (injected fault) has a visible effect, and that the cluster recovers after it is healed.
//!
//! Most requests here avoid the typed client, because they check how one particular master responds to one attempt.

mod clients;
mod clocks;
mod disks;
mod masters;
mod network;
mod quorum;
mod sickness;
mod slow_followers;
mod sources;
mod stalls;

use anyhow::{Context, Result, ensure};
use mooncake_api_client::JobFilter;
use mooncake_testbed::{ClusterOptions, Testbed, TestbedOptions, cluster::JOBS_PATH};
use mooncake_testing::eventually;
use serde_json::{Value, json};
use std::time::Duration;

/// Starts three masters, and one client that jobs can name. There is no balancer, so requests go to each master
/// directly.
pub(crate) async fn masters_only(change: impl FnOnce(&mut TestbedOptions)) -> Result<Testbed> {
    Testbed::start(options(change)).await
}

/// Like [`masters_only`], with disks whose syncs can be delayed.
async fn with_slow_disks(change: impl FnOnce(&mut TestbedOptions)) -> Result<Testbed> {
    let mut bed = Testbed::prepare(options(change)).await?;
    bed.allow_slow_disks()?;
    bed.cluster.start_all().await?;
    Ok(bed)
}

fn options(change: impl FnOnce(&mut TestbedOptions)) -> TestbedOptions {
    let mut options = TestbedOptions {
        clients: 1,
        balancer: None,
        ..Default::default()
    };
    change(&mut options);
    options
}

/// The block size of the small models in these tests.
pub(crate) const BLOCK_BYTES: u64 = 256 << 10;

/// Sets long Raft timeouts, so that a stall of the test machine starts no election. It is for tests that count
/// elections but do not test timeouts.
pub(crate) fn calm(options: &mut TestbedOptions) {
    options.master_args = ClusterOptions::calm().timer_args();
}

/// The timeout of [`view`]. It allows for a few lost packets on a saturated link.
const VIEW: Duration = Duration::from_secs(10);

/// Returns the cluster status as master `i` reports it. Fails if the master does not respond within [`VIEW`].
pub(crate) async fn view(bed: &Testbed, i: usize) -> Result<Value> {
    let url = format!("{}/api/v1/cluster?digest=true", bed.cluster.endpoints[i]);
    let request = bed.cluster.http.get(url).timeout(VIEW);
    Ok(request.send().await?.error_for_status()?.json().await?)
}

pub(crate) async fn term(bed: &Testbed, i: usize) -> Result<u64> {
    view(bed, i).await?["term"].as_u64().context("term")
}

/// The timeout of [`probe`]. It exceeds the 1 s that a cut-off leader waits for a quorum before it responds with 503.
const PROBE: Duration = Duration::from_secs(3);

/// Returns the HTTP status of a probe such as `/readyz` on master `i`, or 0 if it does not respond within [`PROBE`].
pub(crate) async fn probe(bed: &Testbed, i: usize, path: &str) -> u16 {
    let url = format!("{}{path}", bed.cluster.endpoints[i]);
    let request = bed.cluster.http.get(url).timeout(PROBE);
    request.send().await.map_or(0, |a| a.status().as_u16())
}

/// Waits until a quorum confirms one of `masters` as the leader, and returns its index.
pub(crate) async fn leader_among(bed: &Testbed, masters: &[usize]) -> Result<usize> {
    let mut leader = None;
    eventually("a leader among the masters that see each other", async || {
        for &i in masters {
            if probe(bed, i, "/leaderz").await == 200 {
                leader = Some(i);
            }
        }
        Ok(leader.is_some())
    })
    .await?;
    leader.context("just found")
}

/// Sends master `i` a write that goes through the Raft log: a job for a new model, whose source the node may not read.
/// Returns the HTTP status, which is 201 on success.
pub(crate) async fn write(bed: &Testbed, i: usize, id: &str) -> Result<u16> {
    write_sized(bed, i, id, 1).await
}

/// Like [`write()`], with a manifest of `chunks` ids of 64 bytes. The ids follow no pattern, so the log stores them
/// all.
pub(crate) async fn write_sized(bed: &Testbed, i: usize, id: &str, chunks: usize) -> Result<u16> {
    let (url, node) = (&bed.cluster.endpoints[i], &bed.cluster.nodes[0]);
    post_job(&bed.cluster.http, url, node, id, chunks).await
}

/// Like [`write_sized`], for any URL and target node.
pub(crate) async fn post_job(
    http: &reqwest::Client,
    url: &str,
    node: &str,
    id: &str,
    chunks: usize,
) -> Result<u16> {
    let url = format!("{url}{JOBS_PATH}");
    let names = json!({"model_id": id, "revision": "r1", "format": "bin", "provider": "test"});
    let mut manifest = names.clone();
    manifest["total_size_bytes"] = chunks.into();
    manifest["file_manifest_version"] = "v1".into();
    let prefix = format!("{id}/r1/0");
    let mut file = json!({"path": "a", "size_bytes": chunks, "checksum": "dummy",
        "download_url": "http://192.0.2.1/not-allowed",
        "chunk_layout": {"chunk_size_bytes": 1, "chunk_count": chunks, "object_prefix": prefix}});
    if chunks > 1 {
        // Multiplying by an odd factor keeps all ids distinct, and makes consecutive ones look unrelated.
        let name = |n: usize| (n as u128 + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15_F39C_C060_5CED_C835);
        let ids: Vec<_> = (0..chunks)
            .map(|n| format!("{prefix}/{:064x}", name(n)))
            .collect();
        file["artifact"] = json!({"object_ids": ids});
    }
    manifest["files"] = json!([file]);
    let body = json!({"job_id": id, "model": names, "manifest": manifest, "seed_node_id": node,
        "target_nodes": [node], "policy": {"max_attempts": 1}});
    let answer = http.post(url).json(&body).send().await?;
    let status = answer.status().as_u16();
    let text = answer.text().await?;
    ensure!(!matches!(status, 400..429), "{status}: {text}");
    Ok(status)
}

/// Returns the job's creation time, as the masters have recorded it.
async fn created_at(bed: &Testbed, id: &str) -> Result<String> {
    let jobs = bed
        .cluster
        .api()?
        .jobs(&JobFilter::default(), u32::MAX)
        .await?
        .jobs;
    let job = jobs.into_iter().find(|job| job.job_id.as_str() == id);
    Ok(job.with_context(|| format!("job {id} is not listed"))?.created_at)
}

/// Waits until all masters are ready and have equal states at equal log indices. Returns their common term.
pub(crate) async fn whole(bed: &mut Testbed) -> Result<u64> {
    bed.cluster.wait_ready().await?;
    let mut agreed = None;
    eventually("equal digests at equal indices", async || {
        let mut views = Vec::new();
        for i in 0..bed.cluster.masters.len() {
            let Ok(v) = view(bed, i).await else {
                return Ok(false);
            };
            views.push((
                v["term"].clone(),
                v["applied_index"].clone(),
                v["state_digest"].clone(),
            ));
        }
        agreed = views[0].0.as_u64();
        Ok(views.iter().all(|v| v == &views[0]))
    })
    .await?;
    agreed.context("term")
}
