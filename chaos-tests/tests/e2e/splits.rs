//! Split clusters: wiped, restored and recovered masters that run at the same time as their original cluster.

use crate::{JOB, fleet::Fleet};
use anyhow::{Result, ensure};
use mooncake_testbed::cluster::{MASTER, run_to_end};
use mooncake_testing::eventually;
use std::fs;

async fn assert_gives_way(fleet: &mut Fleet, says: &str) -> Result<()> {
    let master = &mut fleet.cluster.masters[0];
    assert_eq!(master.wait_exit(JOB).await?.code(), Some(3));
    assert!(master.log().contains(says), "{}", master.log_tail());
    assert!(fleet.cluster.data_dirs[0].join("db").is_dir());
    Ok(())
}

async fn recover_first_master(fleet: &mut Fleet) -> Result<()> {
    fleet.cluster.masters.iter_mut().for_each(|master| master.kill());
    let dir = format!("--data-dir={}", fleet.cluster.data_dirs[0].display());
    let (code, _, error) = run_to_end(MASTER, &["recover".into(), "--force-new-cluster".into(), dir]).await?;
    ensure!(code == 0, "{error}");
    fleet.cluster.masters[0].start()?;
    wait_readiness(fleet, 0, "ok\n").await
}

async fn wait_readiness(fleet: &Fleet, master: usize, says: &str) -> Result<()> {
    let url = format!("{}/readyz", fleet.cluster.endpoints[master]);
    eventually(says, async || match fleet.cluster.http.get(&url).send().await {
        Ok(response) => Ok(response.text().await?.contains(says)),
        Err(_) => Ok(false),
    })
    .await
}

/// Returns the total number of node sessions on these masters. A master that does not respond counts as zero.
async fn sessions(fleet: &Fleet, masters: &[usize]) -> u64 {
    let mut count = 0;
    for &master in masters {
        count += fleet
            .cluster
            .master_metric(master, "master_node_sessions")
            .await
            .unwrap_or(0);
    }
    count
}

/// Waits until the master has `count` node sessions. A master counts a session before the node has stored the recovery
/// epoch, so this also waits for the nodes to confirm that.
async fn wait_sessions(fleet: &Fleet, master: usize, count: u64) -> Result<()> {
    eventually("the nodes have sessions", async || {
        let sessions = fleet.cluster.master_metric(master, "master_node_sessions").await;
        let mut registered = 0;
        for node in 0..fleet.cluster.clients.len() {
            registered += fleet
                .cluster
                .client_metric(node, "mooncake_client_session_registered")
                .await
                .unwrap_or(0);
        }
        Ok(sessions.ok() == Some(count) && registered >= count)
    })
    .await
}

/// Restarts a node with these masters in place of the first one.
fn replace_first_master(fleet: &mut Fleet, node: usize, masters: &[usize]) -> Result<()> {
    let addresses = &fleet.cluster.rpc_addresses;
    let list = Vec::from_iter(masters.iter().map(|&master| &*addresses[master])).join(",");
    let client = &mut fleet.cluster.clients[node];
    client.kill();
    for arg in client.args_mut() {
        *arg = arg.replace(&addresses[0], &list);
    }
    fleet.spawn(node, "")
}

