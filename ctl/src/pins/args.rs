//! The command line of `pin` and `apply`.

use crate::{
    distribute::{policy, targets},
    error::Failure,
    models::pin_name,
    options::{FilterArgs, ModelArgs, OutputArgs, parse_label, parse_node_or_host},
};
use clap::{Args, Subcommand};
use mooncake_model_files::Weights;
use mooncake_proto::{
    api::{MaxReloading, MinReady, PinSpec, parse_pin_name},
    ids::NodeId,
};
use mooncake_runtime::units::positive_duration;
use std::{path::PathBuf, time::Duration};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Keep a model staged on matching nodes, including nodes that join later
    #[command(
        alias = "pins",
        after_help = "\
Examples:
  mooncakectl pin create chat hf://org/name@v1 --selector pool=a --watch
  mooncakectl pin update chat hf://org/name@v2
  mooncakectl pin rollback chat

Each selected node links ROOT/pins/NAME/current to the pin's current version."
    )]
    Pin {
        #[command(subcommand)]
        command: Option<PinCommand>,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Create or update the pins listed in a YAML or JSON file
    #[command(after_help = "\
Example file:
  pins:
    - name: chat
      source: hf://org/name@v1
      selector: {pool: a}

The other keys are the options of `pin create`, with underscores, and `lock`, which `pin export` adds to hold a pin at a commit. Remove it to follow the source again. \
Pins that the file does not list are left alone, \
unless you pass --prune.")]
    Apply {
        /// The file, or - for standard input
        #[arg(short, long)]
        file: PathBuf,
        #[command(flatten)]
        prune: PruneArgs,
        #[command(flatten)]
        change: ChangeArgs,
        #[command(flatten)]
        output: OutputArgs,
    },
}

