//! The arguments of `models`.

use crate::options::{NewJobArgs, parse_node};
use clap::{Args, Subcommand};
use mooncake_proto::ids::{ModelRef, NodeId};
use mooncake_runtime::units::duration;
use std::time::Duration;

#[derive(Debug, Subcommand)]
pub(crate) enum ModelsCommand {
    /// List model versions and the nodes that have them (the default)
    List {
        /// Only versions that this node has or is receiving
        #[arg(long, value_parser = parse_node)]
        node: Option<NodeId>,
    },
    /// Show a model version's source and files, why each copy exists, and what keeps it from eviction
    Get(ModelName),
    /// Reread every byte of a model's copies and repair any damage
    Verify {
        #[command(flatten)]
        name: ModelName,
        /// Nodes to verify [default: every node that has a copy and is not down]
        #[arg(long, value_name = "NODE,...", value_delimiter = ',', value_parser = parse_node)]
        on: Vec<NodeId>,
        #[command(flatten)]
        job: NewJobArgs,
    },
    /// Delete a model version from some or all nodes
    #[command(mut_arg("model", |arg| arg.value_name("ID@REV").help("Model id with a branch, tag, commit or revision")))]
    Delete(DeleteArgs),
    /// Delete the older versions of a model from all nodes
    ///
    /// Keeps the versions of pins and running jobs, those that a branch or tag names, and those of unknown age. Subsets of one
    /// commit count as one version.
    Prune(PruneArgs),
    /// List deletions that nodes have not confirmed yet
    Deletions,
    /// List branches and tags, and the commits that they refer to on every node
    Refs {
        /// Model id [default: all models]
        model: Option<String>,
    },
}

#[derive(Debug, Args)]
pub(crate) struct ModelName {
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
#[command(group = clap::ArgGroup::new("scope").required(true))]
pub(crate) struct DeleteArgs {
    #[command(flatten)]
    pub name: ModelName,
    /// Delete every copy and free the name
    #[arg(long, group = "scope")]
    pub all: bool,
    /// Delete the copies on these nodes
    #[arg(long, group = "scope", value_name = "NODE,...", value_delimiter = ',', value_parser = parse_node)]
    pub from: Vec<NodeId>,
    /// Do not ask for confirmation. Requires the revision or commit
    #[arg(long, short)]
    pub yes: bool,
    /// Show what would be deleted, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// How long to wait for connected nodes to remove their files
    #[arg(long, value_name = "DURATION", value_parser = duration, hide = true)]
    pub wait_timeout: Option<Duration>,
}

#[derive(Debug, Args)]
pub(crate) struct PruneArgs {
    /// Model id, without a revision
    pub model: String,
    /// How many of the newest staged versions to keep
    #[arg(long, value_name = "N")]
    pub keep: usize,
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub yes: bool,
    /// Show what would be deleted and kept, and change nothing
    #[arg(long)]
    pub dry_run: bool,
}
