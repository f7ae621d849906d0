//! Disks that lose power, run full or are slow.

use super::{leader_among, masters_only, term, whole, write, write_sized};
use crate::LONG;
use anyhow::{Context, Result};
use mooncake_testbed::{Model, Nemesis, Testbed, TestbedOptions, Who, assert_status};
use mooncake_testing::eventually;
use std::time::Instant;

const DISK_BYTES: u64 = 64 << 20;
/// The content of a file that is never synced. It is too large for a file system to store inline with the metadata.
const CANARY: &[u8] = &[7; 64 << 10];

#[tokio::test]
async fn acknowledged_writes_survive_power_loss_on_all_masters() -> Result<()> {
    let mut bed = masters_only(|o| o.master_disk_bytes = Some(DISK_BYTES)).await?;
    let leader = bed.cluster.leader().await?;
    assert_eq!(write(&bed, leader, "synced").await?, 201);
    let canaries: Vec<_> = bed
        .master_disks
        .iter()
        .map(|d| d.path().join("never-synced"))
        .collect();
    for canary in &canaries {
        std::fs::write(canary, CANARY)?;
    }
    let fault = Nemesis::PowerLoss(Who::All).inject(&mut bed).await?;
    fault.heal(&mut bed).await?;
    for canary in &canaries {
        // The canary's directory entry may survive, because a master's sync commits metadata too. Its data must not
        // survive.
        assert!(
            std::fs::read(canary).map_or(true, |data| data != CANARY),
            "{} survived: no power was lost",
            canary.display()
        );
    }
    whole(&mut bed).await?;
    assert_eq!(bed.cluster.job("synced").await?["job_id"], "synced");
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn leader_with_a_full_disk_exits_and_another_takes_over() -> Result<()> {
    let mut bed = masters_only(|o| o.master_disk_bytes = Some(DISK_BYTES)).await?;
    let fault = Nemesis::DiskFull(Who::Leader).inject(&mut bed).await?;
    let full = fault.victims[0];
    // RocksDB has preallocated some of its log: write until it needs more, 300 KB at a time.
    let mut n = 0;
    eventually("the full master ends", async || {
        n += 1;
        let _ = write_sized(&bed, full, &format!("full-{n}"), 4000).await;
        Ok(!bed.cluster.masters[full].is_running())
    })
    .await?;
    let status = bed.cluster.masters[full].wait_exit(LONG).await?;
    assert!(!status.success(), "{status}");
    let log = bed.cluster.masters[full].log();
    assert!(
        log.contains("No space left on device"),
        "{}",
        bed.cluster.masters[full].log_tail()
    );
    let rest: Vec<usize> = (0..3).filter(|&i| i != full).collect();
    let leader = leader_among(&bed, &rest).await?;
    assert_eq!(write(&bed, leader, "others").await?, 201);
    fault.heal(&mut bed).await?;
    whole(&mut bed).await?;
    bed.finish();
    Ok(())
}

async fn two_clients(id: &str, bytes: u64) -> Result<(Testbed, Model, tempfile::TempDir)> {
    let mut bed = Testbed::start(TestbedOptions {
        masters: 1,
        clients: 2,
        balancer: None,
        client_disk_bytes: Some(DISK_BYTES),
        ..Default::default()
    })
    .await?;
    let directory = tempfile::tempdir()?;
    let model = Model::create(directory.path(), id, &[("a.bin", bytes)])?;
    bed.serve(directory.path()).await?;
    Ok((bed, model, directory))
}

#[tokio::test]
async fn power_loss_on_a_client_only_causes_blocks_to_be_fetched_again() -> Result<()> {
    let (mut bed, model, _directory) = two_clients("power", 12 << 20).await?;
    bed.source()?.limit_rate(Some(4 << 20));
    let nodes = bed.cluster.nodes.clone();
    let targets: Vec<&str> = nodes.iter().map(String::as_str).collect();
    let request = model.request("power", &bed.source()?.url.clone(), &nodes[0], &targets)?;
    assert_status(bed.cluster.post_job(&request).await?, 201);
    eventually("the transfer has begun", async || {
        Ok(bed.source()?.bytes_served() > 3 << 20)
    })
    .await?;
    let canary = bed.client_disks[1].path().join("never-synced");
    std::fs::write(&canary, CANARY)?;
    let fault = Nemesis::ClientPowerLoss(1).inject(&mut bed).await?;
    fault.heal(&mut bed).await?;
    assert!(
        std::fs::read(&canary).map_or(true, |data| data != CANARY),
        "no power was lost"
    );
    let done = bed.cluster.wait_ended("power", LONG).await?;
    assert_eq!(done["status"], "completed", "{done:#}");
    for node in 0..2 {
        let placement = bed.cluster.placement(&done, node);
        model.assert_equal(placement["local_path"].as_str().context("local_path")?)?;
    }
    assert_eq!(bed.source()?.bytes_served_again(), 0, "the seed was not the one");
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn client_reports_a_full_disk_and_succeeds_once_it_has_space() -> Result<()> {
    let (mut bed, model, _directory) = two_clients("full", 6 << 20).await?;
    let fault = Nemesis::ClientDiskFull(1).inject(&mut bed).await?;
    let nodes = bed.cluster.nodes.clone();
    let targets: Vec<&str> = nodes.iter().map(String::as_str).collect();
    let url = bed.source()?.url.clone();
    let mut request = model.request("full-1", &url, &nodes[0], &targets)?;
    request["policy"] = serde_json::json!({"max_attempts": 1});
    assert_status(bed.cluster.post_job(&request).await?, 201);
    let ended = bed.cluster.wait_ended("full-1", LONG).await?;
    assert_eq!(ended["status"], "failed", "{ended:#}");
    let error = bed.cluster.placement(&ended, 1)["last_error"].to_string();
    assert!(error.contains("space"), "{ended:#}");
    fault.heal(&mut bed).await?;
    request["job_id"] = "full-2".into();
    let done = bed.cluster.complete(&request, LONG).await?;
    let placement = bed.cluster.placement(&done, 1);
    model.assert_equal(placement["local_path"].as_str().context("local_path")?)?;
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn failover_on_slow_disks_takes_at_most_three_terms() -> Result<()> {
    const SYNC_MS: u64 = 300;
    let mut bed = Testbed::prepare(TestbedOptions {
        clients: 1,
        ..Default::default()
    })
    .await?;
    bed.allow_slow_disks()?;
    bed.cluster.start_all().await?;
    // Repeat the failover, because without election back-off only about half of the kills would take too many terms.
    for (round, kind) in [Nemesis::Kill, Nemesis::Kill, Nemesis::Kill, Nemesis::Freeze]
        .iter()
        .enumerate()
    {
        let nemesis = kind(Who::Leader);
        let name = format!("{}-{round}", nemesis.name());
        let before = whole(&mut bed).await?;
        let slow = Nemesis::SlowDisk(Who::All, SYNC_MS).inject(&mut bed).await?;
        let fault = nemesis.inject(&mut bed).await?;
        let start = Instant::now();
        let survivors: Vec<_> = (0..3).filter(|i| !fault.victims.contains(i)).collect();
        let leader = leader_among(&bed, &survivors).await?;
        let took = start.elapsed();
        assert!(took.as_millis() >= (2 * SYNC_MS).into(), "syncs were not delayed");
        assert_eq!(write(&bed, leader, &name).await?, 201);
        let terms = term(&bed, leader).await? - before;
        eprintln!("{name}: {terms} terms, {took:?}");
        assert!((1..=3).contains(&terms), "{name} took {terms} terms");
        slow.heal(&mut bed).await?;
        fault.heal(&mut bed).await?;
    }
    bed.finish();
    Ok(())
}
