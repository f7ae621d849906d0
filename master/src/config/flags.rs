//! The command-line flags, as parsed and before they are checked.

use std::path::PathBuf;

use clap::{ArgAction, Parser, ValueEnum, builder::BoolishValueParser};
use mooncake_runtime::{anonymous::AnonymousFlags, input, logging::LogFormat, tls::TlsFlags, units};

use crate::address::{InitialCluster, ListenAddress, dialled};
use crate::consensus::Timers;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum DigestAlgorithm {
    Blake3,
    Sha256,
}

#[derive(Parser, Debug)]
#[command(
    name = "mooncake_master",
    version = mooncake_runtime::version(),
    about = "Mooncake distribution master: accepts jobs and assigns transfers to nodes.",
    long_about = "Mooncake distribution master: accepts jobs and assigns transfers to nodes. A cluster of three \
        tolerates the loss of one.\n\n\
        Every flag (--rpc-port or --rpc_port) can also be set in the environment (MOONCAKE_MASTER_RPC_PORT) or in \
        the --config file (rpc_port). Flags override the environment, which overrides the file.",
    after_long_help = "A cluster of three on one machine, each in its own terminal:\n\n  \
        C=1=127.0.0.1:50051/127.0.0.1:9003,2=127.0.0.1:50061/127.0.0.1:9013,3=127.0.0.1:50071/127.0.0.1:9023\n  \
        mooncake_master --node-id 1 --data-dir m1 --rpc-port 50051 --http-port 9003 --initial-cluster $C --bootstrap\n  \
        mooncake_master --node-id 2 --data-dir m2 --rpc-port 50061 --http-port 9013 --initial-cluster $C --bootstrap\n  \
        mooncake_master --node-id 3 --data-dir m3 --rpc-port 50071 --http-port 9023 --initial-cluster $C --bootstrap\n\n\
        --bootstrap has no effect once the cluster exists, so it can stay in a unit file. \
        A master that lost its data directory must rejoin with a new id.\n\n\
        On SIGTERM or SIGINT the master reports not ready, transfers leadership, finishes its requests and exits. \
        A second signal stops it immediately. SIGHUP rereads the certificate and token files.\n\n\
        Offline commands, each with its own --help:\n\n  \
        mooncake_master restore          create a data directory from a backup\n  \
        mooncake_master recover          continue with this master alone after losing quorum\n  \
        mooncake_master snapshot verify  verify a backup",
    args_override_self = true
)]
pub(super) struct Flags {
    /// TOML or YAML configuration file; its keys are the flag names
    #[arg(long, value_name = "FILE", value_parser = input::path())]
    pub(super) config: Option<PathBuf>,

    /// Check the settings and the files that they name, and exit. Opens no port and leaves the data directory alone
    #[arg(long)]
    pub(super) check_config: bool,

