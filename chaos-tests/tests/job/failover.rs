//! Masters die in the middle of a transfer, and the transfer continues unaffected.

use crate::bed::Bed;
use anyhow::Result;
use mooncake_testbed::{ClusterOptions, model::final_directories};
use mooncake_testing::eventually;
use serde_json::Value;

#[tokio::test]
async fn killing_the_leader_causes_no_byte_to_be_fetched_again() -> Result<()> {
    let files = [("a.bin", 20 << 20), ("b/c.bin", 12 << 20)];
    // Use the default Raft timers.
    let options = ClusterOptions::default();
    let mut bed = Bed::start_with("leaderkill", &files, Some(8 << 20), options).await?;
    bed.source.hold_at(16 << 20);
    bed.post_to_all("leaderkill").await?;
    bed.wait_bytes("leaderkill", 1, 4 << 20).await?;
    let leader = bed.cluster.leader().await?;
    bed.cluster.masters[leader].kill();
    bed.source.release();
    bed.finish("leaderkill").await?;
    bed.assert_served_once()?;
    assert_eq!(bed.refetched_bytes().await?, 0);
    Ok(())
}

#[tokio::test]
async fn transfer_finishes_while_all_masters_are_dead() -> Result<()> {
    let mut bed = Bed::start("alldead", &[("a.bin", 24 << 20)], Some(6 << 20)).await?;
    let total = bed.model.total_bytes()?;
    bed.source.hold_at(total / 2);
    bed.post_to_all("alldead").await?;
    let at = bed.wait_bytes("alldead", 1, 3 << 20).await?;
    assert_eq!(at["status"], "seeding", "the seed is still acquiring: {at:#}");
    bed.cluster.masters.iter_mut().for_each(|m| m.kill());
    bed.source.release();

    // While the masters are dead, every node receives and verifies all bytes, and writes them to its disk.
    eventually("the transfer goes on to its end", async || {
        let mut held = Vec::new();
        for endpoint in &bed.cluster.client_endpoints {
            let url = format!("{endpoint}/api/v1/holdings");
            let v: Value = bed.cluster.http.get(url).send().await?.json().await?;
            held.push(v["holdings"][0]["verified_bytes"].as_u64().unwrap_or(0));
        }
        Ok(held.iter().all(|&h| h == total).then_some(()))
    })
    .await?;
    for (node, root) in bed.cluster.roots.iter().enumerate() {
        bed.assert_in_staging(node)?;
        assert!(
            final_directories(root).is_empty(),
            "nothing is published without a committed seal"
        );
    }

    for master in &mut bed.cluster.masters {
        master.start()?;
    }
    bed.finish("alldead").await?;
    bed.assert_served_once()?;
    assert_eq!(bed.refetched_bytes().await?, 0);
    Ok(())
}

#[tokio::test]
async fn leader_without_a_quorum_does_not_refuse_a_wiped_node_as_a_duplicate_node_id() -> Result<()> {
    let mut bed = Bed::start("newdisk", &[("w.bin", 1 << 20)], None).await?;
    let leader = bed.cluster.leader().await?;
    let followers = [1, 2].map(|step| (leader + step) % 3);
    followers.iter().for_each(|at| bed.cluster.masters[*at].kill());
    bed.cluster.renew_client(1, false)?;
    let earlier = bed.cluster.clients[1].log().len();
    bed.cluster.clients[1].set_env("RUST_LOG", "info,mooncake_client::session=debug");
    bed.cluster.clients[1].start()?;
    eventually("a redirect or a refusal", async || {
        let log = bed.cluster.clients[1].log();
        Ok(log[earlier..].contains("knows no leader") || log.contains("node_id_taken"))
    })
    .await?;
    assert!(!bed.cluster.masters[leader].log().contains("node_id_taken"));
    for at in followers {
        bed.cluster.masters[at].start()?;
    }
    bed.cluster.wait_ready().await?;
    bed.post_to_all("j").await?;
    bed.finish("j").await.map(drop)
}
