//! Masters that are replaced, rolled back or lost for good, and the nodes that outlive them.

use crate::{JOB, fleet::Fleet};
use anyhow::Result;
use mooncake_testbed::{cluster::run_to_end, testbed::command};
use mooncake_testing::eventually;
use std::fs;

pub(crate) async fn grow(fleet: &mut Fleet) -> Result<usize> {
    let cluster = &mut fleet.cluster;
    let master = cluster.add_master()?;
    cluster.masters[master].start()?;
    let address = cluster.rpc_addresses[master].clone();
    cluster
        .operate(&["cluster", "add", &address, "--promote"])
        .await?;
    eventually("the node stores the address", async || {
        let policy = fs::read(cluster.roots[0].join(".mooncake/private/policy")).unwrap_or_default();
        Ok(String::from_utf8_lossy(&policy)
            .contains(&address)
            .then_some(master))
    })
    .await
}

#[tokio::test]
async fn a_node_follows_the_membership_across_its_restart() -> Result<()> {
    let mut fleet = Fleet::launch(1, "", &[""]).await?;
    fleet.pin("create --all", "m@1", &[0]).await?;
    grow(&mut fleet).await?;
    assert!(fleet.ok("doctor").await?.contains("only two voters"));
    grow(&mut fleet).await?;
    fleet.cluster.masters[0].kill();
    fleet.pin("update", "m@2", &[0]).await?;

    // The wiped master's flags still tell it to create a cluster of one.
    fs::remove_dir_all(&fleet.cluster.data_dirs[0])?;
    fleet.cluster.masters[0].start()?;
    assert_eq!(fleet.cluster.masters[0].wait_exit(JOB).await?.code(), Some(3));

    fleet.stop(0).await?;
    fleet.ok("pin delete chat").await?;
    fleet.join(0, "").await?;
    eventually("the link goes", async || {
        Ok((!fleet.link(0).exists()).then_some(()))
    })
    .await
}

#[tokio::test]
async fn follower_whose_disk_was_rolled_back_exits_and_doctor_reports_the_cause() -> Result<()> {
    let mut fleet = Fleet::launch(3, "", &[""]).await?;
    let follower = (fleet.cluster.leader().await? + 1) % 3;
    let data = fleet.cluster.data_dirs[follower].display().to_string();
    let [old, current] = ["old", "current"].map(|name| format!("{data}.{name}"));
    fleet.cluster.masters[follower].kill();
    command("cp", &["-a", &data, &old], "")?;
    fleet.cluster.masters[follower].start()?;
    fleet.stage("before@1", &[0]).await?;
    fleet
        .until("cluster/members", &format!("/members/{follower}/lag"), 0)
        .await?;
    fleet.cluster.masters[follower].kill();
    fs::rename(&data, &current)?;
    fs::rename(&old, &data)?;
    for _ in 0..2 {
        fleet.cluster.masters[follower].start()?;
        assert_eq!(
            fleet.cluster.masters[follower].wait_exit(JOB).await?.code(),
            Some(3)
        );
    }
    for command in ["doctor", "cluster status --check"] {
        fleet.fails(command, 1, "Its disk was rolled back").await?;
    }
    fleet.stage("after@1", &[0]).await?;

    // With its current disk back, the follower rejoins normally.
    fs::remove_dir_all(&data)?;
    fs::rename(&current, &data)?;
    fleet.cluster.masters[follower].start()?;
    fleet
        .until("cluster/members", &format!("/members/{follower}/lag"), 0)
        .await?;
    fleet.ok("cluster status --check").await.map(drop)
}

