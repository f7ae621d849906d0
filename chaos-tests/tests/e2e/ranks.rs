//! A node fetches the model that is needed first, and from its own zone.

use crate::fleet::{Fleet, Version};
use anyhow::Result;
use mooncake_testbed::Behaviour;
use mooncake_testing::eventually;

const SIZE: u64 = 16 << 20;
const THIN_LINK: &str = "--download-limit=4MiB/s";
const FETCHED: &str = "mooncake_client_fetched_bytes_total";
const FROM_ELSEWHERE: &str = "mooncake_client_peer_bytes_total{distance=\"elsewhere\"}";

fn version(fleet: &Fleet, name: &str) -> Result<Version> {
    Version::create(&fleet.sources, &format!("{name}@r1"), &[("w.dat", SIZE)])
}

async fn fetched_beyond(fleet: &Fleet, node: usize, bytes: u64) -> Result<u64> {
    eventually("bytes arrive", async || {
        Ok(Some(fleet.cluster.client_metric(node, FETCHED).await?).filter(|now| *now > bytes))
    })
    .await
}

#[tokio::test]
#[ignore = "slow"]
async fn awaited_model_overtakes_running_transfers_of_higher_priority() -> Result<()> {
    let mut fleet = Fleet::start(&[""]).await?;
    let mut versions = Vec::new();
    for (name, priority) in [("a", 5), ("b", 5), ("c", 5), ("chat", 0)] {
        let version = version(&fleet, name)?;
        fleet
            .ok(&format!(
                "pin create {name} {version} --all --priority={priority} --watch"
            ))
            .await?;
        versions.push(version);
    }
    let by_root = format!("wait chat --root={}", fleet.cluster.roots[1].display());
    let by_url = format!("wait chat@r1 --node-url={}", fleet.cluster.client_endpoints[2]);
    for (node, flags, wait) in [(1, "", by_root), (2, "--max-transfers=1", by_url)] {
        fleet.join(node, &format!("{THIN_LINK} {flags}")).await?;
        let before = fetched_beyond(&fleet, node, SIZE / 4).await?;
        fleet.ok(&wait).await?;
        let meanwhile = fleet.cluster.client_metric(node, FETCHED).await? - before;
        assert!(meanwhile < 3 * SIZE, "{wait}: {meanwhile}");
    }
    for node in [1, 2] {
        fetched_beyond(&fleet, node, 4 * SIZE - 1).await?;
        for version in &versions {
            fleet.wait_copy(node, version).await?;
        }
        assert!(fleet.cluster.client_metric(node, FETCHED).await? < 4 * SIZE + SIZE / 4);
    }
    Ok(())
}

