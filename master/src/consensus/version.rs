//! The newest cluster version that this build supports, and the versions that other masters report.

use crate::resources::Versions;
use mooncake_proto::pb::raft as pb;
use tonic::Response;

/// The metadata key for a master's hold (`--max-cluster-version`), because the released responses cannot gain a field.
const HOLD_KEY: &str = "mooncake-max-cluster-version";

impl Versions {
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

    /// A response that also carries the hold.
    pub(crate) fn response<T>(self, message: T) -> Response<T> {
        let mut response = Response::new(message);
        if let Some(version) = self.hold {
            response.metadata_mut().insert(HOLD_KEY, version.into());
        }
        response
    }
}

/// The hold of the master that responded.
pub(crate) fn hold_of<T>(response: &Response<T>) -> Option<u32> {
    response.metadata().get(HOLD_KEY)?.to_str().ok()?.parse().ok()
}

/// The highest version that a master with this hold lets the cluster rise to.
pub(crate) fn limit(supported: u32, hold: Option<u32>) -> u32 {
    hold.map_or(supported, |hold| hold.min(supported))
}

/// The version that the probed master supports. A release that predates the field sends 0, which means version 1.
pub(crate) fn of_probe(answer: &pb::ProbeResponse) -> u32 {
    answer.supported_cluster_version.max(1)
}
