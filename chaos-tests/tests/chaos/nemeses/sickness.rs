//! While one process is sick (running, but not working properly), a new job still completes through the load balancer,
//! and operators see what is wrong.

use super::{leader_among, probe, whole, write};
use anyhow::Result;
use mooncake_proto::api::MasterProblemCode;
use mooncake_testbed::{
    ClusterOptions, Nemesis, Testbed, TestbedOptions, Who,
    cluster::NODE_DOWN,
    nemesis::{Patient::*, Sickness::*},
    testbed::{Rule, client_host, master_host},
};
use mooncake_testing::eventually;
use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

/// Returns the testbed and the directory that it serves.
async fn start() -> Result<(Testbed, PathBuf)> {
    let timers = ClusterOptions {
        raft_timers_ms: Some([100, 400, 800]),
        ..Default::default()
    };
    let options = TestbedOptions {
        clients: 2,
        master_disk_bytes: Some(128 << 20),
        client_disk_bytes: Some(64 << 20),
        master_args: timers.timer_args(),
        ..Default::default()
    };
    let mut bed = Testbed::start_with(options, |bed| {
        bed.allow_sickness()?;
        bed.use_host_names();
        Ok(())
    })
    .await?;
    let models = bed.dir().join("models");
    std::fs::create_dir(&models)?;
    bed.serve(&models).await?;
    Ok((bed, models))
}

