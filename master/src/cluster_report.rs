//! This master's view of the cluster, for the API and the metrics.

use crate::context::MasterContext;
use mooncake_proto::api::{ClusterReport, ClusterStatus, CutOffNode, MemberView};

pub(crate) fn cluster_report(ctx: &MasterContext, with_digest: bool) -> ClusterReport {
    let consensus = &ctx.consensus;
    let mut report = ClusterReport {
        status: cluster_status(ctx, with_digest),
        has_quorum: Some(consensus.has_quorum()),
        problems: consensus.problems(),
        version_holds: consensus.version_holds(),
        failure_tolerance: None,
        connected_nodes: None,
        cut_off_nodes: Vec::new(),
        outbound_only_nodes: Vec::new(),
        member_digests: Vec::new(),
    };
    let (membership, health) = (consensus.stored_membership(), consensus.health());
    let stopping = health.stopping(consensus.identity().node_id);
    let leads = report.status.leader_id == Some(consensus.identity().node_id);
    report.failure_tolerance = (leads && report.has_quorum == Some(true)).then(|| {
        match &membership.membership().get_joint_config()[..] {
            [voters] => health.tolerance(
                consensus.identity().node_id,
                report.healthy_voters(&stopping),
                voters.len() / 2 + 1,
            ),
            // During a membership change two quorums are needed, so report no tolerance.
            _ => 0,
        }
    });
    if consensus.leadership().borrow().is_serving {
        report.connected_nodes = Some(ctx.sessions.count() as u64);
        let cut_off = consensus.health().cut_off_nodes().into_iter();
        report.cut_off_nodes = Vec::from_iter(cut_off.map(|(node, master)| CutOffNode {
            node_id: node,
            reaches_master: master,
        }));
        report.outbound_only_nodes = ctx.sessions.facts().outbound_only_nodes();
    }
    report
}

pub(crate) fn cluster_status(ctx: &MasterContext, with_digest: bool) -> ClusterStatus {
    let cluster = ctx.consensus.cluster();
    let state = ctx.consensus.state();
    let leader_id = cluster.leader_id;
    let members = cluster.members.into_iter().map(|member| MemberView {
        id: member.id,
        rpc_address: member.rpc_address,
        http_address: member.http_address,
        disk_id: member.disk_id,
        role: match () {
            () if leader_id == Some(member.id) => "leader",
            () if member.is_voter => "follower",
            () => "learner",
        }
        .to_owned(),
        lag: member.lag,
        silent_ms: member.silent.map(|silent| silent.as_millis() as u64),
    });
    ClusterStatus {
        cluster_id: ctx.options.cluster_id.clone(),
        served_by: ctx.consensus.identity().node_id,
        term: cluster.term,
        leader_id,
        applied_index: state.applied_index,
        last_log_index: cluster.last_log_index,
        last_log_term: cluster.last_log_term,
        cluster_version: state.cluster_version(),
        recovery_epoch: state.recovery_epoch(),
        members: members.collect(),
        state_digest: with_digest.then(|| state.digest().to_string()),
    }
}
