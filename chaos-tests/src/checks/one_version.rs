//! Checks that every placement that a job newly reports as staged equals one version of the source, the same on all its
//! nodes.
//!
//! Unlike [`super::staged`], this covers jobs that reuse an existing copy. Not checked: a copy whose deletion was
//! committed before it could be read, and a source without checksums that changes between the first requests for two
//! of its files.

use super::{Evidence, Findings};
use std::collections::BTreeSet;

pub(super) fn check(evidence: &Evidence, findings: &mut Findings) {
    for seen in &evidence.copies {
        let job = format!("job {} (after {:?}, at {} µs)", seen.job, seen.after, seen.at_us);
        let mut versions = BTreeSet::new();
        for (node, files) in &seen.found {
            match files {
                Ok(files) if seen.versions.contains(files) => {
                    versions.insert(files);
                }
                Ok(files) => {
                    let origins = files.iter().map(|(name, file)| {
                        match seen.versions.iter().position(|v| v.get(name) == Some(file)) {
                            Some(version) => format!("{name} of version {}", version + 1),
                            None => format!("{name} of no version"),
                        }
                    });
                    let origins = origins.collect::<Vec<_>>().join(", ");
                    findings.add(format!(
                        "{job}: the copy on {node} differs from the source: it has {origins}"
                    ));
                }
                Err(error) => findings.add(format!("{job}: cannot read the copy on {node}: {error}")),
            }
        }
        if versions.len() > 1 {
            findings.add(format!("{job}: its nodes have different versions"));
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        checks::testing::Run,
        history::{CopiesSeen, Files},
    };

    fn files(digests: &[&str]) -> Files {
        let named = ["weights", "config"].into_iter().zip(digests);
        named
            .map(|(name, digest)| (name.into(), (1, digest.to_string())))
            .collect()
    }

    fn violations(first: Result<Files, String>, second: Files) -> u64 {
        let mut run = Run::new();
        run.evidence.copies.push(CopiesSeen {
            at_us: 0,
            job: "a".into(),
            after: None,
            versions: vec![files(&["old", "old"]), files(&["new", "new"])],
            found: [("n1".into(), first), ("n2".into(), Ok(second))].into(),
        });
        run.broken("one_version")
    }

    #[test]
    fn copies_of_either_source_version_are_accepted() {
        for version in [["old"; 2], ["new"; 2]] {
            assert_eq!(violations(Ok(files(&version)), files(&version)), 0);
        }
    }

    #[test]
    fn mixed_and_missing_content_is_detected() {
        for (what, copy) in [
            ("mixed blocks", Ok(files(&["old and new", "new"]))),
            ("mixed files", Ok(files(&["old", "new"]))),
            ("mixed nodes", Ok(files(&["old", "old"]))),
            ("missing file", Ok(files(&["new"]))),
            ("missing directory", Err("not found".into())),
        ] {
            assert_eq!(violations(copy, files(&["new", "new"])), 1, "{what}");
        }
    }
}
