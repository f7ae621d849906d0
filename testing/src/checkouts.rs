//! Checkouts share a target directory through `scripts/env.sh`.

use std::{fs, process::Command};

#[test]
fn a_checkout_runs_its_own_build_and_reuses_an_identical_one() {
    let root = tempfile::tempdir().unwrap();
    let output_of = |name: &'static str| name.trim_end_matches("-clone");
    for name in ["first", "second", "first-clone"] {
        let checkout = root.path().join(name);
        fs::create_dir_all(checkout.join("src")).unwrap();
        fs::create_dir(checkout.join("scripts")).unwrap();
        let main = format!("fn main() {{ print!({:?}) }}", output_of(name));
        for (path, text) in [
            ("scripts/env.sh", include_str!("../../scripts/env.sh")),
            (
                "Cargo.toml",
                "[package]\nname = 'demo'\nedition = '2021'\n[workspace]",
            ),
            ("src/main.rs", &main),
        ] {
            fs::write(checkout.join(path), text).unwrap();
        }
    }
    let run = |name: &str, script: &str| {
        Command::new("bash")
            .args(["-ec", script])
            .current_dir(root.path().join(name))
            .env("CARGO_TARGET_DIR", root.path().join("target"))
            .output()
            .unwrap()
    };
    for (name, is_rebuilt) in [
        ("first", true),
        ("second", true),
        ("second", false),
        ("first", true),
        ("first-clone", false),
        ("second", true),
        ("first-clone", true),
    ] {
        let output = run(name, ". scripts/env.sh; cargo run --offline --color never");
        let log = String::from_utf8_lossy(&output.stderr);
        assert_eq!(String::from_utf8_lossy(&output.stdout), output_of(name), "{log}");
        assert_eq!(log.contains("Compiling"), is_rebuilt, "{name}: {log}");
    }

    // A shell that outlives another checkout's build, and then an older tree that replaces this one.
    let script = ". scripts/env.sh; (cd ../second; . scripts/env.sh; cargo build); cargo run
        cd ..; touch -d @1 second/src/main.rs; rm -r first; mv second first; cd first; . scripts/env.sh; cargo run";
    assert_eq!(
        String::from_utf8_lossy(&run("first", script).stdout),
        "firstsecond"
    );
}
