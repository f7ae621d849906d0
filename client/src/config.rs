//! The client's settings, validated before anything starts. [`mooncake_runtime::config`] loads them.
//!
//! To add a flag, add a field to [`Flags`] at the position where it should appear in `--help`. The node reads it from
//! `NodeConfig::flags`.

mod node;
mod rdma;
mod serving;

pub(crate) use mooncake_runtime::logging::LogFormat;
pub use node::NodeConfig;
pub(crate) use rdma::{RdmaArgs, TransportChoice};
pub(crate) use serving::ServingArgs;

use crate::{
    budget::{Limits, MAX_UPLOADS, MemoryBudget},
    rate::Limit,
    source::{AllowList, limits::DEFAULT_MAX_CONNECTIONS},
    store::{DirectIo, MinFree},
    swarm::Compression,
};
use clap::{
    ArgAction, Parser,
    builder::{BoolishValueParser, RangedU64ValueParser},
};
use mooncake_proto::{
    DEFAULT_CLUSTER_ID,
    hello::{Secret, check_listen},
    ids::NodeId,
};
use mooncake_runtime::{config, input, units};
use std::{
    ffi::OsString,
    net::SocketAddr,
    path::{Path, PathBuf},
    str::FromStr,
    time::Duration,
};

const AUTO: &str = "auto";
const ENV_PREFIX: &str = "MOONCAKE_CLIENT_";
const EXAMPLES: &str = "\
Examples:
  A node on the same machine as three masters, reading models from a directory:
    mooncake_client --node-id 127.0.0.1:25001 --data-address 127.0.0.1:25001 \\
        --root /srv/models --masters 127.0.0.1:50051,127.0.0.1:50061,127.0.0.1:50071 \\
        --allow-source /srv/incoming

  A node in a fleet (non-loopback addresses require a cluster secret, and other machines need a token to call it):
    mooncake_client --data-address 10.0.0.7:50052 --root /nvme/models \\
        --masters m1:50051,m2:50051,m3:50051 --cluster-secret-file /etc/mooncake/secret \\
        --allow-source https://models.example.com/ --label rack=r12

  The same settings in a file: mooncake_client --config client.toml
    data_address = \"10.0.0.7:50052\"
    root = \"/nvme/models\"
    masters = [\"m1:50051\", \"m2:50051\", \"m3:50051\"]
    cluster_secret_file = \"/etc/mooncake/secret\"
    allow_source = [\"https://models.example.com/\"]
    label = { rack = \"r12\" }

Every flag can also be set in the environment (MOONCAKE_CLIENT_DATA_ADDRESS) or in the --config file \
(data_address). Flags override the environment, which overrides the file.

Staged models are plain directories below --root: <provider>/<model_id>/<revision>/<format>.
List them with: curl http://127.0.0.1:9300/api/v1/holdings";

/// Mooncake distribution node: stages models on the local disk and serves them to other nodes.
#[derive(Clone, Debug, Parser)]
#[command(name = "mooncake_client", version = mooncake_runtime::version(), after_help = EXAMPLES, max_term_width = 110, args_override_self = true)]
pub struct Flags {
    /// TOML or YAML configuration file; its keys are the flag names
    #[arg(long, value_name = "FILE", value_parser = input::path())]
    pub(crate) config: Option<PathBuf>,

    /// This node's id in jobs [default: the advertised address]
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) node_id: Option<String>,

    /// Listen address for peer transfers; port 0 picks a free port
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:50052")]
    pub(crate) data_address: String,

    /// Address that peers connect to, for use behind NAT or with 0.0.0.0 [default: --data-address]
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) advertise_address: Option<String>,

    /// Listen address for health checks, metrics, inventory and objects; port 0 picks a free port
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:9300")]
    pub(crate) http_address: String,

    /// Model store directory, created if missing. Only one client can use it at a time
    #[arg(long, value_name = "DIR", default_value = "./mooncake-models", value_parser = input::path())]
    pub(crate) root: PathBuf,

    /// RPC addresses of the masters. One reachable master is enough
    #[arg(
        long,
        value_name = "HOST:PORT,…",
        value_delimiter = ',',
        default_value = "127.0.0.1:50051"
    )]
    pub(crate) masters: Vec<String>,

    /// Cluster name; must match the masters'
    #[arg(long, value_name = "ID", default_value = DEFAULT_CLUSTER_ID)]
    pub(crate) cluster_id: String,

    /// File with the shared cluster secret; required for non-loopback addresses without TLS
    #[arg(long, value_name = "FILE", value_parser = input::path())]
    pub(crate) cluster_secret_file: Option<PathBuf>,

    #[command(flatten)]
    pub(crate) tls: mooncake_runtime::tls::TlsFlags,

    /// OCI registry to read without TLS; repeatable. Not needed on loopback
    #[arg(long, value_name = "HOST[:PORT]")]
    plain_http_registry: Vec<String>,

    /// Where `mooncakectl push` reaches the HTTP port, if that is behind NAT or a proxy [default: its own address]
    #[arg(long, value_name = "URL", value_parser = serving::push_url)]
    push_url: Option<String>,

    /// Credentials for the sources below a prefix, e.g. s3://team-a/=/etc/mooncake/team-a.env; repeatable. PATH is a file
    /// of NAME=VALUE lines or a directory with a file for each variable, and is reread when it changes [default: the
    /// environment]
    #[arg(long, value_name = "PREFIX=PATH")]
    source_credentials: Vec<String>,

    /// Stage only models that this public key has signed (PEM, P-256 or P-384); repeatable. With a prefix such as
    /// s3://team-a/, the key counts only for those sources
    #[arg(long, value_name = "[PREFIX=]FILE")]
    trusted_key: Vec<String>,

    /// Directory or URL prefix that models may be read from, e.g. /models, hf:// or s3://bucket/; repeatable. push://
    /// accepts `mooncakectl push` on the HTTP port [default: none]
    #[arg(long, value_name = "PREFIX")]
    pub(crate) allow_source: Vec<String>,

    /// Node label for selectors, e.g. pool=a; repeatable. Peers with the same zone and rack labels are preferred
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) label: Vec<Label>,

    /// Maximum concurrent block uploads to peers, 1 to 256. auto is 16, or one per two cores if that is more, plus one
    /// for each additional connection that a peer opens
    #[arg(long, value_name = "N", default_value = AUTO, value_parser = max_uploads)]
    pub(crate) max_uploads: AutoOr<usize>,

    /// Upload bandwidth limit, e.g. 500MiB/s or 10Gbit; at least 2MiB/s [default: unlimited]
    #[arg(long, value_name = "RATE")]
    pub(crate) upload_limit: Option<Limit>,

    /// Download bandwidth limit for peers and sources combined [default: unlimited]
    #[arg(long, value_name = "RATE")]
    pub(crate) download_limit: Option<Limit>,

    /// Maximum concurrent model transfers, 1 to 10000. Others queue by rank [default:
    /// unlimited, but at most 8 from sources]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(MOST_TRANSFERS)))]
    pub(crate) max_transfers: Option<u32>,

    /// Compress weights between nodes, and send deltas against a version that both have. Staged files are not affected
    #[arg(long, value_name = "MODE", value_enum, ignore_case = true, default_value_t)]
    pub(crate) compression: Compression,

    /// Write models past the page cache. That leaves the cache to others, but an engine's first read then comes from the disk
    #[arg(long, value_name = "MODE", value_enum, ignore_case = true, default_value_t)]
    pub(crate) direct_io: DirectIo,

    /// Space to keep free on the store's filesystem, e.g. 15% or 200GB. A new model that would take it frees space
    /// first, or fails
    #[arg(long, value_name = "SIZE|PERCENT", default_value = "0")]
    pub(crate) min_free: MinFree,

    /// Maximum concurrent connections to sources, 1 to 1024. The node adapts below this limit [default: 128]
    #[arg(long, value_name = "N", value_parser = RangedU64ValueParser::<usize>::new().range(1..=1024))]
    pub(crate) source_connections: Option<usize>,

    /// Memory ceiling that sizes transfer buffers, windows and source connections; at least 128MiB. Excludes
    /// --rdma-memory [default: a quarter of the RAM or cgroup limit, at most 4GiB, or 128MiB per
    /// core above 32 cores]
    #[arg(long, value_name = "SIZE")]
    pub(crate) memory_budget: Option<MemoryBudget>,

    /// Maximum total size of staged, partial and quarantined models, e.g. 2TB [default: unlimited]
    #[arg(long, value_name = "SIZE", value_parser = units::positive_size)]
    pub(crate) max_store_size: Option<u64>,

    /// When space is short, delete the least recently used models. Never deletes a model that is in use or that a
    /// job or pin needs. Keeps a version's last copy, unless only pull-through asked for it, or only pins that have
    /// moved on from it and do not set --keep-last-copy
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, action = ArgAction::Set)]
    #[arg(default_value_t = false, default_missing_value = "true", value_parser = BoolishValueParser::new())]
    pub(crate) evict: bool,

    /// Disk read rate of the background scrub, which verifies staged models; 0 disables it. auto is 32MiB, or what
    /// reads the whole store in half of --scrub-interval if that is more
    #[arg(long, value_name = "RATE", default_value = AUTO, value_parser = scrub_rate)]
    pub(crate) scrub_rate: AutoOr<u64>,

    /// How often the scrub rereads each staged model
    #[arg(long, value_name = "DURATION", default_value = "7d", value_parser = units::positive_duration)]
    pub(crate) scrub_interval: Duration,

    /// Delete a partial download that no job needs this long after its last write
    #[arg(long, value_name = "DURATION", default_value = "1d", value_parser = units::seconds)]
    pub(crate) staging_expire_s: u64,

    /// Format of the log on standard error
    #[arg(long, value_name = "FORMAT", default_value = "text", ignore_case = true)]
    pub(crate) log_format: LogFormat,

    /// Log level (error, warn, info, debug, trace) or a filter such as info,mooncake_client::swarm=debug
    #[arg(
        long,
        visible_alias = "log-filter",
        value_name = "FILTER,...",
        env = "RUST_LOG",
        default_value = "info"
    )]
    pub(crate) log_level: String,

    /// Tokens and the hub endpoint
    #[command(flatten)]
    pub(crate) serving: ServingArgs,

    /// Append a JSON line to this file for each download from the hub endpoint or the HTTP port [default: off]
    #[arg(long, value_name = "FILE", value_parser = input::path())]
    pub(crate) access_log: Option<PathBuf>,

    /// Check the settings and the files that they name, and exit. Opens no port and leaves the store alone
    #[arg(long)]
    pub(crate) check_config: bool,

    /// Transport and RDMA devices
    #[command(flatten)]
    pub(crate) rdma: RdmaArgs,

    /// Found by [`Flags::read`], before there is a logger, and logged by [`Flags::into_config`].
    #[arg(skip)]
    pub(crate) warnings: Vec<String>,
}