impl Command {
    pub(crate) fn node_options(&mut self) -> Vec<&mut NodeId> {
        match self {
            Self::Pin {
                command: Some(PinCommand::Create { args, .. } | PinCommand::Update { args, .. }),
                ..
            } => args.node_options(),
            _ => Vec::new(),
        }
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum PinCommand {
    /// List pins (the default)
    List,
    /// Show a pin's versions, jobs and failures, and what its nodes are waiting for
    Get {
        /// Pin name
        #[arg(value_parser = pin_name)]
        name: String,
        /// Wait until it is ready
        #[arg(long, short)]
        watch: bool,
    },
    /// After a restore, let the nodes link the backup's version of pins that wait
    Confirm {
        /// Pin names [default: all that wait]
        #[arg(value_parser = pin_name)]
        names: Vec<String>,
        /// Do not ask
        #[arg(long, short)]
        yes: bool,
    },
    /// Show who deployed which version of a pin, and when
    History {
        /// Pin name
        #[arg(value_parser = pin_name)]
        name: String,
    },
    /// Print the pins as a file from which `apply` creates the same versions
    Export,
    /// Create a pin
    Create {
        /// Pin name: lowercase letters, digits, '.', '_' and '-'
        #[arg(value_parser = parse_pin_name)]
        name: String,
        /// A URL, local path, JSON manifest or staged version (model://ID@REV, pin://NAME), as for `distribute`
        source: PathBuf,
        #[command(flatten)]
        args: Box<PinArgs>,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Stage a new version and then switch to it, or change a pin's settings
    #[command(after_help = "\
Target and job options that you omit keep their values. Options that select files or name the model, such as \
--weights and --model-id, describe SOURCE and must be repeated with it. Any update retries failed nodes immediately.")]
    Update {
        /// Pin name
        #[arg(value_parser = parse_pin_name)]
        name: String,
        /// The new version [default: change only the settings]
        source: Option<PathBuf>,
        #[command(flatten)]
        args: Box<PinArgs>,
        #[command(flatten)]
        change: ChangeArgs,
        /// Continue a rollout that has stopped or spent its budget, and forgive the engines that it has made unavailable
        #[arg(long, conflicts_with = "source")]
        resume_reloads: bool,
        /// Wait until every engine that follows the pin has loaded the version; exits with code 1 if one cannot
        #[arg(long, conflicts_with = "dry_run")]
        until_loaded: bool,
    },
    /// Switch to an update that was staged with --hold
    Promote {
        /// Pin name
        #[arg(value_parser = parse_pin_name)]
        name: String,
        /// Only if the update has this tag, branch, commit or revision
        #[arg(long, value_name = "REVISION")]
        to_revision: Option<String>,
        /// Wait until it is current
        #[arg(long, short)]
        watch: bool,
        /// Wait until every engine that follows the pin has loaded it; exits with code 1 if one cannot
        #[arg(long)]
        until_loaded: bool,
    },
    /// Return to the good version if the rollout is stuck. Otherwise abandon a pending update, or return to the previous version
    Rollback {
        /// Pin name
        #[arg(value_parser = parse_pin_name)]
        name: String,
        /// Switch to this kept version; makes the command safe to rerun
        #[arg(long, value_name = "REVISION")]
        to_revision: Option<String>,
        /// Switch to the kept version of this training step
        #[arg(long, value_name = "N", conflicts_with = "to_revision")]
        to_step: Option<u64>,
        /// Only show the version
        #[arg(long, conflicts_with_all = ["watch", "until_loaded"])]
        dry_run: bool,
        /// Wait until every selected node has that version
        #[arg(long, short)]
        watch: bool,
        /// Wait until every engine that follows the pin has loaded that version; exits with code 1 if one cannot
        #[arg(long)]
        until_loaded: bool,
    },
    /// Give a pin to a team. Its versions and links stay. Needs the admin role
    Transfer {
        /// Pin name
        #[arg(value_parser = parse_pin_name)]
        name: String,
        /// The team that owns it from now on
        #[arg(long, required_unless_present = "no_team")]
        team: Option<String>,
        /// Leave it to tokens without a scope
        #[arg(long, conflicts_with = "team")]
        no_team: bool,
    },
    /// Delete a pin and its links. The models stay staged
    Delete {
        /// Pin name
        #[arg(value_parser = parse_pin_name)]
        name: String,
    },
}

#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct PruneArgs {
    /// Delete the pins that the file does not list, except those with an owner. Their models stay staged
    #[arg(long)]
    pub prune: bool,
    /// Prune even if the file lists none of the existing pins
    #[arg(long, short, requires = "prune")]
    pub yes: bool,
}

#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct ChangeArgs {
    /// Show the outcome without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Wait until the pin is ready, or its update is current or can be promoted; exits with code 1 if it fails on a node
    #[arg(long, short, conflicts_with = "dry_run")]
    pub watch: bool,
}

#[derive(Debug, Default, Args)]
pub(crate) struct PinArgs {
    /// Keep the model on these nodes, comma-separated
    #[arg(long, value_name = "NODE,...", value_delimiter = ',', value_parser = parse_node_or_host)]
    pub to: Vec<NodeId>,
    /// Keep the model on every node, or on every node that --selector matches
    #[arg(long)]
    pub all: bool,
    /// Keep the model on the nodes that have all of these labels
    #[arg(long, short = 'l', value_name = "KEY=VALUE,...", value_delimiter = ',', value_parser = parse_label)]
    pub selector: Vec<(String, String)>,
    /// Keep the model on this many of the matching nodes
    #[arg(long, value_name = "N")]
    pub count: Option<u32>,
    /// Versions to keep staged, including the current one, 1 to 10. Without a source, releases an older good version [default: 2]
    #[arg(long, value_name = "N")]
    pub keep: Option<u32>,
    /// Never evict the last copy of a version that fell out of --keep [default: false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(value_parser = clap::builder::BoolishValueParser::new())]
    pub keep_last_copy: Option<bool>,
    /// Switch once this many of the nodes that had the pin have an update, such as 3 or 90% [default: 100%]
    #[arg(long, value_name = "N|N%")]
    pub min_ready: Option<MinReady>,
    /// Most engines that reloads may make unavailable, e.g. 2 or 10%. Below 100%, a failed reload stops the rollout [default: 25% for a new pin]
    #[arg(long, value_name = "N|N%")]
    pub(crate) max_reloading: Option<MaxReloading>,
    /// The version's training step [default: that of a Trainer's checkpoint]
    #[arg(long, value_name = "N")]
    pub(crate) step: Option<u64>,
    /// Stage the update, but do not switch to it until `pin promote`
    #[arg(long)]
    pub hold: bool,
    /// Accept a SOURCE with missing shards or Git LFS pointers
    #[arg(long)]
    pub allow_incomplete: bool,
    /// Node that downloads from the source, while it is in service [default: any node with access]
    #[arg(long, value_name = "NODE", value_parser = parse_node_or_host)]
    pub seed: Option<NodeId>,
    /// Nodes that each download a share of the source, 1 to 16 [default: 1]
    #[arg(long, value_name = "N")]
    pub seeds: Option<u32>,
    /// Maximum attempts per node in each job, 1 to 10. Those that made progress do not count [default: 3]
    #[arg(long, value_name = "N")]
    pub max_attempts: Option<u32>,
    /// Priority of the pin's jobs, -10 to 10 [default: 0]
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pub priority: Option<i64>,
    /// Time limit of each job, e.g. 1h30m
    #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
    pub deadline: Option<Duration>,
    #[command(flatten)]
    pub model: ModelArgs,
    #[command(flatten)]
    pub filter: FilterArgs,
    /// Keep one format of weights: auto, safetensors, pytorch, onnx, gguf:Q4_K_M, ... [default: all of them]
    #[arg(long, value_name = "FORMAT")]
    pub(crate) weights: Option<Weights>,
    /// Send only the differences from this staged model, such as a fine-tune's parent [default: the current version]
    #[arg(long, value_name = "MODEL")]
    pub(crate) base: Option<String>,
    /// Detached OpenSSF signature of the source, staged as model.sig
    #[arg(long, value_name = "PATH", value_parser = mooncake_runtime::input::path())]
    pub(crate) signature: Option<PathBuf>,
}

impl PinArgs {
    pub(crate) fn node_options(&mut self) -> Vec<&mut NodeId> {
        self.to.iter_mut().chain(&mut self.seed).collect()
    }

