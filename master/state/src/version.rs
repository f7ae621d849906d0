//! Cluster versions. The leader raises the version once every master supports the new one, and each version allows entries
//! or rules that masters of the one before do not know. [`crate::history`] has the versions that no leader serves any more.

use crate::{
    State,
    log::{Entry, Mutation},
};

/// The cluster version of the last release. A leader raises an earlier version to this before it does anything else.
pub const MIN_CLUSTER_VERSION: u32 = 23;
/// The cluster version from which an unchecked digest is never called verified, a pin can leave any number of nodes,
/// labels outlive a disk, a pin stores each version's whole request and a candidate, and a stopped rollout outlasts its limit.
pub(crate) const SAFE_DEFAULTS_CLUSTER_VERSION: u32 = 22;
/// The cluster version from which every master serves HTTP/2, a restored pin waits for a confirmation, only listed
/// placeholders count as no checksum, nodes decide about pruned copies, jobs record their traffic, listings are remembered, a
/// hub's commits may have 64 digits, keys can be revoked, and deleting any pin can require its generation.
pub(crate) const GUARDS_CLUSTER_VERSION: u32 = 23;
/// The newest cluster version that this build can run under.
pub const SUPPORTED_CLUSTER_VERSION: u32 = GUARDS_CLUSTER_VERSION;

impl Entry {
    /// The lowest cluster version at which a leader may propose this entry.
    pub fn required_version(&self) -> u32 {
        match self.mutation {
            Mutation::SetClusterVersion { .. } => 1,
            _ => MIN_CLUSTER_VERSION,
        }
    }
}

impl State {
    pub(crate) fn has_guards(&self) -> bool {
        self.cluster_version() >= GUARDS_CLUSTER_VERSION
    }

    pub(crate) fn has_safe_defaults(&self) -> bool {
        self.cluster_version() >= SAFE_DEFAULTS_CLUSTER_VERSION
    }
}
