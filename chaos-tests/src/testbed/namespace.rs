//! Network namespaces by name, and how a program, a thread or a whole runtime gets into one.

use anyhow::{Context, Result};
pub use mooncake_testing::system::command;
use mooncake_testing::system::finish;
use std::{
    fs::File,
    io,
    os::{fd::AsRawFd, unix::process::CommandExt},
    path::PathBuf,
    process::Command,
};
use tokio::runtime::Runtime;

/// A network namespace that `ip netns` knows under this name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Namespace {
    name: String,
}

impl Namespace {
    /// Creates the namespace.
    pub fn create(name: &str) -> Result<Self> {
        command("ip", &["netns", "add", name], "")?;
        Ok(Self {
            name: name.to_owned(),
        })
    }

    /// The namespace's name, as used in `ip netns exec NAME …`.
    pub fn name(&self) -> &str {
        &self.name
    }

    fn open(&self) -> Result<File> {
        let path = PathBuf::from("/run/netns").join(&self.name);
        File::open(&path).with_context(|| format!("the network namespace {} is gone", path.display()))
    }

    /// Makes the program that `command` starts run in this namespace.
    pub fn enter_on_exec(&self, command: &mut Command) -> Result<()> {
        let file = self.open()?;
        // SAFETY: the closure only calls setns, which is async-signal-safe and so may run between fork and exec. It
        // owns `file`, so the descriptor stays open.
        unsafe { command.pre_exec(move || enter(&file)) };
        Ok(())
    }

    /// Runs a system tool in this namespace, and waits for it to exit.
    pub fn run(&self, program: &str, args: &[&str], input: &str) -> Result<String> {
        let mut command = Command::new(program);
        command.args(args);
        self.enter_on_exec(&mut command)?;
        finish(command, input).with_context(|| format!("in the network namespace {}", self.name))
    }

    /// Runs a batch of `ip` commands in this namespace.
    pub fn ip(&self, lines: &[String]) -> Result<()> {
        command("ip", &["-n", &self.name, "-batch", "-"], &lines.join("\n"))?;
        Ok(())
    }

    /// Runs a batch of `tc` commands in this namespace.
    pub fn tc(&self, lines: &[String]) -> Result<()> {
        command("tc", &["-n", &self.name, "-batch", "-"], &lines.join("\n"))?;
        Ok(())
    }

    /// A runtime with one worker whose sockets are all in this namespace. To end it from asynchronous code use
    /// `Runtime::shutdown_background`.
    pub fn runtime(&self) -> Result<Runtime> {
        let file = self.open()?;
        let name = self.name.clone();
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name(&self.name)
            .enable_all()
            .on_thread_start(move || {
                // Abort on failure, because a thread in the wrong namespace could make a test pass for the wrong
                // reason.
                if let Err(e) = enter(&file) {
                    eprintln!("cannot enter the network namespace {name}: {e}");
                    std::process::abort();
                }
            })
            .build()?;
        Ok(runtime)
    }
}

fn enter(namespace: &File) -> io::Result<()> {
    // SAFETY: `setns` takes no pointers, and the borrowed `namespace` keeps the descriptor open. It affects only the
    // calling thread.
    match unsafe { libc::setns(namespace.as_raw_fd(), libc::CLONE_NEWNET) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