#[tokio::test]
async fn a_hung_disk_is_noticed_in_an_idle_cluster_and_heals_by_itself() -> Result<()> {
    let (mut bed, models) = start().await?;
    for patient in [Leader, Follower] {
        let sick = HungDisk.inject(&mut bed, patient).await?;
        let leader = leader_among(&bed, &[1, 2].map(|step| (sick.victim + step) % 3)).await?;
        let id = bed.cluster.ids[sick.victim].to_string();
        let metric = format!(r#"master_member_problem{{member="{id}",code="master_disk_stalled"}}"#);
        eventually("the leader reports it", async || {
            Ok(bed.cluster.master_metric(leader, &metric).await.is_ok())
        })
        .await?;
        assert_eq!(probe(&bed, sick.victim, "/readyz").await, 503);
        for command in [&["doctor"][..], &["cluster", "status", "--check"]] {
            for master in [leader, sick.victim] {
                let (code, out, err) = bed.cluster.ctl(&[master], command).await?;
                assert!(
                    code == 1 && out.contains("Check the disk of its data directory"),
                    "{out}{err}"
                );
            }
        }
        assert_eq!(
            bed.cluster.ctl(&[leader], &["cluster", "transfer", &id]).await?.0,
            2
        );
        bed.complete_new_job(&models, &HungDisk.name(patient), 0).await?;
        sick.heal(&mut bed).await?;
        whole(&mut bed).await?;
        bed.cluster.operate(&["cluster", "status", "--check"]).await?;
    }
    bed.finish();
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn jobs_complete_under_each_disk_network_and_dns_fault_and_none_is_lost() -> Result<()> {
    let (mut bed, models) = start().await?;
    let mut faults = vec![(HungDisk, Node(1)), (DeafToNodes, Leader)];
    for patient in [Leader, Follower, Node(1)] {
        faults.extend([BlockedLog, FullDisk, Deaf, Mute].map(|sickness| (sickness, patient)));
    }
    faults.extend([SlowNames, DeadNames, WronglyRestored, Replaced].map(|sickness| (sickness, Leader)));
    for &(sickness, patient) in &faults {
        let term = whole(&mut bed).await?;
        let sick = sickness.inject(&mut bed, patient).await?;
        // Blocked log output does not even stall the affected process.
        let is_harmless = sickness == BlockedLog;
        bed.complete_new_job(&models, &sickness.name(patient), is_harmless.into())
            .await?;
        assert!(!is_harmless || bed.cluster.term().await? == term);
        sick.heal(&mut bed).await?;
    }
    for (sickness, patient) in faults {
        assert_eq!(
            bed.cluster.job(&sickness.name(patient)).await?["status"],
            "completed"
        );
    }
    bed.finish();
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn leadership_does_not_return_to_the_best_connected_master_after_it_resigns() -> Result<()> {
    let (mut bed, models) = start().await?;
    for master in [0, 1, 2] {
        whole(&mut bed).await?;
        let id = bed.cluster.ids[master].to_string();
        bed.cluster.operate(&["cluster", "transfer", &id]).await?;
        if master < 2 {
            resign(&mut bed).await?;
        }
    }
    for master in [1, 2] {
        bed.network.cut(&client_host(0), &master_host(master))?;
    }
    leader_among(&bed, &[0]).await?;
    bed.complete_new_job(&models, "after-the-transfer", 0).await?;

    let term = resign(&mut bed).await?;
    assert_leader_stays_despite_cut_off_node(&mut bed, term).await?;
    bed.finish();
    Ok(())
}

/// Waits until the leader knows of a node that reaches only another master. It then decides on every tick whether to
/// transfer leadership, and does so after 10 s. A decision to stay causes no event, so this watches the term for twice
/// as long.
async fn assert_leader_stays_despite_cut_off_node(bed: &mut Testbed, term: u64) -> Result<()> {
    let leader = bed.cluster.leader().await?;
    let mut known_since = None;
    eventually("the leader counts a cut-off node for 20 s", async || {
        assert_eq!(bed.cluster.term().await?, term, "leadership moved");
        if bed.cluster.master_metric(leader, "master_cut_off_nodes").await? == 0 {
            return Ok(false);
        }
        Ok(known_since.get_or_insert_with(Instant::now).elapsed() > Duration::from_secs(20))
    })
    .await
}

/// Hangs the leader's disk until it has a successor. Returns the new term.
async fn resign(bed: &mut Testbed) -> Result<u64> {
    let sick = HungDisk.inject(bed, Leader).await?;
    leader_among(bed, &[1, 2].map(|step| (sick.victim + step) % 3)).await?;
    sick.heal(bed).await?;
    bed.cluster.term().await
}

#[tokio::test]
#[ignore = "slow"]
async fn leadership_moves_once_to_the_master_that_clearly_more_nodes_reach() -> Result<()> {
    let mut master_args = ClusterOptions::calm().timer_args();
    master_args.push("--node-grace-s=8".into());
    let mut bed = Testbed::start(TestbedOptions {
        clients: 6,
        balancer: None,
        master_args,
        ..Default::default()
    })
    .await?;
    let (term, leader) = (whole(&mut bed).await?, bed.cluster.leader().await?);
    bed.network.cut(&client_host(0), &master_host(leader))?;
    // One cut-off node out of six is no reason to transfer leadership.
    assert_leader_stays_despite_cut_off_node(&mut bed, term).await?;
    for command in [&["cluster", "status"][..], &["nodes"], &["doctor"]] {
        let (_, out, err) = bed.cluster.ctl(&[(leader + 1) % 3], command).await?;
        let names_it = |line: &str| line.contains(&bed.cluster.nodes[0]) && line.contains("reach");
        assert!(out.lines().chain(err.lines()).any(names_it), "{out}{err}");
    }

    for client in 1..5 {
        bed.network.cut(&client_host(client), &master_host(leader))?;
    }
    leader_among(&bed, &[1, 2].map(|step| (leader + step) % 3)).await?;
    bed.cluster.wait_ready().await?;
    let log = bed.cluster.masters[leader].log();
    assert_eq!(
        log.matches(NODE_DOWN).count(),
        1,
        "only the first node was given up"
    );
    tokio::time::sleep(Duration::from_secs(12)).await;
    assert_eq!(bed.cluster.term().await?, term + 1);
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn leadership_stays_when_all_disks_are_equally_slow() -> Result<()> {
    let (mut bed, _) = start().await?;
    let (term, leader) = (whole(&mut bed).await?, bed.cluster.leader().await?);
    let slow = Nemesis::SlowDisk(Who::All, 3000).inject(&mut bed).await?;
    tokio::time::sleep(Duration::from_secs(5)).await;
    std::assert_matches!(write(&bed, leader, "slow").await?, 200 | 201);
    slow.heal(&mut bed).await?;
    assert_eq!(whole(&mut bed).await?, term);
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn job_completes_when_the_leader_is_cut_off_from_other_masters_but_not_from_nodes() -> Result<()> {
    let (mut bed, models) = start().await?;
    let leader = bed.cluster.leader().await?;
    for step in [1, 2] {
        bed.network
            .cut_both(&master_host(leader), &master_host((leader + step) % 3))?;
    }
    bed.complete_new_job(&models, "elsewhere", 0).await?;
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn leader_resigns_if_its_http_port_is_blocked_and_exits_if_its_data_directory_is_deleted() -> Result<()>
{
    let (mut bed, models) = start().await?;
    let leader = bed.cluster.leader().await?;
    for from in Vec::from_iter(bed.network.hosts().map(|host| host.address)) {
        bed.network
            .add_rule(&master_host(leader), Rule::RefusePort { from, port: 9003 })?;
    }
    bed.complete_new_job(&models, "blocked", 0).await?;
    let api = bed.cluster.api()?;
    eventually("the successor names it", async || {
        let problems = api.members().await?.problems;
        Ok(problems
            .first()
            .is_some_and(|it| it.code == MasterProblemCode::MasterHttpUnreachable))
    })
    .await?;
    bed.network.heal()?;

    let leader = bed.cluster.leader().await?;
    std::fs::remove_dir_all(&bed.cluster.data_dirs[leader])?;
    assert!(
        !bed.cluster.masters[leader]
            .wait_exit(crate::LONG)
            .await?
            .success()
    );
    bed.complete_new_job(&models, "deleted", 0).await?;
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn follower_that_cannot_forward_to_the_leader_is_not_ready() -> Result<()> {
    let (mut bed, models) = start().await?;
    let follower = (bed.cluster.leader().await? + 1) % 3;
    let others = [1, 2].map(|step| (follower + step) % 3);
    let from = bed.network.host(&master_host(follower))?.address;
    for master in others {
        bed.network
            .add_rule(&master_host(master), Rule::RefusePort { from, port: 9003 })?;
    }
    eventually("it is not ready", async || {
        Ok(probe(&bed, follower, "/readyz").await == 503)
    })
    .await?;
    bed.complete_new_job(&models, "elsewhere", 0).await?;
    assert_eq!(probe(&bed, follower, "/readyz").await, 503);

    bed.network.heal()?;
    eventually("it is ready again", async || {
        Ok(probe(&bed, follower, "/readyz").await == 200)
    })
    .await?;
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn a_forwarded_read_is_resent_if_its_connection_stalls_after_a_brief_outage() -> Result<()> {
    let (mut bed, _) = start().await?;
    let leader = bed.cluster.leader().await?;
    let follower = (leader + 1) % 3;
    let hosts = [leader, follower].map(master_host);
    assert_eq!(write(&bed, follower, "opens-the-connection").await?, 201);

    // Imitate a long TCP backoff: the connection that carries the next large request stays silent, while new ones work.
    let from = bed.network.host(&hosts[1])?.address;
    let namespace = &bed.network.host(&hosts[0])?.namespace;
    let stall = format!(
        "table inet stall {{
            set ports {{ type inet_service; flags dynamic; size 1; }}
            chain in {{
                type filter hook input priority -1;
                ip saddr {from} tcp dport 9003 ip length > 500 add @ports {{ tcp sport }}
                ip saddr {from} tcp sport @ports drop
            }}
        }}\n"
    );
    namespace.run("nft", &["-f", "-"], &stall)?;

    bed.network.cut(&hosts[0], &hosts[1])?;
    let url = format!("{}/api/v1/pins", bed.cluster.endpoints[follower]);
    let request = bed.cluster.http.get(url).header("x-padding", "x".repeat(500));
    let (response, healed) = tokio::join!(request.send(), async {
        tokio::time::sleep(Duration::from_secs(2)).await;
        bed.network.heal()
    });
    healed?;
    assert_eq!(response?.status(), 200);
    bed.finish();
    Ok(())
}
