//! The program `mooncake_master`. It reads its configuration and runs a master, or runs an offline command on a data
//! directory if the first argument names one.

use std::process::ExitCode;

use crate::config::{Config, ConfigError};
use crate::{offline, resources::Resources, server};
use mooncake_runtime::{
    listen::wait_for_host,
    logging,
    process::{ignore_hangups, raise_open_files},
};

/// The default log filter, which quiets openraft: it logs every failed heartbeat, twenty a second, and logs requests
/// that meet a shutdown as errors. The consensus module logs the changes that matter, and the store logs storage
/// failures.
const DEFAULT_FILTER: &str = "info,openraft=error,openraft::raft::raft_inner=off";

/// Runs the program with this process's arguments. `supported_cluster_version` is the newest cluster version that this
/// build can run under.
pub fn main(supported_cluster_version: u32) -> ExitCode {
    let mut resources = Resources::default();
    resources.versions.supported = supported_cluster_version;
    let arguments: Vec<_> = std::env::args_os().collect();
    if offline::is_command(&arguments) {
        return offline::execute(arguments, resources);
    }
    ignore_hangups();
    let config = match Config::load(arguments) {
        Ok(config) => config,
        // clap prints help and version to stdout and exits with code 0, and reports real usage errors as failures.
        Err(ConfigError::Usage(error)) => error.exit(),
        Err(ConfigError::Invalid(reason)) => {
            eprintln!("error: {reason}");
            return ExitCode::from(2);
        }
    };
    let filter = config.log_filter.as_deref().unwrap_or_default();
    if let Err(reason) = logging::init(config.log_format, filter, DEFAULT_FILTER) {
        eprintln!("error: {reason}");
        return ExitCode::from(2);
    }
    for warning in &config.warnings {
        tracing::warn!("{warning}");
    }
    if config.check_config {
        let checked = server::check(&config);
        logging::flush();
        if let Err(reason) = checked {
            eprintln!("error: {}", mooncake_proto::text::escape(&reason));
            return ExitCode::from(2);
        }
        println!("the configuration is valid");
        return ExitCode::SUCCESS;
    }
    for (flag, address) in [("--rpc-address", &config.rpc), ("--http-address", &config.http)] {
        if let Err(reason) = wait_for_host(flag, &address.to_string()) {
            tracing::error!("{reason}");
            return ExitCode::FAILURE;
        }
    }
    raise_open_files();
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            tracing::error!(%error, "cannot start the runtime");
            return ExitCode::FAILURE;
        }
    };
    let code = match runtime.block_on(async { server::serve(config, resources, server::signals()?).await }) {
        Ok(()) => 0,
        Err(error) => {
            tracing::error!("{error}");
            error.exit_code()
        }
    };
    logging::flush();
    // All durable writes have completed. The store's threads may still be running, after a failure or if the master was
    // stopped while the store opened. `exit` would run RocksDB's destructors under those threads, and sometimes die of
    // a signal.
    // SAFETY: `_exit` takes no pointers, and ends the process without running any more of its code.
    unsafe { libc::_exit(code.into()) }
}
