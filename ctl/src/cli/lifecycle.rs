//! Arguments of `models` and `nodes`.

use super::OutputArgs;
use clap::{Args, Subcommand};
use mooncake_proto::ids::{JobId, ModelRef, NodeId};
use mooncake_runtime::units::{duration, positive_duration};
use std::time::Duration;

/// A command group that lists its objects when it has no subcommand.
#[derive(Debug, Args)]
pub struct Group<C: Subcommand> {
    #[command(subcommand)]
    pub command: Option<C>,
    #[command(flatten)]
    pub output: OutputArgs,
}

#[derive(Debug, Subcommand)]
pub enum ModelsCommand {
    /// List model versions and the nodes that have them (the default)
    List {
        /// Only versions that this node has or is receiving
        #[arg(long, value_parser = super::parse_node)]
        node: Option<NodeId>,
    },
    /// Show why each copy of a model version exists and what keeps it from eviction
    Get(ModelName),
    /// Reread every byte of a model's copies and repair any damage
    Verify {
        #[command(flatten)]
        name: ModelName,
        /// Nodes to verify [default: every node that has a copy and is not down]
        #[arg(long, value_name = "NODE,...", value_delimiter = ',', value_parser = super::parse_node)]
        on: Vec<NodeId>,
        #[command(flatten)]
        job: NewJobArgs,
    },
    /// Delete a model version from some or all nodes
    #[command(mut_arg("model", |arg| arg.value_name("ID@REV").help("Model id with a branch, tag, commit or revision")))]
    Delete(DeleteArgs),
    /// List deletions that nodes have not confirmed yet
    Deletions,
    /// List branches and tags, and the commits that they refer to on every node
    Refs {
        /// Model id [default: all models]
        model: Option<String>,
    },
}

#[derive(Debug, Args)]
pub struct ModelName {
    /// A pin, or a model id with a branch, tag, commit or revision (4 hex digits suffice)
    #[arg(value_name = "PIN|ID@REV")]
    pub model: String,
    /// Model format, if several versions match
    #[arg(long)]
    pub format: Option<String>,
    /// Provider, if several versions match
    #[arg(long)]
    pub provider: Option<String>,
}

impl ModelName {
    /// Whether `--format` and `--provider` allow this version.
    pub(crate) fn fits(&self, model: &ModelRef) -> bool {
        self.format.as_ref().is_none_or(|format| *format == model.format)
            && self
                .provider
                .as_ref()
                .is_none_or(|provider| *provider == model.provider)
    }
}

#[derive(Debug, Args)]
pub struct NewJobArgs {
    /// Show progress until the job finishes
    #[arg(long, short)]
    pub watch: bool,
    /// Id of the new job; makes the command safe to rerun [default: a new UUID]
    #[arg(long, value_name = "ID", value_parser = JobId::parse)]
    pub job_id: Option<JobId>,
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("scope").required(true))]
pub struct DeleteArgs {
    #[command(flatten)]
    pub name: ModelName,
    /// Delete every copy and free the name
    #[arg(long, group = "scope")]
    pub all: bool,
    /// Delete the copies on these nodes
    #[arg(long, group = "scope", value_name = "NODE,...", value_delimiter = ',', value_parser = super::parse_node)]
    pub from: Vec<NodeId>,
    /// Do not ask for confirmation. Requires the revision or commit
    #[arg(long, short)]
    pub yes: bool,
    /// Show what would be deleted, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// How long to wait for connected nodes to remove their files
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = duration, hide = true)]
    pub wait_timeout: Duration,
}

#[derive(Debug, Subcommand)]
pub enum NodesCommand {
    /// List the nodes (the default)
    List,
    /// Show a node, its models and its unfinished jobs
    Get {
        /// Node id, as HOST:PORT
        #[arg(value_parser = super::parse_node)]
        node: NodeId,
    },
    /// Keep new jobs off a node, and make sure that its models have intact copies elsewhere
    Drain {
        /// Node id, as HOST:PORT
        #[arg(value_parser = super::parse_node)]
        node: NodeId,
        /// Wait until the node can be stopped safely
        #[arg(long = "watch", short, alias = "wait")]
        wait: bool,
        /// Time limit for --wait
        #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = positive_duration, requires = "wait", hide = true)]
        wait_timeout: Duration,
    },
    /// Return a drained node to service
    Undrain {
        /// Node id, as HOST:PORT
        #[arg(value_parser = super::parse_node)]
        node: NodeId,
    },
    /// `label`, `cordon` and `uncordon`
    #[command(flatten)]
    Label(crate::labels::Command),
    /// Remove a stopped node from the cluster, or all nodes that have been down for some time
    Remove(RemoveArgs),
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("nodes").required(true))]
pub struct RemoveArgs {
    /// Node id, as HOST:PORT
    #[arg(group = "nodes", value_parser = super::parse_node)]
    pub(crate) node: Option<NodeId>,
    /// Remove every node that has been down for at least this long, e.g. 1h
    #[arg(long, group = "nodes", value_name = "DURATION", value_parser = duration)]
    pub(crate) down_for: Option<Duration>,
    /// Remove a node even if it has the only intact copy of a model
    #[arg(long)]
    pub(crate) force: bool,
    /// How long to wait for other nodes to check their copies
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = duration, hide = true)]
    pub(crate) wait_timeout: Duration,
}
