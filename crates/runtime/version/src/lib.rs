//! Finds the commit at compile time. A build script would rebuild its whole package, and everything that depends on it,
//! after each commit. This macro rebuilds only the program that expands it.

use proc_macro::TokenStream;
use std::{env, path::Path, process::Command};

fn git(args: &[&str]) -> Option<String> {
    let package = env::var_os("CARGO_MANIFEST_DIR")?;
    let output = Command::new("git")
        .current_dir(package)
        .args(args)
        .output()
        .ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}

/// Returns the short id of the current commit. It also appends to `inputs` an `include_bytes!` of each git file that
/// changes with the commit, so that Cargo rebuilds after a change.
fn commit(inputs: &mut String) -> Option<String> {
    // Check that git tracks this package, because the sources may have been unpacked inside an unrelated repository.
    git(&["ls-files", "--error-unmatch", "Cargo.toml"])?;
    let branch = git(&["symbolic-ref", "HEAD"]).unwrap_or("HEAD".into());
    for file in ["HEAD", "logs/HEAD", &branch, "reftable/tables.list"] {
        let path =
            Path::new(&env::var_os("CARGO_MANIFEST_DIR")?).join(git(&["rev-parse", "--git-path", file])?);
        if path.is_file() {
            *inputs += &format!("const _: &[u8] = include_bytes!({path:?});");
        }
    }
    git(&["rev-parse", "--short=7", "HEAD"])
}

/// The release and its commit, such as `0.4.0+1a2b3c4`. `MOONCAKE_COMMIT` names the commit where git cannot.
#[proc_macro]
pub fn build_version(_: TokenStream) -> TokenStream {
    // Cargo watches the variables and files that the expansion reads.
    let mut inputs = String::from(r#"const _: Option<&str> = option_env!("MOONCAKE_COMMIT");"#);
    let named = env::var("MOONCAKE_COMMIT").ok().filter(|text| !text.is_empty());
    let commit = named.or_else(|| commit(&mut inputs));
    let version = format!(
        "{}+{}",
        env!("CARGO_PKG_VERSION"),
        commit.as_deref().unwrap_or("unknown")
    );
    format!("{{ {inputs} {version:?} }}").parse().expect("a block")
}
