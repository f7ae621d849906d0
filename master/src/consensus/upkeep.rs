//! The leader's cluster maintenance: completes a membership change that its predecessor left unfinished, raises the
//! cluster version when every master supports and allows a newer one, and gives the cluster its identity.
//!
//! A master that holds the cluster version reports that in its response to each probe.

use mooncake_runtime::task::spawn_blocking;
use std::sync::Arc;
use std::time::Duration;

use mooncake_raft_store::NodeId;
use mooncake_state::log::Mutation;
use openraft::ChangeMembers;
use openraft::async_runtime::watch::WatchReceiver as _;

use super::handle::Handle;
use super::version::{self, Step};

/// The time between two checks.
const INTERVAL: Duration = Duration::from_secs(1);
/// The retry delay of a new leader that no quorum has confirmed yet.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// How long a master may take to report which version it supports.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs until consensus shuts down.
pub(crate) async fn run(handle: Handle) {
    let mut leadership = handle.leadership();
    loop {
        let Ok(is_serving) = leadership
            .wait_for(|now| now.is_leader)
            .await
            .map(|now| now.is_serving)
        else {
            return;
        };
        // A new leader knows the cluster version only when it has applied all that was acknowledged.
        if !is_serving && handle.read_index().await.is_err() {
            tokio::time::sleep(RETRY_INTERVAL).await;
            continue;
        }
        complete_change(&handle).await;
        // Read on a blocking thread, so that a stuck state machine does not block another of Raft's threads.
        let reader = handle.clone();
        if let Ok(state) = spawn_blocking(move || reader.state()).await {
            raise_version(&handle, state.cluster_version()).await;
            if state.identity().is_empty() {
                let disk_ids = handle
                    .lineage()
                    .with_members(handle.stored_membership().membership());
                let _ = handle
                    .commit(&Mutation::SetIdentity { disk_ids }.at(state.time_ms()))
                    .await;
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

async fn complete_change(handle: &Handle) {
    let inner = &handle.inner;
    // This leader's own membership changes are briefly joint too, but they hold this lock and complete themselves.
    let Ok(_one) = Arc::clone(&inner.changing).try_lock_owned() else {
        return;
    };
    let joint = {
        let metrics = inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().get_joint_config().len() > 1
    };
    if !joint {
        return;
    }
    tracing::warn!("completing a membership change that an earlier leader left unfinished");
    let nothing: ChangeMembers<NodeId, mooncake_raft_store::Node> = ChangeMembers::AddVoterIds([].into());
    if let Err(error) = inner.raft.change_membership(nothing, false).await {
        tracing::debug!(%error, "the change is not complete yet");
    }
}

async fn raise_version(handle: &Handle, current: u32) {
    let own_limit = version::limit(handle.versions().supported, handle.versions().hold);
    if current >= own_limit {
        return;
    }
    let at = handle.membership_at();
    let cluster = handle.cluster();
    let others = cluster
        .members
        .iter()
        .filter(|member| member.id != cluster.me.node_id);
    let limits = futures_util::future::join_all(others.map(async |member| {
        let probe = handle
            .inner
            .peers
            .probe(&member.rpc_address, PROBE_TIMEOUT, Vec::new());
        let limit = probe.await.ok().and_then(|response| {
            let (answer, hold) = (response.get_ref(), version::hold_of(&response));
            (answer.disk_id == member.disk_id).then(|| version::limit(answer.supported_cluster_version, hold))
        });
        (member.id, limit)
    }))
    .await;
    let version = match version::next_step(current, own_limit, &limits) {
        Step::Stay => return,
        Step::Raise(version) => version,
        Step::YieldTo(id) => {
            tracing::warn!(
                "master {id} holds the cluster at version {current}, at which this release cannot serve. Transferring \
                 leadership to it. Restart it without --max-cluster-version to continue the upgrade"
            );
            if let Err(error) = handle.transfer_leader(Some(id)).await {
                tracing::warn!(%error, "the leadership transfer failed");
            }
            return;
        }
    };
    // The lock and the membership check ensure that every member was probed. A member that joins later is checked
    // against the new version. The lock is not held during the probes, which may take seconds.
    let Ok(_one) = Arc::clone(&handle.inner.changing).try_lock_owned() else {
        return;
    };
    if handle.membership_at() != at {
        return;
    }
    let now_ms = handle.state().time_ms();
    match handle
        .commit(&Mutation::SetClusterVersion { version }.at(now_ms))
        .await
    {
        Ok(_) => tracing::info!(from = current, to = version, "raised the cluster's version"),
        Err(error) => tracing::debug!(%error, "the cluster's version is not raised yet"),
    }
}
