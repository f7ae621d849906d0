//! Sets `MOONCAKE_VERSION` to the package's version and commit. `MOONCAKE_COMMIT` names the commit where git cannot.

use std::{env, path::Path, process::Command};

fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}

fn commit() -> Option<String> {
    // The sources may have been unpacked inside another repository.
    git(&["ls-files", "--error-unmatch", "build.rs"])?;
    for file in ["HEAD", "logs/HEAD"] {
        let path = git(&["rev-parse", "--git-path", file])?;
        if Path::new(&path).exists() {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    git(&["rev-parse", "--short=7", "HEAD"])
}

fn main() {
    println!("cargo::rerun-if-env-changed=MOONCAKE_COMMIT");
    let commit = env::var("MOONCAKE_COMMIT").ok().filter(|text| !text.is_empty());
    let commit = commit.or_else(self::commit).unwrap_or_else(|| "unknown".into());
    println!(
        "cargo::rustc-env=MOONCAKE_VERSION={}+{commit}",
        env!("CARGO_PKG_VERSION")
    );
}
