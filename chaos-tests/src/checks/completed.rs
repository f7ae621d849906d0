//! Checks that a job is `completed` if and only if every requested placement is staged and not lost, in every response
//! and along the committed log.

use super::{Evidence, Findings};
use crate::history::JobSeen;
use mooncake_proto::api::{JobStatus, PlacementState};

/// Describes the violation in one job status, if there is one.
fn fault(seen: &JobSeen) -> Option<String> {
    let mut requested = seen.placements.iter().filter(|p| p.requested);
    let all = requested.all(|p| p.state == PlacementState::Staged && p.local_path.is_some());
    let completed = seen.status == JobStatus::Completed;
    (all != completed && !seen.placements.is_empty()).then(|| {
        format!(
            "job {} is {:?} in version {} with {:?}",
            seen.job, seen.status, seen.version, seen.placements
        )
    })
}

pub(super) fn check(evidence: &Evidence, findings: &mut Findings) {
    for op in &evidence.ops {
        if let Some(fault) = op.seen().and_then(fault) {
            findings.add(format!("{}: {fault}", op.endpoint));
        }
    }
    for seen in evidence.replay.iter().flat_map(|r| r.jobs.values()).flatten() {
        if let Some(fault) = fault(&seen.1) {
            findings.add(format!("the log at index {}: {fault}", seen.0));
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::checks::testing::*;
    use crate::history::{JobSeen, PlacementSeen};
    use mooncake_proto::api::{JobStatus, PlacementState::*};

    const NAME: &str = "completed";

    fn run(status: JobStatus, placements: [&PlacementSeen; 2]) -> u64 {
        let mut run = Run::new();
        let mut seen = JobSeen {
            placements: placements.map(Clone::clone).into(),
            ..job_seen("a", 5, status)
        };
        // A seed that is not a target does not count.
        let mut seed = placement("seed", Acquiring, 1);
        seed.requested = false;
        seen.placements.push(seed);
        run.answer_job("a", 0, 1, seen);
        run.broken(NAME)
    }

    #[test]
    fn job_must_be_completed_exactly_when_all_targets_are_staged() {
        let [lost, acquiring, failed] = &[Staged, Acquiring, Failed].map(|state| placement("a", state, 1));
        let staged = &PlacementSeen {
            local_path: Some("/m/a".into()),
            ..placement("b", Staged, 1)
        };
        assert_eq!(run(JobStatus::Completed, [staged, staged]), 0);
        assert_eq!(run(JobStatus::Replicating, [staged, acquiring]), 0);
        assert_eq!(run(JobStatus::Replicating, [staged, lost]), 0);
        assert_eq!(run(JobStatus::Failed, [staged, failed]), 0);
        assert_eq!(run(JobStatus::Completed, [staged, acquiring]), 1);
        assert_eq!(run(JobStatus::Completed, [staged, lost]), 1);
        assert_eq!(run(JobStatus::Replicating, [staged, staged]), 1);
    }
}
