//! The command line as it is typed.
// Doc comments are the help texts here.

mod cluster;
mod help;
mod lifecycle;

pub use cluster::*;
pub use lifecycle::{DeleteArgs, Group, ModelName, ModelsCommand, NewJobArgs, NodesCommand};

use crate::{api::Api, credentials::CredentialFlags, error::Failure};
use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand, ValueEnum};
use mooncake_model_files::Weights;
use mooncake_proto::{
    api::{JobStatus, ModelSpec},
    ids::{JobId, NodeId},
};
use mooncake_runtime::units::{positive_duration as parse_duration, positive_size as parse_size};
use std::{ffi::OsString, path::PathBuf, time::Duration};
use url::Url;

const EXAMPLES: &str = "\
Examples:
  mooncakectl pin create chat hf://distilbert/distilgpt2 --weights auto --all --watch
  mooncakectl wait chat
  mooncakectl pin rollback chat
  mooncakectl doctor

Exit codes:
  0      success (with --watch: the job completed)
  1      the job failed or was canceled, a drain or wait did not finish, or a check found a problem
  2      invalid usage, unreadable input, or a request that the cluster rejected
  3      no master responded in time
  128+N  interrupted by signal N

Failed requests are retried at the other endpoints. Retries never create a second job.";

/// Puts models on a fleet of nodes, and keeps them there.
#[derive(Debug, Parser)]
#[command(name = "mooncakectl", version = mooncake_runtime::version(), after_help = EXAMPLES, after_long_help = EXAMPLES)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub globals: Globals,
    #[command(subcommand)]
    pub command: Command,
}

impl Cli {
    /// The definition of the command line, with its help arranged by task.
    pub fn definition() -> clap::Command {
        help::arrange(Self::command())
    }

    /// Parses a command line that starts with the program's name.
    pub fn from_arguments(
        arguments: impl IntoIterator<Item = impl Into<OsString> + Clone>,
    ) -> Result<Self, clap::Error> {
        let mut definition = Self::definition();
        let matches = definition
            .try_get_matches_from_mut(arguments)
            .map_err(|error| help::suggest_subcommands(&Self::definition(), error))?;
        Self::from_arg_matches(&matches).map_err(|error| error.format(&mut definition))
    }
}

#[derive(Debug, Args)]
pub(crate) struct Globals {
    /// HTTP address of a master or load balancer; repeatable or comma-separated [default: http://127.0.0.1:9003]
    #[arg(
        long = "endpoint",
        env = "MOONCAKE_ENDPOINTS",
        value_name = "URL",
        value_delimiter = ',',
        value_parser = parse_endpoint,
        global = true, display_order = 100
    )]
    endpoints: Vec<Option<Url>>,
    /// Request timeout, after which the next endpoint is tried
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration, global = true, display_order = 100)]
    pub timeout: Duration,
    /// Longest wait for work to finish, as with --watch. The work itself continues [default: no limit; 1h for nodes, 10s for
    /// models delete]
    #[arg(long, value_name = "DURATION", value_parser = mooncake_runtime::units::duration, global = true, display_order = 100)]
    pub max_wait: Option<Duration>,
    /// Short for --output json. Errors become JSON lines on standard error
    #[arg(long, global = true, display_order = 100)]
    pub json: bool,
    #[command(flatten)]
    pub(crate) credentials: CredentialFlags,
}

/// The default of `--timeout`.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Where a master on this machine listens unless told otherwise.
const DEFAULT_ENDPOINT: &str = "http://127.0.0.1:9003";

impl Globals {
    /// A client for the endpoints.
    pub fn api(&self) -> Result<Api, Failure> {
        self.api_at(&self.endpoints())
    }

    /// A client for other addresses, with the same token and certificate authority.
    pub fn api_at(&self, endpoints: &[Url]) -> Result<Api, Failure> {
        let mut api = Api::connect(endpoints, self.timeout, self.credentials.get()?)?;
        api.max_wait = self.max_wait;
        Ok(api)
    }

