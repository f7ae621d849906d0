//! The arguments of `nodes`.

use crate::options::parse_node;
use clap::{Args, Subcommand};
use mooncake_proto::ids::NodeId;
use mooncake_runtime::units::{duration, positive_duration};
use std::time::Duration;

#[derive(Debug, Subcommand)]
pub(crate) enum NodesCommand {
    /// List the nodes (the default)
    List,
    /// Show a node, its models and its unfinished jobs
    Get {
        /// Node id, as HOST:PORT
        #[arg(value_parser = parse_node)]
        node: NodeId,
    },
    /// Keep new jobs off a node, and make sure that its models have intact copies elsewhere
    Drain {
        /// Node id, as HOST:PORT
        #[arg(value_parser = parse_node)]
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
        #[arg(value_parser = parse_node)]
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
pub(crate) struct RemoveArgs {
    /// Node id, as HOST:PORT
    #[arg(group = "nodes", value_parser = parse_node)]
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
