//! One process of the product (or of the testbed), which can be killed, frozen and started again.

mod log_pipe;
mod programs;

pub use programs::{binary_path, build_product};

use crate::testbed::Namespace;
use anyhow::{Context, Result, ensure};
use log_pipe::LogPipe;
use mooncake_testing::Deadline;
use rustix::process::Signal;
use std::{
    fs::File,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    time::Duration,
};

/// One process that can be killed and started again with the same arguments.
///
/// The kernel ends it when the *thread* that started it ends (however the test ends), so start it from a thread
/// that lives as long as it: a test's own or a runtime's worker, never from `spawn_blocking`.
pub struct Process {
    /// The process's name, such as `master-1` or `client-0`.
    pub name: String,
    program: PathBuf,
    args: Vec<String>,
    env: Vec<(String, String)>,
    namespace: Option<Namespace>,
    log: PathBuf,
    is_piped: bool,
    pipe: Option<LogPipe>,
    child: Option<Child>,
}

impl Process {
    /// A process that is not started yet; it appends to `<dir>/<name>.log`.
    pub fn new(dir: &Path, name: &str, program: PathBuf, args: Vec<String>) -> Self {
        Self {
            name: name.to_owned(),
            program,
            args,
            env: Vec::new(),
            namespace: None,
            log: dir.join(format!("{name}.log")),
            is_piped: false,
            pipe: None,
            child: None,
        }
    }

    /// Creates another process, not yet started, with the same program, environment and network namespace, but its own
    /// name, log and arguments.
    pub fn successor(&self, dir: &Path, name: &str, args: Vec<String>) -> Self {
        let mut process = Self::new(dir, name, self.program.clone(), args);
        process.is_piped = self.is_piped;
        process.env.clone_from(&self.env);
        process.in_namespace(self.namespace.clone())
    }

    /// The process's command-line arguments.
    pub fn args(&self) -> &[String] {
        &self.args
    }

    /// Makes the process run in this network namespace. Its callers are then on other hosts, so this also allows
    /// anonymous requests.
    pub fn in_namespace(mut self, namespace: Option<Namespace>) -> Self {
        for program in ["MASTER", "CLIENT"].iter().filter(|_| namespace.is_some()) {
            let name = format!("MOONCAKE_{program}_ALLOW_ANONYMOUS");
            self.env.insert(0, (name, "true".into()));
        }
        self.namespace = namespace;
        self
    }

    /// Sets a variable of its environment, from its next start on.
    pub fn set_env(&mut self, name: &str, value: impl Into<String>) {
        self.env.retain(|(n, _)| n != name);
        self.env.push((name.to_owned(), value.into()));
    }

    /// Adds a library to `LD_PRELOAD`, from its next start on.
    pub fn preload(&mut self, library: &str) {
        match self.env.iter_mut().find(|(name, _)| name == "LD_PRELOAD") {
            Some((_, libraries)) => *libraries += &format!(":{library}"),
            None => self.set_env("LD_PRELOAD", library),
        }
    }

    /// Makes the process log through a pipe from its next start on, which enables [`Process::block_log`].
    pub fn pipe_log(&mut self) {
        self.is_piped = true;
    }

    /// Blocks the process's writes to standard error until the result is dropped.
    pub fn block_log(&self) -> Result<Box<dyn Send>> {
        Ok(Box::new(
            self.pipe
                .as_ref()
                .context("call pipe_log before the start")?
                .block()?,
        ))
    }

    /// Sets the program to run from the next start on, as in an upgrade.
    pub fn set_program(&mut self, program: PathBuf) {
        self.program = program;
    }

    /// Makes permission bits apply to the process even if the tests run as root.
    pub fn obey_permissions(&mut self) {
        if rustix::process::geteuid().is_root() {
            let program = std::mem::replace(&mut self.program, "setpriv".into());
            let limits =
                ["--bounding-set", "--inh-caps"].map(|set| format!("{set}=-dac_override,-dac_read_search"));
            self.args
                .splice(..0, limits.into_iter().chain([program.display().to_string()]));
        }
    }

    /// The command-line arguments. Changes apply from the next start on.
    pub fn args_mut(&mut self) -> &mut Vec<String> {
        &mut self.args
    }

    /// Starts or restarts the process.
    pub fn start(&mut self) -> Result<()> {
        self.start_with(&[])
    }

    /// Starts or restarts the process, with additional arguments for this start only.
    pub fn start_with(&mut self, more: &[String]) -> Result<()> {
        ensure!(self.child.is_none(), "{} is already running", self.name);
        let log = File::options().create(true).append(true).open(&self.log)?;
        self.pipe = self.is_piped.then(|| LogPipe::to(log.try_clone()?)).transpose()?;
        let log: std::os::fd::OwnedFd = match &self.pipe {
            Some(pipe) => pipe.writer.try_clone()?.into(),
            None => log.into(),
        };
        let mut command = Command::new(&self.program);
        for (name, _) in std::env::vars_os() {
            if changes_behaviour(&name.to_string_lossy()) {
                command.env_remove(name);
            }
        }
        command
            .args(&self.args)
            .args(more)
            .env("RUST_LOG", "info")
            .envs(self.env.iter().map(|(n, v)| (n, v)))
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        if let Some(namespace) = &self.namespace {
            namespace.enter_on_exec(&mut command)?;
        }
        // SAFETY: the closure only calls prctl, which is async-signal-safe and so may run between fork and exec. It
        // makes the kernel kill the process when this test ends, however it ends.
        unsafe {
            command.pre_exec(|| {
                rustix::process::set_parent_process_death_signal(Some(Signal::KILL)).map_err(Into::into)
            });
        }
        let child = command.spawn().with_context(|| {
            format!(
                "cannot start {}: build the binaries first (cargo build --workspace)",
                self.program.display()
            )
        })?;
        self.child = Some(child);
        Ok(())
    }