    pub(crate) fn format(&self, args: &OutputArgs) -> Format {
        if self.json { Format::Json } else { args.output }
    }

    /// Whether the user gave an endpoint.
    pub(crate) fn has_endpoint(&self) -> bool {
        self.endpoints.iter().any(Option::is_some)
    }

    /// The endpoints in order; an empty variable or list is as good as none.
    pub fn endpoints(&self) -> Vec<Url> {
        let given: Vec<Url> = self.endpoints.iter().flatten().cloned().collect();
        if given.is_empty() {
            parse_endpoint(DEFAULT_ENDPOINT)
                .ok()
                .flatten()
                .into_iter()
                .collect()
        } else {
            given
        }
    }
}

/// Every command, in the order of the help text.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create manifests
    #[command(subcommand)]
    Manifest(ManifestCommand),
    /// Distribute a model from a URL, directory, file or manifest
    #[command(after_help = DISTRIBUTE_EXAMPLES)]
    Distribute(Box<DistributeArgs>),
    /// List, watch, retry and cancel jobs
    #[command(alias = "job")]
    Jobs {
        #[command(subcommand)]
        command: Option<JobsCommand>,
    },
    /// List, show, label, drain and remove nodes
    #[command(alias = "node")]
    Nodes(Group<NodesCommand>),
    /// List, verify and delete models
    #[command(alias = "model")]
    Models(Group<ModelsCommand>),
    /// Manage the masters: status, membership, backups and failover drills
    Cluster(Group<ClusterCommand>),
    /// Create and renew TLS certificates
    #[command(subcommand)]
    Certs(crate::certs::Command),
    #[command(flatten)]
    Pins(crate::pins::Command),
    #[command(flatten)]
    Push(crate::push::Command),
    #[command(flatten)]
    Wait(crate::wait::Command),
    #[command(flatten)]
    Follow(crate::follow::Command),
    #[command(flatten)]
    Signature(crate::signature::Command),
    #[command(flatten)]
    Tokens(crate::tokens::Command),
    #[command(flatten)]
    Teams(crate::teams::Command),
    #[command(flatten)]
    Doctor(crate::doctor::Command),
    #[command(flatten)]
    Dev(crate::dev::Command),
    #[command(flatten)]
    Man(crate::man::Command),
    /// Print a shell completion script
    #[command(
        alias = "completions",
        after_help = "Example:\n  source <(mooncakectl completion bash)"
    )]
    Completion {
        /// Shell to generate the script for
        shell: clap_complete::Shell,
    },
}

const DISTRIBUTE_EXAMPLES: &str = "\
Examples:
  mooncakectl distribute hf://distilbert/distilgpt2 --all --watch
  mooncakectl distribute s3://models/llama/ --selector pool=a --exclude '*.bin'
  mooncakectl distribute ./llama --to n1:25001,n2:25001 --revision v2
  mooncakectl distribute ./llama.gguf --count 2 --dry-run
  mooncakectl distribute llama.json --all --job-id nightly-2026-01-31

One node, the seed, downloads the model; its --allow-source must cover the source. A URL is listed by a node, with \
that node's credentials. A local path is hashed here and must exist at the same location on the seed, unless you \
pass --url-prefix. `mooncakectl push` uploads it instead.";

/// Which format standard output has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Human-readable tables
    Table,
    /// The API response
    Json,
}

/// `-o`.
#[derive(Clone, Copy, Debug, Args)]
pub struct OutputArgs {
    /// Format of standard output
    #[arg(
        short,
        long,
        value_enum,
        default_value = "table",
        global = true,
        display_order = 100
    )]
    pub output: Format,
}

