//! What a master takes from its program and its host, apart from the network and the clocks.

use crate::consensus::Versions;
use mooncake_raft_store::engine::AsyncEngine;
use std::sync::Arc;

/// The default is that of `mooncake_master`.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct Resources {
    /// Stores the Raft log. Default: RocksDB in the data directory.
    pub engine: Option<Arc<dyn AsyncEngine>>,
    /// Runs Raft and the node sessions. Default: each has its own threads.
    pub runtime: Option<tokio::runtime::Handle>,
    pub(crate) versions: Versions,
}
