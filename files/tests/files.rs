//! Selection and warnings on real directories.

use mooncake_files::{Entry, Error, Filter, Tree, check_model, is_incomplete, lease::Leases, manifest, walk};
use mooncake_proto::api::ModelSpec;
use std::{
    fs,
    os::unix::{
        fs::{PermissionsExt, symlink},
        net::UnixListener,
    },
    path::Path,
};

fn folder(paths: &[&str]) -> tempfile::TempDir {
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
    let dir = folder(&[".x.json", "a.json", "onnx/b.json", "onnx/m.onnx", "w1.bin"]);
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
    assert!(matches!(list(&dir, "*.JSON", ""), Err(Error::NothingSelected(_))));
    assert!(matches!(list(&dir, "", "*"), Err(Error::NothingSelected(_))));
    assert!(matches!(list(&dir, "[a", ""), Err(Error::Pattern { .. })));
}

#[test]
fn everything_dropped_is_named() {
    let dir = folder(&[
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
fn an_incomplete_model_is_reported() {
    let dir = folder(&[
        "t/m-00001-of-00002.bin",
        "v.data-00000-of-00001",
        "best-1-of-3.txt",
        "x.gguf.part",
    ]);
    let index =
        r#"{"weight_map": {"a": "m-00001-of-00002.bin", "b": "m-00002-of-00002.bin", "c": "head.bin"}}"#;
    fs::write(dir.path().join("t/m.bin.index.json"), index).unwrap();
    let pointer = format!(
        "version https://git-lfs.github.com/spec/v1\noid sha256:{:064}\nsize 5\n",
        0
    );
    fs::write(dir.path().join("p.onnx"), pointer).unwrap();
    let tree = list(&dir, "", "").unwrap();
    assert_warns(
        &tree,
        "missing_shard",
        r#""t/m-00002-of-00002.bin", "t/head.bin""#,
    );
    assert_warns(&tree, "lfs_pointer", r#""p.onnx""#);
    assert_warns(&tree, "partial_download", r#""x.gguf.part""#);
    let huge = list(folder(&["m-001-of-4000000006.gguf"]), "", "").unwrap();
    assert!(huge.warnings[0].detail.contains("and 4000000000 more"));
}

#[test]
fn a_remote_listing_is_judged_by_names_and_sizes() {
    let index = ("model.safetensors.index.json", 900);
    for (files, expected) in [
        (&[("config.json", 134), ("model.safetensors", 9000)][..], None),
        (&[("model.safetensors", 134)], Some("lfs_pointer")),
        (&[index], Some("missing_shard")),
        (&[index, ("training_args.bin", 9000)], Some("missing_shard")),
        (&[index, ("pytorch_model.bin", 9000)], None),
        (&[index, ("mm_projector.bin", 9000)], Some("missing_shard")),
        (&[("model-1-of-61.safetensors", 9000)], Some("missing_shard")),
        (&[("model-1-of-2.gguf", 9000), ("model-2-of-2.gguf", 9000)], None),
        (&[("model-00001-of-00001.safetensors", 0)], Some("missing_shard")),
        (&[index, ("rank0.engine", 9000)], None),
        (&[("notes-1-of-2.txt", 9000)], None),
        (
            &[index, ("model-00001-of-00002.safetensors", 9000)],
            Some("missing_shard"),
        ),
    ] {
        let warnings = check_model(files.iter().copied(), |_| None);
        let found = warnings.iter().find(|warning| is_incomplete(warning));
        assert_eq!(found.map(|warning| &*warning.code), expected, "{files:?}");
    }
}

#[test]
fn a_hub_cache_is_read_through_its_links() {
    let dir = folder(&[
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
    assert!(matches!(confined, Err(Error::NotAllowed(path)) if path.ends_with("q4.gguf")));
    symlink("nowhere", snapshot.join("broken")).unwrap();
    assert!(matches!(list(&snapshot, "", ""), Err(Error::Io { .. })));
    assert_eq!(
        paths(&list(&snapshot, "", "broken").unwrap()),
        "config.json q4.gguf"
    );
}

#[test]
fn default_chunk_sizes() {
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

/// The paths that `--weights` keeps, of files with 1 byte each.
fn with_weights(format: &str, paths: &str) -> Result<String, Error> {
    let mut files = Vec::from_iter(paths.split(' '));
    let mut filter = Filter::default().with_weights(Some(format.parse().unwrap()));
    filter.choose_weights(&mut files, |path| (path, 1))?;
    Ok(files.join(" "))
}

#[test]
fn one_format_of_weights_stays_with_every_other_file() {
    let exports = "config.json model.safetensors pytorch_model.bin pytorch_model.bin.index.json tf_model.h5 rust_model.ot \
        onnx/model.onnx onnx/model.onnx_data openvino/openvino_model.bin coreml/m.mlpackage/weight.bin";
    let quants =
        "README.md m-Q4_K_M.gguf m-Q4_K.gguf m-BF16.gguf F16/m-00001-of-00002.gguf F16/m-00002-of-00002.gguf";
    for (format, paths, expected) in [
        ("auto", exports, "config.json model.safetensors"),
        (
            "PyTorch",
            exports,
            "config.json pytorch_model.bin pytorch_model.bin.index.json",
        ),
        (
            "onnx",
            exports,
            "config.json onnx/model.onnx onnx/model.onnx_data",
        ),
        ("auto", "config.json", "config.json"),
        (
            "auto",
            "model.safetensors original/consolidated.00.pth consolidated.safetensors",
            "model.safetensors",
        ),
        (
            "auto",
            "model.safetensors sparse_linear.pt 2_Dense/pytorch_model.bin",
            "model.safetensors sparse_linear.pt 2_Dense/pytorch_model.bin",
        ),
        (
            "auto",
            "pytorch_model.bin adapter_model.safetensors adapter_model.bin",
            "pytorch_model.bin adapter_model.safetensors",
        ),
        ("auto", quants, "README.md m-Q4_K_M.gguf"),
        ("gguf:q4_k", quants, "README.md m-Q4_K.gguf"),
        (
            "gguf:F16",
            quants,
            "README.md F16/m-00001-of-00002.gguf F16/m-00002-of-00002.gguf",
        ),
        (
            "gguf",
            "m-Q8_0.gguf mmproj-F32.gguf mmproj-F16.gguf",
            "m-Q8_0.gguf mmproj-F16.gguf",
        ),
    ] {
        assert_eq!(with_weights(format, paths).unwrap(), expected, "{format}");
    }
    for (format, paths, says) in [
        ("safetensors", quants, "has only gguf"),
        ("gguf:Q5_K_M", quants, "m-Q4_K.gguf"),
        ("auto", "m-Q2_K.gguf m-Q8_0.gguf", "gguf:QUANTIZATION"),
    ] {
        let error = with_weights(format, paths).unwrap_err().to_string();
        assert!(error.contains(says), "{error}");
    }
    for text in ["", "safetensor", "gguf:", "onnx:Q4", "gguf:a/b"] {
        assert!(text.parse::<mooncake_files::Weights>().is_err(), "{text}");
    }
}

#[test]
fn duplicate_formats_and_unused_exclusions_are_reported() {
    let dir = folder(&[
        "config.json",
        "model.safetensors",
        "pytorch_model.bin",
        "tf_model.h5",
    ]);
    let details = |exclude| {
        Vec::from_iter(
            list(&dir, "", exclude)
                .unwrap()
                .warnings
                .into_iter()
                .map(|w| w.detail),
        )
        .join(" ")
    };
    assert!(details("").starts_with("2 bytes of 4 bytes are duplicate formats"));
    assert_eq!(details("*.bin *.h5"), "");
    assert!(details("*.bin *.h5 *.onnx").contains("match no file: \"*.onnx\""));
}

#[test]
fn a_pull_takes_the_small_files_and_one_set() {
    let large = [
        "a-00001-of-00002.gguf",
        "a-00002-of-00002.gguf",
        "b.gguf",
        "m.onnx",
        "m.onnx_data",
        "video.mp4",
    ];
    let files = Vec::from_iter(
        [("config.json", 2)]
            .into_iter()
            .chain(large.map(|path| (path, 1 << 30))),
    );
    let pulled = |files: &[(&str, u64)], wanted| {
        let kept = mooncake_files::pull_set(files, wanted).into_iter().enumerate();
        Vec::from_iter(kept.filter(|(_, keep)| *keep).map(|(at, _)| at))
    };
    assert_eq!(pulled(&files, "config.json"), [0]);
    assert_eq!(pulled(&files, large[1]), [0, 1, 2]);
    assert_eq!(pulled(&files, "m.onnx"), [0, 4, 5]);
    assert_eq!(pulled(&files, "video.mp4"), [6]);
    let images = Vec::from_iter((0..20).map(|n| format!("{n}.png")));
    let mut many = vec![("tokenizer.json", 100 << 20), ("m.gguf", 1 << 30)];
    many.extend(images.iter().map(|path| (path.as_str(), 10 << 20)));
    assert_eq!(pulled(&many, "m.gguf"), [0, 1, 2, 3]);
    assert_eq!(pulled(&many, "19.png"), Vec::from_iter(4..22));
    assert_eq!(pulled(&[files[0], ("model.bin", 1 << 20)], "config.json"), [0, 1]);
}

#[test]
fn a_lease_excludes_a_removal_and_stays_inside_the_store() {
    let root = folder(&[".mooncake/lock", "m/r1/bin/weights"]);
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

    let outside = folder(&["r1/bin/secret"]);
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
