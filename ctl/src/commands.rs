//! What each command does.

use crate::{
    cli::{Cli, Command, ManifestCommand},
    cluster,
    command_groups::{Access, Engines},
    distribute,
    error::Failure,
    manifest, models, nodes, output,
};
use clap::CommandFactory;

/// Runs the command line.
pub async fn run(cli: Cli) -> Result<(), Failure> {
    let format = |args| cli.format(args);
    let api = || cli.api();
    match &cli.command {
        Command::Manifest(ManifestCommand::Create {
            folder,
            model,
            filter,
            output,
        }) => {
            let spec = manifest::create_filtered(folder, model, filter)?;
            let text = serde_json::to_string_pretty(&spec).expect("plain data always encodes") + "\n";
            match output {
                None => print!("{text}"),
                Some(path) => {
                    output::write_file(path, &text)?;
                    let files = spec.files.as_ref().map_or(0, Vec::len);
                    let size = output::bytes(spec.total_size_bytes.unwrap_or_default());
                    eprintln!("wrote {}: {files} files, {size}", path.display());
                }
            }
            Ok(())
        }
        Command::Distribute(args) => {
            distribute::run(&api()?, args, (None, None, None), format(&args.output)).await
        }
        Command::DistributeWeights(command) => {
            let format = format(&command.args.output);
            distribute::run(
                &api()?,
                &command.args,
                (
                    command.weights.as_ref(),
                    command.base.as_deref(),
                    command.signature.as_deref(),
                ),
                format,
            )
            .await
        }
        Command::Jobs(command) => crate::jobs::run(&cli, command).await,
        Command::Nodes(output) => nodes::run(&api()?, None, format(output)).await,
        Command::NodesGroup(group) => {
            nodes::run(&api()?, group.command.as_ref(), format(&group.output)).await
        }
        Command::Models(output) => models::run(&api()?, None, format(output)).await,
        Command::ModelsGroup(group) => {
            models::run(&api()?, group.command.as_ref(), format(&group.output)).await
        }
        Command::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(*shell, &mut Cli::command(), "mooncakectl", &mut script);
            print!("{}", String::from_utf8_lossy(&script));
            Ok(())
        }
        Command::Pins(command) => crate::pins::run(&cli, command).await,
        Command::Wait(Engines::Push(command)) => crate::push::run(&cli, command).await,
        Command::Wait(Engines::Follow(command)) => crate::follow::run(&cli, command).await,
        Command::Tokens(Access::Teams(command)) => crate::teams::run(&cli, command).await,
        Command::Wait(Engines::Wait(command)) => crate::wait::run(&cli, command).await,
        Command::Signature(command) => crate::signature::run(&cli, command),
        Command::Tokens(Access::Tokens(command)) => crate::tokens::run(&cli, command).await,
        Command::Doctor(command) => crate::doctor::run(&cli, command).await,
        Command::Dev(command) => crate::dev::run(&cli, command).await,
        Command::Man(command) => crate::man::run(&cli, command).await,
        Command::Certs(command) => crate::certs::run(command, cli.json),
        Command::Cluster(command) => cluster::run(command, api, cli.json).await,
    }
}