/// `manifest …`.
#[derive(Debug, Subcommand)]
pub enum ManifestCommand {
    /// Hash a local directory or file and write its manifest
    #[command(after_help = "\
Examples:
  mooncakectl manifest create /models/llama -o llama.json
  mooncakectl manifest create /models/llama --url-prefix https://store/llama --model-id meta/llama --revision r1

Subdirectories, dotfiles and empty files are included, and symbolic links are followed. Pass the result to \
`mooncakectl distribute`, or use it as the `manifest` field of a create request.")]
    Create {
        /// Model directory or file
        #[arg(value_name = "PATH")]
        folder: PathBuf,
        #[command(flatten)]
        model: ModelArgs,
        #[command(flatten)]
        filter: FilterArgs,
        /// Output file [default: standard output]
        #[arg(short, long, value_name = "FILE")]
        output: Option<PathBuf>,
    },
}

/// How a folder becomes a model version.
#[derive(Clone, Debug, Default, Args)]
pub struct ModelArgs {
    /// Model id, e.g. org/name [default: the source's name]
    #[arg(long, value_name = "ID")]
    pub model_id: Option<String>,
    /// Revision to store the model under [default: derived from the source's content or version]
    #[arg(long, value_name = "REVISION")]
    pub revision: Option<String>,
    /// Model format [default: guessed from file extensions]
    #[arg(long, value_name = "FORMAT")]
    pub format: Option<String>,
    /// Provider [default: the kind of source, e.g. local or huggingface]
    #[arg(long, value_name = "NAME")]
    pub provider: Option<String>,
    /// Have the seed download the files from this URL prefix instead of the local path
    #[arg(long, value_name = "URL", value_parser = parse_prefix)]
    pub url_prefix: Option<Url>,
    /// Chunk size for a local path, e.g. 4MiB [default: about 1/1000 of the model, 1MiB to 1GiB]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub chunk_size: Option<u64>,
}

impl ModelArgs {
    /// The parts of the model's name that were given.
    pub fn name(&self) -> ModelSpec {
        ModelSpec {
            model_id: self.model_id.clone(),
            revision: self.revision.clone(),
            format: self.format.clone(),
            provider: self.provider.clone(),
        }
    }
}

/// Which files belong to the model.
#[derive(Clone, Debug, Default, Args)]
pub struct FilterArgs {
    /// Select only paths that match this pattern, e.g. '*.safetensors' or 'onnx/'; repeatable
    #[arg(long, value_name = "GLOB")]
    pub include: Vec<String>,
    /// Skip paths that match this pattern; repeatable, overrides --include
    #[arg(long, value_name = "GLOB")]
    pub exclude: Vec<String>,
    /// Do not skip .git and .cache/huggingface
    #[arg(long)]
    pub keep_metadata: bool,
}

