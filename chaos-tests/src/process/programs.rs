//! Finds the product's programs, and rebuilds them when their sources have changed.

use anyhow::{Context, Result, anyhow, ensure};
use std::{
    env,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::OnceLock,
};

const PRODUCT: [&str; 3] = ["mooncake_master", "mooncake_client", "mooncakectl"];
/// Set by `test.sh`, which has just built the programs with the options of its step.
const ALREADY_BUILT: &str = "MOONCAKE_PROGRAMS_ARE_BUILT";

/// Makes sure that the product's programs are in this program's target directory.
///
/// `cargo run` and `cargo test` build only the selected packages. So under Cargo, the first call builds the programs in
/// this program's profile.
pub fn build_product() -> Result<()> {
    static BUILT: OnceLock<Result<()>> = OnceLock::new();
    let directory = profile_directory()?;
    let built = BUILT.get_or_init(|| build(&directory));
    built.as_ref().map_err(|error| anyhow!("{error:#}"))?;
    for path in PRODUCT.map(|program| directory.join(program)) {
        ensure!(
            path.exists(),
            "{} is missing. Run `cargo build` in the same profile, or start this program with `cargo run`",
            path.display()
        );
    }
    Ok(())
}

/// A program in the directory that this test was built into, after [`build_product`].
pub fn binary_path(name: &str) -> Result<PathBuf> {
    build_product()?;
    Ok(profile_directory()?.join(name))
}

fn profile_directory() -> Result<PathBuf> {
    let program = env::current_exe()?;
    let mut parents = program.ancestors();
    let directory = parents.find(|parent| parent.ends_with("debug") || parent.ends_with("release"));
    Ok(directory
        .context("this program does not run from a target directory")?
        .into())
}

fn build(directory: &Path) -> Result<()> {
    let [Some(cargo), Some(package), None] = ["CARGO", "CARGO_MANIFEST_DIR", ALREADY_BUILT].map(env::var_os)
    else {
        return Ok(());
    };
    let mut parents = Path::new(&package).ancestors();
    let workspace = parents.find(|parent| parent.join("Cargo.lock").exists());
    let mut command = Command::new(cargo);
    command.arg("build");
    command.args(PRODUCT.map(|program| format!("--bin={program}")));
    match directory.ends_with("release") {
        // Build with the same options as the release packages.
        true => command.arg("--release"),
        // As in scripts/build.sh, so that the dependencies have the features that they have in tests.
        false => command.args(["--workspace", "--example=next_cluster_version"]),
    };
    if cfg!(feature = "sabotage") {
        command.arg("--features=mooncake-client/failpoints,mooncake-master/sabotage");
    }
    // Remove these variables, because build scripts watch them and would run again.
    for (name, _) in env::vars_os() {
        let name = name.to_string_lossy();
        if name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_") {
            command.env_remove(&*name);
        }
    }
    let status = command
        .arg("--target-dir")
        .arg(directory.parent().context("no target directory")?)
        .current_dir(workspace.context("no Cargo.lock above this package")?)
        .stdin(Stdio::null())
        .stdout(std::io::stderr())
        .status()
        .with_context(|| format!("cannot run {command:?}"))?;
    ensure!(status.success(), "{command:?} failed, {status}: see above");
    Ok(())
}
