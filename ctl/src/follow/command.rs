//! The command of `--exec`.

use super::{
    engine::Load,
    reload::{Fault, FaultKind, Target},
};
use mooncake_proto::digest::Digest;
use rustix::process::{Pid, Signal, kill_process_group};
use std::{path::Path, process::Stdio, time::Duration};

pub(super) struct Command {
    pub(super) text: String,
    pub(super) timeout: Duration,
}

/// Kills a command and its children if it is dropped before the command has ended.
struct Group(Option<Pid>);

impl Drop for Group {
    fn drop(&mut self) {
        if let Some(pid) = self.0 {
            let _ = kill_process_group(pid, Signal::KILL);
        }
    }
}

impl Command {
    /// Returns a name that is derived from a hash, because the command's text may contain a secret.
    pub(super) fn name(&self) -> String {
        format!("exec-{:.8}", Digest::sha256(self.text.as_bytes()).to_string())
    }

    pub(super) async fn run(&self, load: &Load<'_>, target: Target) -> Result<(), Fault> {
        let failed = |why: String| Fault::new(FaultKind::Failed, why);
        let (version, other) = match target {
            Target::New => (Some(load.new), load.previous),
            Target::Previous => (load.previous, Some(load.new)),
        };
        let version = version.ok_or_else(|| failed("there is no previous version".into()))?;
        let difference = load.difference.map(|why| match target {
            Target::New => why.to_owned(),
            Target::Previous => format!("undoing a failed update, in which {why}"),
        });
        let child = tokio::process::Command::new("/bin/sh")
            .args(["-c", &self.text])
            .env("MOONCAKE_PIN", load.pin)
            .env("MOONCAKE_MODEL_PATH", &version.path)
            .env("MOONCAKE_MODEL_ID", &version.model.model_id)
            .env("MOONCAKE_REVISION", &version.model.revision)
            .env(
                "MOONCAKE_PREVIOUS_PATH",
                other.map_or(Path::new(""), |other| &other.path),
            )
            .env("MOONCAKE_NEEDS_RESTART", difference.unwrap_or_default())
            .stdin(Stdio::null())
            // Redirect the command's output, because standard output is reserved for `follow` itself.
            .stdout(std::io::stderr())
            .process_group(0)
            .spawn();
        let mut child = child.map_err(|error| failed(format!("cannot run /bin/sh: {error}")))?;
        let (mut group, limit) = (
            Group(child.id().and_then(|id| Pid::from_raw(id as i32))),
            self.timeout,
        );
        let ended = tokio::time::timeout(limit, child.wait()).await;
        let status = ended.map_err(|_| {
            failed(format!(
                "the command did not end within --load-timeout ({limit:?})"
            ))
        })?;
        group.0 = None;
        match status.map_err(|error| failed(error.to_string()))? {
            status if status.success() => Ok(()),
            status => Err(failed(format!("the command failed ({status})"))),
        }
    }
}
