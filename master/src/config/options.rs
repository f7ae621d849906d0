//! The settings that a running master's subsystems read. Their defaults are those of the flags.

use super::flags::{DigestAlgorithm, Flags};
use clap::Parser;
use mooncake_proto::digest::Algorithm;
use mooncake_runtime::anonymous::AnonymousFlags;
use mooncake_state::Limits;
use std::time::Duration;

/// The settings of the HTTP API, the node sessions and the reconciler.
#[derive(Clone, Debug)]
pub struct Options {
    /// The cluster's name, which the cluster status shows.
    pub cluster_id: String,
    /// Which callers are served while there are no tokens.
    pub anonymous: AnonymousFlags,
    /// The addresses in this master's settings. A caller without a token may use their host names.
    pub own_addresses: Vec<String>,
    /// Refuse manifests whose checksums are not digests.
    pub require_checksums: bool,
    /// The block digest algorithm for new model versions.
    pub algorithm: Algorithm,
    /// Retention limits, committed on becoming leader if they differ.
    pub limits: Limits,
    /// How long a request is held while there is no leader: about the duration of one election.
    pub hold: Duration,
    /// Interval of the session's heartbeats.
    pub heartbeat_interval: Duration,
    /// A session that is silent for this long is lost.
    pub session_timeout: Duration,
    /// How long a node may take to reconnect before it is suspected.
    pub suspect_after: Duration,
    /// The timeouts for nodes and transfers.
    pub scheduler: SchedulerConfig,
    /// The reconciler's tick.
    pub tick: Duration,
}

impl Options {
    pub(super) fn new(flags: &Flags) -> Self {
        let seconds = |s: u64| s.saturating_mul(1000);
        Self {
            cluster_id: flags.cluster_id.clone(),
            anonymous: flags.anonymous,
            own_addresses: Vec::new(),
            require_checksums: flags.require_checksums,
            algorithm: match flags.digest_algorithm {
                DigestAlgorithm::Blake3 => Algorithm::Blake3,
                DigestAlgorithm::Sha256 => Algorithm::Sha256,
            },
            limits: Limits {
                job_ttl_ms: seconds(flags.job_retention_s),
                max_terminal_jobs: flags.job_retention_count,
                id_ttl_ms: seconds(flags.id_retention_s),
                max_ids: flags.id_retention_count,
                unsealed_ttl_ms: seconds(flags.staging_retention_s),
                down_node_ttl_ms: u64::try_from(flags.forget_nodes_after.as_millis()).unwrap_or(u64::MAX),
                ..Limits::default()
            },
            hold: Duration::from_secs(2),
            heartbeat_interval: Duration::from_secs(1),
            session_timeout: Duration::from_secs(4),
            suspect_after: Duration::from_secs(1),
            scheduler: SchedulerConfig {
                reconnect_window_ms: seconds(flags.reconnect_window_s),
                grace_ms: seconds(flags.node_grace_s),
                no_progress_ms: seconds(flags.no_progress_s),
            },
            tick: Duration::from_millis(250),
        }
    }
}

impl Default for Options {
    fn default() -> Self {
        Self::new(&Flags::parse_from(["mooncake_master"]))
    }
}

/// The scheduler's timeouts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SchedulerConfig {
    /// How long a new leader waits for nodes before it suspects them, or downloads a sealed model again.
    pub reconnect_window_ms: u64,
    /// How long a suspected node has to come back before it is down.
    pub grace_ms: u64,
    /// How long an attempt may stall on a connected node before it fails. 0 means no limit.
    pub no_progress_ms: u64,
}

impl Default for SchedulerConfig {
    fn default() -> Self {
        Options::default().scheduler
    }
}
