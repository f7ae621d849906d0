//! Cluster time follows a majority of the masters' clocks, and no single one.

use super::{calm, created_at, leader_among, write};
use anyhow::{Context, Result, ensure};
use mooncake_proto::time::rfc3339;
use mooncake_testbed::{Testbed, TestbedOptions, testbed::master_host};
use mooncake_testing::eventually;
use serde_json::Value;
use std::time::{SystemTime, UNIX_EPOCH};

const MONTH_S: i64 = 30 * 86_400;
const YEAR_S: i64 = 365 * 86_400;
/// The allowed error of a job's date. It is far above a test's duration, and far below every clock offset.
const TOLERANCE_S: i64 = 3600;

async fn start(offsets_s: [i64; 3]) -> Result<Testbed> {
    let mut options = TestbedOptions {
        clients: 1,
        balancer: None,
        clocks: true,
        ..Default::default()
    };
    calm(&mut options);
    let mut bed = Testbed::prepare(options).await?;
    set_clocks(&bed, offsets_s)?;
    bed.cluster.start_all().await?;
    Ok(bed)
}

fn set_clocks(bed: &Testbed, offsets_s: [i64; 3]) -> Result<()> {
    (0..3).try_for_each(|i| bed.set_clock(&master_host(i), offsets_s[i]))
}

async fn transfer(bed: &mut Testbed, to: usize) -> Result<()> {
    let id = bed.cluster.ids[to].to_string();
    bed.cluster.operate(&["cluster", "transfer", &id]).await?;
    leader_among(bed, &[to]).await.map(drop)
}

/// Creates a job, which must be dated `offset_s` from the real time. A job gets the latest time in the log, so this
/// also fails if any earlier command was stamped ahead.
async fn expect_date(bed: &mut Testbed, id: &str, offset_s: i64) -> Result<()> {
    let leader = bed.cluster.leader().await?;
    assert_eq!(write(bed, leader, id).await?, 201);
    let created = created_at(bed, id).await?;
    let expected_s = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs() as i64 + offset_s;
    let [from, to] = [-TOLERANCE_S, TOLERANCE_S].map(|s| rfc3339((expected_s + s) as u64 * 1000));
    ensure!(
        from <= created && created < to,
        "job {id} is dated {created}, expected {from} to {to}"
    );
    Ok(())
}

/// The findings of doctor's `clocks` check, as `code: cause`.
async fn findings(bed: &Testbed, master: usize) -> Result<Vec<String>> {
    let (_, out, err) = bed.cluster.ctl(&[master], &["doctor", "--json"]).await?;
    let report: Value = serde_json::from_str(&out).context(err)?;
    let mut checks = report["checks"].as_array().context("checks")?.iter();
    let check = checks.find(|check| check["name"] == "clocks").context("clocks")?;
    let findings = check["findings"].as_array().context("findings")?.iter();
    Ok(findings
        .map(|f| format!("{}: {}", f["code"], f["cause"]))
        .collect())
}

#[tokio::test]
async fn one_wrong_clock_does_not_move_cluster_time() -> Result<()> {
    // Master 1 bootstraps the cluster, so it is usually the first leader.
    let mut bed = start([YEAR_S, 0, 0]).await?;
    expect_date(&mut bed, "first", 0).await?;
    for (offset_s, direction) in [(YEAR_S, "ahead"), (-YEAR_S, "behind")] {
        set_clocks(&bed, [offset_s, 0, 0])?;
        transfer(&mut bed, 1).await?;
        transfer(&mut bed, 0).await?;
        expect_date(&mut bed, &format!("transfer-{direction}"), 0).await?;
        let found = findings(&bed, 0).await?;
        assert!(
            matches!(&found[..], [one] if one.contains("clock of master 1") && one.contains(direction)),
            "{found:?}"
        );

        // After a failover, the clocks of the two remaining masters disagree.
        transfer(&mut bed, 2).await?;
        bed.cluster.masters[2].kill();
        expect_date(&mut bed, &format!("failover-{direction}"), 0).await?;
        transfer(&mut bed, 0).await?;
        expect_date(&mut bed, &format!("no-majority-{direction}"), 0).await?;
        bed.cluster.masters[2].start()?;
        bed.cluster.wait_ready().await?;
    }

    // The leader's clock jumps, and so did another master's in an earlier term.
    set_clocks(&bed, [0, YEAR_S, 0])?;
    transfer(&mut bed, 1).await?;
    transfer(&mut bed, 0).await?;
    set_clocks(&bed, [YEAR_S, 0, 0])?;
    expect_date(&mut bed, "jump", 0).await?;
    transfer(&mut bed, 2).await?;
    transfer(&mut bed, 0).await?;
    expect_date(&mut bed, "after-jump", 0).await?;
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn cluster_time_advances_after_an_outage_only_when_a_majority_of_clocks_agree() -> Result<()> {
    let mut bed = start([0; 3]).await?;
    expect_date(&mut bed, "before", 0).await?;
    bed.cluster.masters.iter_mut().for_each(|master| master.kill());

    // A month later two masters return, one of them with a wrong clock.
    set_clocks(&bed, [YEAR_S, MONTH_S, MONTH_S])?;
    bed.cluster.masters[0].start()?;
    bed.cluster.masters[1].start()?;
    transfer(&mut bed, 0).await?;
    expect_date(&mut bed, "held", 0).await?;
    let term = bed.cluster.term().await?;
    let found = findings(&bed, 0).await?;
    assert!(
        found
            .iter()
            .any(|f| f.contains("cluster_time_skew") && f.contains("behind")),
        "{found:?}"
    );

    bed.cluster.masters[2].start()?;
    eventually("the leader adopts the majority's time", async || {
        let offset_s = bed
            .cluster
            .master_metric(0, "master_clock_offset_seconds")
            .await?;
        Ok(offset_s < (YEAR_S - MONTH_S + TOLERANCE_S) as u64)
    })
    .await?;
    expect_date(&mut bed, "caught-up", MONTH_S).await?;
    assert_eq!(bed.cluster.term().await?, term);

    bed.cluster.masters.iter_mut().for_each(|master| master.kill());
    set_clocks(&bed, [2 * MONTH_S; 3])?;
    for master in &mut bed.cluster.masters {
        master.start()?;
    }
    expect_date(&mut bed, "all-ahead", 2 * MONTH_S).await?;
    bed.finish();
    Ok(())
}
