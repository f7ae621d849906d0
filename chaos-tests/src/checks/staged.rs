//! Checks that `staged` means complete. Every directory that a response reported as staged must have been hashed
//! immediately and matched the source, once for each attempt that staged it.
//!
//! Only the first audit after the response counts, so later damage by an injected fault is ignored.

use super::{Evidence, Findings};
use mooncake_proto::api::PlacementState;
use std::collections::{BTreeMap, BTreeSet};

pub(super) fn check(evidence: &Evidence, findings: &mut Findings) {
    let mut looked: BTreeMap<(&str, &str, u64), &crate::history::FolderSeen> = BTreeMap::new();
    for directory in &evidence.directories {
        let first = looked
            .entry((
                directory.node.as_str(),
                directory.path.as_str(),
                directory.attempt,
            ))
            .or_insert(directory);
        if directory.at_us < first.at_us {
            *first = directory;
        }
    }
    for directory in looked.values() {
        if let Some(fault) = &directory.fault {
            findings.add(format!(
                "{} on {}, staged by attempt {}, looked at at {} µs: {fault}",
                directory.path, directory.node, directory.attempt, directory.at_us
            ));
        }
    }
    let mut missing = BTreeSet::new();
    for seen in evidence.ops.iter().filter_map(|op| op.seen()) {
        for p in &seen.placements {
            // A placement without a path is lost. The `completed` checker verifies that the job does not complete with
            // it.
            if let (PlacementState::Staged, Some(path)) = (p.state, &p.local_path)
                && !looked.contains_key(&(p.node.as_str(), path.as_str(), p.attempt))
            {
                missing.insert((&p.node, path, p.attempt));
            }
        }
    }
    for (node, path, attempt) in missing {
        findings.add(format!(
            "{path} on {node} is staged by attempt {attempt} and was never looked at"
        ));
    }
}

#[cfg(test)]
mod tests {
    use crate::checks::testing::*;
    use crate::history::{FolderSeen, JobSeen};
    use mooncake_proto::api::{JobStatus, PlacementState};

    const NAME: &str = "staged";

    fn run(directories: &[(u64, Option<&str>)]) -> u64 {
        let directories: Vec<_> = directories.iter().map(|(at, fault)| (*at, 1, *fault)).collect();
        run_of(&[1], &directories)
    }

    /// The number of violations, given responses that report a copy as staged by `attempts`, and audits of its
    /// directory as (time, attempt, damage found).
    fn run_of(attempts: &[u64], directories: &[(u64, u64, Option<&str>)]) -> u64 {
        let mut run = Run::new();
        for (at, attempt) in attempts.iter().enumerate() {
            let mut staged = placement("n", PlacementState::Staged, *attempt);
            staged.local_path = Some("/m/a".into());
            let seen = JobSeen {
                placements: vec![staged],
                ..job_seen(&at.to_string(), 5, JobStatus::Completed)
            };
            run.answer_job(&at.to_string(), 0, 1, seen);
        }
        run.evidence.directories = directories
            .iter()
            .map(|(at_us, attempt, fault)| FolderSeen {
                at_us: *at_us,
                attempt: *attempt,
                node: "n".into(),
                path: "/m/a".into(),
                fault: fault.map(str::to_owned),
            })
            .collect();
        run.broken(NAME)
    }

    #[test]
    fn staged_directory_must_be_intact_in_its_first_audit() {
        assert_eq!(run(&[(2, None)]), 0);
        assert_eq!(run(&[(9, Some("damaged by a nemesis")), (2, None)]), 0);
        assert_eq!(run(&[(2, Some("block 3 differs"))]), 1);
        assert_eq!(run(&[]), 1, "nobody looked");
    }

    #[test]
    fn each_attempt_that_stages_a_copy_needs_its_own_audit() {
        assert_eq!(run_of(&[1, 2], &[(2, 1, None), (9, 2, None)]), 0);
        assert_eq!(run_of(&[1, 2], &[(2, 1, None)]), 1, "not after the second one");
        assert_eq!(
            run_of(&[1, 2], &[(2, 1, None), (9, 2, Some("block 3 differs"))]),
            1
        );
    }
}
