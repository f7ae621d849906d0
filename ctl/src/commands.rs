//! Dispatches each command to its module.

use crate::{
    cli::{Cli, Command},
    cluster, distribute,
    error::Failure,
    manifest, models, nodes,
};

/// Runs the command line.
pub(crate) async fn run(cli: Cli) -> Result<(), Failure> {
    let Cli {
        globals: cli,
        mut command,
    } = cli;
    nodes::complete(&cli, command.node_options()).await?;
    let format = |args| cli.format(args);
    let api = || cli.api();
    match &command {
        Command::Manifest(command) => manifest::run(command),
        Command::Distribute(args) => distribute::run(&api()?, args, format(&args.output)).await,
        Command::Jobs { command } => {
            crate::jobs::run(&cli, command.as_ref().unwrap_or(&Default::default())).await
        }
        Command::Nodes(group) => nodes::run(&api()?, group.command.as_ref(), format(&group.output)).await,
        Command::Models(group) => models::run(&api()?, group.command.as_ref(), format(&group.output)).await,
        Command::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(*shell, &mut Cli::definition(), "mooncakectl", &mut script);
            print!("{}", String::from_utf8_lossy(&script));
            Ok(())
        }
        Command::Pins(command) => crate::pins::run(&cli, command).await,
        Command::Push(command) => crate::push::run(&cli, command).await,
        Command::Follow(command) => crate::follow::run(&cli, command).await,
        Command::Teams(command) => crate::teams::run(&cli, command).await,
        Command::Wait(command) => crate::wait::run(&cli, command).await,
        Command::Signature(command) => crate::signature::run(&cli, command),
        Command::Tokens(command) => crate::tokens::run(&cli, command).await,
        Command::Doctor(command) => crate::doctor::run(&cli, command).await,
        Command::Dev(command) => crate::dev::run(&cli, command).await,
        Command::Man(command) => crate::man::run(Cli::definition(), command),
        Command::Certs(group) => crate::certs::run(&cli, group).await,
        Command::Cluster(group) => cluster::run(&cli, group).await,
    }
}
