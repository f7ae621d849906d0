//! The command line of the offline commands.

use crate::address::dialled;
use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use mooncake_runtime::{help::keep_examples, input};

use crate::config::{InitialCluster, hyphens};

/// The names of the offline commands, which appear as the first argument.
pub(super) const NAMES: [&str; 3] = ["recover", "restore", "snapshot"];

#[derive(Parser, Debug)]
#[command(
    name = "mooncake_master",
    version,
    about = "Offline maintenance of a stopped master's data directory."
)]
struct Line {
    #[command(subcommand)]
    command: Offline,
}

#[derive(Subcommand, Debug)]
pub(super) enum Offline {
    /// Turn this master into a single-master cluster after permanently losing quorum
    #[command(after_long_help = "\
Use this only if a majority of the masters' disks is permanently lost. Acknowledged writes that are not on this disk \
are lost. If several disks survive, choose the one whose last log entry has the highest term, then the highest index. \
--dry-run shows both.

  systemctl stop mooncake-master
  sudo -u mooncake mooncake_master recover --dry-run --data-dir /var/lib/mooncake-master
  sudo -u mooncake mooncake_master recover --force-new-cluster --data-dir /var/lib/mooncake-master
  systemctl start mooncake-master

Afterwards delete the data directories of all other old masters, and add new ones (mooncakectl cluster add).")]
    Recover(RecoverFlags),
    /// Create a data directory from a backup (mooncakectl cluster snapshot save)
    #[command(after_long_help = "\
Restore one master, then add the others (mooncakectl cluster add --promote):

  mooncake_master restore --snapshot backup.mcb --data-dir m1 --node-id 1 --initial-cluster 1=10.0.0.1:50051/10.0.0.1:9003

To restore three masters, run the command on each machine with its own --node-id, the same backup and the same \
--recovery-epoch (run `date +%s` once). Restore each machine only once; if a master is lost later, replace it.

Run the command as the master's user. If that user cannot create the directory:

  install -d -o mooncake -g mooncake -m 0700 /var/lib/mooncake-master

Then start the masters as usual; --bootstrap has no effect.")]
    Restore(RestoreFlags),
    /// Inspect backups
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
}

#[derive(Args, Debug)]
pub(super) struct RecoverFlags {
    /// Confirm that the other masters are permanently lost
    #[arg(long, required_unless_present = "dry_run")]
    pub(super) force_new_cluster: bool,
    /// Show the last log entry and a summary of the state, and change nothing
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Directory of the Raft log and snapshots
    #[arg(long, value_name = "DIR", value_parser = input::path(), env = "MOONCAKE_MASTER_DATA_DIR")]
    pub(super) data_dir: PathBuf,
    /// Fail unless the directory belongs to the master with this id
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    pub(super) node_id: Option<u64>,
    /// New advertised RPC address [default: unchanged]
    #[arg(long, value_name = "HOST:PORT", value_parser = dialled)]
    pub(super) advertise_rpc_address: Option<String>,
    /// New advertised HTTP address [default: unchanged]
    #[arg(long, value_name = "HOST:PORT", value_parser = dialled)]
    pub(super) advertise_http_address: Option<String>,
    #[command(flatten)]
    pub(super) epoch: EpochFlags,
}

#[derive(Args, Clone, Copy, Debug)]
pub(super) struct EpochFlags {
    /// Distinguishes the recovered cluster from its predecessors. When restoring several masters, pass the same
    /// value to all [default: current Unix time]
    #[arg(long, value_name = "SECONDS")]
    pub(super) recovery_epoch: Option<u64>,
    /// Accept a recovery epoch that is more than an hour from the current time
    #[arg(long, requires = "recovery_epoch")]
    pub(super) force_epoch: bool,
}

#[derive(Args, Debug)]
pub(super) struct RestoreFlags {
    /// Backup file
    #[arg(long, value_name = "FILE", value_parser = input::path())]
    pub(super) snapshot: PathBuf,
    /// New data directory; must be missing or empty (lost+found is allowed)
    #[arg(long, value_name = "DIR", value_parser = input::path())]
    pub(super) data_dir: PathBuf,
    /// This master's id in the new cluster
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    pub(super) node_id: u64,
    /// All masters of the new cluster as ID=RPC_HOST:PORT/HTTP_HOST:PORT,…
    #[arg(long, value_name = "MEMBERS")]
    pub(super) initial_cluster: InitialCluster,
    /// Name of the new cluster [default: the name in the backup]
    #[arg(long)]
    pub(super) cluster_id: Option<String>,
    #[command(flatten)]
    pub(super) epoch: EpochFlags,
}

#[derive(Subcommand, Debug)]
pub(super) enum SnapshotCommand {
    /// Verify a backup's checksum and state, and show a summary
    Verify {
        /// Backup file
        #[arg(value_name = "FILE", value_parser = input::path())]
        file: PathBuf,
    },
}

/// Parses the arguments of an offline command, and exits the process if they are invalid.
pub(super) fn parse(arguments: Vec<OsString>) -> Offline {
    let matches = keep_examples(Line::command()).get_matches_from(arguments.into_iter().map(hyphens));
    Line::from_arg_matches(&matches)
        .unwrap_or_else(|error| error.exit())
        .command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_definitions_pass_claps_assertions_and_match_names() {
        Line::command().debug_assert();
        let mut names: Vec<_> = Line::command()
            .get_subcommands()
            .map(|command| command.get_name().to_owned())
            .collect();
        names.sort();
        assert_eq!(names, NAMES);
    }
}
