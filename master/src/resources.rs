//! What a master takes from its program and its host, apart from the network and the clocks.

use mooncake_raft_store::engine::AsyncEngine;
use mooncake_state::SUPPORTED_CLUSTER_VERSION;
use std::sync::Arc;

/// A master's storage engine, runtime and versions. The default is what `mooncake_master` uses.
#[derive(Clone, Default)]
pub struct Resources {
    /// Stores the Raft log. Default: RocksDB in the data directory.
    pub engine: Option<Arc<dyn AsyncEngine>>,
    /// Runs Raft and the node sessions. Default: each has its own threads.
    pub runtime: Option<tokio::runtime::Handle>,
    /// The cluster versions that the master accepts. Default: those of this release, without a hold.
    pub versions: Versions,
}

/// The cluster versions that a master accepts.
#[derive(Clone, Copy, Debug)]
pub struct Versions {
    /// The newest cluster version that the master's program can run under.
    pub supported: u32,
    /// The master's `--max-cluster-version`. The cluster version does not rise above it while the master is a member.
    pub hold: Option<u32>,
}

impl Default for Versions {
    fn default() -> Self {
        Self {
            supported: SUPPORTED_CLUSTER_VERSION,
            hold: None,
        }
    }
}