#[tokio::test]
async fn download_preempted_by_a_higher_priority_is_shown_as_queued_and_uses_up_no_attempt() -> Result<()> {
    let mut fleet = Fleet::start(&["--download-limit=2MiB/s --source-connections=2"]).await?;
    let (low, high) = (version(&fleet, "low")?, version(&fleet, "high")?);
    fleet
        .ok(&format!(
            "distribute {} --all --job-id=low --max-attempts=1",
            fleet.over_http(&low)
        ))
        .await?;
    fleet.ok(&format!("distribute {high} --all --priority=1")).await?;
    fleet
        .until("model-distribution/jobs/low", "/waiting/0/reason", "queued")
        .await?;
    fleet
        .until("model-distribution/jobs/low", "/status", "completed")
        .await?;
    assert!(fleet.has(0, &low));
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn download_in_long_parts_yields_without_fetching_a_byte_twice() -> Result<()> {
    // With one connection, each part is a quarter of the model.
    let fleet = Fleet::start(&["--download-limit=8MiB/s --source-connections=1"]).await?;
    let low = Version::create(&fleet.sources, "low@r1", &[("w.dat", 8 * SIZE)])?;
    let high = Version::create(&fleet.sources, "high@r1", &[("w.dat", 2 * SIZE)])?;
    fleet
        .ok(&format!("distribute {} --all", fleet.over_http(&low)))
        .await?;
    fetched_beyond(&fleet, 0, 0).await?;
    fleet
        .ok(&format!("distribute {high} --all --priority=1 --watch"))
        .await?;
    assert!(!fleet.has(0, &low));
    fleet.wait_copy(0, &low).await?;
    assert_eq!(
        (fleet.source.broken_requests(), fleet.source.bytes_served_again()),
        (0, 0)
    );
    Ok(())
}

#[tokio::test]
async fn stalled_high_priority_download_does_not_block_a_lower_priority_job() -> Result<()> {
    let fleet = Fleet::start(&[""]).await?;
    fleet.source.hold_at(1 << 20);
    let (low, high) = (version(&fleet, "low")?, version(&fleet, "high")?);
    fleet
        .ok(&format!(
            "distribute {} --all --priority=10",
            fleet.over_http(&high)
        ))
        .await?;
    fetched_beyond(&fleet, 0, 0).await?;
    fleet.ok(&format!("distribute {low} --all --watch")).await?;
    assert!(!fleet.has(0, &high));
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn blocked_download_releases_its_slot_and_regains_it_when_unblocked() -> Result<()> {
    let mut fleet = Fleet::start(&["--max-transfers=1 --download-limit=2MiB/s"]).await?;
    let high = version(&fleet, "high")?;
    let low = Version::create(&fleet.sources, "low@r1", &[("w.dat", 4 * SIZE)])?;
    fleet.source.behave(Behaviour::ServerError);
    let source = fleet.over_http(&high);
    fleet
        .ok(&format!(
            "distribute {source} --all --priority=10 --max-attempts=1"
        ))
        .await?;
    fleet
        .ok(&format!("distribute {low} --all --priority=-10 --job-id=low"))
        .await?;
    fleet
        .until("model-distribution/jobs/low", "/status", "seeding")
        .await?;
    fleet.source.behave(Behaviour::Honest);
    let detail = "queued: the node has reached its --max-transfers";
    fleet
        .until("model-distribution/jobs/low", "/waiting/0/detail", detail)
        .await?;
    fleet.wait_copy(0, &high).await?;
    let job = fleet.cluster.job("low").await?;
    assert!(
        job["status"] == "seeding" && job["placements"][0]["last_error"].is_null(),
        "{job}"
    );
    Ok(())
}

#[tokio::test]
async fn download_over_the_node_limit_is_queued_with_a_reason_and_higher_priority_overtakes_it() -> Result<()>
{
    let mut fleet = Fleet::start(&["--max-transfers=4"]).await?;
    let small = |name: &str| Version::create(&fleet.sources, &format!("{name}@r1"), &[("w.dat", 1 << 10)]);
    let (ninth, urgent) = (small("ninth")?, small("urgent")?);
    fleet.source.behave(Behaviour::ServerError);
    for index in 0..mooncake_proto::MAX_ACQUISITIONS {
        let source = fleet.over_http(&small(&format!("failing-{index}"))?);
        fleet.ok(&format!("distribute {source} --all")).await?;
    }
    fleet
        .ok(&format!("distribute {ninth} --all --job-id=ninth"))
        .await?;
    let detail = "queued: the node is running as many downloads as it can";
    fleet
        .until("model-distribution/jobs/ninth", "/waiting/0/detail", detail)
        .await?;
    fleet
        .ok(&format!("distribute {urgent} --all --priority=1 --watch"))
        .await?;
    assert!(!fleet.has(0, &ninth));
    fleet.source.behave(Behaviour::Honest);
    fleet.wait_copy(0, &ninth).await?;
    Ok(())
}

#[tokio::test]
async fn download_without_ranges_keeps_its_slot() -> Result<()> {
    let fleet = Fleet::start(&["--max-transfers=1 --download-limit=4MiB/s"]).await?;
    let (low, high) = (version(&fleet, "low")?, fleet.version("high@r1")?);
    fleet.source.behave(Behaviour::NoRanges);
    fleet
        .ok(&format!("distribute {} --all", fleet.over_http(&low)))
        .await?;
    fetched_beyond(&fleet, 0, SIZE / 4).await?;
    fleet
        .ok(&format!("distribute {high} --all --priority=10 --watch"))
        .await?;
    fleet.wait_copy(0, &low).await?;
    assert_eq!(fleet.source.bytes_served_again(), 0);
    Ok(())
}

#[tokio::test]
async fn node_choice_for_a_count_accounts_for_queued_transfers() -> Result<()> {
    let node = "--max-transfers=1 --max-store-size=100MiB";
    let fleet = Fleet::start(&[node, node]).await?;
    fleet.source.hold_at(0);
    let mut chosen = Vec::new();
    for number in 0..6 {
        let source = fleet.over_http(&version(&fleet, &format!("m{number}"))?);
        let job = fleet.json(&format!("distribute {source} --count=1")).await?;
        chosen.push(job["target_nodes"][0] == fleet.cluster.nodes[0]);
    }
    // The split need not be exactly even. A node's reported free space lags behind its running transfer, so the master
    // can count that transfer's size twice.
    let on_first = chosen.iter().filter(|is_first| **is_first).count();
    assert!((2..=4).contains(&on_first), "{chosen:?}");
    Ok(())
}

#[tokio::test]
async fn new_node_fetches_from_peers_in_its_zone_even_if_it_is_labeled_mid_transfer() -> Result<()> {
    let mut fleet = Fleet::start(&["--label=zone=a", "--label=topology.kubernetes.io/zone=b"]).await?;
    let version = version(&fleet, "chat")?;
    fleet
        .ok(&format!("pin create chat {version} --all --watch"))
        .await?;
    fleet.join(2, "--label=zone=b").await?;
    fleet.wait_copy(2, &version).await?;
    assert!(fleet.cluster.client_metric(2, FROM_ELSEWHERE).await? < SIZE / 8);

    fleet.join(3, "--download-limit=2MiB/s").await?;
    fetched_beyond(&fleet, 3, 0).await?;
    fleet.ok("nodes label n3:1 zone=a").await?;
    let before = fleet.cluster.client_metric(3, FROM_ELSEWHERE).await?;
    fleet.wait_copy(3, &version).await?;
    let after = fleet.cluster.client_metric(3, FROM_ELSEWHERE).await?;
    assert!(before > 0 && after - before < 3 * SIZE / 8, "{before} {after}");
    Ok(())
}
