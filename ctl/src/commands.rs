//! What each command does.

use crate::{
    cli::{Action, Arguments, Cli, ClusterAction, ManifestCommand},
    cluster, distribute,
    error::Failure,
    manifest, models, nodes, output,
};
use clap::CommandFactory;

/// Runs the command line.
pub async fn run(cli: Cli) -> Result<(), Failure> {
    let Arguments { globals: cli, action } = cli.into();
    let format = |args| cli.format(args);
    let api = || cli.api();
    match &action {
        Action::Manifest(ManifestCommand::Create {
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
        Action::Distribute(command) => {
            let options = (
                command.weights.as_ref(),
                command.base.as_deref(),
                command.signature.as_deref(),
            );
            distribute::run(&api()?, &command.args, options, format(&command.args.output)).await
        }
        Action::Jobs { command } => {
            crate::jobs::run(&cli, command.as_ref().unwrap_or(&Default::default())).await
        }
        Action::Nodes(group) => nodes::run(&api()?, group.command.as_ref(), format(&group.output)).await,
        Action::Models(group) => models::run(&api()?, group.command.as_ref(), format(&group.output)).await,
        Action::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(*shell, &mut Cli::command(), "mooncakectl", &mut script);
            print!("{}", String::from_utf8_lossy(&script));
            Ok(())
        }
        Action::Pins(command) => crate::pins::run(&cli, command).await,
        Action::Push(command) => crate::push::run(&cli, command).await,
        Action::Follow(command) => crate::follow::run(&cli, command).await,
        Action::Teams(command) => crate::teams::run(&cli, command).await,
        Action::Wait(command) => crate::wait::run(&cli, command).await,
        Action::Signature(command) => crate::signature::run(&cli, command),
        Action::Tokens(command) => crate::tokens::run(&cli, command).await,
        Action::Doctor(command) => crate::doctor::run(&cli, command).await,
        Action::Dev(command) => crate::dev::run(&cli, command).await,
        Action::Man(command) => crate::man::run(&cli, command).await,
        Action::Certs(command) => crate::certs::run(command, cli.json),
        Action::Cluster(group) => match &group.command {
            None => cluster::print_status(&api()?, format(&group.output), false, None).await,
            Some(ClusterAction::Released(command)) => cluster::run(command, api, cli.json).await,
            Some(ClusterAction::Gate {
                min_tolerance,
                check,
                output,
            }) => cluster::print_status(&api()?, format(output), *check, Some(*min_tolerance)).await,
            Some(ClusterAction::Drill(args)) => crate::drill::run(&cli, args).await,
        },
    }
}
