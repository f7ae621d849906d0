//! Runs the system's tools.

use anyhow::{Context, Result, ensure};
use std::{
    io::Write,
    process::{Command, Stdio},
};

/// Runs a system tool with this input, and waits for it. Returns its output, or an error that contains it.
pub fn command(program: &str, args: &[&str], input: &str) -> Result<String> {
    let mut command = Command::new(program);
    command.args(args);
    finish(command, input)
}

/// Runs a prepared command with this input. Returns its output, or an error that contains it.
pub fn finish(mut command: Command, input: &str) -> Result<String> {
    let program = command.get_program().to_string_lossy().into_owned();
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| {
            format!(
                "cannot run '{program}': the testbed needs root and iproute2, nftables, mount and e2fsprogs"
            )
        })?;
    // Ignore a write error: if the tool exits before reading all input, its own output says why.
    let _ = child.stdin.take().map(|mut s| s.write_all(input.as_bytes()));
    let output = child.wait_with_output()?;
    ensure!(
        output.status.success(),
        "{command:?} failed ({}): {}{}\n{input}",
        output.status,
        String::from_utf8_lossy(&output.stderr).trim(),
        String::from_utf8_lossy(&output.stdout).trim(),
    );
    Ok(String::from_utf8_lossy_owned(output.stdout))
}
