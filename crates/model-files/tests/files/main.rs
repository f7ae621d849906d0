//! Selection and warnings on real directories.

mod completeness;
mod repositories;
mod selection;

use mooncake_model_files::{
    Entry, Error, Filter, Tree, check_model, is_incomplete, lease::Leases, manifest, walk,
};
use mooncake_proto::api::ModelSpec;
use std::{
    fs,
    os::unix::{
        fs::{PermissionsExt, symlink},
        net::UnixListener,
    },
    path::Path,
};

fn directory(paths: &[&str]) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    for path in paths {
        let path = dir.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "x").unwrap();
    }
    dir
}

fn list(root: impl AsRef<Path>, include: &str, exclude: &str) -> Result<Tree, Error> {
    let split = |text: &str| text.split_whitespace().map(String::from).collect::<Vec<_>>();
    walk(
        root.as_ref(),
        Filter::new(&split(include), &split(exclude), false)?,
        |_| true,
    )
}

fn paths(tree: &Tree) -> String {
    tree.files.iter().map(|f| &*f.path).collect::<Vec<_>>().join(" ")
}

#[track_caller]
fn assert_warns(tree: &Tree, code: &str, names: &str) {
    let found = tree
        .warnings
        .iter()
        .any(|w| w.code == code && w.detail.contains(&format!(": {names}. ")));
    assert!(found, "{:?}", tree.warnings);
}

#[test]
fn patterns_match_like_fnmatch() {
    let dir = directory(&[".x.json", "a.json", "onnx/b.json", "onnx/m.onnx", "w1.bin"]);
    for (include, exclude, expected) in [
        ("*.json", "", ".x.json a.json onnx/b.json"),
        ("**.json", "onnx/", ".x.json a.json"),
        ("**/*.json", "", "onnx/b.json"),
        ("./onnx/ w[0-9].???", "*.json", "onnx/m.onnx w1.bin"),
        ("", "[!w]*", "w1.bin"),
    ] {
        let tree = list(&dir, include, exclude).unwrap();
        assert_eq!(paths(&tree), expected);
        assert!(
            tree.warnings
                .iter()
                .all(|warning| warning.code == "duplicate_weights")
        );
    }
    assert_warns(
        &list(&dir, "*.bin *.jsno", "").unwrap(),
        "pattern_unused",
        r#""*.jsno""#,
    );
    std::assert_matches!(list(&dir, "*.JSON", ""), Err(Error::NothingSelected(_)));
    std::assert_matches!(list(&dir, "", "*"), Err(Error::NothingSelected(_)));
    std::assert_matches!(list(&dir, "[a", ""), Err(Error::Pattern { .. }));
}

#[test]
fn skipped_files_and_dropped_permissions_are_named_in_warnings() {
    let dir = directory(&[
        ".git/config",
        "sub/.git",
        ".gitattributes",
        ".cache/huggingface/x",
        ".cache/y",
        "run",
    ]);
    fs::set_permissions(dir.path().join("run"), fs::Permissions::from_mode(0o755)).unwrap();
    fs::create_dir(dir.path().join("1")).unwrap();
    UnixListener::bind(dir.path().join("socket")).unwrap();
    let tree = list(&dir, "", "").unwrap();
    assert_eq!(paths(&tree), ".cache/y .gitattributes run");
    assert_warns(&tree, "metadata_skipped", r#"".cache/huggingface", ".git""#);
    assert_warns(&tree, "executable_dropped", r#""run""#);
    assert_warns(&tree, "empty_directory_skipped", r#""1""#);
    assert_warns(&tree, "special_file_skipped", r#""socket""#);
    let kept = walk(dir.path(), Filter::new(&[], &[], true).unwrap(), |_| true).unwrap();
    assert_eq!(kept.files.len(), 6);
}

#[test]
fn hugging_face_cache_is_listed_through_symlinks_unless_they_are_broken_or_forbidden() {
    let dir = directory(&[
        "models--org--name/blobs/0f",
        "models--org--name/snapshots/abc/config.json",
    ]);
    let snapshot = dir.path().join("models--org--name/snapshots/abc");
    symlink("../../blobs/0f", snapshot.join("q4.gguf")).unwrap();
    let advice = list(&snapshot, "", "")
        .unwrap()
        .hub_cache_warning(&ModelSpec::default());
    assert!(
        advice
            .unwrap()
            .detail
            .ends_with("--model-id org/name --revision abc")
    );
    let single = list(snapshot.join("q4.gguf"), "", "").unwrap();
    assert_eq!((&*single.name, &*paths(&single)), ("q4", "q4.gguf"));
    let confined = walk(&snapshot, Filter::default(), |path| !path.ends_with("blobs/0f"));
    std::assert_matches!(confined, Err(Error::NotAllowed(path)) if path.ends_with("q4.gguf"));
    symlink("nowhere", snapshot.join("broken")).unwrap();
    std::assert_matches!(list(&snapshot, "", ""), Err(Error::Io { .. }));
    assert_eq!(
        paths(&list(&snapshot, "", "broken").unwrap()),
        "config.json q4.gguf"
    );
}

#[test]
fn default_chunk_size_scales_with_the_model_from_1_mib_to_1_gib() {
    for (size_bytes, chunk) in [
        (0, 1 << 20),
        (256 << 20, 1 << 20),
        (16 << 30, 32 << 20),
        (1 << 45, 1 << 30),
    ] {
        let entry = Entry {
            path: "m".into(),
            size_bytes,
            checksum: None,
            url: "/m".into(),
        };
        let spec = manifest(&ModelSpec::default(), ModelSpec::default(), vec![entry], None);
        let layout = spec.files.unwrap().remove(0).chunk_layout.unwrap();
        assert_eq!(layout.chunk_size_bytes, Some(chunk));
    }
}

#[test]
fn lease_is_refused_during_a_removal_and_for_paths_outside_the_store() {
    let root = directory(&[".mooncake/lock", "m/r1/bin/weights"]);
    let (leases, version) = (Leases::of(root.path()), Path::new("m/r1/bin"));
    let removal = leases.exclude(version).unwrap();
    assert_eq!(
        leases.acquire("a", version).unwrap_err().kind(),
        std::io::ErrorKind::WouldBlock
    );
    assert_eq!(leases.holder(version).unwrap(), None);
    drop(removal);
    leases.acquire("a", version).unwrap();
    assert_eq!(leases.holder(version).unwrap().as_deref(), Some("a"));

    let outside = directory(&["r1/bin/secret"]);
    symlink(outside.path(), root.path().join("link")).unwrap();
    let absolute = outside.path().join("r1/bin");
    for path in [
        Path::new("link/r1/bin"),
        Path::new("m/../link"),
        Path::new("link"),
        &absolute,
    ] {
        assert!(leases.acquire("b", path).is_err(), "{path:?}");
    }
    assert!(leases.list().unwrap().into_keys().eq(["a"]));
}
