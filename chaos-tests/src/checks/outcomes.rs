//! Checks that a job's outcome is correct: it does not complete with a copy that is known to be lost, and it is charged
//! only with failures of its own sources.
//!
//! This is checked after each entry of the committed log. The simulator's nodes provoke both cases.

use super::{Evidence, Findings};
use mooncake_proto::{api::JobStatus, ids::JobId};
use mooncake_state::{Job, State, log::Mutation};

pub(super) fn check(evidence: &Evidence, findings: &mut Findings) {
    for fault in evidence.replay.iter().flat_map(|replay| &replay.false_outcomes) {
        findings.add(fault);
    }
}

/// Describes the violation, if any, after `mutation` has changed the job. `before` is the previous state, and is set if
/// the mutation is a node's report.
pub(super) fn judge(
    id: &JobId,
    before: Option<&State>,
    mutation: &Mutation,
    after: &State,
) -> Option<String> {
    let job = after.job(id)?;
    let is_lost = |node: &&_| after.node(node).is_some() && !after.is_staged(&job.model, node);
    if job.status == JobStatus::Completed
        && let Some(node) = job.targets.iter().find(is_lost)
    {
        return Some(format!("job {id} is completed, but the copy on {node} is lost"));
    }
    let mut downloads = after
        .model_version(&job.model)?
        .placements
        .values()
        .filter_map(|it| it.sources);
    if downloads.any(|read| {
        after
            .live_jobs_of(&job.model)
            .all(|(_, live)| live.sources != read)
    }) {
        return Some(format!(
            "after job {id}, a download reads a source that no live job names"
        ));
    }
    let (Some(before), Mutation::ReportFailed { report, .. }) = (before, mutation) else {
        return None;
    };
    let read = before
        .model_version(&job.model)?
        .placements
        .get(&report.node)?
        .sources?;
    let failures = |job: &Job| job.views.iter().map(|view| view.failures).sum::<u32>();
    (read != job.sources && failures(job) > failures(before.job(id)?))
        .then(|| format!("job {id} lost an attempt to another job's source"))
}
