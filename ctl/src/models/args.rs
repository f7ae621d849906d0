//! The arguments of `models`.

use crate::options::{NewJobArgs, parse_node_or_host};
use clap::{Args, Subcommand};
use mooncake_proto::ids::{ModelRef, NodeId};
use mooncake_runtime::units::duration;
use std::time::Duration;

#[derive(Debug, Subcommand)]
pub(crate) enum ModelsCommand {
    /// List model versions, how they are used and what keeps them (the default)
    List {
        /// Only versions that nothing has used or requested for this long, e.g. 14d
        #[arg(long, value_name = "DURATION", value_parser = period)]
        unused_for: Option<Duration>,
        /// Only versions that this node has or is receiving
        #[arg(long, value_parser = parse_node_or_host)]
        node: Option<NodeId>,
    },
    /// Show a model version's source and files, why each copy exists, and what keeps it from eviction
    Get(ModelName),
    /// Reread every byte of a model's copies and repair any damage
    Verify {
        #[command(flatten)]
        name: ModelName,
        /// Nodes to verify [default: every node that has a copy and is not down]
        #[arg(long, value_name = "NODE,...", value_delimiter = ',', value_parser = parse_node_or_host)]
        on: Vec<NodeId>,
        #[command(flatten)]
        job: NewJobArgs,
    },
    /// Delete a model version from some or all nodes
    #[command(mut_arg("model", |arg| arg.value_name("ID@REV").help("Model id with a branch, tag, commit or revision")))]
    Delete(DeleteArgs),
    /// Delete the versions that nothing keeps from all nodes
    ///
    /// A pin, a running job, a branch or tag, or use on a node keeps a version. Each model's latest version stays too. Subsets of
    /// one commit or listing count as one version.
    #[command(after_help = "\
Examples:
  mooncakectl models prune --all --unused-for 14d --dry-run
  mooncakectl models prune org/name --keep 3 --yes

Exits with code 1 if a version stays only because a node cannot say whether it is in use.")]
    Prune(PruneArgs),
    /// List deletions that nodes have not confirmed yet
    Deletions,
    /// List branches and tags, and the commits that they refer to on every node
    Refs {
        /// Model id [default: all models]
        model: Option<String>,
    },
}

impl ModelsCommand {
    pub(crate) fn node_options(&mut self) -> Vec<&mut NodeId> {
        match self {
            Self::List { node, .. } => node.iter_mut().collect(),
            Self::Verify { on: nodes, .. } | Self::Delete(DeleteArgs { from: nodes, .. }) => {
                nodes.iter_mut().collect()
            }
            _ => Vec::new(),
        }
    }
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
    #[arg(long, group = "scope", value_name = "NODE,...", value_delimiter = ',', value_parser = parse_node_or_host)]
    pub from: Vec<NodeId>,
    /// Do not ask for confirmation. Requires the revision or commit
    #[arg(long, short)]
    pub yes: bool,
    /// Show what would be deleted, and change nothing
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("models").required(true))]
pub(crate) struct PruneArgs {
    /// Model id, without a revision
    #[arg(group = "models")]
    pub model: Option<String>,
    /// Prune every model
    #[arg(long, group = "models")]
    pub all: bool,
    /// How many of each model's most recently requested versions to keep. With 0, branches and tags keep nothing either [default: 1]
    #[arg(long, value_name = "N")]
    pub keep: Option<u32>,
    /// Also keep what was used or requested within this time, e.g. 14d
    #[arg(long, value_name = "DURATION", value_parser = period)]
    pub unused_for: Option<Duration>,
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub yes: bool,
    /// Show what would be deleted and kept, and change nothing
    #[arg(long)]
    pub dry_run: bool,
}

/// Parses a period. Refuses `14` and `6M`, which people mean as days and months. As seconds or minutes they would prune
/// nearly everything.
fn period(text: &str) -> Result<Duration, String> {
    match text.contains('M') || text.trim().parse::<f64>().is_ok_and(|number| number != 0.0) {
        true => Err("give a unit in lower case, such as 14d, 12h or 30m for minutes".into()),
        false => duration(text),
    }
}
