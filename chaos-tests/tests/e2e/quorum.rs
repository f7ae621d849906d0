//! Reporting a lost quorum, and changing the masters' addresses with and without one.

use anyhow::Result;
use mooncake_testbed::{Cluster, ClusterOptions, cluster::loopback};
use mooncake_testing::eventually;

async fn start(masters: usize) -> Result<Cluster> {
    Cluster::start(ClusterOptions {
        masters,
        clients: 0,
        raft_timers_ms: Some([100, 500, 1000]),
        ..Default::default()
    })
    .await
}

async fn wait_metric(cluster: &Cluster, master: usize, name: &str, expected: u64) -> Result<()> {
    eventually(&format!("{name} is {expected}"), async || {
        Ok(cluster.master_metric(master, name).await? == expected)
    })
    .await
}

/// Stops a master and gives it new ports. Returns its id, RPC address and HTTP address.
fn relocate(cluster: &mut Cluster, master: usize) -> [String; 3] {
    let (rpc, http) = (loopback(), loopback());
    let process = &mut cluster.masters[master];
    process.kill();
    process
        .args_mut()
        .extend([format!("--rpc-address={rpc}"), format!("--http-address={http}")]);
    cluster.rpc_addresses[master].clone_from(&rpc);
    cluster.endpoints[master] = format!("http://{http}");
    [cluster.ids[master].to_string(), rpc, http]
}

#[tokio::test]
async fn a_minority_reports_no_quorum() -> Result<()> {
    // With four masters, the minority includes a follower that still receives heartbeats.
    let mut cluster = start(4).await?;
    let leader = cluster.leader().await?;
    let [follower, first, second] = [1, 2, 3].map(|n| (leader + n) % 4);
    cluster.masters[first].kill();
    cluster.masters[second].kill();
    for master in [leader, follower] {
        wait_metric(&cluster, master, "master_has_quorum", 0).await?;
        assert_eq!(cluster.master_metric(master, "master_is_leader").await?, 0);
        for (args, expected) in [
            (&["cluster", "status"][..], 0),
            (&["cluster", "status", "--check"], 1),
        ] {
            let (code, out, err) = cluster.ctl(&[master], args).await?;
            assert_eq!(code, expected, "{err}");
            assert!(
                out.starts_with("NO QUORUM") && out.contains("3 of 4 voters"),
                "{out}"
            );
        }
    }
    assert_eq!(cluster.get("/api/v1/cluster").await?["has_quorum"], false);

    cluster.masters[first].start()?;
    for master in [leader, follower] {
        wait_metric(&cluster, master, "master_has_quorum", 1).await?;
        let (code, out, err) = cluster.ctl(&[master], &["cluster", "status", "--check"]).await?;
        assert!(code == 0 && !out.contains("NO QUORUM"), "{out}{err}");
    }
    Ok(())
}

#[tokio::test]
async fn a_moved_follower_rejoins_after_set_address() -> Result<()> {
    let mut cluster = start(3).await?;
    let leader = cluster.leader().await?;
    // Membership changes are rejected while a new cluster raises its version.
    let version = cluster
        .master_metric(leader, "master_supported_cluster_version")
        .await?;
    wait_metric(&cluster, leader, "master_cluster_version", version).await?;
    let moved = (leader + 1) % 3;
    let addresses = relocate(&mut cluster, moved);
    let [id, rpc, http] = addresses.each_ref().map(String::as_str);
    cluster.masters[moved].start()?;
    cluster.wait_live(moved).await?;

    let closed = loopback();
    let leader_http = cluster.http_address(leader);
    for (args, message) in [
        (["9", rpc, http], "not a member"),
        ([id, &cluster.rpc_addresses[leader], http], "not master"),
        ([id, &closed, http], "no master responds"),
        ([id, rpc, &closed], "cannot connect"),
        ([id, rpc, rpc], "is the RPC port"),
        ([id, rpc, leader_http], "is the HTTP address of master"),
        ([id, rpc, &http.replace("127.0.0.1", "0.0.0.0")], "wildcard"),
        ([id, rpc, "localhost"], "port"),
    ] {
        let command = [&["cluster", "set-address"][..], &args].concat();
        let (code, _, err) = cluster.ctl(&[leader], &command).await?;
        assert!(code == 2 && err.contains(message), "{args:?}: {code} {err}");
    }
    for changed in [true, false] {
        let response = cluster
            .operate(&["cluster", "set-address", id, rpc, http])
            .await?;
        assert_eq!(response["changed"], changed);
        assert_eq!(response["cluster"]["members"][moved]["http_address"], http);
        cluster.wait_masters_ready().await?;
    }
    Ok(())
}

#[tokio::test]
async fn initial_cluster_restores_the_quorum_after_all_masters_move() -> Result<()> {
    let mut cluster = start(3).await?;
    let addresses = [0, 1, 2].map(|master| relocate(&mut cluster, master));
    let members = [0, 1, 2].map(|master| cluster.member(master)).join(",");
    for master in &mut cluster.masters {
        master.start_with(&[format!("--initial-cluster={members}")])?;
    }
    cluster.wait_masters_ready().await?;
    // Send the commands through a follower, which has to find the leader's new HTTP address.
    let follower = (cluster.leader().await? + 1) % 3;
    for [id, rpc, http] in &addresses {
        let (code, _, err) = cluster
            .ctl(&[follower], &["cluster", "set-address", id, rpc, http])
            .await?;
        assert_eq!(code, 0, "{err}");
    }
    assert!(cluster.masters[follower].log().contains("cluster set-address"));

    // The stored addresses now take precedence over the original --initial-cluster.
    for master in &mut cluster.masters {
        master.kill();
    }
    cluster.start_all().await?;
    assert_eq!(cluster.get("/api/v1/cluster").await?["recovery_epoch"], 0);
    Ok(())
}
