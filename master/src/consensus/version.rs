//! The newest cluster version that this build supports, and the versions that other masters report.

use crate::resources::Versions;
use mooncake_raft_store::NodeId;
use mooncake_state::MIN_CLUSTER_VERSION;
use tonic::Response;

/// The metadata key for a master's hold (`--max-cluster-version`).
const HOLD_KEY: &str = "mooncake-max-cluster-version";

impl Versions {
    /// Applies `--max-cluster-version`. This release serves nothing below [`MIN_CLUSTER_VERSION`], so a lower value holds
    /// the cluster there. Otherwise a leader would take this master for one that can serve the lower version.
    pub(crate) fn with_hold(self, flag: Option<u32>) -> Self {
        let hold = flag.map(|version| version.max(MIN_CLUSTER_VERSION));
        Self { hold, ..self }
    }

    /// Checks that this program can run under the cluster version. The error gives the remedy.
    pub(crate) fn check(self, cluster_version: u32) -> Result<(), String> {
        match cluster_version <= self.supported {
            true => Ok(()),
            false => Err(format!(
                "this cluster is at version {cluster_version}, this program ({}) supports versions up to {}: start the \
                 version of mooncake_master that the other masters run",
                super::SOFTWARE,
                self.supported
            )),
        }
    }

    /// Wraps `message` in a response whose metadata carries this master's `--max-cluster-version`, if set.
    pub(crate) fn response<T>(self, message: T) -> Response<T> {
        let mut response = Response::new(message);
        if let Some(version) = self.hold {
            response.metadata_mut().insert(HOLD_KEY, version.into());
        }
        response
    }
}

/// The `--max-cluster-version` of the master that sent the response, if set.
pub(crate) fn hold_of<T>(response: &Response<T>) -> Option<u32> {
    response.metadata().get(HOLD_KEY)?.to_str().ok()?.parse().ok()
}

/// The highest cluster version that a master allows, given the newest that it supports and its hold. Only a master of the
/// last release reports a hold below [`MIN_CLUSTER_VERSION`].
pub(crate) fn limit(supported: u32, hold: Option<u32>) -> u32 {
    hold.map_or(supported, |hold| hold.min(supported))
}

/// What a leader does about the cluster version.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Stay,
    Raise(u32),
    /// Transfer leadership to this master, which holds the cluster at a version that only its release can serve.
    YieldTo(NodeId),
}

/// Decides the next step from the [`limit`] of this master and of each other member. The limit is `None` for a member
/// that did not respond. That member may return with the oldest release that the handshake admits, so it allows only
/// [`MIN_CLUSTER_VERSION`].
pub(crate) fn next_step(current: u32, own_limit: u32, others: &[(NodeId, Option<u32>)]) -> Step {
    let limits = others
        .iter()
        .map(|&(id, limit)| (limit.unwrap_or(MIN_CLUSTER_VERSION), id));
    match limits.min() {
        Some((..MIN_CLUSTER_VERSION, id)) if current < MIN_CLUSTER_VERSION => Step::YieldTo(id),
        lowest => match lowest.map_or(own_limit, |(limit, _)| limit.min(own_limit)) {
            version if version > current => Step::Raise(version),
            _ => Step::Stay,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_version_rises_to_the_highest_that_all_masters_support() {
        assert_eq!(next_step(1, 24, &[]), Step::Raise(24));
        assert_eq!(next_step(1, 24, &[(2, Some(25)), (3, Some(24))]), Step::Raise(24));
        assert_eq!(
            next_step(18, 24, &[(2, Some(23)), (3, Some(24))]),
            Step::Raise(23)
        );
        assert_eq!(next_step(23, 24, &[(2, Some(23)), (3, Some(24))]), Step::Stay);
    }

    #[test]
    fn unresponsive_master_limits_the_cluster_version_to_the_oldest_supported_one() {
        assert_eq!(next_step(4, 24, &[(2, None), (3, Some(24))]), Step::Raise(23));
        assert_eq!(next_step(23, 24, &[(2, None), (3, Some(24))]), Step::Stay);
    }

    #[test]
    fn leader_yields_to_a_master_capped_at_an_unsupported_version_unless_already_past_it() {
        let others = [(2, Some(24)), (3, Some(limit(23, Some(18))))];
        assert_eq!(next_step(18, 24, &others), Step::YieldTo(3));
        assert_eq!(next_step(23, 24, &others), Step::Stay);
        for supported in [23, 24] {
            let hold = Versions::default().with_hold(Some(18)).hold;
            let others = [(2, Some(limit(supported, hold)))];
            assert_eq!(next_step(18, 24, &others), Step::Raise(23));
        }
    }
}