    /// Sends SIGKILL, and waits until the process has exited.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        rustix::process::kill_process(self.rustix_pid()?, signal)?;
        Ok(())
    }

    /// Sends SIGSTOP. The process stops running, but its kernel still accepts connections and acknowledges data.
    pub fn freeze(&self) -> Result<()> {
        self.signal(Signal::STOP)
    }

    /// Sends SIGCONT, which resumes a frozen process.
    pub fn thaw(&self) -> Result<()> {
        self.signal(Signal::CONT)
    }

    /// Sends SIGTERM, and waits for the exit status.
    pub async fn terminate(&mut self, deadline: Duration) -> Result<ExitStatus> {
        self.signal(Signal::TERM)?;
        self.wait_exit(deadline).await
    }

    /// Waits for the process to exit by itself.
    pub async fn wait_exit(&mut self, deadline: Duration) -> Result<ExitStatus> {
        let deadline = Deadline::after(deadline);
        loop {
            let child = self.child.as_mut().context("not running")?;
            if let Some(status) = child.try_wait()? {
                self.child = None;
                return Ok(status);
            }
            deadline
                .pause(|| format!("{} exits\n{}", self.name, self.log_tail()))
                .await?;
        }
    }

    /// The process id, if the process has been started.
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    fn rustix_pid(&self) -> Result<rustix::process::Pid> {
        let pid = self
            .pid()
            .with_context(|| format!("{} is not running", self.name))?;
        rustix::process::Pid::from_raw(pid as i32).context("pid 0")
    }

    /// Whether the process is running.
    pub fn is_running(&mut self) -> bool {
        self.child
            .as_mut()
            .is_some_and(|c| matches!(c.try_wait(), Ok(None)))
    }

    /// Peak resident memory so far, in bytes (`VmHWM`).
    pub fn peak_memory_bytes(&self) -> Result<u64> {
        let pid = self.pid().context("not running")?;
        peak_memory_bytes(pid)
    }

    /// Starts a new measurement of [`peak_memory_bytes`](Self::peak_memory_bytes).
    pub fn reset_peak_memory(&self) -> Result<()> {
        let pid = self.pid().context("not running")?;
        // Writing 5 resets the peak to the current resident size. See proc_pid_clear_refs(5).
        std::fs::write(format!("/proc/{pid}/clear_refs"), "5")?;
        Ok(())
    }

    /// The process's whole log.
    pub fn log(&self) -> String {
        std::fs::read(&self.log)
            .map(String::from_utf8_lossy_owned)
            .unwrap_or_default()
    }

    /// Waits until it has logged `text`.
    pub async fn wait_log(&self, text: &str, deadline: Duration) -> Result<()> {
        let deadline = Deadline::after(deadline);
        while !self.log().contains(text) {
            deadline
                .pause(|| format!("{} logs '{text}'\n{}", self.name, self.log_tail()))
                .await?;
        }
        Ok(())
    }

    /// The last lines of the process's log, for error messages.
    pub fn log_tail(&self) -> String {
        let log = self.log();
        let lines: Vec<_> = log.lines().collect();
        let from = lines.len().saturating_sub(25);
        format!(
            "--- end of the log of {} ---\n{}",
            self.name,
            lines[from..].join("\n")
        )
    }
}

/// Peak resident memory of a process so far, in bytes (`VmHWM`).
pub fn peak_memory_bytes(pid: u32) -> Result<u64> {
    Ok(proc_number(pid, "status", "VmHWM:")? << 10)
}

/// The bytes that a process has read from disks so far, as opposed to the page cache.
pub fn disk_read_bytes(pid: u32) -> Result<u64> {
    proc_number(pid, "io", "read_bytes:")
}

/// The number after `label` in a file of `/proc/PID`.
pub fn proc_number(pid: u32, file: &str, label: &str) -> Result<u64> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/{file}"))?;
    let number = text
        .lines()
        .find_map(|line| line.strip_prefix(label)?.split_whitespace().next());
    Ok(number
        .with_context(|| format!("/proc/{pid}/{file} has no {label}"))?
        .parse()?)
}

/// Whether this variable of the test runner's environment would change the behavior of the processes under test.
fn changes_behaviour(name: &str) -> bool {
    let name = name.to_ascii_uppercase();
    name.ends_with("_PROXY") || name.starts_with("MOONCAKE_") || name.starts_with("SSL_CERT_")
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}
