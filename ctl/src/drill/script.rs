//! Runs an operator's shell command so that nothing that happens to the drill's terminal or output can cut it short.
//!
//! The command has its own session, which Ctrl-C and a hangup do not reach. It writes to a temporary file, which unlike a
//! pipe or a terminal cannot close or block.

use crate::output;
use mooncake_proto::text::escape_lines;
use rustix::process::{Pid, Signal, kill_process_group, setsid};
use std::{fs::File, io, os::unix::fs::FileExt as _, process::Stdio, time::Duration};
use tokio::{
    process::{Child, Command},
    time::{Instant, timeout_at},
};

/// A command is killed after this time.
const TIMEOUT: Duration = Duration::from_secs(300);
/// How much of the end of a command's output is shown.
const MAX_OUTPUT_BYTES: u64 = 64 << 10;

pub(super) struct Script {
    /// The option that gave the command, such as `--heal`.
    pub(super) option: &'static str,
    child: Child,
    output: File,
    started: Instant,
    deadline: Instant,
}

impl Script {
    pub(super) fn start(
        option: &'static str,
        command: &str,
        environment: &[(&str, String)],
    ) -> io::Result<Self> {
        let (mut shell, output) = (Command::new("sh"), tempfile::tempfile()?);
        shell
            .args(["-c", command])
            .envs(environment.iter().cloned())
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output.try_clone()?);
        // SAFETY: the closure runs between fork and exec. It only calls `setsid`, which neither allocates nor takes a
        // lock.
        unsafe { shell.pre_exec(|| Ok(setsid().map(drop)?)) };
        let started = Instant::now();
        Ok(Self {
            option,
            child: shell.spawn()?,
            output,
            started,
            deadline: started + TIMEOUT,
        })
    }

    /// Shortens the command's deadline to at most `time` from now.
    pub(super) fn limit(&mut self, time: Duration) {
        self.deadline = self.deadline.min(Instant::now() + time);
    }

    /// Waits for the command's end, and shows its output. If this is canceled, the command continues.
    pub(super) async fn finish(&mut self) -> Result<(), String> {
        let (option, ended) = (self.option, timeout_at(self.deadline, self.child.wait()).await);
        if let Some(group) = self.child.id().and_then(|id| Pid::from_raw(id as i32)) {
            let _ = kill_process_group(group, Signal::KILL);
        }
        match self.read_output() {
            Ok(text) if text.trim().is_empty() => {}
            // Print to standard error, because standard output is reserved for the verdict.
            Ok(text) => output::to_stderr(escape_lines(text.trim_end())),
            Err(error) => output::note(format!("cannot read the output of {option}: {error}")),
        }
        match ended {
            Ok(Ok(status)) if status.success() => Ok(()),
            Ok(Ok(status)) => Err(format!("the {option} command failed with {status}")),
            Ok(Err(error)) => Err(format!("cannot wait for the {option} command: {error}")),
            Err(_) => Err(format!(
                "the {option} command did not end within {} s",
                self.started.elapsed().as_secs()
            )),
        }
    }

    fn read_output(&self) -> io::Result<String> {
        let size_bytes = self.output.metadata()?.len();
        let mut bytes = vec![0; size_bytes.min(MAX_OUTPUT_BYTES) as usize];
        self.output
            .read_exact_at(&mut bytes, size_bytes.saturating_sub(MAX_OUTPUT_BYTES))?;
        Ok(String::from_utf8_lossy(&bytes).replace("\r\n", "\n"))
    }
}
