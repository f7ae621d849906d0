//! `mooncake_kubernetes`: everything that knows about Kubernetes. It uses only the masters' HTTP API, and a node's
//! catalog and leases. The Helm chart starts it; `docs/kubernetes.md` describes the result.

#![warn(unreachable_pub)]

mod controller;
mod health;
mod master_key;
mod pin;
mod reference;
mod secrets;
mod volume;

use anyhow::Context;
use clap::{Parser, Subcommand};
use health::Health;
use mooncake_runtime::{logging, process::Signals};
use std::{net::SocketAddr, process::ExitCode, sync::Arc};

/// Connects Mooncake distribution to Kubernetes. The Helm chart runs it
#[derive(Parser)]
#[command(version = mooncake_runtime::version(), name = "mooncake_kubernetes")]
struct Cli {
    #[command(subcommand)]
    command: Command,
    /// Serve /livez, /readyz and /metrics here, without TLS [default: off]
    #[arg(long, global = true, value_name = "IP:PORT")]
    http_address: Option<SocketAddr>,
    /// Format of log lines
    #[arg(long, global = true, value_enum, default_value = "text")]
    log_format: logging::LogFormat,
    /// A level, or a filter such as info,kube=debug
    #[arg(long, global = true, env = "RUST_LOG", default_value = "info")]
    log_level: String,
}

#[derive(Subcommand)]
enum Command {
    /// Keep pins in step with Pin objects, and nodes with Node objects
    Controller(controller::Args),
    /// Mount models into the pods of one node, as a CSI driver
    Volumes(volume::Args),
    /// Copy one master's certificate and key from its Secret to a directory
    MasterKey(master_key::Args),
}

/// Runs the program.
#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
pub async fn main() -> ExitCode {
    mooncake_runtime::process::ignore_hangups();
    let cli = Cli::parse();
    if let Err(error) = logging::init(cli.log_format, &cli.log_level, "info") {
        eprintln!("{error}");
        return ExitCode::from(2);
    }
    let health = Arc::new(Health::new());
    let result = tokio::select! {
        result = run(cli.command, health.clone()) => result,
        result = health.clone().serve(cli.http_address) => result,
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn run(command: Command, health: Arc<Health>) -> anyhow::Result<()> {
    let mut signals = Signals::new()?;
    let stop = async move {
        let signal = signals.next().await;
        tracing::info!(%signal, "stopping");
    };
    let client = kube::Client::try_default().await;
    let client = client.context("cannot find the Kubernetes API. Run this in a pod, or set KUBECONFIG")?;
    match command {
        Command::Controller(args) => controller::run(client, args, health, stop).await,
        Command::Volumes(args) => volume::run(client, args, health, stop).await,
        Command::MasterKey(args) => tokio::select! {
            result = master_key::run(client, args) => result,
            () = stop => Ok(()),
        },
    }
}
