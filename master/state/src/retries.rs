//! Decides what happens to each job that shares a failed attempt.
//!
//! An attempt that made progress does not count against the attempt limit. Progress means 1% of the model, and at least
//! 1 MiB, beyond the most that the node has had during the job.

use crate::Failure;
use mooncake_proto::failure::Code;

/// Progress means 1/100 of the model, so at most this many attempts can count as progress.
const PROGRESS_SHARES: u64 = 100;
/// The least progress that counts, because a model's small files arrive even from a source that never delivers its
/// weights.
const MIN_PROGRESS_BYTES: u64 = 1 << 20;

/// A failed attempt on one of a job's nodes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Facts {
    /// The attempt was reading a source.
    pub is_download: bool,
    /// The node had every byte, and only needed to publish.
    pub is_whole: bool,
    /// The attempt read the job's sources, or none.
    pub is_own_source: bool,
    pub is_retryable: bool,
    pub made_progress: bool,
    /// A live node has the whole model.
    pub is_available: bool,
    /// The job's placement on the node has not finished.
    pub is_open: bool,
    /// The node is the job's seed.
    pub is_seed: bool,
    /// See [`crate::Job::seeded`].
    pub is_seeded: bool,
    /// The attempts that the job will have used on the node if this one counts.
    pub failures: u32,
    pub max_attempts: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The job needs nothing from the node.
    Unaffected,
    /// The job waits for the next attempt, and shows no error.
    Wait,
    /// The job shows the error, and keeps all its attempts.
    RetryUncounted,
    /// The job shows the error, and has one attempt less.
    Retry,
    FailPlacement,
    /// A spare seed takes over, or else the job fails.
    FailSeed,
}

pub(crate) fn verdict(facts: Facts) -> Verdict {
    // A seed whose placement has finished downloads again if all copies are lost.
    if !(facts.is_open || (facts.is_seed && facts.is_download)) {
        return Verdict::Unaffected;
    }
    if !facts.is_own_source {
        return Verdict::Wait;
    }
    let depends_on_attempt = match facts.is_download {
        // A failed download matters only on the seed of an unavailable model. Any other node can still replicate.
        true => facts.is_seed && !facts.is_available,
        // A seed that was replicating another job's download can still download itself.
        false => !facts.is_seed || facts.is_seeded || facts.is_whole,
    };
    if !depends_on_attempt || (facts.is_retryable && facts.made_progress) {
        Verdict::RetryUncounted
    } else if facts.is_retryable && facts.failures < facts.max_attempts {
        Verdict::Retry
    } else if facts.is_download {
        Verdict::FailSeed
    } else {
        Verdict::FailPlacement
    }
}

pub(crate) fn is_progress(new_bytes: u64, total_bytes: u64) -> bool {
    new_bytes >= total_bytes.div_ceil(PROGRESS_SHARES).max(MIN_PROGRESS_BYTES)
}

/// Whether the failure shows that the content was wrong. The attempt's other bytes then do not count as progress.
pub(crate) fn is_wrong_content(failure: &Failure) -> bool {
    use Code::{ChecksumMismatch, RootMismatch, SizeMismatch, SourceChanged};
    matches!(
        Code::parse(&failure.code),
        Some(ChecksumMismatch | RootMismatch | SizeMismatch | SourceChanged)
    )
}

#[cfg(test)]
mod tests {
    use super::{Verdict::*, *};

    /// Builds the facts of the first of three download attempts on the job's seed. Each keyword in `words` modifies
    /// them.
    fn facts(words: &str) -> Facts {
        let mut facts = Facts {
            is_download: true,
            is_whole: false,
            is_own_source: true,
            is_retryable: true,
            made_progress: false,
            is_available: false,
            is_open: true,
            is_seed: true,
            is_seeded: false,
            failures: 1,
            max_attempts: 3,
        };
        for word in words.split_whitespace() {
            match word {
                "replication" => facts.is_download = false,
                "publication" => (facts.is_download, facts.is_whole) = (false, true),
                "other-source" => facts.is_own_source = false,
                "permanent" => facts.is_retryable = false,
                "progress" => facts.made_progress = true,
                "available" => (facts.is_available, facts.is_seeded) = (true, true),
                "finished" => facts.is_open = false,
                "target" => facts.is_seed = false,
                "last" => facts.failures = facts.max_attempts,
                "only" => facts.max_attempts = 1,
                _ => panic!("{word}"),
            }
        }
        facts
    }

    #[test]
    fn each_kind_of_transfer_failure_gets_the_expected_retry_or_fail_decision() {
        for (words, expected) in [
            ("", Retry),
            ("last", FailSeed),
            ("only", FailSeed),
            ("permanent", FailSeed),
            ("last progress", RetryUncounted),
            ("only progress", RetryUncounted),
            ("permanent progress", FailSeed),
            ("permanent other-source", Wait),
            ("permanent target", RetryUncounted),
            ("permanent available", RetryUncounted),
            ("finished", Retry),
            ("finished last", FailSeed),
            ("finished last progress", RetryUncounted),
            ("finished target", Unaffected),
            ("replication target", Retry),
            ("replication target last", FailPlacement),
            ("replication target last progress", RetryUncounted),
            ("replication target permanent", FailPlacement),
            ("replication permanent", RetryUncounted),
            ("replication last available", FailPlacement),
            ("replication finished", Unaffected),
            ("publication last", FailPlacement),
            ("publication last progress", RetryUncounted),
        ] {
            assert_eq!(verdict(facts(words)), expected, "{words}");
        }
    }

    #[test]
    fn attempt_counts_as_progress_only_if_it_gains_one_percent_and_at_least_a_mebibyte() {
        const MIB: u64 = 1 << 20;
        for (new_bytes, total_bytes) in [(MIB, 2 * MIB), (4 * MIB, 400 * MIB)] {
            assert!(is_progress(new_bytes, total_bytes) && !is_progress(new_bytes - 1, total_bytes));
        }
    }
}
