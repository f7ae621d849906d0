//! Runs an external program on one host of a testbed.

use super::Namespace;
use anyhow::{Context, Result, ensure};
use mooncake_testing::Deadline;
use std::{
    fs::File,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};
use tokio::process::{Child, ChildStdin, ChildStdout};

/// The timeout for a server to start listening, on a busy machine.
const LISTENS_WITHIN: Duration = Duration::from_secs(30);
const LOG_TAIL_BYTES: usize = 2000;

/// A running external program. It is killed when this is dropped, and by the kernel when the thread that started it
/// ends.
#[derive(Debug)]
pub struct Tool {
    name: String,
    child: Child,
    log: PathBuf,
}

/// The parameters for starting a [`Tool`]. Its standard error goes to `<dir>/<name>.log`.
pub struct Start<'a> {
    /// The network namespace in which the program runs.
    pub namespace: &'a Namespace,
    /// The directory for its log.
    pub dir: &'a Path,
    /// The name used in error messages and for the log file.
    pub name: String,
    /// The program, which is looked up on the `PATH`.
    pub program: &'a str,
    /// Its arguments.
    pub args: Vec<String>,
    /// The program's standard input: null, or a pipe.
    pub stdin: Stdio,
    /// Whether its standard output is piped to [`Tool::stdout`]. Otherwise, it goes to the log.
    pub piped: bool,
}

impl Tool {
    /// Starts the program.
    pub fn start(start: Start<'_>) -> Result<Self> {
        let log = start.dir.join(format!("{}.log", start.name));
        let file = File::options().create(true).append(true).open(&log)?;
        let mut command = Command::new(start.program);
        for (name, _) in std::env::vars_os() {
            // Remove proxy settings, because a proxy would bypass the testbed's links.
            if name.to_string_lossy().to_ascii_uppercase().ends_with("_PROXY") {
                command.env_remove(name);
            }
        }
        let stdout = match start.piped {
            true => Stdio::piped(),
            false => file.try_clone()?.into(),
        };
        command
            .args(&start.args)
            .stdin(start.stdin)
            .stdout(stdout)
            .stderr(file);
        start.namespace.enter_on_exec(&mut command)?;
        // SAFETY: the closure only calls prctl, which is async-signal-safe and so may run between fork and exec.
        unsafe {
            command.pre_exec(|| {
                let signal = Some(rustix::process::Signal::KILL);
                rustix::process::set_parent_process_death_signal(signal).map_err(Into::into)
            });
        }
        let mut command = tokio::process::Command::from(command);
        let child = command
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("cannot start {} ({})", start.name, start.program))?;
        Ok(Self {
            name: start.name,
            child,
            log,
        })
    }

    /// Takes the program's standard output. Fails if it is not piped, or was already taken.
    pub fn stdout(&mut self) -> Result<ChildStdout> {
        let stdout = self.child.stdout.take();
        stdout.with_context(|| format!("the output of {} is not read here", self.name))
    }

    /// Takes the program's standard input. Fails if it is not piped, or was already taken.
    pub fn stdin(&mut self) -> Result<ChildStdin> {
        let stdin = self.child.stdin.take();
        stdin.with_context(|| format!("{} is told nothing from here", self.name))
    }

    /// The process id. Fails if the program is known to have exited.
    pub fn pid(&self) -> Result<u32> {
        let pid = self.child.id();
        pid.with_context(|| format!("{} ended{}", self.name, self.said()))
    }

    /// Its name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Waits for the program to exit, and fails unless it succeeded.
    pub async fn finished(&mut self) -> Result<()> {
        let status = self.child.wait().await?;
        ensure!(
            status.success(),
            "{} ended with {status}{}",
            self.name,
            self.said()
        );
        Ok(())
    }

    /// Kills the program, and waits until it has exited.
    pub async fn stop(mut self) -> Result<()> {
        Ok(self.child.kill().await?)
    }

    /// Waits until something on its host listens on this TCP port.
    pub async fn listens(&mut self, port: u16) -> Result<()> {
        let deadline = Deadline::after(LISTENS_WITHIN);
        loop {
            if let Some(status) = self.child.try_wait()? {
                anyhow::bail!(
                    "{} ended with {status} before it listened{}",
                    self.name,
                    self.said()
                );
            }
            let pid = self.pid()?;
            for table in ["tcp", "tcp6"] {
                // These tables list the sockets of the program's own namespace. `tcp6` may not exist.
                let table = std::fs::read_to_string(format!("/proc/{pid}/net/{table}")).unwrap_or_default();
                if listens_on(&table, port) {
                    return Ok(());
                }
            }
            deadline
                .pause(|| format!("{} listens on port {port}{}", self.name, self.said()))
                .await?;
        }
    }

    /// The end of the program's log, for error messages.
    pub fn said(&self) -> String {
        let log = std::fs::read(&self.log).unwrap_or_default();
        let tail = &log[log.len().saturating_sub(LOG_TAIL_BYTES)..];
        match tail.is_empty() {
            true => String::new(),
            false => format!("\n--- it said ---\n{}", String::from_utf8_lossy(tail)),
        }
    }
}

/// Whether `table`, the content of `/proc/net/tcp`, has a socket that listens on `port`.
fn listens_on(table: &str, port: u16) -> bool {
    /// The code of the state `TCP_LISTEN`.
    const LISTEN: &str = "0A";
    table.lines().skip(1).any(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let local = fields.get(1).and_then(|local| local.rsplit_once(':'));
        let local = local.and_then(|(_, port)| u16::from_str_radix(port, 16).ok());
        local == Some(port) && fields.get(3) == Some(&LISTEN)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listens_on_matches_only_sockets_in_listen_state() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue\n   \
                     0: 00000000:1F90 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0\n   \
                     1: 0100007F:1AE1 0100007F:1F91 01 00000000:00000000 00:00000000 00000000     0\n";
        assert!(listens_on(table, 0x1f90));
        assert!(!listens_on(table, 0x1ae1), "connected");
        assert!(!listens_on(table, 0x1f91), "the other end");
        assert!(!listens_on("", 80));
    }
}
