//! Checks that a protected model always has an intact copy, and has one outside any node that is reported as drained.
//!
//! A model is protected if a job staged it, or if it is a staged version that a pin lists. Not checked: a model that
//! had a copy on a disk that the test destroyed without a drain, and times when a fault has taken a disk away.

use super::{Evidence, Findings};
use std::collections::BTreeSet;

pub(super) fn check(evidence: &Evidence, findings: &mut Findings) {
    let mut lost = BTreeSet::new();
    for seen in &evidence.protected {
        if seen.intact_on.is_empty() && lost.insert(&seen.model) {
            findings.add(format!("{} has no intact copy at {} µs", seen.model, seen.at_us));
        }
    }
}

pub(super) fn check_drained(evidence: &Evidence, findings: &mut Findings) {
    for seen in &evidence.protected {
        if let Some(node) = &seen.drained
            && seen.intact_on.iter().eq([node])
        {
            findings.add(format!(
                "{node} is drained at {} µs and has the last intact copy of {}",
                seen.at_us, seen.model
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::{checks::testing::Run, history::ProtectedSeen};

    fn violations(intact_on: &[&str], drained: Option<&str>) -> [u64; 2] {
        let mut run = Run::new();
        run.evidence.protected.push(ProtectedSeen {
            at_us: 0,
            model: "m".into(),
            intact_on: intact_on.iter().map(|&node| node.into()).collect(),
            drained: drained.map(Into::into),
        });
        ["last_copy", "drained"].map(|invariant| run.broken(invariant))
    }

    #[test]
    fn protected_model_without_an_intact_copy_is_a_violation() {
        assert_eq!(violations(&["a"], None), [0, 0]);
        assert_eq!(violations(&[], None), [1, 0]);
    }

    #[test]
    fn last_copy_on_a_drained_node_is_a_violation() {
        assert_eq!(violations(&["a", "b"], Some("a")), [0, 0]);
        assert_eq!(violations(&["b"], Some("a")), [0, 0]);
        assert_eq!(violations(&["a"], Some("a")), [0, 1]);
    }
}