    /// Refuses `--hold` with `--until-loaded`. Unlike a conflict in clap, it can name the remedy.
    pub(crate) fn check_hold(&self, pin: &str, until_loaded: bool) -> Result<(), Failure> {
        if self.hold && until_loaded {
            return Err(Failure::usage(format!(
                "--hold cannot be used with --until-loaded, because no engine loads a held update. Use --hold --watch, \
                 and later `mooncakectl pin promote {pin} --until-loaded`"
            )));
        }
        Ok(())
    }

    /// Returns `base` with the given options applied. Conflicts are checked here because files bypass clap.
    pub(crate) fn settings(&self, base: PinSpec) -> Result<PinSpec, Failure> {
        let labels = Some(crate::nodes::selector_labels(&self.selector)?)
            .filter(|labels| self.all || !labels.is_empty());
        let by_label = labels.is_some() || self.count.is_some();
        if self.all && self.count.is_some() {
            return Err(Failure::usage("`all` cannot be combined with `count`"));
        }
        let (target_nodes, selector, count) = match (self.to.is_empty(), by_label) {
            (false, true) => {
                return Err(Failure::usage(
                    "`to` cannot be combined with `all`, `selector` or `count`",
                ));
            }
            (false, false) => (Some(self.to.iter().map(NodeId::to_string).collect()), None, None),
            (true, true) => (
                None,
                labels.or(base.selector),
                self.count.or(base.count).filter(|_| !self.all),
            ),
            (true, false) if base == PinSpec::default() => return Err(targets::missing()),
            (true, false) => (base.target_nodes, base.selector, base.count),
        };
        Ok(PinSpec {
            target_nodes,
            selector,
            count,
            keep: self.keep.or(base.keep),
            seed_node_id: self.seed.as_ref().map(NodeId::to_string).or(base.seed_node_id),
            seeds: self.seeds.or(base.seeds),
            policy: policy(self.max_attempts, self.deadline, base.policy),
            priority: self.priority.or(base.priority),
        })
    }
}
