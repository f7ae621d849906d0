//! Checks that terminal states are final, across all callers and masters: a job has one terminal status, and no status
//! has a newer version.

use super::{Evidence, Findings};

pub(super) fn check(evidence: &Evidence, findings: &mut Findings) {
    for (job, ops) in evidence.by_job() {
        let seen = || ops.iter().filter_map(|op| op.seen().map(|s| (*op, s)));
        let Some((_, end)) = seen().find(|(_, s)| s.status.is_terminal()) else {
            continue;
        };
        for (op, other) in seen() {
            let changed = other.status.is_terminal() && other != end;
            if changed || (!other.status.is_terminal() && other.version >= end.version) {
                findings.add(format!(
                    "job {job} ended as {:?} in version {}, and {} shows {:?} in version {} at {} µs",
                    end.status, end.version, op.endpoint, other.status, other.version, op.returned_us
                ));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::checks::testing::*;
    use mooncake_proto::api::JobStatus::*;

    const NAME: &str = "terminal";

    #[test]
    fn repeated_terminal_status_and_older_stale_read_are_accepted() {
        let mut run = Run::new();
        run.read_as("a", 0, 1, 5, Seeding);
        run.read_as("a", 2, 3, 9, Completed);
        run.read_as("a", 4, 5, 9, Completed);
        // A stale read that returns an earlier version.
        run.read_as("a", 6, 7, 5, Seeding);
        assert_eq!(run.broken(NAME), 0);
    }

    #[test]
    fn second_terminal_status_or_resumed_job_is_a_violation() {
        let mut run = Run::new();
        run.read_as("a", 2, 3, 9, Completed);
        run.read_as("a", 4, 5, 10, Failed);
        run.read_as("a", 6, 7, 11, Replicating);
        assert_eq!(run.broken(NAME), 2);
    }
}