/// `distribute …`.
#[derive(Debug, Args)]
pub struct DistributeArgs {
    /// An hf://, oci://, s3://, gs://, az://, http(s):// or file:// URL, a local directory or model file, a JSON
    /// manifest or a create request with one, or a staged version (model://ID@REV, pin://NAME)
    #[arg(value_name = "SOURCE")]
    pub what: PathBuf,
    /// Target nodes, comma-separated
    #[arg(long, value_name = "NODE,…", value_delimiter = ',', value_parser = parse_node)]
    pub to: Vec<NodeId>,
    /// Target every node that is up and not draining
    #[arg(long, conflicts_with_all = ["to", "count"])]
    pub all: bool,
    /// Target the nodes that have all of these labels
    #[arg(long, short = 'l', value_name = "KEY=VALUE,...", value_delimiter = ',', value_parser = parse_label, conflicts_with = "to")]
    pub selector: Vec<(String, String)>,
    /// Target this many of the matching nodes
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..), conflicts_with = "to")]
    pub count: Option<u32>,
    /// Show the files, name and nodes without creating a job
    #[arg(long)]
    pub dry_run: bool,
    /// Node that downloads from the source [default: one with access to it, preferably a target that has the base]
    #[arg(long, value_name = "NODE", value_parser = parse_node)]
    pub seed: Option<NodeId>,
    /// Show progress until the job finishes
    #[arg(long, short)]
    pub watch: bool,
    /// Job id; makes the command safe to rerun [default: a new UUID]
    #[arg(long, value_name = "ID", value_parser = JobId::parse)]
    pub job_id: Option<JobId>,
    /// Maximum attempts per node, 1 to 10. Those that made progress do not count [default: 3]
    #[arg(long, value_name = "N")]
    pub max_attempts: Option<u32>,
    /// Nodes that each download a share of the source, for sources that limit each node's rate [default: 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=16))]
    pub seeds: Option<u32>,
    /// Job priority, -10 to 10. Higher values get a node's link, slots and space first [default: 0]
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pub priority: Option<i64>,
    /// Fail the job if it takes longer than this, e.g. 1h30m
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub deadline: Option<Duration>,
    #[command(flatten)]
    pub model: ModelArgs,
    #[command(flatten)]
    pub filter: FilterArgs,
    #[command(flatten)]
    pub output: OutputArgs,
    /// Keep one format of weights: auto, safetensors, pytorch, onnx, gguf:Q4_K_M, ... [default: all of them]
    #[arg(long, value_name = "FORMAT")]
    pub weights: Option<Weights>,
    /// Send only the differences from this staged model, such as a fine-tune's parent [default: another version of the model]
    #[arg(long, value_name = "MODEL")]
    pub base: Option<String>,
    /// Detached OpenSSF signature of the source, staged as model.sig
    #[arg(long, value_name = "PATH", value_parser = mooncake_runtime::input::path())]
    pub signature: Option<PathBuf>,
}

