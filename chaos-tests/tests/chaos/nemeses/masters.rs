//! Masters that die, freeze, restart, or whose wall clocks jump.

use super::{calm, created_at, leader_among, masters_only, post_job, probe, term, view, whole, write};
use crate::LONG;
use anyhow::{Context, Result};
use mooncake_testbed::{Nemesis, Testbed, Who};

#[tokio::test]
async fn cluster_recovers_from_killing_the_leader_a_follower_a_majority_or_all() -> Result<()> {
    let mut bed = masters_only(calm).await?;
    let before = whole(&mut bed).await?;

    let fault = Nemesis::Kill(Who::Leader).inject(&mut bed).await?;
    let dead = fault.victims[0];
    assert_eq!(probe(&bed, dead, "/livez").await, 0);
    let rest: Vec<usize> = (0..3).filter(|&i| i != dead).collect();
    let leader = leader_among(&bed, &rest).await?;
    assert!(term(&bed, leader).await? > before, "a new leader, a new term");
    assert_eq!(write(&bed, leader, "leader-dead").await?, 201);
    fault.heal(&mut bed).await?;
    let term_now = whole(&mut bed).await?;

    let fault = Nemesis::Kill(Who::Follower).inject(&mut bed).await?;
    assert_eq!(probe(&bed, fault.victims[0], "/livez").await, 0);
    assert_eq!(write(&bed, leader, "follower-dead").await?, 201);
    fault.heal(&mut bed).await?;
    assert_eq!(
        whole(&mut bed).await?,
        term_now,
        "a follower's death is no election"
    );

    let fault = Nemesis::Kill(Who::Majority).inject(&mut bed).await?;
    assert_eq!(fault.victims.len(), 2);
    let left = (0..3)
        .find(|i| !fault.victims.contains(i))
        .context("one is left")?;
    let status = write(&bed, left, "majority-dead").await?;
    assert!(
        matches!(status, 503 | 504),
        "{status}: one of three decides nothing"
    );
    fault.heal(&mut bed).await?;
    whole(&mut bed).await?;

    let fault = Nemesis::Kill(Who::All).inject(&mut bed).await?;
    for i in 0..3 {
        assert_eq!(probe(&bed, i, "/livez").await, 0);
    }
    fault.heal(&mut bed).await?;
    whole(&mut bed).await?;
    for id in ["leader-dead", "follower-dead"] {
        assert_eq!(bed.cluster.job(id).await?["job_id"], id, "acknowledged is kept");
    }
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn a_leader_frozen_for_longer_than_an_election_is_replaced_and_steps_down() -> Result<()> {
    let mut bed = masters_only(|_| ()).await?;
    let before = whole(&mut bed).await?;
    let fault = Nemesis::Freeze(Who::Leader).inject(&mut bed).await?;
    let frozen = fault.victims[0];
    let rest: Vec<usize> = (0..3).filter(|&i| i != frozen).collect();
    let leader = leader_among(&bed, &rest).await?;
    assert_eq!(write(&bed, leader, "frozen").await?, 201);
    assert!(bed.cluster.masters[frozen].is_running());
    assert_eq!(probe(&bed, frozen, "/livez").await, 0, "frozen");
    fault.heal(&mut bed).await?;
    assert!(whole(&mut bed).await? > before);
    assert_eq!(
        probe(&bed, frozen, "/leaderz").await,
        503,
        "it learned of its successor"
    );
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn a_rolling_restart_replaces_every_process_and_loses_nothing() -> Result<()> {
    let mut bed = masters_only(|_| ()).await?;
    let leader = bed.cluster.leader().await?;
    assert_eq!(write(&bed, leader, "kept").await?, 201);
    let pids = |bed: &Testbed| -> Vec<_> { bed.cluster.masters.iter().map(|m| m.pid()).collect() };
    let before = pids(&bed);
    let fault = Nemesis::RollingRestart.inject(&mut bed).await?;
    fault.heal(&mut bed).await?;
    whole(&mut bed).await?;
    assert!(
        pids(&bed)
            .iter()
            .all(|pid| pid.is_some() && !before.contains(pid))
    );
    assert_eq!(bed.cluster.job("kept").await?["job_id"], "kept");
    bed.finish();
    Ok(())
}

/// Converts a timestamp such as `2026-11-29T19:46:54.075Z` to minutes since 0000-03-01.
fn minutes(stamp: &str) -> Result<i64> {
    let part = |from: usize, to: usize| -> Result<i64> { Ok(stamp.get(from..to).context("short")?.parse()?) };
    let (year, month, day) = (part(0, 4)?, part(5, 7)?, part(8, 10)?);
    // Count years from March, so that a leap day is the last day of its year.
    let (year, month) = if month < 3 {
        (year - 1, month + 9)
    } else {
        (year, month - 3)
    };
    let days = 365 * year + year / 4 - year / 100 + year / 400 + (153 * month + 2) / 5 + day - 1;
    Ok((days * 24 + part(11, 13)?) * 60 + part(14, 16)?)
}

#[tokio::test]
async fn next_leader_adopts_a_forward_clock_jump_and_cluster_time_never_goes_back() -> Result<()> {
    let mut bed = masters_only(|o| {
        calm(o);
        o.clocks = true;
    })
    .await?;
    let before = whole(&mut bed).await?;
    let leader = bed.cluster.leader().await?;
    assert_eq!(write(&bed, leader, "clock-0").await?, 201);
    let start = minutes(&created_at(&bed, "clock-0").await?)?;

    // Move every clock an hour ahead. That causes no election, and only the next leader picks up the new time.
    let fault = Nemesis::ClockJump(Who::All, 3600).inject(&mut bed).await?;
    bed.cluster.masters[leader].freeze()?;
    let rest: Vec<usize> = (0..3).filter(|&i| i != leader).collect();
    let second = leader_among(&bed, &rest).await?;
    bed.cluster.masters[leader].thaw()?;
    let after = whole(&mut bed).await?;
    assert!(after > before);
    assert_eq!(write(&bed, second, "clock-1").await?, 201);
    let ahead = minutes(&created_at(&bed, "clock-1").await?)?;
    assert!(
        (59..62).contains(&(ahead - start)),
        "{start} {ahead}: the new leader read the jump"
    );

    // Move every clock two hours back from there. The log's time must not go back, and no election may start.
    fault.heal(&mut bed).await?;
    let fault = Nemesis::ClockJump(Who::All, -3600).inject(&mut bed).await?;
    assert_eq!(whole(&mut bed).await?, after, "no election");
    bed.cluster.masters[second].kill();
    let rest: Vec<usize> = (0..3).filter(|&i| i != second).collect();
    let third = leader_among(&bed, &rest).await?;
    assert_eq!(write(&bed, third, "clock-2").await?, 201);
    let back = minutes(&created_at(&bed, "clock-2").await?)?;
    assert!(back >= ahead, "{ahead} {back}: never behind what is in the log");
    fault.heal(&mut bed).await?;
    bed.cluster.masters[second].start()?;
    whole(&mut bed).await?;
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn a_wiped_master_is_refused_under_its_old_id_and_comes_back_under_a_new_one() -> Result<()> {
    let mut bed = masters_only(|_| ()).await?;
    let leader = bed.cluster.leader().await?;
    assert_eq!(write(&bed, leader, "kept").await?, 201);
    let fault = Nemesis::Wipe(Who::Follower).inject(&mut bed).await?;
    let wiped = fault.victims[0];
    assert!(!bed.cluster.data_dirs[wiped].exists());
    // The other two masters keep committing, and the wiped one remains a member.
    assert_eq!(write(&bed, leader, "meanwhile").await?, 201);
    assert_eq!(members(&bed, leader).await?, [1, 2, 3]);
    fault.heal(&mut bed).await?;
    // The nemesis has checked that the process with the old id exited with the code that tells a supervisor not to
    // restart it. Its log must give the reason.
    let (old_id, old) = &bed.cluster.retired[0];
    assert_eq!(*old_id, wiped as u64 + 1);
    old.wait_log("must come back as a new id", LONG).await?;
    let ids: Vec<u64> = (1..=4).filter(|id| id != old_id).collect();
    assert_eq!(members(&bed, leader).await?, ids);
    whole(&mut bed).await?;
    // The new master is a voter: it forms a majority with the leader after the third master is killed.
    let other = (0..3).find(|&i| i != wiped && i != leader).context("other")?;
    bed.cluster.masters[other].kill();
    let leader = leader_among(&bed, &[leader, wiped]).await?;
    assert_eq!(write(&bed, leader, "with-the-new-one").await?, 201);
    bed.cluster.masters[other].start()?;
    whole(&mut bed).await?;
    for id in ["kept", "meanwhile", "with-the-new-one"] {
        assert_eq!(bed.cluster.job(id).await?["job_id"], id);
    }
    bed.finish();
    Ok(())
}

/// Returns the ids of the members, as master `i` reports them.
async fn members(bed: &Testbed, i: usize) -> Result<Vec<u64>> {
    let view = view(bed, i).await?;
    let members = view["members"].as_array().context("members")?;
    members.iter().map(|m| m["id"].as_u64().context("id")).collect()
}

#[tokio::test]
async fn repeated_leadership_transfers_lose_no_write() -> Result<()> {
    const TIMES: u32 = 30;
    let mut bed = masters_only(|_| ()).await?;
    let before = whole(&mut bed).await?;
    // Meanwhile, a separate caller writes through any master, and retries each request until it is acknowledged.
    let (stop, stopped) = tokio::sync::watch::channel(false);
    let caller = tokio::spawn(callers_writes(
        bed.cluster.endpoints.clone(),
        bed.cluster.nodes[0].clone(),
        stopped,
    ));
    let fault = Nemesis::TransferStorm { times: TIMES }.inject(&mut bed).await?;
    fault.heal(&mut bed).await?;
    stop.send_replace(true);
    let acknowledged = caller.await??;
    let after = whole(&mut bed).await?;
    assert!(
        after >= before + u64::from(TIMES),
        "{before} {after}: each hand-over is a term"
    );
    assert!(!acknowledged.is_empty());
    for id in &acknowledged {
        assert_eq!(bed.cluster.job(id).await?["job_id"], *id, "acknowledged is kept");
    }
    bed.finish();
    Ok(())
}

/// Creates jobs until it is told to stop, and returns those that were acknowledged.
async fn callers_writes(
    endpoints: Vec<String>,
    node: String,
    stopped: tokio::sync::watch::Receiver<bool>,
) -> Result<Vec<String>> {
    let http = mooncake_testbed::cluster::http_client()?;
    let mut acknowledged = Vec::new();
    for n in 0.. {
        if *stopped.borrow() {
            break;
        }
        let id = format!("storm-{n}");
        let url = &endpoints[n % endpoints.len()];
        if matches!(post_job(&http, url, &node, &id, 1).await, Ok(200 | 201)) {
            acknowledged.push(id);
        }
    }
    Ok(acknowledged)
}

#[tokio::test]
async fn adding_and_removing_members_loses_no_write() -> Result<()> {
    let mut bed = masters_only(calm).await?;
    let before = whole(&mut bed).await?;
    let leader = bed.cluster.leader().await?;
    assert_eq!(write(&bed, leader, "three").await?, 201);
    let fault = Nemesis::MembershipChurn.inject(&mut bed).await?;
    let gone = fault.victims[0];
    assert!(!bed.cluster.masters[gone].is_running());
    let mut ids: Vec<u64> = (1..=4).filter(|id| *id != gone as u64 + 1).collect();
    assert_eq!(members(&bed, leader).await?, ids);
    assert_eq!(
        term(&bed, leader).await?,
        before,
        "a follower that leaves is no election"
    );
    // The fourth master is a voter: a majority remains after another of the original three is killed.
    let other = (0..3).find(|&i| i != gone && i != leader).context("other")?;
    bed.cluster.masters[other].kill();
    assert_eq!(write(&bed, leader, "with-the-fourth").await?, 201);
    bed.cluster.masters[other].start()?;
    bed.cluster.wait_ready().await?;

    fault.heal(&mut bed).await?;
    assert_eq!(bed.cluster.masters.len(), 3);
    whole(&mut bed).await?;
    ids.retain(|id| *id != 4);
    ids.push(5);
    assert_eq!(members(&bed, gone).await?, ids);
    for id in ["three", "with-the-fourth"] {
        assert_eq!(bed.cluster.job(id).await?["job_id"], id);
    }
    // The nemesis can be injected again on the same hosts.
    let fault = Nemesis::MembershipChurn.inject(&mut bed).await?;
    fault.heal(&mut bed).await?;
    whole(&mut bed).await?;
    bed.finish();
    Ok(())
}