/// A node label, written as `key=value`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Label(pub String, pub String);

impl FromStr for Label {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once('=') {
            Some((key, value)) if !key.is_empty() && !value.is_empty() => Ok(Self(key.into(), value.into())),
            _ => Err("a label is KEY=VALUE".into()),
        }
    }
}

/// The upper limit of `--max-transfers`. It equals the masters' limit on unfinished jobs, so a higher value could never
/// be reached.
const MOST_TRANSFERS: u32 = 10_000;

/// The maximum number of addresses in `--masters`.
const MAX_MASTERS: usize = 64;

impl Flags {
    /// Reads the command line (with the program's name first), the environment and the `--config` file.
    pub fn read(command_line: impl IntoIterator<Item = impl Into<OsString>>) -> Result<Self, clap::Error> {
        let loaded = config::load::<Self>(command_line.into_iter().map(Into::into), ENV_PREFIX)?;
        Ok(Self {
            warnings: loaded.warnings,
            ..loaded.flags
        })
    }

    /// Validates the flags, resolves the listen addresses and derives the node's limits. Raise the open-file limit first.
    pub fn into_config(self) -> Result<NodeConfig, String> {
        for warning in &self.warnings {
            tracing::warn!("{warning}");
        }
        for Label(key, value) in self
            .label
            .iter()
            .filter(|l| l.1.contains(',') && l.1.contains('='))
        {
            tracing::warn!("label {key:?} has the value {value:?}. Repeat --label to set several labels");
        }
        let parse = |flag: &str, text: &str| NodeId::parse(text).map_err(|e| format!("{flag}: {e}"));
        let node_id = self
            .node_id
            .as_ref()
            .map(|id| parse("--node-id", id))
            .transpose()?;
        let advertise = self
            .advertise_address
            .as_ref()
            .map(|a| parse("--advertise-address", a))
            .transpose()?;
        let data_listen = listen_address("--data-address", &self.data_address)?;
        let http_listen = listen_address("--http-address", &self.http_address)?;
        if data_listen == http_listen && data_listen.port() != 0 {
            return Err(format!(
                "--data-address and --http-address are both {data_listen}: use a different port for each"
            ));
        }
        let advertise = match advertise {
            None if data_listen.ip().is_unspecified() => Some(node_id.clone().ok_or_else(|| {
                format!("other nodes cannot dial {data_listen}: set --advertise-address HOST:PORT to an address that \
                    they can reach")
            })?),
            other => other,
        };

        let masters: Vec<String> = self
            .masters
            .iter()
            .map(|m| m.trim().to_owned())
            .filter(|m| !m.is_empty())
            .collect();
        if masters.is_empty() || masters.len() > MAX_MASTERS {
            return Err(format!(
                "--masters: {} addresses, give 1 to {MAX_MASTERS}",
                masters.len()
            ));
        }
        for master in &masters {
            parse("--masters", master)?;
        }
        config::check_cluster_id(&self.cluster_id)?;
        let secret = self.tls.credentials(self.cluster_secret_file.as_deref())?;
        check_listen("--data-address", &data_listen, secret.as_ref())?;
        check_listen("--http-address", &http_listen, secret.as_ref())?;
        let allow = allow_list(&self.allow_source)?;
        let hub_listen = self.serving.check(secret.as_ref(), &allow)?;
        let mut own_addresses = vec![self.data_address.clone(), self.http_address.clone()];
        own_addresses.extend(self.serving.hub_address.clone());
        own_addresses.extend(node_id.iter().chain(&advertise).map(|address| address.0.clone()));
        let push_url = self.push_url.as_deref().and_then(|url| url::Url::parse(url).ok());
        own_addresses.extend(push_url.map(|url| url.authority().to_owned()));
        let allow = self.add_source_rules(allow)?;
        let memory_budget = self.memory_budget.unwrap_or_else(MemoryBudget::detect);
        Ok(NodeConfig {
            node_id,
            data_listen,
            advertise,
            http_listen,
            hub_listen,
            own_addresses,
            masters,
            secret,
            allow,
            labels: self.label.iter().cloned().map(|Label(k, v)| (k, v)).collect(),
            memory_budget,
            limits: self.limits(memory_budget),
            flags: self,
        })
    }

