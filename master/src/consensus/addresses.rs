//! Tracks the current addresses of the other masters.
//!
//! openraft keeps the address that a replication stream started with, so callers look up the current one here.
//!
//! Normally that is the address in the membership. Changing it needs a quorum, which is lost when most masters move
//! together. So if a member responds at its `--initial-cluster` address and not at its stored one, this master uses the
//! `--initial-cluster` address. A wrong address cannot split the cluster: every Raft call names its target's id and
//! disk id.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use mooncake_proto::dns;
use mooncake_raft_store::{Node, NodeId};
use openraft::async_runtime::watch::WatchReceiver as _;

use super::handle::{Handle, Inner};

const PROBE_INTERVAL: Duration = Duration::from_secs(2);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Keeps `Shared::addresses` current until Raft stops.
pub(super) async fn track(handle: Handle) {
    let inner = &*handle.inner;
    let mut metrics = inner.raft.server_metrics();
    let mut previous = BTreeMap::new();
    loop {
        let membership = metrics.borrow_watched().membership_config.clone();
        let stored: BTreeMap<_, _> = membership.nodes().map(|(id, node)| (*id, node.clone())).collect();
        inner.shared.addresses.send_modify(|addresses| {
            // Unchanged members keep their fallback address, because committing this membership may depend on it.
            addresses.retain(|id, _| stored.get(id) == previous.get(id));
            for (id, node) in &stored {
                addresses.entry(*id).or_insert_with(|| node.clone());
            }
        });
        let probing = async {
            loop {
                // A follower needs the other masters' IP addresses only once the leader has failed, so resolve their
                // names in advance.
                let addresses = stored
                    .values()
                    .flat_map(|node| [&node.rpc_address, &node.http_address]);
                addresses.for_each(|address| dns::prefetch(address));
                join_all(stored.iter().map(|(id, node)| locate(inner, *id, node))).await;
                tokio::time::sleep(PROBE_INTERVAL).await;
            }
        };
        let changed = async {
            while metrics.borrow_watched().membership_config == membership {
                metrics.changed().await.ok()?;
            }
            Some(())
        };
        tokio::select! {
            () = probing => {}
            changed = changed => if changed.is_none() { return },
        }
        previous = stored;
    }
}

/// Chooses between a member's stored and configured address, if they differ.
async fn locate(inner: &Inner, id: NodeId, stored: &Node) {
    let shared = &inner.shared;
    let Some(listed) = shared.initial_cluster.iter().find(|node| node.id == id) else {
        return;
    };
    if id == shared.identity.node_id || listed.rpc_address == stored.rpc_address {
        return;
    }
    let fallback = Node {
        rpc_address: listed.rpc_address.clone(),
        http_address: listed.http_address.clone(),
        disk_id: stored.disk_id.clone(),
    };
    for node in [stored, &fallback] {
        let response = inner.peers.ask(&node.rpc_address, PROBE_TIMEOUT).await;
        if !response.is_ok_and(|found| found.node_id == id && found.disk_id == stored.disk_id) {
            continue;
        }
        let changed = shared
            .addresses
            .send_if_modified(|addresses| addresses.insert(id, node.clone()).as_ref() != Some(node));
        if changed && node != stored {
            tracing::warn!(
                "master {id} does not respond at {}; using its --initial-cluster address. To store it, run \
                 `mooncakectl cluster set-address {id} {} {}`",
                stored.rpc_address,
                node.rpc_address,
                node.http_address
            );
        }
        return;
    }
}
