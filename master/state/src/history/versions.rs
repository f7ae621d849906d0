//! What cluster versions up to 21 introduced. A state at an earlier version occurs only while old entries are replayed.

use crate::State;

/// The cluster version that introduces job priorities.
pub(crate) const PRIORITY_CLUSTER_VERSION: u32 = 2;
/// The cluster version that introduces checks of existing copies, deletion, draining and spare seeds.
pub(crate) const LIFECYCLE_CLUSTER_VERSION: u32 = 3;
/// The cluster version that introduces tokens and pins.
pub(crate) const POLICY_CLUSTER_VERSION: u32 = 4;
/// The cluster version that introduces names, expendable versions and the intents of jobs.
pub(crate) const PLACEMENT_CLUSTER_VERSION: u32 = 5;
/// The cluster version that introduces node labels and pin owners.
pub(crate) const METADATA_CLUSTER_VERSION: u32 = 6;
/// The cluster version that introduces restricted tokens and the authors of jobs and pins.
pub(crate) const ACCESS_CLUSTER_VERSION: u32 = 7;
/// The cluster version that introduces [`crate::Cause`].
pub(crate) const CAUSES_CLUSTER_VERSION: u32 = 8;
/// The cluster version that can raise all fencing tokens after the masters were rebuilt.
pub(crate) const REBUILD_CLUSTER_VERSION: u32 = 9;
/// The cluster version that introduces queued and held updates, and nodes that keep their link while a pin leaves them.
pub(crate) const ROLLOUT_CLUSTER_VERSION: u32 = 10;
/// The cluster version that introduces named teams and pushes.
pub(crate) const TEAMS_CLUSTER_VERSION: u32 = 11;
/// The cluster version that introduces one download per network, and the bucket locations of models.
pub(crate) const NETWORKS_CLUSTER_VERSION: u32 = 13;
/// The cluster version that introduces ordered pushes and reloads, retries on request, and the paths of moved stores.
pub(crate) const RELOADS_CLUSTER_VERSION: u32 = 14;
/// The cluster version from which jobs stage lost copies again, fail only on their own sources, and record extra
/// digests.
pub(crate) const OUTCOMES_CLUSTER_VERSION: u32 = 15;
/// The cluster version from which an attempt that made progress does not count against the default limit.
pub(crate) const PROGRESS_CLUSTER_VERSION: u32 = 16;
/// The cluster version from which a transfer can yield its slot.
pub(crate) const RANKS_CLUSTER_VERSION: u32 = 17;
/// The cluster version from which a pin has a good version, and records how each engine fares with a new one.
pub(crate) const GOOD_VERSIONS_CLUSTER_VERSION: u32 = 18;
/// The cluster version from which progress counts under any limit of attempts, and a download belongs only to the jobs
/// that have its node as their seed.
pub(crate) const SCHEDULING_CLUSTER_VERSION: u32 = 20;
/// The cluster version from which the engines that reloads have made unavailable are remembered across switches.
pub(crate) const BUDGET_CLUSTER_VERSION: u32 = 21;

impl State {
    /// Whether pins record their [reloaded engines](crate::Reloads::reloaded).
    pub(crate) fn has_reload_budgets(&self) -> bool {
        self.cluster_version() >= BUDGET_CLUSTER_VERSION
    }

    /// Whether the log can record the pauses of sources, and the progress of a node that has disconnected.
    pub(crate) fn has_scheduling(&self) -> bool {
        self.cluster_version() >= SCHEDULING_CLUSTER_VERSION
    }

    /// Whether pins have a [good version](crate::Reloads::good).
    pub(crate) fn has_good_versions(&self) -> bool {
        self.cluster_version() >= GOOD_VERSIONS_CLUSTER_VERSION
    }

    /// Whether a transfer can yield its slot.
    pub(crate) fn has_ranks(&self) -> bool {
        self.cluster_version() >= RANKS_CLUSTER_VERSION
    }

    /// Whether the cluster version is at least [`LIFECYCLE_CLUSTER_VERSION`].
    pub(crate) fn has_lifecycle(&self) -> bool {
        self.cluster_version() >= LIFECYCLE_CLUSTER_VERSION
    }

    /// Whether the cluster version is at least [`PLACEMENT_CLUSTER_VERSION`].
    pub(crate) fn has_placement(&self) -> bool {
        self.cluster_version() >= PLACEMENT_CLUSTER_VERSION
    }

    /// Whether the cluster version is at least [`ACCESS_CLUSTER_VERSION`].
    pub(crate) fn has_access(&self) -> bool {
        self.cluster_version() >= ACCESS_CLUSTER_VERSION
    }

    /// Whether the cluster version is at least [`ROLLOUT_CLUSTER_VERSION`].
    pub(crate) fn has_rollouts(&self) -> bool {
        self.cluster_version() >= ROLLOUT_CLUSTER_VERSION
    }

    /// Whether the cluster version is at least [`RELOADS_CLUSTER_VERSION`].
    pub(crate) fn has_reloads(&self) -> bool {
        self.cluster_version() >= RELOADS_CLUSTER_VERSION
    }

    /// Whether the cluster version is at least [`TEAMS_CLUSTER_VERSION`].
    pub(crate) fn has_teams(&self) -> bool {
        self.cluster_version() >= TEAMS_CLUSTER_VERSION
    }

    /// Whether the cluster version is at least [`OUTCOMES_CLUSTER_VERSION`].
    pub(crate) fn has_outcomes(&self) -> bool {
        self.cluster_version() >= OUTCOMES_CLUSTER_VERSION
    }
}
