//! Simulated nodes for a cluster that something else has started.

use crate::simulated_node::{Counts, Node, Work};
use crate::{failover::generator::allow_files, session::NodeSession};
use anyhow::Result;
use mooncake_proto::manifest::block_size_for;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Connects nodes to the leader's RPC address and runs them until every session has ended. Each pretends to stage any
/// model of one chunk of `model_bytes` within five seconds.
pub async fn run(leader: &str, nodes: u64, model_bytes: u64) -> Result<()> {
    allow_files(nodes + 256)?;
    let mut running = JoinSet::new();
    for index in 0..nodes {
        // Use loopback addresses, so that a tool that probes them stays on this machine.
        let id = format!("127.1.{}.{}:1", index / 100, 100 + index % 100);
        let session = NodeSession::join(leader, &id).await?;
        let work = Work {
            bytes: model_bytes,
            block_bytes: block_size_for(model_bytes),
            objects: 1,
            takes: Duration::from_millis(5000 * (index + 1) / nodes),
        };
        running.spawn(async move {
            let counts = &Counts::default();
            Node::new(id, session, work, counts)
                .run(CancellationToken::new())
                .await
        });
    }
    running.join_all().await.into_iter().collect()
}