#[tokio::test]
#[ignore = "slow"]
async fn pin_symlinks_survive_loss_of_all_masters_and_the_rebuilt_cluster_repairs_and_deletes() -> Result<()>
{
    let mut fleet = Fleet::launch(1, crate::fleet::SHORT_GRACE, &["", "", ""]).await?;
    let all = [0, 1, 2];
    let pinned = fleet.pin("create --all", "m@1", &all).await?;
    // Rebuild the cluster by a plain bootstrap, then twice by the runbook, which also raises the recovery epoch.
    for round in 0..3 {
        let old = fleet.stage(&format!("old@{round}"), &all).await?;
        fleet.cluster.masters[0].kill();
        fs::remove_dir_all(&fleet.cluster.data_dirs[0])?;
        fleet.start_masters().await?;
        if round > 0 {
            fleet.cluster.masters[0].terminate(JOB).await?;
            let dir = format!("--data-dir={}", fleet.cluster.data_dirs[0].display());
            let (code, _, err) = run_to_end(
                "mooncake_master",
                &["recover".into(), "--force-new-cluster".into(), dir],
            )
            .await?;
            assert_eq!(code, 0, "{err}");
            fleet.start_masters().await?;
        }
        fleet.cluster.wait_ready().await?;
        fleet.stop(0).await?;
        fleet.join(0, "").await?;
        for node in all {
            eventually("the copy is recorded", async || {
                Ok(fleet.explain(&format!("old@{round}"), node).await.ok())
            })
            .await?;
        }
        fleet
            .ok(&format!("models delete old@{round} --all --yes"))
            .await?;
        eventually("it is deleted", async || {
            Ok(all
                .iter()
                .all(|&node| !fleet.copy(node, &old).exists())
                .then_some(()))
        })
        .await?;
        assert!(fleet.ok("doctor").await?.contains("which get no updates: 1"));
        assert!(all.iter().all(|&node| pinned.is_in(&fleet.link(node))));
        fleet
            .ok(&format!("pin create chat {pinned} --all --watch"))
            .await?;
        fs::remove_file(fleet.link(2).join("weights.bin"))?;
        fleet.wait_links(&all, &pinned).await?;
    }
    fleet.ok("pin delete chat").await?;
    eventually("the link goes", async || {
        Ok((!fleet.link(0).exists()).then_some(()))
    })
    .await
}

#[tokio::test]
async fn version_is_not_deleted_while_a_pin_symlink_from_a_lost_cluster_points_to_it() -> Result<()> {
    let mut fleet = Fleet::start(&[""]).await?;
    let pinned = fleet.pin("create --all", "m@1", &[0]).await?;
    fleet
        .ok(&format!("pin create also {pinned} --all --watch"))
        .await?;
    fleet.cluster.masters[0].kill();
    fs::remove_dir_all(&fleet.cluster.data_dirs[0])?;
    fleet.start_masters().await?;
    eventually("the copy is recorded", async || {
        Ok(fleet.explain("m@1", 0).await.ok())
    })
    .await?;
    fs::remove_dir_all(fleet.cluster.roots[0].join("pins/also"))?;
    let output = fleet.ok("models delete m@1 --all --yes").await?;
    assert!(output.contains("no node has deleted"), "{output}");
    assert!(fleet.ok("doctor").await?.contains("links to it"));
    assert!(pinned.is_in(&fleet.link(0)));
    fs::remove_dir_all(fleet.cluster.roots[0].join("pins/chat"))?;
    eventually("it is deleted", async || {
        Ok((!fleet.copy(0, &pinned).exists()).then_some(()))
    })
    .await
}

#[tokio::test]
async fn blocked_log_output_drops_and_counts_lines_and_does_not_delay_the_exit() -> Result<()> {
    let mut fleet = Fleet::start(&[]).await?;
    let master = &mut fleet.cluster.masters[0];
    master.kill();
    master.pipe_log();
    master.set_env("RUST_LOG", "trace");
    master.start()?;
    let blocked = master.block_log()?;
    fleet.cluster.wait_masters_ready().await?;
    eventually("lines are dropped", async || {
        for _ in 0..100 {
            fleet.cluster.get("/api/v1/nodes").await?;
        }
        let dropped = fleet
            .cluster
            .master_metric(0, "master_log_dropped_lines_total")
            .await?;
        Ok((dropped > 0).then_some(()))
    })
    .await?;
    drop(blocked);
    let master = &mut fleet.cluster.masters[0];
    master.wait_log("dropped log lines", JOB).await?;
    let _blocked = master.block_log()?;
    assert!(master.terminate(JOB).await?.success());
    Ok(())
}