    fn add_source_rules(&self, allow: AllowList) -> Result<AllowList, String> {
        let allow = allow
            .with_rules(
                &self.plain_http_registry,
                &self.trusted_key,
                &self.source_credentials,
            )?
            .with_push_url(self.push_url.clone())?;
        // A broken credentials file is only a warning at startup, so that one team's file cannot keep the node from
        // starting.
        for error in allow.credentials().check() {
            match self.check_config {
                true => return Err(error),
                false => tracing::warn!("{error}"),
            }
        }
        Ok(allow)
    }

    fn limits(&self, budget: MemoryBudget) -> Limits {
        let detected = Limits::detect(budget);
        let (wanted, fitting) = (self.source_connections, detected.source_connections);
        if let Some(wanted) = wanted.filter(|&wanted| wanted > fitting) {
            tracing::warn!(
                "--source-connections {wanted} does not fit the memory budget; using {fitting}. Raise --memory-budget"
            );
        }
        Limits {
            source_connections: wanted.unwrap_or(DEFAULT_MAX_CONNECTIONS).clamp(1, fitting),
            upload_slots: self.max_uploads.fixed().unwrap_or(detected.upload_slots),
            ..detected
        }
    }
}

/// The value of a flag that also takes `auto`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AutoOr<T> {
    Auto,
    Fixed(T),
}