    /// Raft id of this master, from 1. Never reuse an id with another data directory
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..), help_heading = "Cluster")]
    pub(super) node_id: u64,
    /// Cluster name. Connections from other clusters are rejected
    #[arg(long, default_value = mooncake_proto::DEFAULT_CLUSTER_ID, help_heading = "Cluster")]
    pub(super) cluster_id: String,
    /// Directory for the Raft log and snapshots
    #[arg(long, default_value = "mooncake-master-data", value_name = "DIR", help_heading = "Cluster", value_parser = input::path())]
    pub(super) data_dir: PathBuf,
    /// Members of a new cluster, each as ID=RPC_HOST:PORT/HTTP_HOST:PORT. Must be the same on every master
    #[arg(long, value_name = "MEMBER,...", help_heading = "Cluster")]
    pub(super) initial_cluster: Option<InitialCluster>,
    /// Create a cluster if the data directory is empty. Pass it to every master in --initial-cluster; without
    /// that list, creates a single-master cluster
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true")]
    #[arg(value_name = "BOOL", value_parser = BoolishValueParser::new(), action = ArgAction::Set, help_heading = "Cluster")]
    pub(super) bootstrap: bool,
    /// File with the shared cluster secret; required for non-loopback addresses without TLS
    #[arg(long, value_name = "FILE", help_heading = "Cluster", value_parser = input::path())]
    pub(super) cluster_secret_file: Option<PathBuf>,
    #[command(flatten)]
    pub(super) tls: TlsFlags,

    /// File with the admin token. Makes the API require bearer tokens; must be the same on every master
    #[arg(long, value_name = "FILE", help_heading = "Access", value_parser = input::path())]
    pub(super) admin_token_file: Option<PathBuf>,
    #[command(flatten, next_help_heading = "Access")]
    pub(super) anonymous: AnonymousFlags,
    /// Append a JSON line to this file for each change requested through the API
    #[arg(long, value_name = "FILE", help_heading = "Access", value_parser = input::path())]
    pub(super) audit_log: Option<PathBuf>,

    /// Listen address for Raft and node sessions
    #[arg(
        long,
        default_value = "127.0.0.1",
        value_name = "HOST[:PORT]",
        help_heading = "Addresses"
    )]
    pub(super) rpc_address: ListenAddress,
    /// Port of --rpc-address; 0 picks a free port and logs it [default: 50051]
    #[arg(long, help_heading = "Addresses")]
    pub(super) rpc_port: Option<u16>,
    /// Listen address for the HTTP API and metrics
    #[arg(
        long,
        default_value = "127.0.0.1",
        value_name = "HOST[:PORT]",
        help_heading = "Addresses"
    )]
    pub(super) http_address: ListenAddress,
    /// Port of --http-address; 0 picks a free port and logs it [default: 9003]
    #[arg(long, help_heading = "Addresses")]
    pub(super) http_port: Option<u16>,
    /// RPC address that others connect to [default: the listen address]
    #[arg(long, value_name = "HOST:PORT", value_parser = dialled, help_heading = "Addresses")]
    pub(super) advertise_rpc_address: Option<String>,
    /// HTTP address that others connect to [default: the listen address]
    #[arg(long, value_name = "HOST:PORT", value_parser = dialled, help_heading = "Addresses")]
    pub(super) advertise_http_address: Option<String>,

    /// Grace period before a disconnected node is marked down
    #[arg(long, default_value = "30s", help_heading = "Nodes and jobs", value_name = "DURATION", value_parser = units::seconds)]
    pub(super) node_grace_s: u64,
    /// Forget a node that has been down this long, with its copies and pending deletions
    #[arg(long, default_value = "30d", help_heading = "Nodes and jobs", value_name = "DURATION", value_parser = units::positive_duration)]
    pub(super) forget_nodes_after: std::time::Duration,
    /// Fail a transfer attempt that stalls this long on a connected node; 0 disables the timeout
    #[arg(long, default_value = "10m", help_heading = "Nodes and jobs", value_name = "DURATION", value_parser = units::seconds)]
    pub(super) no_progress_s: u64,
    /// How long a new leader waits for nodes to reconnect before it suspects any
    #[arg(long, default_value = "5s", help_heading = "Nodes and jobs", value_name = "DURATION", value_parser = units::seconds)]
    pub(super) reconnect_window_s: u64,
    /// Reject manifests with missing or unusable checksums instead of warning
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true")]
    #[arg(value_name = "BOOL", value_parser = BoolishValueParser::new(), action = ArgAction::Set, help_heading = "Nodes and jobs")]
    pub(super) require_checksums: bool,
    /// Hash algorithm for the blocks of new models
    #[arg(
        long,
        value_enum,
        default_value = "blake3",
        ignore_case = true,
        help_heading = "Nodes and jobs"
    )]
    pub(super) digest_algorithm: DigestAlgorithm,
    /// How long finished jobs are kept
    #[arg(long, default_value = "7d", help_heading = "Nodes and jobs", value_name = "DURATION", value_parser = units::seconds)]
    pub(super) job_retention_s: u64,
    /// Maximum number of finished jobs to keep
    #[arg(
        long,
        default_value_t = 10_000,
        help_heading = "Nodes and jobs",
        value_name = "N"
    )]
    pub(super) job_retention_count: u64,
    /// How long the ids of expired jobs are kept to detect retries
    #[arg(long, default_value = "30d", help_heading = "Nodes and jobs", value_name = "DURATION", value_parser = units::seconds)]
    pub(super) id_retention_s: u64,
    /// Maximum number of expired job ids to keep
    #[arg(
        long,
        default_value_t = 1_000_000,
        help_heading = "Nodes and jobs",
        value_name = "N"
    )]
    pub(super) id_retention_count: u64,
    /// How long partial downloads that no job needs are kept
    #[arg(long, default_value = "1d", help_heading = "Nodes and jobs", value_name = "DURATION", value_parser = units::seconds)]
    pub(super) staging_retention_s: u64,

    /// Interval between the leader's heartbeats
    #[arg(long, default_value_t = Timers::DEFAULT.heartbeat_ms, help_heading = "Raft", value_name = "MS", value_parser = units::millis)]
    pub(super) heartbeat_ms: u64,
    /// Minimum random election delay. A follower starts an election after receiving no heartbeat for
    /// --election-max-ms plus this delay, chosen between the minimum and maximum
    #[arg(long, default_value_t = Timers::DEFAULT.election_min_ms, help_heading = "Raft", value_name = "MS", value_parser = units::millis)]
    pub(super) election_min_ms: u64,
    /// Maximum random election delay; see --election-min-ms
    #[arg(long, default_value_t = Timers::DEFAULT.election_max_ms, help_heading = "Raft", value_name = "MS", value_parser = units::millis)]
    pub(super) election_max_ms: u64,
    /// Build a snapshot after this many log entries
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..), help_heading = "Raft", value_name = "N")]
    pub(super) snapshot_every: u64,
    /// Log entries to keep behind a snapshot, so that lagging followers can catch up without it
    #[arg(long, default_value_t = 2_000, help_heading = "Raft", value_name = "N")]
    pub(super) snapshot_keep: u64,
    /// Keep the cluster version at or below N, so that masters can return to the release that supports N. It never lowers
    /// the version. 0 is no hold [default: the newest that all masters support]
    #[arg(long, help_heading = "Raft", value_name = "N")]
    pub(super) max_cluster_version: Option<u32>,
    /// On shutdown, how long to report not ready before transferring leadership. Use about one load balancer
    /// health-check interval
    #[arg(long, default_value_t = 1_000, help_heading = "Raft", value_name = "MS", value_parser = units::millis)]
    pub(super) drain_ms: u64,

    /// Format of the log on standard error
    #[arg(
        long,
        value_enum,
        default_value = "text",
        help_heading = "Logging",
        ignore_case = true
    )]
    pub(super) log_format: LogFormat,
    /// Log level (error, warn, info, debug, trace) or a filter such as info,mooncake_master::consensus=debug
    /// [default: info]
    #[arg(
        long,
        value_name = "FILTER,...",
        help_heading = "Logging",
        visible_alias = "log-level",
        env = "RUST_LOG"
    )]
    pub(super) log_filter: Option<String>,
}
