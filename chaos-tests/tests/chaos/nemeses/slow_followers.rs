//! Followers whose disks are slow keep the quorum; those whose disks hang do not.

use super::{leader_among, probe, whole, with_slow_disks, write};
use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use mooncake_testbed::{ClusterOptions, Nemesis, Testbed, Who};
use mooncake_testing::eventually;
use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

/// The delay of each sync. It exceeds the leader's wait for a quorum (1 s) and for an append (2 s), and the election
/// timeout.
const SYNC: Duration = Duration::from_millis(2100);

/// Returns the testbed and its leader.
async fn start(more_args: &[&str]) -> Result<(Testbed, usize)> {
    let timers = ClusterOptions {
        raft_timers_ms: Some([100, 400, 800]),
        ..Default::default()
    };
    let mut master_args = timers.timer_args();
    master_args.extend(more_args.iter().map(ToString::to_string));
    let mut bed = with_slow_disks(|options| options.master_args = master_args).await?;
    whole(&mut bed).await?;
    let leader = bed.cluster.leader().await?;
    Ok((bed, leader))
}

fn followers(leader: usize) -> [usize; 2] {
    [1, 2].map(|step| (leader + step) % 3)
}

fn delay(bed: &Testbed, leader: usize, sync: Duration) -> Result<Vec<PathBuf>> {
    let delay = |i| bed.delay_syncs(i, sync.as_millis() as u64);
    followers(leader).into_iter().map(delay).collect()
}

/// Runs `work`, and fails if any master reports trouble meanwhile.
async fn healthy_during<T>(bed: &Testbed, leader: usize, work: impl Future<Output = Result<T>>) -> Result<T> {
    let watch = async {
        loop {
            ensure!(
                probe(bed, leader, "/leaderz").await == 200,
                "a linearizable read failed"
            );
            for i in 0..3 {
                ensure!(probe(bed, i, "/readyz").await == 200, "master {i} is not ready");
                let has_quorum = bed.cluster.master_metric(i, "master_has_quorum").await?;
                ensure!(has_quorum == 1, "master {i} reports no quorum");
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::select! {
        done = work => done,
        failed = watch => failed,
    }
}

#[tokio::test]
async fn masters_stay_ready_while_overlapping_writes_succeed() -> Result<()> {
    let (mut bed, leader) = start(&[]).await?;
    let term = bed.cluster.term().await?;
    delay(&bed, leader, SYNC)?;
    let writes = (0..12).map(async |n| {
        tokio::time::sleep(SYNC / 3 * n).await;
        let started = Instant::now();
        let status = write(&bed, leader, &format!("slow-{n}")).await?;
        assert!(started.elapsed() >= SYNC, "acknowledged before a follower synced");
        anyhow::Ok(status)
    });
    let doctor = async {
        tokio::time::sleep(2 * SYNC).await;
        let (_, out, _) = bed.cluster.ctl(&[leader], &["doctor"]).await?;
        ensure!(out.contains("3 running and caught up"), "{out}");
        Ok(())
    };
    let (statuses, ()) = healthy_during(&bed, leader, async {
        tokio::try_join!(try_join_all(writes), doctor)
    })
    .await?;
    // A write can wait for two syncs, which is close to its deadline on a busy machine.
    let late = statuses.iter().filter(|status| **status != 201).count();
    assert!(
        late <= 2 && statuses.iter().all(|s| matches!(s, 200 | 201 | 504)),
        "{statuses:?}"
    );
    assert_eq!(bed.cluster.term().await?, term);
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn purging_the_log_on_slow_disks_starts_no_election() -> Result<()> {
    let (mut bed, leader) = start(&["--snapshot-every=4", "--snapshot-keep=1"]).await?;
    let term = bed.cluster.term().await?;
    let purged = async |i| bed.cluster.master_metric(i, "master_raft_purged_index").await;
    let applied = bed
        .cluster
        .master_metric(leader, "master_raft_applied_index")
        .await?;
    delay(&bed, leader, SYNC)?;
    let mut n = 0;
    let writes = eventually("both followers purge new entries", async || {
        n += 1;
        // A write that queues behind a purge can miss its deadline, and is then retried (200) or times out.
        let status = write(&bed, leader, &format!("purge-{n}")).await?;
        ensure!(matches!(status, 200 | 201 | 504), "status {status}");
        let [first, second] = followers(leader);
        Ok(purged(first).await?.min(purged(second).await?) > applied)
    });
    healthy_during(&bed, leader, writes).await?;
    assert_eq!(bed.cluster.term().await?, term);
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn leader_reports_not_ready_when_follower_disks_hang_or_it_is_isolated() -> Result<()> {
    let (mut bed, leader) = start(&[]).await?;
    let delays = delay(&bed, leader, Duration::from_secs(12))?;
    assert_eq!(write(&bed, leader, "hung").await?, 504);
    eventually("the leader reports no quorum", async || {
        let has_quorum = bed.cluster.master_metric(leader, "master_has_quorum").await?;
        Ok(has_quorum == 0 && probe(&bed, leader, "/readyz").await == 503)
    })
    .await?;
    delays.iter().try_for_each(std::fs::remove_file)?;
    whole(&mut bed).await?;

    // Isolate the leader while the followers are in the middle of a sync.
    let leader = bed.cluster.leader().await?;
    let delays = delay(&bed, leader, SYNC)?;
    let unfinished = tokio::time::timeout(SYNC / 8, write(&bed, leader, "cut")).await;
    assert!(unfinished.is_err(), "{unfinished:?}");
    let fault = Nemesis::Isolate(Who::Leader).inject(&mut bed).await?;
    assert_eq!(probe(&bed, leader, "/leaderz").await, 503);
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert_eq!(probe(&bed, leader, "/readyz").await, 503);
    delays.iter().try_for_each(std::fs::remove_file)?;
    let successor = leader_among(&bed, &followers(leader)).await?;
    assert_eq!(write(&bed, successor, "after").await?, 201);
    fault.heal(&mut bed).await?;
    whole(&mut bed).await?;
    bed.finish();
    Ok(())
}