/// `jobs …`.
#[derive(Debug, Subcommand)]
pub enum JobsCommand {
    /// List jobs, newest first (the default)
    List {
        /// Only jobs of this status
        #[arg(long, value_parser = parse_status)]
        status: Option<JobStatus>,
        /// Only jobs that name this node
        #[arg(long, value_parser = parse_node)]
        node: Option<NodeId>,
        /// Only jobs of this model
        #[arg(long)]
        model_id: Option<String>,
        /// Maximum number of jobs to list
        #[arg(long, default_value_t = LISTED_JOBS, value_parser = clap::value_parser!(u32).range(1..))]
        limit: u32,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Show a job, its state on each node and what it is waiting for
    Get {
        /// Job id, or a unique prefix of a UUID
        #[arg(value_parser = JobId::parse)]
        job_id: JobId,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Show progress until a job finishes; exits with code 1 unless it completed
    Watch {
        /// Job id, or a unique prefix of a UUID
        #[arg(value_parser = JobId::parse)]
        job_id: JobId,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Start a new job that retries a failed or canceled one
    Retry {
        /// Id of the job to retry, or a unique prefix of a UUID
        #[arg(value_name = "JOB_ID", value_parser = JobId::parse)]
        original: JobId,
        #[command(flatten)]
        job: NewJobArgs,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Cancel a job. Transfers that other jobs need continue
    Cancel {
        /// Job id, or a unique prefix of a UUID
        #[arg(value_parser = JobId::parse)]
        job_id: JobId,
        #[command(flatten)]
        output: OutputArgs,
    },
}

const LISTED_JOBS: u32 = 100;

impl Default for JobsCommand {
    fn default() -> Self {
        Self::List {
            status: None,
            node: None,
            model_id: None,
            limit: LISTED_JOBS,
            output: OutputArgs {
                output: Format::Table,
            },
        }
    }
}

fn parse_endpoint(text: &str) -> Result<Option<Url>, String> {
    let text = text.trim();
    if text.is_empty() {
        return Ok(None);
    }
    let full = if text.contains("://") {
        text.to_owned()
    } else {
        format!("http://{text}")
    };
    let url = Url::parse(&full).map_err(|e| format!("not a URL: {e}"))?;
    if !matches!(url.scheme(), "http" | "https") || url.host_str().is_none_or(str::is_empty) {
        return Err("use http://host:port or https://host:port".into());
    }
    if url.query().is_some() || url.fragment().is_some() {
        return Err("an endpoint has no query and no fragment".into());
    }
    Ok(Some(url))
}

pub(crate) fn parse_prefix(text: &str) -> Result<Url, String> {
    let url = Url::parse(text).map_err(|e| format!("not a URL: {e}"))?;
    match url.scheme() {
        "http" | "https" | "file" => {}
        other => {
            return Err(format!(
                "'{other}:' is not supported: use http://, https:// or file://"
            ));
        }
    }
    if url.query().is_some() || url.fragment().is_some() {
        return Err("a prefix has no query and no fragment".into());
    }
    if !url.username().is_empty() || url.password().is_some() {
        return Err("user names and passwords in URLs are refused: they would be stored and shown".into());
    }
    Ok(url)
}

fn parse_status(text: &str) -> Result<JobStatus, String> {
    serde_json::from_value(serde_json::Value::String(text.to_owned()))
        .map_err(|_| "use planned, seeding, replicating, completed, failed or canceled".into())
}

pub(crate) fn parse_node(text: &str) -> Result<NodeId, String> {
    NodeId::parse(text.trim())
}

pub(crate) fn parse_label(text: &str) -> Result<(String, String), String> {
    match text
        .split_once('=')
        .map(|(key, value)| (key.trim(), value.trim()))
    {
        Some((key, value)) if !key.is_empty() && !key.ends_with('!') && !value.is_empty() => {
            Ok((key.into(), value.into()))
        }
        _ => Err("expected KEY=VALUE; other operators are not supported".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_definition_is_consistent() {
        Cli::definition().debug_assert();
    }

    #[test]
    fn values() {
        let endpoint = |t: &str| parse_endpoint(t).map(|u| u.map(String::from));
        assert_eq!(endpoint("host:9003"), Ok(Some("http://host:9003/".into())));
        assert_eq!(endpoint(" "), Ok(None));
        assert_eq!(
            endpoint("https://lb/mooncake"),
            Ok(Some("https://lb/mooncake".into()))
        );
        for bad in ["ftp://h", "http://", "http://h?x=1"] {
            assert!(parse_endpoint(bad).is_err(), "{bad}");
        }
        assert_eq!(parse_duration("1500ms"), Ok(Duration::from_millis(1500)));
        assert_eq!(parse_duration("2h"), Ok(Duration::from_secs(7200)));
        assert!(
            ["", "s", "0s", "1y", "-1s"]
                .iter()
                .all(|t| parse_duration(t).is_err())
        );
        assert_eq!(
            (parse_size("4MiB"), parse_size("1g"), parse_size("5")),
            (Ok(4 << 20), Ok(1 << 30), Ok(5))
        );
        assert!(["", "MiB", "0", "1XB"].iter().all(|t| parse_size(t).is_err()));
    }

    #[test]
    fn endpoints_are_given_by_repetition_or_commas() {
        let parse = |args: &[&str]| {
            Cli::from_arguments([&["mooncakectl"], args].concat()).map(|c| c.globals.endpoints().len())
        };
        assert_eq!(
            parse(&["--endpoint", "a:1", "--endpoint", "b:2", "nodes"]).unwrap(),
            2
        );
        assert_eq!(parse(&["nodes", "--endpoint", "a:1,b:2,c:3"]).unwrap(), 3);
        assert_eq!(parse(&["nodes", "--endpoint", ""]).unwrap(), 1, "the default");
        assert!(
            parse(&["distribute", "x"]).is_ok(),
            "a create request names its own nodes; the command says so where there are none"
        );
        assert!(parse(&["distribute", "x", "--to", "a:1", "--all"]).is_err());
        assert!(
            parse(&["distribute", "x", "--to", "a"]).is_err(),
            "a node id has a port"
        );
    }
}