impl<T> AutoOr<T> {
    pub(crate) fn fixed(self) -> Option<T> {
        match self {
            Self::Auto => None,
            Self::Fixed(value) => Some(value),
        }
    }
}

fn scrub_rate(text: &str) -> Result<AutoOr<u64>, String> {
    match text.eq_ignore_ascii_case(AUTO) {
        true => Ok(AutoOr::Auto),
        false => units::rate(text).map(AutoOr::Fixed),
    }
}

fn max_uploads(text: &str) -> Result<AutoOr<usize>, String> {
    match text.parse() {
        Ok(count @ 1..=MAX_UPLOADS) => Ok(AutoOr::Fixed(count)),
        _ if text.eq_ignore_ascii_case(AUTO) => Ok(AutoOr::Auto),
        _ => Err(format!("give 1 to {MAX_UPLOADS}, or auto")),
    }
}

fn allow_list(values: &[String]) -> Result<AllowList, String> {
    let mut prefixes = Vec::new();
    for prefix in values.iter().flat_map(|value| split_prefixes(value)) {
        let prefix = input::expand_home(prefix.into()).map_err(|e| format!("--allow-source: {e}"))?;
        prefixes.push(prefix.to_string_lossy().into_owned());
    }
    AllowList::parse(&prefixes)
}

