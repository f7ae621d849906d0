//! Creates or updates pins that select every simulated node.

use super::fleet::{POOL, manifest};
use crate::cluster::Cluster;
use anyhow::{Result, ensure};
use mooncake_proto::api::{PinStatus, PinView};
use mooncake_testbed::simulated_node::{Counts, Work};
use serde_json::json;
use std::time::{Duration, Instant};

const POLL: Duration = Duration::from_millis(100);
const TIMEOUT: Duration = Duration::from_secs(1800);

/// Sets every pin to `revision`, as `mooncakectl apply` would. Returns once all are ready and every node has their links.
pub(super) async fn roll_out(
    cluster: &Cluster,
    leader: usize,
    (pins, nodes): (usize, usize),
    work: Work,
    counts: &Counts,
    revision: &str,
) -> Result<()> {
    let url = format!("{}/api/v1/pins", cluster.endpoints[leader]);
    let names: Vec<_> = (0..pins).map(|pin| format!("pin-{pin}")).collect();
    for name in &names {
        let manifest = manifest(name, revision, work);
        let request = json!({"name": name, "settings": {"selector": {"pool": POOL}}, "manifest": manifest});
        let response = cluster.http.post(&url).json(&request).send().await?;
        let status = response.status();
        ensure!(status.is_success(), "{name}: {status} {}", response.text().await?);
    }
    let deadline = Instant::now() + TIMEOUT;
    for name in &names {
        loop {
            let response = cluster.http.get(format!("{url}/{name}")).send().await?;
            let status = response.status();
            ensure!(status.is_success(), "{name}: {status} {}", response.text().await?);
            let pin: PinView = response.json().await?;
            if pin.status == PinStatus::Ready && pin.current.model_ref.revision == revision {
                break;
            }
            ensure!(
                pin.status != PinStatus::Failing && Instant::now() < deadline,
                "{name} did not become ready: {pin:?}"
            );
            tokio::time::sleep(POLL).await;
        }
    }
    loop {
        let links = counts.links.lock().get(revision).copied().unwrap_or(0);
        if links == nodes * pins {
            return Ok(());
        }
        ensure!(
            Instant::now() < deadline,
            "the nodes have only {links} links to {revision}"
        );
        tokio::time::sleep(POLL).await;
    }
}
