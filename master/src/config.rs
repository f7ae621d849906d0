//! The master's configuration: flags, environment, file, in this order of precedence.
//!
//! Names are the same everywhere: `--rpc-port` on the command line (or `--rpc_port`, as Mooncake's operators write
//! it), `MOONCAKE_MASTER_RPC_PORT` in the environment, `rpc_port` (or `rpc-port`) in the file of `--config`, which is
//! TOML or, if its name ends in `.yaml` or `.yml`, YAML. A name that is not known is refused as a flag or in the file.

mod flags;
mod options;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use mooncake_raft_store::NodeId;
use mooncake_runtime::{config, tls::TlsFlags};

use crate::consensus::Timers;

pub use crate::address::{InitialCluster, Listen, ListenAddress, MemberAddress};
use flags::Flags;
pub(crate) use mooncake_runtime::config::{MAX_CLUSTER_ID_BYTES, hyphens};
pub use mooncake_runtime::logging::LogFormat;
pub use options::{Options, SchedulerConfig};

/// Default port of the RPC address.
pub const DEFAULT_RPC_PORT: u16 = 50051;
/// Default port of the HTTP address.
pub const DEFAULT_HTTP_PORT: u16 = 9003;
const ENV_PREFIX: &str = "MOONCAKE_MASTER_";

/// The master's configuration, checked.
#[derive(Clone, Debug)]
pub struct Config {
    /// What to log about the settings at the start.
    pub warnings: Vec<String>,
    /// This master's Raft id.
    pub node_id: NodeId,
    /// The directory of the Raft log and snapshots.
    pub data_dir: PathBuf,
    /// The members of a new cluster. If it is empty, this master is the only member.
    pub initial_cluster: BTreeMap<NodeId, MemberAddress>,
    /// Whether to create a new cluster if the data directory is empty.
    pub bootstrap: bool,
    /// The file with the cluster's secret.
    pub cluster_secret_file: Option<PathBuf>,
    /// The certificate files.
    pub tls: TlsFlags,
    /// The file with the admin tokens. Setting it enables bearer tokens.
    pub admin_token_file: Option<PathBuf>,
    /// Where API changes are recorded.
    pub audit_log: Option<PathBuf>,
    /// The listen address for Raft and the node sessions.
    pub rpc: Listen,
    /// The listen address of the HTTP API.
    pub http: Listen,
    /// What others dial for the RPC port, if it is not the address listened on.
    pub advertise_rpc: Option<String>,
    /// What others dial for the HTTP port, if it is not the address listened on.
    pub advertise_http: Option<String>,
    /// The settings that the running master's subsystems read.
    pub options: Options,
    /// Raft's timers.
    pub timers: Timers,
    /// The number of log entries between two snapshots.
    pub snapshot_every: u64,
    /// The number of log entries that are kept although a snapshot covers them.
    pub snapshot_keep: u64,
    /// How long a stopping master reports not ready before it transfers leadership.
    pub drain: Duration,
    /// Form of the log lines.
    pub log_format: LogFormat,
    /// The filter that selects what is logged.
    pub log_filter: Option<String>,
    /// The `--max-cluster-version`, above which the cluster version does not rise.
    pub max_cluster_version: Option<u32>,
    /// Only check the configuration.
    pub check_config: bool,
}

/// Why the configuration could not be loaded.
#[derive(Debug)]
pub enum ConfigError {
    /// A usage error from clap, which also reports `--help` and `--version` this way.
    Usage(clap::Error),
    /// The settings were parsed, but are invalid.
    Invalid(String),
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Usage(error) => error.fmt(f),
            Self::Invalid(text) => f.write_str(text),
        }
    }
}

impl std::error::Error for ConfigError {}

impl Config {
    /// Loads the configuration from the command line, the environment and the configuration file.
    pub fn load(arguments: impl IntoIterator<Item = OsString>) -> Result<Self, ConfigError> {
        let loaded = config::load::<Flags>(arguments, ENV_PREFIX).map_err(ConfigError::Usage)?;
        Ok(Self {
            warnings: loaded.warnings,
            ..Self::checked(loaded.flags)?
        })
    }

    fn checked(flags: Flags) -> Result<Self, ConfigError> {
        let invalid = |text: String| Err(ConfigError::Invalid(text));
        config::check_cluster_id(&flags.cluster_id).map_err(ConfigError::Invalid)?;
        let options = Options::new(&flags);
        let initial_cluster = flags.initial_cluster.unwrap_or_default().0;
        if !initial_cluster.is_empty() && !initial_cluster.contains_key(&flags.node_id) {
            let ids: Vec<_> = initial_cluster.keys().map(u64::to_string).collect();
            return invalid(format!(
                "--initial-cluster names the masters {}, but --node-id is {}: every master needs its own id of that list",
                ids.join(", "),
                flags.node_id
            ));
        }
        if flags.snapshot_keep >= flags.snapshot_every.saturating_mul(2) {
            return invalid(format!(
                "--snapshot-keep {} must be below twice --snapshot-every {}",
                flags.snapshot_keep, flags.snapshot_every
            ));
        }
        let listen = |address: ListenAddress, port: Option<u16>, default: u16| Listen {
            port: port.or(address.port).unwrap_or(default),
            host: address.host,
        };
        Ok(Self {
            warnings: Vec::new(),
            node_id: flags.node_id,
            data_dir: flags.data_dir,
            initial_cluster,
            bootstrap: flags.bootstrap,
            cluster_secret_file: flags.cluster_secret_file,
            tls: flags.tls,
            admin_token_file: flags.admin_token_file,
            audit_log: flags.audit_log,
            rpc: listen(flags.rpc_address, flags.rpc_port, DEFAULT_RPC_PORT),
            http: listen(flags.http_address, flags.http_port, DEFAULT_HTTP_PORT),
            advertise_rpc: flags.advertise_rpc_address,
            advertise_http: flags.advertise_http_address,
            options,
            timers: Timers {
                heartbeat_ms: flags.heartbeat_ms,
                election_min_ms: flags.election_min_ms,
                election_max_ms: flags.election_max_ms,
            },
            snapshot_every: flags.snapshot_every,
            snapshot_keep: flags.snapshot_keep,
            drain: Duration::from_millis(flags.drain_ms),
            log_format: flags.log_format,
            log_filter: flags.log_filter,
            max_cluster_version: flags.max_cluster_version.filter(|version| *version != 0),
            check_config: flags.check_config,
        })
    }
}

#[cfg(test)]
mod tests;
