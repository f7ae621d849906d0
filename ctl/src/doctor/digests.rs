//! Checks that masters which have applied the same log entries have the same state.

use super::{probe::Target, report::Check, survey::Endpoint};
use crate::{api::Api, output::names};
use futures_util::future::join_all;
use mooncake_proto::api::{ClusterReport, ClusterStatus, MemberDigest};
use std::collections::{BTreeMap, BTreeSet};

/// How often the digests are collected, because the masters of a busy cluster are often at different log indexes.
const ROUNDS: usize = 5;

/// The digest of each master, by applied index and master id.
#[derive(Default)]
pub(super) struct Digests(BTreeMap<u64, BTreeMap<u64, String>>);

impl Digests {
    /// Asks the leader for every member's digest, and each endpoint for its own, in case the leader cannot reach that
    /// master.
    pub(super) async fn collect(
        api: &Api,
        target: &Target,
        endpoints: &[Endpoint],
        cluster: &ClusterStatus,
    ) -> Self {
        let mut digests = Self::default();
        for _ in 0..ROUNDS {
            let usable = endpoints.iter().filter(|endpoint| endpoint.view.is_ok());
            let own =
                usable.map(|endpoint| endpoint.target.read::<ClusterReport>(api, "cluster?digest=true"));
            let reports = join_all(own.chain([target.read(api, "cluster/members?digest=true")])).await;
            for report in reports.into_iter().flatten() {
                let status = report.status;
                if !super::masters::is_split(cluster, &status) {
                    let own = status.state_digest.map(|digest| MemberDigest {
                        id: status.served_by,
                        applied_index: status.applied_index,
                        state_digest: digest,
                    });
                    digests.extend(report.member_digests.into_iter().chain(own));
                }
            }
            if digests.uncompared().is_empty() {
                break;
            }
        }
        digests
    }

    fn extend(&mut self, digests: impl IntoIterator<Item = MemberDigest>) {
        for digest in digests {
            self.0
                .entry(digest.applied_index)
                .or_default()
                .insert(digest.id, digest.state_digest);
        }
    }

    /// Returns the masters that were never seen at the same log index as another master, if several responded.
    fn uncompared(&self) -> BTreeSet<u64> {
        let seen_among = |count| {
            let indexes = self.0.values().filter(|masters| masters.len() >= count);
            BTreeSet::from_iter(indexes.flat_map(BTreeMap::keys).copied())
        };
        Some(seen_among(1))
            .filter(|all| all.len() > 1)
            .map(|all| &all - &seen_among(2))
            .unwrap_or_default()
    }

    fn difference(&self) -> Option<String> {
        let (index, masters) = self
            .0
            .iter()
            .find(|(_, masters)| masters.values().min() != masters.values().max())?;
        let digests = masters
            .iter()
            .map(|(id, digest)| format!("master {id} has {digest:.12}"));
        Some(format!(
            "the state digests differ at log index {index}: {}",
            Vec::from_iter(digests).join(", ")
        ))
    }

    pub(super) fn judge(&self, check: &mut Check) {
        if let Some(cause) = self.difference() {
            let remedy = "Save each master's state with `mooncakectl cluster snapshot save --stale`, and report the bug. \
                          Then replace the master that differs from the others";
            check.fail("state_diverged", cause, remedy);
        } else if !self.uncompared().is_empty() {
            check.summary += &format!(
                "; too busy to compare the state of master {}",
                names(self.uncompared().iter())
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_digests_of_masters_are_compared_only_at_the_same_applied_index() {
        let mut digests = Digests::default();
        let digest = |(id, index, digest): (u64, u64, &str)| MemberDigest {
            id,
            applied_index: index,
            state_digest: digest.into(),
        };
        digests.extend([(1, 8, "b"), (2, 7, "a"), (3, 7, "a")].map(digest));
        assert_eq!((digests.difference(), digests.uncompared()), (None, [1].into()));
        digests.extend([digest((2, 8, "c"))]);
        assert!(
            digests
                .difference()
                .unwrap()
                .ends_with("index 8: master 1 has b, master 2 has c")
        );
    }
}
