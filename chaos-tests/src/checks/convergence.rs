//! Checks that the cluster recovers within a bounded time after all faults are healed: the masters are ready and agree,
//! nodes are up, jobs have ended, drains have finished, and every pin links its current version.

use super::{Evidence, Findings};
use serde::{Deserialize, Serialize};

/// How long the cluster took to recover from a fault.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Convergence {
    /// The fault that preceded the recovery.
    pub after: String,
    /// The time until the cluster had recovered, or `None` if it never did.
    pub took_ms: Option<u64>,
    /// The time allowed for the recovery.
    pub limit_ms: u64,
    /// The last unmet condition that was waited for.
    pub waited_for: String,
}

pub(super) fn check(evidence: &Evidence, findings: &mut Findings) {
    for one in &evidence.convergence {
        match one.took_ms {
            Some(took) if took <= one.limit_ms => {}
            Some(took) => findings.add(format!(
                "after {}: it took {took} ms, the limit is {} ms; last was waited for: {}",
                one.after, one.limit_ms, one.waited_for
            )),
            None => findings.add(format!(
                "after {}: not within {} ms and not later either: {}",
                one.after, one.limit_ms, one.waited_for
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checks::testing::*;

    #[test]
    fn late_or_missing_recovery_is_a_violation() {
        for (took_ms, broken) in [(Some(900), 0), (Some(1001), 1), (None, 1)] {
            let mut run = Run::new();
            run.evidence.convergence.push(Convergence {
                after: "kill-leader".into(),
                took_ms,
                limit_ms: 1000,
                waited_for: "node x is suspected".into(),
            });
            assert_eq!(run.broken("convergence"), broken);
        }
    }
}