async fn wait_split(fleet: &Fleet, endpoints: &[usize]) -> Result<()> {
    for command in [&["cluster", "status"][..], &["doctor"]] {
        eventually("the split is named", async || {
            let (_, out, _) = fleet.cluster.ctl(endpoints, command).await?;
            Ok(out.contains("some nodes are with this cluster"))
        })
        .await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_restored_master_serves_only_once_the_former_quorum_has_stopped() -> Result<()> {
    let mut fleet = Fleet::launch(3, "", &[""]).await?;
    let backup = fleet.cluster.dir().join("backup.mcb");
    fleet
        .ok(&format!("cluster snapshot save {}", backup.display()))
        .await?;
    fleet.cluster.masters[0].kill();
    fleet.restore(&backup).await?;
    for _ in 0..2 {
        fleet.cluster.masters[0].start()?;
        assert_gives_way(&mut fleet, "serving would split it").await?;
    }
    fleet.stage("old@1", &[0]).await?;

    fleet.cluster.masters.iter_mut().for_each(|master| master.kill());
    fs::remove_file(fleet.cluster.data_dirs[0].join("removed"))?;
    fleet.cluster.masters[0].start()?;
    fleet.cluster.wait_node_up(0).await?;
    fleet.stage("restored@1", &[0]).await.map(drop)
}

#[tokio::test]
#[ignore = "slow"]
async fn recovered_master_keeps_serving_when_old_masters_return_and_doctor_reports_the_split() -> Result<()> {
    let mut fleet = Fleet::launch(3, "", &[""]).await?;
    recover_first_master(&mut fleet).await?;
    wait_sessions(&fleet, 0, 1).await?;
    fleet.stage("recovered@1", &[0]).await?;

    for master in &mut fleet.cluster.masters[1..] {
        master.start()?;
    }
    // `doctor` reports the split even if all of its endpoints belong to one side.
    for endpoints in [&[0, 1, 2][..], &[0], &[1, 2]] {
        eventually("doctor names the split", async || {
            let (code, out, _) = fleet.cluster.ctl(endpoints, &["doctor", "--json"]).await?;
            Ok((code == 1 && out.contains("cluster_split")).then_some(()))
        })
        .await?;
    }
    // The earlier masters do not stop the recovered one after its restart either.
    fleet.cluster.masters[0].kill();
    fleet.cluster.masters[0].start()?;
    let command = format!("distribute {} --all --watch", fleet.version("recovered@2")?);
    let (code, _, error) = fleet
        .cluster
        .ctl(&[0], &Vec::from_iter(command.split(' ')))
        .await?;
    assert_eq!(code, 0, "{error}");
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn wiped_master_exits_when_the_other_masters_start_and_its_nodes_rejoin_them() -> Result<()> {
    let mut fleet = Fleet::launch(1, "", &[""]).await?;
    let pinned = fleet.pin("create --all", "m@1", &[0]).await?;
    for _ in 0..2 {
        crate::lost_masters::grow(&mut fleet).await?;
    }
    // A node finds its way back from the wiped master's new cluster only through its own list of masters.
    replace_first_master(&mut fleet, 0, &[0, 1, 2])?;
    fleet.cluster.masters.iter_mut().for_each(|master| master.kill());
    fs::remove_dir_all(&fleet.cluster.data_dirs[0])?;
    fleet.cluster.masters[0].start()?;
    fleet.cluster.wait_node_up(0).await?;
    fleet.stage("stray@1", &[0]).await?;

    for master in &mut fleet.cluster.masters[1..] {
        master.start()?;
    }
    assert_gives_way(&mut fleet, "must come back as a new id").await?;
    assert!(pinned.is_in(&fleet.link(0)));
    fleet.pin("update", "m@2", &[0]).await.map(drop)
}

#[tokio::test]
#[ignore = "slow"]
async fn recovered_masters_without_nodes_exit_when_the_former_quorum_returns() -> Result<()> {
    let mut fleet = Fleet::launch(3, "", &[""]).await?;
    fleet.cluster.clients[0].kill();
    recover_first_master(&mut fleet).await?;
    let added = fleet.cluster.add_master()?;
    fleet.cluster.masters[added].start()?;
    let address = fleet.cluster.rpc_addresses[added].clone();
    eventually("a master is added", async || {
        Ok(fleet
            .cluster
            .ctl(&[0], &["cluster", "add", &address, "--promote"])
            .await?
            .0
            == 0)
    })
    .await?;
    for master in &mut fleet.cluster.masters[1..added] {
        master.start()?;
    }
    assert_gives_way(&mut fleet, "serving would split it").await?;

    // The added master knows no former member, so only a node can tell it about the former quorum.
    replace_first_master(&mut fleet, 0, &[added])?;
    assert_eq!(fleet.cluster.masters[added].wait_exit(JOB).await?.code(), Some(3));
    fleet.cluster.wait_node_up(0).await?;
    fleet.stage("m@1", &[0]).await.map(drop)
}

#[tokio::test]
async fn old_and_recovered_clusters_that_both_have_nodes_keep_serving_and_report_the_split() -> Result<()> {
    let mut fleet = Fleet::launch(3, "", &["", ""]).await?;
    fleet.cluster.clients[1].kill();
    recover_first_master(&mut fleet).await?;
    wait_sessions(&fleet, 0, 1).await?;
    fleet.cluster.masters[0].kill();
    for master in &mut fleet.cluster.masters[1..] {
        master.start()?;
    }
    fleet.cluster.clients[1].start()?;
    eventually("a node joins the earlier masters", async || {
        Ok(sessions(&fleet, &[1, 2]).await == 1)
    })
    .await?;
    fleet.cluster.masters[0].start()?;

    wait_split(&fleet, &[0]).await?;
    wait_split(&fleet, &[1, 2]).await?;
    assert_eq!(sessions(&fleet, &[1, 2]).await, 1);
    wait_readiness(&fleet, 1, "ok\n").await?;

    // The operator keeps the cluster with the later epoch.
    fleet.cluster.masters[1..]
        .iter_mut()
        .for_each(|master| master.kill());
    wait_sessions(&fleet, 0, 2).await
}

#[tokio::test]
#[ignore = "slow"]
async fn old_and_restored_masters_both_report_the_split_if_one_node_has_both_addresses() -> Result<()> {
    for (of_earlier, of_later) in [(&[0, 1][..], &[1][..]), (&[0], &[0, 1])] {
        let mut fleet = Fleet::launch(1, "", &["", ""]).await?;
        let backup = fleet.cluster.dir().join("backup.mcb");
        fleet
            .ok(&format!("cluster snapshot save {}", backup.display()))
            .await?;
        fleet.cluster.clients[0].kill();
        fleet.cluster.masters[0].kill();

        // The restored master is at no member's address, so the masters never call each other.
        let copy = fleet.cluster.add_master()?;
        let restore = [
            "restore".into(),
            "--node-id=2".into(),
            format!("--snapshot={}", backup.display()),
            format!("--data-dir={}", fleet.cluster.data_dirs[copy].display()),
            format!("--initial-cluster={}", fleet.cluster.member(copy)),
        ];
        let (code, _, error) = run_to_end(MASTER, &restore).await?;
        ensure!(code == 0, "{error}");
        fleet.cluster.masters[copy].start()?;
        replace_first_master(&mut fleet, 1, of_later)?;
        wait_sessions(&fleet, copy, 1).await?;
        fleet.cluster.masters[copy].kill();

        fleet.cluster.masters[0].start()?;
        replace_first_master(&mut fleet, 0, of_earlier)?;
        wait_sessions(&fleet, 0, 1).await?;
        fleet.cluster.masters[copy].start()?;
        wait_split(&fleet, &[0]).await?;
        wait_split(&fleet, &[copy]).await?;
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn old_masters_without_nodes_report_being_superseded_until_one_is_force_recovered() -> Result<()> {
    let mut fleet = Fleet::launch(3, "", &[""]).await?;
    recover_first_master(&mut fleet).await?;
    wait_sessions(&fleet, 0, 1).await?;
    fleet.cluster.clients[0].kill();
    for master in [1, 2] {
        fleet.cluster.masters[master].start()?;
        wait_readiness(&fleet, master, "is superseded").await?;
    }
    fleet.cluster.clients[0].start()?;
    wait_sessions(&fleet, 0, 1).await?;

    fleet.cluster.masters.iter_mut().for_each(|master| master.kill());
    let dir = format!("--data-dir={}", fleet.cluster.data_dirs[1].display());
    assert_eq!(
        run_to_end(MASTER, &["recover".into(), "--force-new-cluster".into(), dir])
            .await?
            .0,
        0
    );
    fleet.cluster.masters[1].start()?;
    wait_sessions(&fleet, 1, 1).await?;
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn nodes_rejoin_a_removed_master_restored_from_a_backup_without_a_cluster_identity() -> Result<()> {
    let mut fleet = crate::upgrade::unpack("a31f5c9").await?;
    let backup = fleet.cluster.dir().join("backup.mcb");
    fleet.start_masters().await?;
    let (rpc, http) = (&fleet.cluster.rpc_addresses[0], &fleet.cluster.endpoints[0]);
    let moved = format!(
        "cluster set-address 1 {rpc} {}",
        http.trim_start_matches("http://")
    );
    fleet.ok(&moved).await?;
    let second = fleet.cluster.add_master()?;
    fleet.cluster.masters[second].start()?;
    let address = fleet.cluster.rpc_addresses[second].clone();
    fleet
        .cluster
        .operate(&["cluster", "add", &address, "--promote"])
        .await?;
    // Wipe the node's store, so that it rejoins with a disk id that is not in the backup.
    std::fs::remove_dir_all(&fleet.cluster.roots[0])?;
    fleet.join(0, "").await?;
    fleet.stage("m@0", &[0]).await?;
    fleet.cluster.operate(&["cluster", "remove", "1"]).await?;
    fleet.cluster.masters[0].kill();
    fleet.stage("m@1", &[0]).await?;

    fleet.cluster.masters.iter_mut().for_each(|master| master.kill());
    fleet.restore(&backup).await?;
    fleet.cluster.masters[0].start()?;
    wait_sessions(&fleet, 0, 1).await
}

#[tokio::test]
async fn node_leaves_a_wiped_master_for_its_old_cluster_and_a_new_node_joins_the_majority() -> Result<()> {
    let mut fleet = Fleet::launch(3, "", &[""]).await?;
    fleet.pin("create --all", "m@1", &[0]).await?;
    fleet.cluster.masters.iter_mut().for_each(|master| master.kill());
    fleet.cluster.renew_master(2)?;
    fleet.cluster.masters[2].start_with(&["--bootstrap".into()])?;
    wait_sessions(&fleet, 2, 1).await?;
    for master in &mut fleet.cluster.masters[..2] {
        master.start()?;
    }
    wait_sessions(&fleet, 2, 0).await?;

    fleet.cluster.masters[1].kill();
    fleet.cluster.clients[0].kill();
    fs::remove_dir_all(&fleet.cluster.roots[0])?;
    fleet.cluster.clients[0].start()?;
    fleet.cluster.clients[0]
        .wait_log("belong to different clusters", JOB)
        .await?;
    fleet.cluster.masters[1].start()?;
    eventually("the node joins the two masters", async || {
        assert_eq!(sessions(&fleet, &[2]).await, 0);
        Ok(sessions(&fleet, &[0, 1]).await == 1)
    })
    .await
}

#[tokio::test]
async fn master_that_was_down_follows_a_leader_with_a_reused_id() -> Result<()> {
    let mut fleet = Fleet::launch(5, "", &[""]).await?;
    let cluster = &mut fleet.cluster;
    cluster.masters[4].kill();
    cluster.renew_master(2)?;
    cluster.operate(&["cluster", "remove", "3"]).await?;
    cluster.masters[2].start_with(&["--node-id=3".into()])?;
    let address = cluster.rpc_addresses[2].clone();
    cluster
        .operate(&["cluster", "add", &address, "--promote"])
        .await?;
    cluster.operate(&["cluster", "transfer", "3"]).await?;
    cluster.masters[4].start()?;
    wait_readiness(&fleet, 4, "ok\n").await?;
    eventually("all five have the same state", async || {
        let status = fleet.cluster.get("/api/v1/cluster/members?digest=true").await?;
        let digest = |at: usize| status["member_digests"][at]["state_digest"].as_str();
        Ok((0..5).all(|at| digest(at).is_some() && digest(at) == digest(0)))
    })
    .await
}
