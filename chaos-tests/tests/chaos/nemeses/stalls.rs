//! Frozen masters must not mistake their own pause for a failure of the nodes.

use super::whole;
use anyhow::Result;
use mooncake_proto::{
    api::{NodeList, NodeStatus},
    ids::NodeId,
};
use mooncake_testbed::{Nemesis, Testbed, TestbedOptions, Who};
use mooncake_testing::eventually;
use std::{collections::BTreeMap, time::Duration};

/// The default grace period of a silent node.
const DEFAULT_GRACE: Duration = Duration::from_secs(30);
/// A short grace period, so that a freeze can outlast every timeout that marks a node `down`.
const GRACE_S: u64 = 1;
/// Longer than a new leader's reconnect window (5 s) and the grace period together.
const FREEZE: Duration = Duration::from_secs(7);
/// How long to wait after the thaw for a master to misjudge a node. It exceeds the session timeout (3 s) and the grace
/// period.
const AFTER: Duration = Duration::from_secs(5);

/// Returns each node's status and `since` time, as master `i` knows them. `since` changes with every change of status.
async fn nodes(bed: &Testbed, i: usize) -> Result<BTreeMap<NodeId, (NodeStatus, String)>> {
    let url = format!("{}/api/v1/nodes?consistency=stale", bed.cluster.endpoints[i]);
    let response = bed.cluster.http.get(url).send().await?.error_for_status()?;
    let nodes = response.json::<NodeList>().await?.nodes.into_iter();
    Ok(nodes
        .map(|node| (node.node_id, (node.status, node.since)))
        .collect())
}

async fn bed(master_args: Vec<String>) -> Result<Testbed> {
    Testbed::start(TestbedOptions {
        clients: 3,
        balancer: None,
        master_args,
        ..Default::default()
    })
    .await
}

/// Freezes and thaws `who`, and checks that no master has changed the status of any node.
async fn says_nothing(bed: &mut Testbed, who: Who, freeze: Duration) -> Result<()> {
    whole(bed).await?;
    let before = nodes(bed, 0).await?;
    assert!(before.len() == 3 && before.values().all(|(status, _)| *status == NodeStatus::Up));
    let fault = Nemesis::Freeze(who).inject(bed).await?;
    tokio::time::sleep(freeze).await;
    fault.heal(bed).await?;
    whole(bed).await?;
    tokio::time::sleep(AFTER).await;
    for i in 0..3 {
        eventually("every node is where it was", async || {
            Ok(nodes(bed, i).await.is_ok())
        })
        .await?;
        assert_eq!(nodes(bed, i).await?, before, "{who:?}, by master {}", i + 1);
    }
    Ok(())
}

#[tokio::test]
async fn frozen_masters_declare_no_healthy_node_suspected_or_down() -> Result<()> {
    let mut bed = bed(vec![format!("--node-grace-s={GRACE_S}")]).await?;
    for who in [Who::Leader, Who::Follower, Who::All] {
        says_nothing(&mut bed, who, FREEZE).await?;
    }
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn a_leader_frozen_for_half_a_minute_declares_no_healthy_node_suspected_or_down() -> Result<()> {
    let mut bed = bed(vec![]).await?;
    says_nothing(&mut bed, Who::Leader, DEFAULT_GRACE).await?;
    bed.finish();
    Ok(())
}
