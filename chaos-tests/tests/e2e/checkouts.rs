//! Checkouts share a target directory through `scripts/env.sh`.

use std::{fs, process::Command};

#[test]
fn a_checkout_runs_its_own_build() {
    let root = tempfile::tempdir().unwrap();
    for name in ["first", "second"] {
        let checkout = root.path().join(name);
        fs::create_dir_all(checkout.join("src")).unwrap();
        fs::create_dir(checkout.join("scripts")).unwrap();
        let main = format!("fn main() {{ print!({name:?}) }}");
        for (path, text) in [
            ("scripts/env.sh", include_str!("../../../scripts/env.sh")),
            (
                "Cargo.toml",
                "[package]\nname = 'demo'\nedition = '2021'\n[workspace]",
            ),
            ("src/main.rs", &main),
        ] {
            fs::write(checkout.join(path), text).unwrap();
        }
    }
    for (name, is_rebuilt) in [
        ("first", true),
        ("second", true),
        ("second", false),
        ("first", true),
    ] {
        let output = Command::new("bash")
            .args(["-ec", ". scripts/env.sh; cargo run --offline --color never"])
            .current_dir(root.path().join(name))
            .env("CARGO_TARGET_DIR", root.path().join("target"))
            .output()
            .unwrap();
        let log = String::from_utf8_lossy(&output.stderr);
        assert_eq!(String::from_utf8_lossy(&output.stdout), name, "{log}");
        assert_eq!(log.contains("Compiling"), is_rebuilt, "{name}: {log}");
    }
}
