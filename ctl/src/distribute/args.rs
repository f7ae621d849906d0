//! The arguments of `distribute`.

use crate::options::{FilterArgs, ModelArgs, OutputArgs, parse_label, parse_node_or_host};
use clap::Args;
use mooncake_model_files::Weights;
use mooncake_proto::ids::{JobId, NodeId};
use mooncake_runtime::units::positive_duration;
use std::{path::PathBuf, time::Duration};

pub(crate) const EXAMPLES: &str = "\
Examples:
  mooncakectl distribute hf://distilbert/distilgpt2 --all --watch
  mooncakectl distribute s3://models/llama/ --selector pool=a --exclude '*.bin'
  mooncakectl distribute ./llama --to n1:25001,n2:25001 --revision v2
  mooncakectl distribute ./llama.gguf --count 2 --dry-run
  mooncakectl distribute llama.json --all --job-id nightly-2026-01-31

One node, the seed, downloads the model; its --allow-source must cover the source. A URL is listed by a node, with \
that node's credentials. A local path is hashed here and must exist at the same location on the seed, unless you \
pass --url-prefix. `mooncakectl push` uploads it instead.";

/// `distribute …`.
#[derive(Debug, Args)]
pub(crate) struct DistributeArgs {
    /// An hf://, oci://, s3://, gs://, az://, http(s):// or file:// URL, a local directory or model file, a JSON
    /// manifest or a create request with one, or a staged version (model://ID@REV, pin://NAME)
    #[arg(value_name = "SOURCE")]
    pub what: PathBuf,
    /// Target nodes, separated by commas, spaces or lines
    #[arg(long, value_name = "NODE,…", value_delimiter = ',', value_parser = parse_node_or_host)]
    pub to: Vec<NodeId>,
    /// Target every node that is up, and neither draining nor cordoned
    #[arg(long, conflicts_with_all = ["to", "count"])]
    pub all: bool,
    /// Like --all, but only the nodes that have all of these labels
    #[arg(long, short = 'l', value_name = "KEY=VALUE,...", value_delimiter = ',', value_parser = parse_label, conflicts_with = "to")]
    pub selector: Vec<(String, String)>,
    /// Target this many of the matching nodes
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..), conflicts_with = "to")]
    pub count: Option<u32>,
    /// Show the files, name and nodes, and whether the model fits, without creating a job
    #[arg(long)]
    pub dry_run: bool,
    /// Node that downloads from the source [default: one with access to it, preferably a target that has the base]
    #[arg(long, value_name = "NODE", value_parser = parse_node_or_host)]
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
    #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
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
