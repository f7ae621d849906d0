//! Commands that share a variant of [`crate::cli::Command`], which is public and exhaustive.

/// The commands between a trainer and an engine.
#[derive(Debug, clap::Subcommand)]
pub enum Engines {
    #[command(flatten)]
    Push(crate::push::Command),
    #[command(flatten)]
    Wait(crate::wait::Command),
    #[command(flatten)]
    Follow(crate::follow::Command),
}

/// The commands that decide who may do what.
#[derive(Debug, clap::Subcommand)]
pub enum Access {
    #[command(flatten)]
    Tokens(crate::tokens::Command),
    #[command(flatten)]
    Teams(crate::teams::Command),
}
