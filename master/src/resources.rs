//! What a master takes from its program and its host, apart from the network and the clocks.

use mooncake_raft_store::engine::AsyncEngine;
use mooncake_state::SUPPORTED_CLUSTER_VERSION;
use std::sync::Arc;

/// The default is that of `mooncake_master`.
#[derive(Clone, Default)]
pub struct Resources {
    /// Stores the Raft log. Default: RocksDB in the data directory.
    pub engine: Option<Arc<dyn AsyncEngine>>,
    /// Runs Raft and the node sessions. Default: each has its own threads.
    pub runtime: Option<tokio::runtime::Handle>,
    pub(crate) versions: Versions,
}

/// The cluster versions that a master accepts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Versions {
    /// The newest that its program can run under.
    pub supported: u32,
    /// Its `--max-cluster-version`, which keeps the cluster from rising further while it is a member.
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
