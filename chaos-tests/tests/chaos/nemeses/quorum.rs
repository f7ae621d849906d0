//! A connected majority of masters serves requests, and every other master reports that it cannot.

use super::{calm, leader_among, masters_only, probe, view, whole, with_slow_disks, write, write_sized};
use anyhow::Result;
use mooncake_testbed::{Testbed, nemesis::wait_settled, testbed::master_host};
use mooncake_testing::eventually;
use std::{array, time::Duration};

/// Returns the indices of the masters, with the leader first.
async fn roles<const N: usize>(bed: &mut Testbed) -> Result<[usize; N]> {
    whole(bed).await?;
    let leader = bed.cluster.leader().await?;
    Ok(array::from_fn(|step| (leader + step) % N))
}

#[tokio::test]
async fn leader_of_five_without_a_quorum_blocks_neither_elections_nor_requests() -> Result<()> {
    let mut bed = masters_only(|options| options.masters = 5).await?;
    let [old, down, middle, left, right] = roles(&mut bed).await?;
    bed.cluster.masters[down].kill();
    for far in [left, right] {
        bed.network.cut_both(&master_host(old), &master_host(far))?;
    }
    let majority = [middle, left, right];
    let leader = leader_among(&bed, &majority).await?;
    assert_eq!(write(&bed, leader, "majority").await?, 201);
    wait_settled(&bed.cluster).await?;

    let followers = Vec::from_iter(majority.into_iter().filter(|master| *master != leader));
    bed.cluster.masters[old].kill();
    bed.cluster.masters[followers[0]].kill();
    let url = format!("{}/api/v1/nodes", bed.cluster.endpoints[followers[1]]);
    let response = bed
        .cluster
        .http
        .get(url)
        .timeout(Duration::from_secs(20))
        .send()
        .await?;
    assert_eq!(response.status(), 503);
    eventually("the follower is not ready", async || {
        Ok(probe(&bed, followers[1], "/readyz").await == 503)
    })
    .await?;
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn cut_link_between_followers_is_reported_and_lowers_the_failure_tolerance() -> Result<()> {
    let mut bed = masters_only(calm).await?;
    let [leader, left, right] = roles(&mut bed).await?;
    bed.network.cut_both(&master_host(left), &master_host(right))?;
    eventually("the leader reports the link", async || {
        let status = view(&bed, leader).await?;
        Ok(status["failure_tolerance"] == 0 && status["problems"][0]["code"] == "master_link_down")
    })
    .await?;
    bed.network.heal()?;
    eventually("the tolerance is back", async || {
        Ok(view(&bed, leader).await?["failure_tolerance"] == 1)
    })
    .await?;
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn leadership_transfer_under_writes_waits_for_slow_disks() -> Result<()> {
    let mut bed = with_slow_disks(|_| {}).await?;
    let [leader, target, other] = roles(&mut bed).await?;
    for (master, ms) in [(leader, 150), (target, 300), (other, 150)] {
        bed.delay_syncs(master, ms)?;
    }
    let writes = async {
        for number in 0..5 {
            write(&bed, other, &format!("job-{number}")).await?;
        }
        anyhow::Ok(())
    };
    let transfer = async {
        write(&bed, leader, "first").await?;
        let url = format!("{}/api/v1/cluster/transfer", bed.cluster.endpoints[leader]);
        Ok(bed
            .cluster
            .http
            .post(url)
            .json(&serde_json::json!({"to": target + 1}))
            .send()
            .await?)
    };
    let ((), response) = tokio::try_join!(writes, transfer)?;
    assert_eq!(response.status(), 200, "{}", response.text().await?);
    leader_among(&bed, &[target]).await?;
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn follower_is_not_ready_while_the_quorum_needs_the_leaders_hung_disk() -> Result<()> {
    let mut bed = with_slow_disks(|_| {}).await?;
    let [leader, follower, down] = roles(&mut bed).await?;
    bed.cluster.masters[down].kill();
    bed.delay_syncs(leader, 60_000)?;
    write(&bed, follower, "stuck").await?;
    eventually("the follower is not ready", async || {
        Ok(probe(&bed, follower, "/readyz").await == 503)
    })
    .await?;
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn removing_a_voter_is_refused_if_the_quorum_would_need_one_that_just_died() -> Result<()> {
    let mut bed = masters_only(calm).await?;
    let [leader, follower, down] = roles(&mut bed).await?;
    bed.cluster.masters[down].kill();
    let url = format!("{}/api/v1/cluster/remove", bed.cluster.endpoints[leader]);
    let request = bed
        .cluster
        .http
        .post(url)
        .json(&serde_json::json!({"id": follower + 1}));
    let refusal = request.send().await?.text().await?;
    assert!(refusal.contains("writes would stop"), "{refusal}");
    assert_eq!(write(&bed, leader, "after").await?, 201);
    bed.finish();
    Ok(())
}

/// Drops the packets from the other masters that match this nftables expression.
fn drop_from_masters(bed: &Testbed, master: usize, packets: &str) -> Result<()> {
    let host = |master| bed.network.host(&master_host(master));
    let [left, right] = [host((master + 1) % 3)?.address, host((master + 2) % 3)?.address];
    let table = format!(
        "table ip partial {{\nchain input {{\ntype filter hook input priority 0\nip saddr {{ {left}, {right} }} {packets} drop\n}}\n}}\n"
    );
    host(master)?.namespace.run("nft", &["-f", "-"], &table).map(drop)
}

async fn wait_tolerance(bed: &Testbed, leader: usize, expected: u32) -> Result<()> {
    eventually(&format!("a tolerance of {expected}"), async || {
        Ok(view(bed, leader).await?["failure_tolerance"] == expected)
    })
    .await
}

#[tokio::test]
async fn leader_whose_large_packets_are_dropped_steps_down() -> Result<()> {
    let mut bed = masters_only(|_| {}).await?;
    let [leader, left, right] = roles(&mut bed).await?;
    let address = bed.network.host(&master_host(leader))?.address;
    for follower in [left, right] {
        drop_from_masters(&bed, follower, &format!("ip saddr {address} meta length > 1400"))?;
    }
    write_sized(&bed, leader, "large", 100).await?;
    let successor = leader_among(&bed, &[left, right]).await?;
    assert_eq!(write_sized(&bed, successor, "after", 100).await?, 201);
    wait_tolerance(&bed, successor, 0).await?;
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn master_that_accepts_no_new_connections_lowers_the_failure_tolerance() -> Result<()> {
    let mut bed = masters_only(calm).await?;
    let [leader, follower, _] = roles(&mut bed).await?;
    wait_tolerance(&bed, leader, 1).await?;
    let (_, port) = bed.cluster.rpc_addresses[follower].rsplit_once(':').unwrap();
    drop_from_masters(&bed, follower, &format!("tcp dport {port} tcp flags == syn"))?;
    wait_tolerance(&bed, leader, 0).await?;
    assert_eq!(write(&bed, follower, "still-works").await?, 201);
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn restarted_master_does_not_count_while_its_http_port_is_blocked() -> Result<()> {
    let mut bed = masters_only(calm).await?;
    let [leader, follower, _] = roles(&mut bed).await?;
    bed.cluster.masters[follower].kill();
    wait_tolerance(&bed, leader, 0).await?;
    let (_, port) = bed.cluster.endpoints[follower].rsplit_once(':').unwrap();
    drop_from_masters(&bed, follower, &format!("tcp dport {port}"))?;
    bed.cluster.masters[follower].start()?;
    eventually("the leader names the port", async || {
        let status = view(&bed, leader).await?;
        assert_eq!(status["failure_tolerance"], 0);
        Ok(status["problems"][0]["code"] == "master_http_unreachable")
    })
    .await?;
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn master_closes_the_connections_of_a_host_that_has_vanished() -> Result<()> {
    let mut bed = masters_only(calm).await?;
    let [leader, follower, _] = roles(&mut bed).await?;
    bed.network.isolate(&master_host(leader))?;
    let [gone, host] = [
        bed.network.host(&master_host(leader))?,
        bed.network.host(&master_host(follower))?,
    ];
    let filter = format!("src {} dst {}", bed.cluster.rpc_addresses[follower], gone.address);
    let open = || {
        host.namespace
            .run("ss", &["-Htn", "state", "established", &filter], "")
    };
    assert_ne!(open()?, "");
    eventually("the connections are closed", async || Ok(open()?.is_empty())).await?;
    bed.finish();
    Ok(())
}
