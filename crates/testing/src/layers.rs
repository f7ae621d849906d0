//! Checks that the modules of a crate import only from lower layers.

use std::{fs, path::Path};

/// The layers of `master`, lowest first, one per line. A module may import only from earlier lines.
const MASTER: &[&str] = &[
    "address clock manifests resources stalls waiters",
    "threads",
    "consensus",
    "config",
    "backup offline problem",
    "work",
    "request",
    "stored_errors",
    "scheduler",
    "metrics",
    "leader",
    "context",
    "cluster_report",
    "scrape",
    "audit caller",
    "proposals retention",
    "keys",
    "placement",
    "intake pin_watch reloads",
    "pin_metrics",
    "session",
    "reconciler",
    "http",
    "serving",
    "server",
    "lib main program",
];

/// The modules of `master/src/http`: shared types, middleware, the route table, and handlers.
const HTTP: &[&str] = &[
    "admin_file error forwarded_for listener location page source",
    "body commit lookup params",
    "live prepared",
    "json",
    "audit cors",
    "forward",
    "auth",
    "openapi",
    "routes",
    "cluster copies jobs labels manifest nodes probes prune read refs tokens ui",
    "create keys overview pins",
    "lifecycle teams",
];

const CLIENT: &[&str] = &[
    "activity bits budget checksum downlink pieces progress rate traffic",
    "memory",
    "resources",
    "store",
    "engines policy scrub task transport",
    "awaited",
    "revocations source",
    "swarm",
    "access_log config signatures",
    "catalog",
    "executor",
    "session transfers",
    "hub metrics",
    "http",
    "node",
    "fuzzing lib main program",
];

/// The modules of `client/src/store`. `LocalCopy`, `StoreContext` and `Checker` refer to each other, and
/// modules that are joined with `+` form such a cycle.
const STORE: &[&str] = &[
    "bulk crash crash_points descriptors direct held min_free model_locks naming recent sample",
    "types",
    "error",
    "durable fault tree",
    "fences journal records writers",
    "held_blocks layout+manifests version",
    "trash usage",
    "adopt+begin+check+checker+context+damage+data_dir+finished+local_copy+locks+phase+recover+reuse+space+state",
    "commit flush identity publish published_file read remove resume sync testing write",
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
    "lib main program",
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

/// Lists the imports below the directory `sources` that reach no lower layer. `prefix` is the Rust path of that
/// directory, such as `crate::`.
fn upward_imports(sources: &str, prefix: &str, layers: &[&str]) -> Vec<String> {
    let layer = |module: &str| {
        layers.iter().enumerate().find_map(|(number, line)| {
            let cycle = line
                .split(' ')
                .find(|cycle| cycle.split('+').any(|name| name == module))?;
            Some((number, cycle))
        })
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
                .filter(|name| layer(name).is_some_and(|other| other != own && other.0 >= own.0));
            found.extend(upward.map(|name| format!("{path} imports {name}")));
        }
    }
    found
}

#[test]
fn modules_import_only_from_lower_layers() {
    for (sources, prefix, layers) in [
        ("master/src", "crate::", MASTER),
        ("master/src/http", "http::", HTTP),
        ("client/src", "crate::", CLIENT),
        ("client/src/source", "source::", SOURCE),
        ("client/src/store", "store::", STORE),
        ("ctl/src", "crate::", CTL),
    ] {
        assert_eq!(
            upward_imports(&format!("../../{sources}"), prefix, layers),
            [""; 0],
            "in {sources}"
        );
    }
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
            &["low a", "b c d high"]
        ),
        ["a", "b", "d", "c"].map(|name| format!("low imports {name}"))
    );
}