#[tokio::test]
async fn a_leader_replaces_its_damaged_snapshot_for_a_follower_that_needs_it() -> Result<()> {
    let mut fleet = Fleet::launch(3, "--snapshot-every 20 --snapshot-keep 1", &[""]).await?;
    let leader = fleet.cluster.leader().await?;
    let follower = (leader + 1) % 3;
    fleet.cluster.masters[follower].kill();
    let stopped_at = fleet
        .cluster
        .master_metric(leader, "master_raft_last_log_index")
        .await?;
    for round in 0.. {
        fleet.stage(&format!("m@{round}"), &[0]).await?;
        if fleet
            .cluster
            .master_metric(leader, "master_raft_purged_index")
            .await?
            > stopped_at
        {
            break;
        }
    }
    for data in &fleet.cluster.data_dirs {
        for snapshot in fs::read_dir(data.join("snapshots"))? {
            fs::write(snapshot?.path(), "damaged")?;
        }
    }
    fleet.cluster.masters[follower].start()?;
    fleet
        .until("cluster/members", &format!("/members/{follower}/lag"), 0)
        .await
        .map(drop)
}

#[tokio::test]
async fn master_exits_without_its_raft_log_and_starts_once_the_log_is_back() -> Result<()> {
    let mut fleet = Fleet::start(&[]).await?;
    let data = fleet.cluster.data_dirs[0].clone();
    let mut logs = Vec::new();
    for entry in fs::read_dir(data.join("db"))? {
        let name = entry?.file_name();
        if name.to_string_lossy().ends_with(".log") {
            fs::rename(data.join("db").join(&name), data.join(&name))?;
            logs.push(name);
        }
    }
    assert_eq!(fleet.cluster.masters[0].wait_exit(JOB).await?.code(), Some(3));
    for name in logs {
        fs::rename(data.join(&name), data.join("db").join(&name))?;
    }
    fleet.start_masters().await?;
    fleet.ok("cluster status --check").await.map(drop)
}

#[tokio::test]
async fn unrelated_cluster_at_a_former_address_keeps_running_and_gets_a_node_only_on_request() -> Result<()> {
    let mut fleet = Fleet::launch(3, "", &[""]).await?;
    let old = fleet.cluster.renew_master(2)?.to_string();
    fleet.cluster.leader().await?;
    fleet.cluster.masters[2].start_with(&["--bootstrap".into()])?;
    fleet.cluster.masters[2]
        .wait_log("the call is meant for master", JOB)
        .await?;
    eventually("the master is removed", async || {
        Ok(fleet.cluster.ctl(&[0, 1], &["cluster", "remove", &old]).await?.0 == 0)
    })
    .await?;
    // The leader sends pins and the masters' membership in one policy message. So once the node links this pin, it also
    // knows the new membership.
    let version = fleet.version("m@1")?;
    let pin = format!("pin create chat {version} --all --watch");
    let (code, _, error) = fleet
        .cluster
        .ctl(&[0, 1], &Vec::from_iter(pin.split_whitespace()))
        .await?;
    assert_eq!(code, 0, "{error}");
    fleet.wait_links(&[0], &version).await?;

    let cluster = &mut fleet.cluster;
    cluster.clients[0].terminate(JOB).await?;
    cluster.masters[..2].iter_mut().for_each(|master| master.kill());
    cluster.clients[0].start()?;
    cluster.clients[0].wait_log("foreign_cluster", JOB).await?;
    assert_eq!(cluster.master_metric(2, "master_node_sessions").await?, 0);

    cluster.clients[0].terminate(JOB).await?;
    let all = cluster.rpc_addresses.join(",");
    cluster.clients[0]
        .args_mut()
        .iter_mut()
        .for_each(|arg| *arg = arg.replace(&all, &cluster.rpc_addresses[2]));
    cluster.clients[0].start()?;
    eventually("the node moves", async || {
        Ok(cluster.master_metric(2, "master_node_sessions").await? == 1)
    })
    .await?;
    cluster.masters[..2]
        .iter_mut()
        .try_for_each(|master| master.start())?;
    eventually("the former cluster says where it is", async || {
        Ok(cluster
            .ctl(&[0, 1], &["doctor"])
            .await?
            .1
            .contains("has a session, but"))
    })
    .await
}
