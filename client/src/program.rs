//! The entry point of `mooncake_client`.

use crate::{config::Flags, node::Node};
use anyhow::Context;
use mooncake_proto::text::escape;
use mooncake_runtime::{
    listen::wait_for_host,
    logging,
    process::{self, Signals, raise_open_files},
};
use std::process::ExitCode;

/// The exit code for an invalid command line or configuration, as in `clap`.
const EXIT_USAGE: u8 = 2;

/// Runs the program.
pub fn main() -> ExitCode {
    tune_malloc();
    process::ignore_hangups();
    // Tests of whole processes set FAILPOINTS in the environment.
    #[cfg(feature = "failpoints")]
    let _failpoints = fail::FailScenario::setup();
    let flags = Flags::read(std::env::args_os()).unwrap_or_else(|e| e.exit());
    let only_checks = flags.check_config;
    if let Err(why) = logging::init(flags.log_format, &flags.log_level, "info") {
        return usage(&why);
    }
    let is_root =
        |arg: &std::ffi::OsString| arg == "--root" || arg.as_encoded_bytes().starts_with(b"--root=");
    if std::env::args_os().filter(is_root).count() > 1 {
        tracing::warn!(
            root = %flags.root.display(),
            "--root is given more than once, and only the last one is used. To use several drives, join them into one volume"
        );
    }
    for (flag, address) in [
        ("--data-address", &flags.data_address),
        ("--http-address", &flags.http_address),
    ] {
        if !only_checks && let Err(why) = wait_for_host(flag, address) {
            return failed(&anyhow::anyhow!(why));
        }
    }
    raise_open_files();
    // Ignore SIGXFSZ, so that a write past `ulimit -f` fails its transfer instead of killing the node.
    // SAFETY: `SIG_IGN` installs no handler, so no code runs when the signal arrives.
    unsafe { libc::signal(libc::SIGXFSZ, libc::SIG_IGN) };
    let (tls, secret_file) = (flags.tls.clone(), flags.cluster_secret_file.clone());
    let config = match flags.into_config() {
        Ok(config) => config,
        // Missing TLS or secret files may appear later. Do not exit with a usage error, after which a supervisor would
        // not restart the node.
        Err(why) if !only_checks && tls.has_unusable_files(secret_file.as_deref()) => {
            return failed(&anyhow::anyhow!(why));
        }
        Err(why) => return usage(&why),
    };
    if only_checks {
        return match config.check() {
            Ok(()) => {
                println!("the configuration is valid");
                ExitCode::SUCCESS
            }
            Err(why) => usage(&why),
        };
    }
    let runtime = match tokio::runtime::Builder::new_multi_thread()
        .max_blocking_threads(Node::blocking_threads(&config))
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(e) => return failed(&anyhow::anyhow!("cannot start the runtime: {e}")),
    };
    let ended: anyhow::Result<!> = runtime.block_on(async {
        let mut signals = Signals::new().context("cannot install the signal handlers")?;
        let tls = config.tls().cloned();
        process::reload_on_hangup(move || mooncake_runtime::tls::reload(tls.as_ref()))?;
        let mut node = Node::new(config).await?;
        process::notify_ready();
        let fault = tokio::select! {
            _ = signals.next() => None,
            fault = node.failed() => Some(fault),
        };
        // The handlers above replace the default action, so a second signal must end the process here.
        let stopped = tokio::select! {
            () = node.stop() => true,
            _ = signals.next() => false,
        };
        if !stopped {
            tracing::warn!("received a second signal; exiting immediately. Journaled blocks are kept");
        }
        // Exit without dropping the node: dropping the store waits for its threads, which a hung disk blocks.
        end(fault)
    });
    match ended {
        Ok(never) => never,
        Err(e) => end(Some(e)),
    }
}

/// Exits immediately, even if threads are waiting for a disk.
fn end(fault: Option<anyhow::Error>) -> ! {
    let code = match &fault {
        None => 0,
        Some(error) => {
            tell(error);
            1
        }
    };
    logging::flush();
    // SAFETY: `_exit` takes no pointers and never returns. It ends the process without running destructors or exit
    // handlers.
    unsafe { libc::_exit(code) }
}

fn usage(why: &str) -> ExitCode {
    let why = escape(why);
    eprintln!("error: {why}\n\nFor more information, try 'mooncake_client --help'.");
    ExitCode::from(EXIT_USAGE)
}

fn failed(error: &anyhow::Error) -> ExitCode {
    tell(error);
    ExitCode::FAILURE
}

fn tell(error: &anyhow::Error) {
    if tracing::enabled!(tracing::Level::ERROR) {
        tracing::error!("{error:#}");
    } else {
        eprintln!("error: {}", escape(&format!("{error:#}")));
    }
}

/// Tunes glibc's allocator to limit fragmentation. glibc keeps an arena per thread, and once it has freed a large
/// buffer, it serves further large ones from the arenas too. A few long-lived records between them then pin many
/// megabytes. One arena per four cores limits both that and lock contention (each thread's cache serves most calls, and
/// `crate::memory` reuses blocks). Large buffers always get their own mapping. hyper's read buffers stay below that
/// threshold, because it allocates one per read, and every page of a new mapping faults.
fn tune_malloc() {
    #[cfg(target_env = "gnu")]
    // SAFETY: `mallopt` takes no pointers, and only sets parameters of the allocator. It is called before any other
    // thread starts.
    unsafe {
        libc::mallopt(
            libc::M_ARENA_MAX,
            (crate::budget::cores() / 4).clamp(1, 16) as i32,
        );
        libc::mallopt(libc::M_MMAP_THRESHOLD, 1 << 20);
        libc::mallopt(libc::M_TRIM_THRESHOLD, 4 << 20);
    }
}
