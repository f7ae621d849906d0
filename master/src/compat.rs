//! Conversions to and from what earlier releases define, store or send.

use crate::request::ManifestJob;
use mooncake_proto::api::{CreateJobRequest, Warning};
use mooncake_state::PRIORITY_CLUSTER_VERSION;

/// The fields that the released validator checks.
impl From<ManifestJob> for CreateJobRequest {
    fn from(job: ManifestJob) -> Self {
        Self {
            job_id: job.job_id,
            model: job.model,
            manifest: job.manifest,
            seed_node_id: job.seed_node_id,
            target_nodes: job.target_nodes,
            replica_policy: job.replica_policy,
            policy: job.policy,
            priority: job.priority,
        }
    }
}

/// What the cluster can keep of a priority, and what the caller is told if that is not all. As long as a master runs a
/// version that knows no priorities, none of them may be given a job that has one; a master of that version would say that
/// it ignores the member.
pub(crate) fn kept_priority(cluster_version: u32, priority: i8) -> (i8, Option<Warning>) {
    if priority == 0 || cluster_version >= PRIORITY_CLUSTER_VERSION {
        return (priority, None);
    }
    let warning = Warning {
        code: "priority_ignored".into(),
        pointer: Some("/priority".into()),
        detail: format!(
            "the cluster is at version {cluster_version}: jobs have priorities from version {PRIORITY_CLUSTER_VERSION} on, \
             which it reaches by itself when every master runs a program that supports it"
        ),
    };
    (0, Some(warning))
}
