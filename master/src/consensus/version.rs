//! The newest cluster version that this build supports, and the versions that other masters report.

use std::sync::OnceLock;

use mooncake_proto::pb::raft as pb;
use mooncake_state::SUPPORTED_CLUSTER_VERSION;
use tonic::Response;

/// The metadata key for a master's hold (`--max-cluster-version`), because the released responses cannot gain a field.
const HOLD_KEY: &str = "mooncake-max-cluster-version";

/// This process's `--max-cluster-version`.
static HOLD: OnceLock<u32> = OnceLock::new();
/// The newest cluster version that this build supports, if its `main` set one.
static SUPPORTED: OnceLock<u32> = OnceLock::new();

/// Sets the newest cluster version that this build can run under. Only the first call has an effect.
pub(crate) fn set_supported(version: u32) {
    let _ = SUPPORTED.set(version);
}

/// The newest cluster version that this program can run under.
pub(crate) fn supported() -> u32 {
    SUPPORTED.get().copied().unwrap_or(SUPPORTED_CLUSTER_VERSION)
}

/// Keeps the cluster from rising above this version while this process is a member.
pub(crate) fn set_hold(version: u32) {
    let _ = HOLD.set(version);
}

pub(crate) fn hold() -> Option<u32> {
    HOLD.get().copied()
}

/// A response that also carries this master's hold.
pub(crate) fn response<T>(message: T) -> Response<T> {
    let mut response = Response::new(message);
    if let Some(version) = hold() {
        response.metadata_mut().insert(HOLD_KEY, version.into());
    }
    response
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

/// Checks that this build can run under the cluster version. The error gives the remedy.
pub(crate) fn check(cluster_version: u32) -> Result<(), String> {
    match cluster_version <= supported() {
        true => Ok(()),
        false => Err(format!(
            "this cluster is at version {cluster_version}, this program ({}) supports versions up to {}: start the version \
             of mooncake_master that the other masters run",
            super::SOFTWARE,
            supported()
        )),
    }
}
