//! Checks that the optional compiler wrapper lets several checkouts share one Cargo target directory.

use std::{fs, process::Command};

#[test]
fn checkouts_that_share_a_target_directory_each_run_their_own_build() {
    let root = tempfile::tempdir().unwrap();
    for name in ["first", "second"] {
        let checkout = root.path().join(name);
        fs::create_dir_all(checkout.join("src")).unwrap();
        // Use `cp`, not `fs::copy`: a process that another test forks meanwhile would keep the script open for writing.
        let mut copy = Command::new("cp");
        copy.arg("../../scripts/rustc.sh").arg(&checkout);
        assert!(copy.status().unwrap().success());
        let manifest = "[package]\nname = 'demo'\nedition = '2021'\n[workspace]";
        fs::write(checkout.join("Cargo.toml"), manifest).unwrap();
        fs::write(
            checkout.join("src/main.rs"),
            format!("fn main() {{ print!({name:?}) }}"),
        )
        .unwrap();
    }
    for (name, is_rebuilt) in [
        ("first", true),
        ("second", true),
        ("first", false),
        ("second", false),
    ] {
        let output = Command::new("cargo")
            .args(["run", "--offline", "--color=never"])
            .current_dir(root.path().join(name))
            .env("RUSTC_WORKSPACE_WRAPPER", root.path().join(name).join("rustc.sh"))
            .env("CARGO_TARGET_DIR", root.path().join("target"))
            .output()
            .unwrap();
        let log = String::from_utf8_lossy(&output.stderr);
        assert_eq!(String::from_utf8_lossy(&output.stdout), name, "{log}");
        assert_eq!(log.contains("Compiling"), is_rebuilt, "{name}: {log}");
    }
}