/// Splits `a,b` only if it is clearly a list: splitting a name that contains a comma would allow other sources.
fn split_prefixes(value: &str) -> Vec<&str> {
    if !value.contains(',') || Path::new(value).exists() {
        return vec![value];
    }
    let parts: Vec<&str> = value.split(',').map(str::trim).collect();
    let is_rooted = |part: &&str| {
        part.contains("://") || (*part != "/" && ["/", "./", "~/"].iter().any(|root| part.starts_with(root)))
    };
    if parts[1..].iter().all(is_rooted) || parts.iter().all(|part| *part != "/" && Path::new(part).is_dir()) {
        return parts;
    }
    tracing::warn!("--allow-source {value:?} is read as one prefix. Repeat the flag to allow several");
    vec![value]
}

/// Parses a listen address. A host name is resolved, but an IP address is never looked up.
fn listen_address(flag: &str, text: &str) -> Result<SocketAddr, String> {
    if let Ok(address) = text.parse() {
        return Ok(address);
    }
    let example = "give host:port, e.g. 127.0.0.1:50052 or [::1]:50052";
    if text
        .rsplit_once(':')
        .is_none_or(|(host, _)| host.contains(':') || host.is_empty())
    {
        return Err(format!("{flag}: '{text}' is not an address: {example}"));
    }
    std::net::ToSocketAddrs::to_socket_addrs(text)
        .map_err(|e| format!("{flag}: '{text}' cannot be resolved: {e}; {example}"))?
        .next()
        .ok_or_else(|| format!("{flag}: '{text}' has no address; {example}"))
}

#[cfg(test)]
mod tests;
