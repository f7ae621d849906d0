//! The arguments of `nodes`.

use super::Selection;
use clap::{Args, Subcommand};
use mooncake_proto::api::NodeEntry;
use mooncake_runtime::units::duration;
use std::time::Duration;

#[derive(Debug, Subcommand)]
pub(crate) enum NodesCommand {
    /// List the nodes (the default)
    List {
        #[command(flatten)]
        nodes: Selection,
        /// Only nodes with this status
        #[arg(long, value_parser = NodeEntry::STATUSES)]
        status: Option<String>,
    },
    /// Show nodes, their models and their unfinished jobs
    Get(Selection),
    /// Keep new jobs off nodes, and make sure that their models have intact copies on other nodes
    #[command(after_help = "\
Examples:
  mooncakectl nodes drain gpu1 gpu2 --watch
  mooncakectl nodes drain --selector rack=r12 --watch")]
    Drain {
        #[command(flatten)]
        nodes: Selection,
        /// Wait until the nodes can be stopped safely
        #[arg(long, short)]
        watch: bool,
    },
    /// Return drained nodes to service
    Undrain(Selection),
    /// `label`, `cordon` and `uncordon`
    #[command(flatten)]
    Label(super::labels::Command),
    /// Remove stopped nodes from the cluster, or all nodes that have been down for some time
    Remove(RemoveArgs),
}

#[derive(Debug, Args)]
pub(crate) struct RemoveArgs {
    #[command(flatten)]
    pub(crate) nodes: Selection,
    /// Remove every node that has been down for at least this long, e.g. 1h
    #[arg(long, conflicts_with = "names", value_name = "DURATION", value_parser = duration)]
    pub(crate) down_for: Option<Duration>,
    /// Remove a node even if it has the only intact copy of a model
    #[arg(long)]
    pub(crate) force: bool,
    /// First revoke each node's TLS keys, so that it cannot return. The node may still be running. Needs an admin token
    #[arg(long)]
    pub(crate) revoke: bool,
}
