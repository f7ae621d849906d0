//! The command line as it is typed.
// Doc comments are the help texts here.

mod help;

use crate::{
    cluster::ClusterCommand,
    distribute::{self, DistributeArgs},
    jobs::JobsCommand,
    manifest::ManifestCommand,
    models::ModelsCommand,
    nodes::NodesCommand,
    options::{Globals, Group},
};
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use std::ffi::OsString;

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
    pub(crate) fn definition() -> clap::Command {
        help::arrange(Self::command())
    }

    /// Parses a command line that starts with the program's name.
    pub(crate) fn from_arguments(
        arguments: impl IntoIterator<Item = impl Into<OsString> + Clone>,
    ) -> Result<Self, clap::Error> {
        let mut definition = Self::definition();
        let matches = definition
            .try_get_matches_from_mut(arguments)
            .map_err(|error| help::suggest_subcommands(&Self::definition(), error))?;
        Self::from_arg_matches(&matches).map_err(|error| error.format(&mut definition))
    }
}

/// Every command, in the order of the help text.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create manifests
    #[command(subcommand)]
    Manifest(ManifestCommand),
    /// Distribute a model from a URL, directory, file or manifest
    #[command(after_help = distribute::EXAMPLES)]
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_definition_is_consistent() {
        Cli::definition().debug_assert();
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
