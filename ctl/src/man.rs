//! `mooncakectl man`: manual pages, generated from the command-line definition.

use crate::error::Failure;
use std::path::PathBuf;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Write a manual page for each command
    #[command(after_help = "Example:\n  mooncakectl man ~/.local/share/man/man1")]
    Man {
        /// Output directory, created if missing
        dir: PathBuf,
    },
}

pub(crate) fn run(definition: clap::Command, Command::Man { dir }: &Command) -> Result<(), Failure> {
    std::fs::create_dir_all(dir)
        .and_then(|()| clap_mangen::generate_to(definition, dir))
        .map_err(|e| Failure::usage(format!("cannot write manual pages to {}: {e}", dir.display())))
}
