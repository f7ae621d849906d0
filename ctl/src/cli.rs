//! The definition and parsing of the command line.
// In this file, the doc comments of the clap types are the help texts.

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
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand, error::ErrorKind};
use std::ffi::OsString;

const EXAMPLES: &str = "\
Examples:
  mooncakectl pin create chat hf://distilbert/distilgpt2 --weights auto --all --watch
  mooncakectl wait chat
  mooncakectl pin rollback chat
  mooncakectl doctor

Exit codes:
  0      success (with --watch: the job completed)
  1      the job failed or was canceled, a drain or --max-wait ran out, or a check found a problem
  2      invalid usage, unreadable input, or a request that the cluster rejected
  3      no master responded in time, or the masters have no quorum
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
        let mut arguments = join_node_lists(arguments.into_iter().map(Into::into));
        if let Some((index, name)) = omitted_default(&arguments) {
            arguments.insert(index, name.into());
        }
        let matches = definition
            .try_get_matches_from_mut(arguments)
            .map_err(|error| help::suggest_subcommands(&Self::definition(), error))?;
        Self::from_arg_matches(&matches).map_err(|error| error.format(&mut definition))
    }
}

/// Rewrites node lists that are separated by spaces or newlines to use commas, so that `--to "$(cat rack)"` works.
/// Without the quotes, the arguments after `--to` join its list for as long as they have the form HOST:PORT.
fn join_node_lists(arguments: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let (mut arguments, mut joined) = (arguments.peekable(), Vec::new());
    let is_node = |text: &OsString| {
        text.to_str()
            .is_some_and(|text| crate::options::parse_node(text).is_ok())
            && !std::path::Path::new(text).exists()
    };
    while let Some(argument) = arguments.next() {
        let text = argument.to_str().unwrap_or_default();
        let (option, value) = text
            .split_once('=')
            .map_or((text, None), |(option, value)| (option, Some(value.into())));
        let is_value = |next: &OsString| next.to_str().is_some_and(|text| !text.starts_with('-'));
        let list = ["--to", "--from", "--on"]
            .contains(&option)
            .then(|| value.or_else(|| arguments.next_if(is_value)));
        let Some(mut list) = list.flatten() else {
            joined.push(argument);
            continue;
        };
        while let Some(node) = arguments.next_if(|next| option == "--to" && is_node(next)) {
            list.extend([",".into(), node]);
        }
        joined.push(
            format!(
                "{option}={}",
                crate::nodes::split(&list.to_string_lossy()).join(",")
            )
            .into(),
        );
    }
    joined
}

/// Returns where to insert which default subcommand, if a command is followed by an option that only its subcommand
/// has. This makes `jobs --status failed` mean `jobs list --status failed`.
fn omitted_default(arguments: &[OsString]) -> Option<(usize, &'static str)> {
    let mut definition = Cli::command();
    let mut parse = |count: usize| definition.try_get_matches_from_mut(&arguments[..count]);
    let mut has_unknown = |count| parse(count).is_err_and(|error| error.kind() == ErrorKind::UnknownArgument);
    if !has_unknown(arguments.len()) {
        return None;
    }
    let index = (1..arguments.len()).find(|index| has_unknown(index + 1))?;
    let matches = parse(index).ok()?;
    let (noun, _) = matches
        .subcommand()
        .filter(|(_, rest)| rest.subcommand().is_none())?;
    let noun = definition.find_subcommand(noun)?;
    let name = ["list", "status"]
        .into_iter()
        .find(|name| noun.find_subcommand(name).is_some())?;
    Some((index, name))
}

impl Command {
    /// The options that may name a node by its host alone. `nodes` resolves its own arguments.
    pub(crate) fn node_options(&mut self) -> Vec<&mut mooncake_proto::ids::NodeId> {
        match self {
            Self::Distribute(args) => args.to.iter_mut().chain(&mut args.seed).collect(),
            Self::Jobs {
                command: Some(JobsCommand::List { node, .. }),
            } => node.iter_mut().collect(),
            Self::Models(Group {
                command: Some(command),
                ..
            }) => command.node_options(),
            Self::Pins(command) => command.node_options(),
            Self::Push(command) => command.node_options(),
            _ => Vec::new(),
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
    /// List, verify, prune and delete models
    #[command(alias = "model")]
    Models(Group<ModelsCommand>),
    /// Manage the masters: status, membership, backups and failover drills
    Cluster(Group<ClusterCommand>),
    /// Create, renew, list and revoke TLS certificates
    #[command(alias = "cert")]
    Certs(Group<crate::certs::Command>),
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
    fn clap_definition_is_consistent() {
        Cli::definition().debug_assert();
    }

    #[test]
    fn command_accepts_the_options_of_its_default_subcommand() {
        let parse = |line: &str| match Cli::from_arguments(format!("mooncakectl {line}").split(' ')) {
            Ok(cli) => Ok(format!("{cli:?}")),
            Err(error) => Err(error.to_string()),
        };
        for (before, default, after) in [
            ("jobs", "list", "--status failed --limit=3"),
            ("--endpoint jobs job --json", "list", "--status=failed"),
            ("jobs", "list", "-ojson"),
            ("models", "list", "--node n:1"),
            ("model -o json", "list", "--node n:1"),
            ("cluster", "status", "--check"),
        ] {
            let explicit = parse(&format!("{before} {default} {after}")).unwrap();
            assert_eq!(parse(&format!("{before} {after}")), Ok(explicit));
        }
        for noun in ["nodes", "pins", "tokens", "teams"] {
            parse(&format!("{noun} -o json")).unwrap();
        }
        for (line, says) in [
            ("jobs --status lost", "invalid value 'lost'"),
            ("jobs --status failed cancel a", "unexpected argument 'cancel'"),
            ("jobs get a --status failed", "unexpected argument '--status'"),
            ("jobs get --status failed", "unexpected argument '--status'"),
            ("jobs lsit", "unrecognized subcommand 'lsit'"),
        ] {
            assert!(
                parse(line).unwrap_err().contains(says),
                "{line}: {:?}",
                parse(line)
            );
        }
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
        assert!(parse(&["distribute", "x", "--to", "a:b"]).is_err());
    }
}
