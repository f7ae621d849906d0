//! Checks that the modules of a crate import only from their own layer and from lower ones.

use std::{fs, path::Path};

/// The layers of `master`, lowest first, one per line. A module may import only from its own line and earlier ones.
const MASTER: &[&str] = &[
    "clock resources stalls threads manifests waiters",
    "config consensus",
    "backup offline problem work",
    "request",
    "stored_errors",
    "scheduler",
    "cluster_report context leader metrics",
    "audit caller",
    "proposals retention",
    "keys",
    "placement",
    "intake pin_metrics pin_watch reloads",
    "session",
    "reconciler",
    "http",
    "serving",
    "server",
    "program lib main",
];

const CLIENT: &[&str] = &[
    "activity bits progress budget checksum downlink etag memory pieces rate traffic",
    "resources",
    "store",
    "awaited engines policy scrub task transport",
    "revocations source",
    "swarm",
    "access_log config signatures",
    "catalog",
    "executor",
    "session transfers",
    "hub metrics",
    "http",
    "node",
    "fuzzing program lib main",
];

/// The modules of `client/src/source`.
const SOURCE: &[&str] = &[
    "authorization limits prefixes sink",
    "failure",
    "connections location",
    "credentials file shared",
    "hub_url version",
    "trust",
    "allow",
    "http",
    "context",
    "hash",
    "provenance",
    "downloader",
    "backend",
    "inline requests selection signed",
    "bucket",
    "finished",
    "hub local oci push web",
    "access backends",
    "compare listing",
    "share",
];

const CTL: &[&str] = &[
    "output safetensors",
    "error",
    "api atomic_file credentials prompt",
    "checkpoint digest_cache options",
    "manifest watch",
    "certs",
    "models nodes signature",
    "distribute jobs wait",
    "follow pins",
    "doctor push",
    "drill",
    "cluster dev man teams tokens",
    "cli",
    "commands",
    "program lib main",
];

/// The top-level modules that the code names after `root`, such as `crate::`.
fn imports<'a>(code: &'a str, root: &str) -> Vec<&'a str> {
    let name = |path: &'a str| {
        path.trim_start()
            .split(|c: char| !c.is_alphanumeric() && c != '_')
            .next()
    };
    let mut names = Vec::new();
    for path in code.split(root).skip(1) {
        names.extend(name(path));
        let mut depth = 0;
        for (at, c) in path.char_indices() {
            depth += i32::from(c == '{') - i32::from(c == '}');
            match (depth, c) {
                (..=0, _) => break,
                (1, '{' | ',') => names.extend(name(&path[at + 1..])),
                _ => {}
            }
        }
    }
    names.retain(|name| !name.is_empty());
    names
}

/// Lists the imports below the directory `sources` that reach a higher layer. `prefix` is the Rust path of that
/// directory, such as `crate::`.
fn upward_imports(sources: &str, prefix: &str, layers: &[&str]) -> Vec<String> {
    let layer = |module: &str| {
        layers
            .iter()
            .position(|line| line.split(' ').any(|name| name == module))
    };
    let mut found = Vec::new();
    for entry in walkdir::WalkDir::new(sources) {
        let file = entry.unwrap().into_path();
        let path = file.strip_prefix(Path::new(sources)).unwrap().to_str().unwrap();
        let Some(path) = path.strip_suffix(".rs").filter(|path| !path.contains("tests")) else {
            continue;
        };
        let modules = Vec::from_iter(path.split('/'));
        let own = layer(modules[0]).unwrap_or_else(|| panic!("add {} to a layer in {}", modules[0], file!()));
        let text = fs::read_to_string(&file).unwrap();
        // Ignore test modules and comments, which do not count as dependencies.
        let lines = text.lines().take_while(|line| *line != "mod tests {");
        let code = String::from_iter(lines.filter(|line| !line.trim_start().starts_with("//")));
        for root in [prefix, &"super::".repeat(modules.len())] {
            let upward = imports(&code, root)
                .into_iter()
                .filter(|name| layer(name) > Some(own));
            found.extend(upward.map(|name| format!("{path} imports {name}")));
        }
    }
    found
}

#[test]
fn no_module_imports_from_a_higher_layer() {
    assert_eq!(upward_imports("../../master/src", "crate::", MASTER), [""; 0]);
    assert_eq!(upward_imports("../../client/src", "crate::", CLIENT), [""; 0]);
    assert_eq!(
        upward_imports("../../client/src/source", "source::", SOURCE),
        [""; 0]
    );
    assert_eq!(upward_imports("../../ctl/src", "crate::", CTL), [""; 0]);
}

#[test]
fn every_form_of_an_upward_import_is_found() {
    let sources = tempfile::tempdir().unwrap();
    let code =
        "use crate::{low::{x, high}, a::{y, z}, b};\nuse super::c;\n// crate::high\nfn f() { crate::d::g() }";
    fs::write(sources.path().join("low.rs"), code).unwrap();
    assert_eq!(
        upward_imports(
            sources.path().to_str().unwrap(),
            "crate::",
            &["low", "a b c d high"]
        ),
        ["a", "b", "d", "c"].map(|name| format!("low imports {name}"))
    );
}
