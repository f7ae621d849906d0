//! Network partitions of all shapes, packet loss and slow links.

use super::{calm, leader_among, masters_only, probe, term, view, whole, write, write_sized};
use anyhow::{Context, Result};
use mooncake_testbed::{
    Filter, Nemesis, Testbed, TestbedOptions, Who,
    cluster::SNAPSHOT_INSTALLED,
    nemesis::wait_purged,
    testbed::{BalancerKind, master_host},
};
use mooncake_testing::eventually;
use serde_json::Value;
use std::time::{Duration, Instant};

#[tokio::test]
async fn isolated_leader_is_replaced_and_stops_reporting_leadership() -> Result<()> {
    let mut bed = masters_only(|_| ()).await?;
    let before = whole(&mut bed).await?;
    let fault = Nemesis::Isolate(Who::Leader).inject(&mut bed).await?;
    let old = fault.victims[0];
    let rest: Vec<usize> = (0..3).filter(|&i| i != old).collect();
    let new = leader_among(&bed, &rest).await?;
    assert!(term(&bed, new).await? > before);
    assert_eq!(write(&bed, new, "majority-side").await?, 201);
    // Callers still reach the old leader. It is alive, but reports neither leadership nor readiness.
    assert_eq!(probe(&bed, old, "/livez").await, 200);
    eventually("the old leader turns not ready", async || {
        Ok(probe(&bed, old, "/leaderz").await == 503 && probe(&bed, old, "/readyz").await == 503)
    })
    .await?;
    fault.heal(&mut bed).await?;
    whole(&mut bed).await?;

    // An isolated follower does not affect the others, and does not depose their leader when it returns.
    let term_now = term(&bed, 0).await?;
    let fault = Nemesis::Isolate(Who::Follower).inject(&mut bed).await?;
    let cut = fault.victims[0];
    eventually("the follower turns not ready", async || {
        Ok(probe(&bed, cut, "/readyz").await == 503)
    })
    .await?;
    fault.heal(&mut bed).await?;
    assert_eq!(whole(&mut bed).await?, term_now, "pre-vote keeps its term down");
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn cluster_recovers_from_one_way_partitions_of_the_leader() -> Result<()> {
    let mut bed = masters_only(|_| ()).await?;
    for (n, nemesis) in [Nemesis::MuteLeader, Nemesis::DeafLeader].into_iter().enumerate() {
        let before = whole(&mut bed).await?;
        let fault = nemesis.inject(&mut bed).await?;
        let old = fault.victims[0];
        let rest: Vec<usize> = (0..3).filter(|&i| i != old).collect();
        let new = leader_among(&bed, &rest).await?;
        assert!(term(&bed, new).await? > before, "{nemesis:?}");
        assert_eq!(write(&bed, new, &format!("one-way-{n}")).await?, 201);
        assert_ne!(probe(&bed, old, "/leaderz").await, 200, "{nemesis:?}");
        fault.heal(&mut bed).await?;
    }
    whole(&mut bed).await?;
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn bridge_partition_keeps_a_leader_that_a_majority_reaches() -> Result<()> {
    let mut bed = masters_only(|_| ()).await?;
    whole(&mut bed).await?;
    let fault = Nemesis::Bridge.inject(&mut bed).await?;
    let [a, b] = fault.victims[..] else {
        anyhow::bail!("two ends")
    };
    let middle = (0..3).find(|i| *i != a && *i != b).context("one sees both")?;
    // The masters at the two ends of the bridge cannot reach each other, whichever master leads.
    let refused = bed.network.host(&master_host(a))?.namespace.run(
        "timeout",
        &[
            "0.3",
            "bash",
            "-c",
            &format!(
                "exec 3<>/dev/tcp/{}/50051",
                bed.network.host(&master_host(b))?.address
            ),
        ],
        "",
    );
    assert!(refused.is_err(), "the ends still see each other");
    // One of the three leads, and the master in the middle is part of its quorum.
    let leader = leader_among(&bed, &[a, middle, b]).await?;
    assert_eq!(write(&bed, leader, "bridge").await?, 201);
    if leader == middle {
        assert_eq!(probe(&bed, leader, "/leaderz").await, 200);
    } else {
        let cut = if leader == a { b } else { a };
        eventually("the end that the leader does not see is not ready", async || {
            // Leadership may have moved to the master in the middle meanwhile, which both ends reach.
            Ok(probe(&bed, cut, "/readyz").await == 503 || probe(&bed, middle, "/leaderz").await == 200)
        })
        .await?;
    }
    fault.heal(&mut bed).await?;
    whole(&mut bed).await?;
    bed.finish();
    Ok(())
}

/// Returns the TCP segments that the host has sent so far, as (retransmitted, all).
fn segments(bed: &Testbed, host: &str) -> Result<(u64, u64)> {
    let text = bed
        .network
        .host(host)?
        .namespace
        .run("cat", &["/proc/thread-self/net/snmp"], "")?;
    let mut tcp = text.lines().filter_map(|l| l.strip_prefix("Tcp: "));
    let (names, values) = (tcp.next().context("names")?, tcp.next().context("values")?);
    let value = |name: &str| -> Result<u64> {
        let at = names.split(' ').position(|n| n == name);
        let value = values.split(' ').nth(at.with_context(|| name.to_owned())?);
        Ok(value.with_context(|| name.to_owned())?.parse()?)
    };
    Ok((value("RetransSegs")?, value("OutSegs")?))
}

/// With 20% packet loss, at least one in this many segments is retransmitted.
const LEAST_AGAIN: u64 = 25;

#[tokio::test]
async fn writes_succeed_under_packet_loss() -> Result<()> {
    let mut bed = masters_only(|_| ()).await?;
    let sum = |bed: &Testbed| -> Result<(u64, u64)> {
        (0..3).try_fold((0, 0), |(again, all), i| {
            let of_one = segments(bed, &master_host(i))?;
            Ok((again + of_one.0, all + of_one.1))
        })
    };
    let before = sum(&bed)?;
    let fault = Nemesis::Loss { percent: 20 }.inject(&mut bed).await?;
    for n in 0..20 {
        // The leader may change and lose a request, so only require that the write succeeds eventually.
        eventually("a write under loss", async || {
            let leader = leader_among(&bed, &[0, 1, 2]).await?;
            Ok(matches!(
                write(&bed, leader, &format!("loss-{n}")).await,
                Ok(200 | 201)
            ))
        })
        .await?;
    }
    let after = sum(&bed)?;
    let (again, all) = (after.0 - before.0, after.1 - before.1);
    // The next ACK covers a lost one, so fewer segments are retransmitted than are lost.
    assert!(
        again * LEAST_AGAIN >= all,
        "{again} of {all} segments were sent again: next to nothing was lost"
    );
    fault.heal(&mut bed).await?;
    whole(&mut bed).await?;
    for n in 0..20 {
        let id = format!("loss-{n}");
        assert_eq!(bed.cluster.job(&id).await?["job_id"], *id);
    }
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn distant_leader_needs_a_round_trip_to_commit() -> Result<()> {
    const ONE_WAY_MS: u64 = 60;
    let mut bed = masters_only(|_| ()).await?;
    whole(&mut bed).await?;
    let fault = Nemesis::Delay(Who::Leader, ONE_WAY_MS).inject(&mut bed).await?;
    // Injecting the delay broke the leader's connections once. From here on, there must be no election.
    let leader = leader_among(&bed, &[0, 1, 2]).await?;
    eventually("the connections go through the wires", async || {
        Ok(fault.wire_connections() >= 2)
    })
    .await?;
    let before = term(&bed, leader).await?;
    let started = Instant::now();
    assert_eq!(write(&bed, leader, "far").await?, 201);
    if leader == fault.victims[0] {
        let took = started.elapsed();
        assert!(
            took >= Duration::from_millis(2 * ONE_WAY_MS),
            "{took:?}: nothing was delayed"
        );
        assert_eq!(term(&bed, leader).await?, before, "no election");
    }
    fault.heal(&mut bed).await?;
    whole(&mut bed).await?;
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn masters_that_are_far_from_each_other_elect_and_commit() -> Result<()> {
    const ONE_WAY_MS: u64 = 50;
    let mut bed = masters_only(|_| ()).await?;
    whole(&mut bed).await?;
    let fault = Nemesis::Delay(Who::All, ONE_WAY_MS).inject(&mut bed).await?;
    for n in 0..2 {
        let leader = leader_among(&bed, &[0, 1, 2]).await?;
        let started = Instant::now();
        assert_eq!(write(&bed, leader, &format!("far-{n}")).await?, 201);
        let took = started.elapsed();
        assert!(
            took >= Duration::from_millis(2 * ONE_WAY_MS),
            "{took:?}: nothing was delayed"
        );
        let before = term(&bed, leader).await?;
        bed.cluster.masters[leader].kill();
        let rest: Vec<usize> = (0..3).filter(|&i| i != leader).collect();
        let next = leader_among(&bed, &rest).await?;
        assert!(term(&bed, next).await? > before);
        bed.cluster.masters[leader].start()?;
    }
    // Once a leader is elected, the latency of its heartbeats must not depose it.
    let leader = leader_among(&bed, &[0, 1, 2]).await?;
    bed.cluster.wait_ready().await?;
    let before = term(&bed, leader).await?;
    for n in 0..20 {
        assert_eq!(write(&bed, leader, &format!("far-on-{n}")).await?, 201);
    }
    assert_eq!(term(&bed, leader).await?, before, "no election");
    fault.heal(&mut bed).await?;
    whole(&mut bed).await?;
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn packet_filter_that_refuses_connections_to_the_leader_causes_no_election() -> Result<()> {
    /// Spans many election timeouts, and is longer than any lease.
    const LONG_ENOUGH: Duration = Duration::from_secs(3);
    let mut bed = masters_only(|_| ()).await?;
    for filter in [Filter::AtFollower, Filter::AtLeader] {
        let before = whole(&mut bed).await?;
        let fault = Nemesis::RefuseLeader(filter).inject(&mut bed).await?;
        let [leader, follower] = fault.victims[..] else {
            anyhow::bail!("two ends")
        };
        let third = (0..3).find(|i| *i != leader && *i != follower).context("third")?;
        // Connections to the leader are refused immediately, as if its process had died.
        let to = bed.rpc_address(leader)?;
        // A follower that cannot connect to the leader cannot forward writes, so write only through the other masters.
        let (refused, through) = match filter {
            Filter::AtFollower => (vec![follower], vec![leader, third]),
            Filter::AtLeader => (vec![follower, third], vec![leader]),
        };
        for host in refused.into_iter().map(master_host) {
            let runtime = bed.network.host_mut(&host)?.runtime()?;
            let dial = tokio::net::TcpStream::connect(to);
            let dialled = tokio::time::timeout(crate::LONG, runtime.spawn(dial)).await??;
            let refused = dialled.err().context("it is not refused")?;
            assert_eq!(refused.kind(), std::io::ErrorKind::ConnectionRefused);
        }
        let started = Instant::now();
        let mut n = 0;
        while started.elapsed() < LONG_ENOUGH {
            for through in &through {
                let id = format!("{filter:?}-{n}");
                assert_eq!(write(&bed, *through, &id).await?, 201, "{filter:?}");
                n += 1;
            }
            assert_eq!(term(&bed, leader).await?, before, "{filter:?}: no election");
        }
        assert_eq!(probe(&bed, leader, "/leaderz").await, 200);
        fault.heal(&mut bed).await?;
        assert_eq!(whole(&mut bed).await?, before, "{filter:?}: no election");
    }
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn balancer_stops_using_a_leader_that_is_cut_off_from_its_quorum() -> Result<()> {
    /// The longest acceptable response time once the balancer has stopped using the cut-off leader.
    const PROMPT: Duration = Duration::from_secs(1);
    const IN_A_ROW: usize = 20;
    let mut bed = Testbed::start(TestbedOptions {
        clients: 1,
        balancer: Some(BalancerKind::HaProxy),
        ..Default::default()
    })
    .await?;
    whole(&mut bed).await?;
    let old = bed.cluster.leader().await?;
    let rest: Vec<usize> = (0..3).filter(|&i| i != old).collect();
    let [cut, b, c] = [old, rest[0], rest[1]].map(master_host);
    // Cut the leader off only from the other masters. The balancer and the callers still reach it.
    bed.network
        .partition(&[&[cut.as_str()], &[b.as_str(), c.as_str()]])?;
    eventually("the cut-off leader turns not ready", async || {
        Ok(probe(&bed, old, "/readyz").await == 503)
    })
    .await?;
    let view: Value = {
        let url = format!("{}/readyz", bed.cluster.endpoints[old]);
        bed.cluster.http.get(url).send().await?.json().await?
    };
    assert_eq!(view["code"], "no_leader", "{view:#}");
    leader_among(&bed, &rest).await?;
    let list = format!("{}/api/v1/nodes", bed.url());
    eventually("the balancer sends nobody there any more", async || {
        for _ in 0..IN_A_ROW {
            let request = bed.cluster.http.get(&list).timeout(PROMPT);
            if !request.send().await.is_ok_and(|a| a.status().is_success()) {
                return Ok(false);
            }
        }
        Ok(true)
    })
    .await?;
    bed.network.heal()?;
    whole(&mut bed).await?;
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn snapshot_over_a_slow_link_arrives_without_an_election() -> Result<()> {
    const RATE: u64 = 1_000_000;
    let args = ["--snapshot-every=50", "--snapshot-keep=1"].map(str::to_owned);
    let mut bed = masters_only(|o| o.master_args = args.to_vec()).await?;
    let before = whole(&mut bed).await?;
    let fault = Nemesis::Kill(Who::Follower).inject(&mut bed).await?;
    let away = fault.victims[0];
    let leader = bed.cluster.leader().await?;
    let known = view(&bed, leader).await?["applied_index"]
        .as_u64()
        .context("index")?;
    for n in 0..60 {
        assert_eq!(write(&bed, leader, &format!("small-{n}")).await?, 201);
    }
    for n in 0..8 {
        // Each job has 80 KB of chunk ids, which take seconds on the slow link.
        let status = write_sized(&bed, leader, &format!("large-{n}"), 1000).await?;
        assert_eq!(status, 201);
    }
    // The leader purges its log only after its next attempt to reach the dead follower has failed. A follower that
    // returned before that would get log entries instead of a snapshot.
    wait_purged(&mut bed, known).await?;
    // Wait until the large jobs' task assignments are done, so that only the snapshot uses the slow link.
    eventually("the node has answered every order", async || {
        let failed = bed
            .cluster
            .master_metric(leader, r#"mooncake_jobs{status="failed"}"#);
        Ok(failed.await? == 68)
    })
    .await?;
    let slow = Nemesis::SlowLink(Who::All, RATE).inject(&mut bed).await?;
    fault.heal(&mut bed).await?;
    let began = Instant::now();
    // The snapshot saturates the link, so a write may time out (504). Retry it, as callers do.
    eventually("a write goes through meanwhile", async || {
        Ok(matches!(write(&bed, leader, "meanwhile").await?, 200 | 201))
    })
    .await?;
    let target = view(&bed, leader).await?["applied_index"]
        .as_u64()
        .context("index")?;
    eventually("the follower has caught up", async || {
        let v = view(&bed, away).await;
        Ok(v.is_ok_and(|v| v["applied_index"].as_u64() >= Some(target)))
    })
    .await?;
    // The snapshot has 640 KB of chunk ids. Expect the transfer time of only half of that, to allow for compression.
    let took = began.elapsed();
    let least = Duration::from_secs(320_000 * 8 / RATE);
    assert!(took >= least, "caught up after {took:?}: the link is not slow");
    bed.cluster.masters[away]
        .wait_log(SNAPSHOT_INSTALLED, crate::LONG)
        .await?;
    let qdisc = bed.network.host(&master_host(away))?.namespace.run(
        "tc",
        &["-s", "qdisc", "show", "dev", "eth0"],
        "",
    )?;
    assert!(qdisc.contains("tbf") && qdisc.contains("1Mbit"), "{qdisc}");
    slow.heal(&mut bed).await?;
    assert_eq!(whole(&mut bed).await?, before, "no election");
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn follower_that_lacks_purged_entries_gets_a_snapshot_over_a_slow_link() -> Result<()> {
    const RATE: u64 = 2_000_000;
    let args = ["--snapshot-every=50", "--snapshot-keep=1"].map(str::to_owned);
    let mut bed = masters_only(|o| {
        calm(o);
        o.master_args.extend(args);
    })
    .await?;
    let before = whole(&mut bed).await?;
    let (url, node) = {
        let leader = bed.cluster.leader().await?;
        (
            bed.cluster.endpoints[leader].clone(),
            bed.cluster.nodes[0].clone(),
        )
    };
    let http = bed.cluster.http.clone();
    let writes = tokio::spawn(async move {
        for n in 0..u64::MAX {
            let id = format!("write-{n}");
            // The test only needs some writes to succeed, so a failed one is not retried.
            if super::post_job(&http, &url, &node, &id, 1).await.is_err() {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    });
    let nemesis = Nemesis::SlowSnapshot {
        bits_per_second: RATE,
    };
    let fault = nemesis.inject(&mut bed).await?;
    let away = fault.victims[0];
    let qdisc = bed.network.host(&master_host(away))?.namespace.run(
        "tc",
        &["-s", "qdisc", "show", "dev", "eth0"],
        "",
    )?;
    assert!(qdisc.contains("tbf") && qdisc.contains("2Mbit"), "{qdisc}");
    bed.cluster.masters[away]
        .wait_log(SNAPSHOT_INSTALLED, crate::LONG)
        .await?;
    writes.abort();
    fault.heal(&mut bed).await?;
    assert_eq!(whole(&mut bed).await?, before, "no election");
    bed.finish();
    Ok(())
}
