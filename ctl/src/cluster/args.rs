//! The arguments of `cluster`.

use crate::{drill::DrillArgs, options::OutputArgs};
use clap::{Args, Subcommand};
use mooncake_runtime::units::positive_duration;
use std::{path::PathBuf, time::Duration};

/// `cluster …`.
#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Show the masters' roles, replication lag and quorum (the default)
    Status {
        /// Exit with code 1 if there is no quorum, or a master is sick
        #[arg(long)]
        check: bool,
        #[command(flatten)]
        output: OutputArgs,
        /// Exit with code 1 unless N more masters can stop without costing the quorum. Use 1 before each restart
        #[arg(long, value_name = "N")]
        min_tolerance: Option<u32>,
    },
    /// Add a master as a non-voting learner
    #[command(after_help = "\
Start the master first, with a new id, an empty data directory and no --bootstrap:
  mooncake_master --node-id 4 --data-dir m4 --rpc-address 10.0.0.4:50051 --http-address 10.0.0.4:9003
  mooncakectl cluster add 10.0.0.4:50051 --promote

The command is safe to retry.")]
    Add {
        /// Advertised RPC address of the new master
        #[arg(value_name = "HOST:PORT")]
        rpc_address: String,
        /// Fail unless the master has this id
        #[arg(long, value_name = "ID")]
        id: Option<u64>,
        #[command(flatten)]
        promote: PromoteArgs,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Promote a learner that has caught up to a voter
    Promote {
        /// Master id
        #[arg(value_name = "ID")]
        id: u64,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Remove a master permanently. It shuts down, and its id cannot be reused
    #[command(after_help = "\
Rejected if the remaining voters would have no quorum. A leader transfers leadership first.
The command is safe to retry.")]
    Remove {
        /// Master id
        #[arg(value_name = "ID")]
        id: u64,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Replace a lost master: add and promote the new one, then remove the old one
    #[command(after_help = "\
Start the new master first (see `cluster add --help`). If interrupted, rerun the command to resume.
  mooncakectl cluster replace 2 10.0.0.4:50051

The new master can reuse the old addresses, with an empty data directory and a new --node-id.")]
    Replace {
        /// The id of the lost master
        #[arg(value_name = "OLD_ID")]
        old: u64,
        /// The RPC address of the new one
        #[arg(value_name = "HOST:PORT")]
        rpc_address: String,
        /// How long the new master may take to catch up
        #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = positive_duration)]
        wait: Duration,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Change the stored addresses of a master
    #[command(after_help = "\
Restart the master at its new addresses first, with the same id and data directory. Host names are stored as typed.
  mooncakectl cluster set-address 2 master-2.example:50051 master-2.example:9003

This needs a quorum. If most masters moved, first restart all of them with the new addresses in --initial-cluster.
The command is safe to retry.")]
    SetAddress {
        /// Master id
        #[arg(value_name = "ID")]
        id: u64,
        /// New RPC address
        #[arg(value_name = "RPC_HOST:PORT")]
        rpc_address: String,
        /// New HTTP address
        #[arg(value_name = "HTTP_HOST:PORT")]
        http_address: String,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Transfer leadership without failing requests
    Transfer {
        /// Id of the new leader [default: the most up-to-date voter]
        #[arg(value_name = "ID")]
        to: Option<u64>,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Backups of the masters' state (jobs, models, nodes; no model bytes)
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    Drill(Box<DrillArgs>),
}

/// `--promote`.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct PromoteArgs {
    /// Wait for the learner to catch up, then promote it
    #[arg(long)]
    pub promote: bool,
    /// How long it may take to catch up
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = positive_duration, requires = "promote")]
    pub wait: Duration,
}

/// `cluster snapshot …`.
#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    Save(SaveArgs),
    /// Verify a backup file and show a summary, offline
    Status {
        /// The backup
        #[arg(value_name = "FILE")]
        file: PathBuf,
        #[command(flatten)]
        output: OutputArgs,
    },
}

/// Take a backup
#[derive(Debug, Args)]
#[command(after_help = "\
The backup contains every write acknowledged before the command started. It is verified, then atomically replaces \
FILE. Its mode is 0600, because unfinished and failed jobs may contain signed URLs. Restore it with \
`mooncake_master restore`.
  mooncakectl cluster snapshot save /backup/mooncake-$(date +%F).mcb")]
pub(crate) struct SaveArgs {
    /// Output file
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// Back up the endpoint's local state, which may be out of date. Works without a leader
    #[arg(long)]
    pub stale: bool,
    #[command(flatten)]
    pub output: OutputArgs,
}
