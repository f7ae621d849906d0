use super::*;

const ID: &str = "Org/name";

/// A single letter stands for a hub commit, and `a-1` for a subset of it.
fn model(revision: &str) -> ModelRef {
    let (first, rest) = revision.split_at(1);
    ModelRef {
        model_id: ID.into(),
        revision: match first == "r" {
            true => revision.into(),
            false if rest.is_empty() => first.repeat(40),
            false => format!("{}{rest:0<13}", first.repeat(40)),
        },
        format: "bin".into(),
        provider: HUB_PROVIDER.into(),
    }
}

fn entry(revision: &str) -> Entry {
    let model = model(revision);
    let version = Version {
        commit: version_id(&model, &Digest::sha256(revision.as_bytes())),
        model,
        path: revision.into(),
        intact: true,
        pins: Vec::new(),
        pulled_as: Vec::new(),
    };
    Entry::new(version, false)
}

fn pinned(revision: &str) -> Entry {
    let mut entry = entry(revision);
    entry.version.pins.push("chat".into());
    entry
}

fn pulled(revision: &str, name: &str) -> Entry {
    let mut entry = entry(revision);
    entry.version.pulled_as.push(name.into());
    entry
}

fn record(revision: &str, order: u64, names: &[&str]) -> Revision {
    Revision {
        target: target(&model(revision)),
        order,
        names: names.iter().map(|name| (name.to_string(), order)).collect(),
        available: true,
        ..Revision::default()
    }
}

fn catalog(versions: &[Entry], revisions: &[Revision]) -> NodeCatalog {
    NodeCatalog {
        root: String::new(),
        versions: versions.to_vec(),
        repositories: vec![Repository {
            id: ID.into(),
            former_ids: vec!["old".into()],
            revisions: revisions.to_vec(),
        }],
        ..NodeCatalog::default()
    }
}

/// The versions that the name resolves to, followed by `?` if that is a fallback.
fn resolve(catalog: &NodeCatalog, revision: &str) -> String {
    catalog.names(ID).resolve(revision).map_or_default(|commit| {
        let paths = Vec::from_iter(commit.versions.iter().map(|entry| entry.path.to_str().unwrap()));
        paths.join(" ") + if commit.is_fallback { "?" } else { "" }
    })
}

#[test]
fn branch_or_tag_resolves_to_its_latest_requested_commit_regardless_of_arrival_order() {
    let records = [
        record("a", 2, &["main", "v1"]),
        record("b", 3, &["main"]),
        record("c", 4, &["v2"]),
    ];
    for versions in [["a", "b", "c"], ["c", "b", "a"]] {
        let catalog = catalog(&versions.map(entry), &records);
        let resolved = ["main", "refs/heads/main", "v1", "v2", "v3"].map(|name| resolve(&catalog, name));
        assert_eq!(resolved, ["b", "b", "a", "c", ""]);
    }
}

#[test]
fn branch_resolves_to_its_new_commit_only_once_that_commit_is_available() {
    let mut records = [record("a", 2, &["main"]), record("b", 3, &["main"])];
    records[1].available = false;
    assert_eq!(resolve(&catalog(&[entry("a")], &records), "main"), "a");
    assert_eq!(resolve(&catalog(&["a", "b"].map(entry), &records), "main"), "b");
}

#[test]
fn job_without_an_explicit_branch_does_not_repoint_main_away_from_a_pinned_version() {
    let mut records = [record("r1", 2, &["main"]), record("r2", 3, &["main"])];
    let main = |records: &[Revision]| resolve(&catalog(&["r2", "r1"].map(entry), records), "main");
    records[0].pinned = true;
    assert_eq!(main(&records), "r2");
    records[1].main_by_default = true;
    assert_eq!(main(&records), "r1");
    records[0].pinned = false;
    assert_eq!(main(&records), "r2");
}

#[test]
fn node_keeps_names_that_the_cluster_lost_until_the_leader_reassigns_them() {
    let records = [
        record("a", 7, &["main"]),
        record("b", 8, &["main"]),
        record("c", 9, &["v0"]),
    ];
    let mut node = catalog(&["c", "a", "b"].map(entry), &records);
    for (sent, expected) in [
        (vec![], ["b", "c"]),
        (vec![record("c", MOVED_ORDER, &[])], ["b", "c"]),
        (vec![record("a", 2, &["main"])], ["a", "c"]),
        (vec![], ["a", "c"]),
    ] {
        let mut current = catalog(&[], &sent).repositories;
        current.retain(|repository| !repository.revisions.is_empty());
        let models = node.versions.iter().map(|entry| &entry.model);
        keep_forgotten(&mut current, &node.repositories, models);
        node.repositories = current;
        assert_eq!(["main", "v0"].map(|name| resolve(&node, name)), expected);
    }
}

#[test]
fn file_subset_without_weights_falls_back_only_to_an_earlier_commit_of_the_same_branch() {
    let mut versions = [entry("b-1"), entry("a")];
    versions[0].lacks_weights = true;
    for (name, expected) in [("main", 1), ("v1", 0)] {
        let catalog = catalog(&versions, &[record("a", 2, &[name]), record("b", 3, &["main"])]);
        assert_eq!(catalog.locate(ID), Some(&versions[expected]));
        assert_eq!(catalog.locate(&format!("{ID}@bbbbbbb")), Some(&versions[0]));
    }
}

#[test]
fn model_id_resolves_to_the_safetensors_subset_when_an_onnx_subset_is_also_present() {
    let mut versions = [pulled("a-1", "main"), pulled("a-2", "main")];
    versions[0].version.model.format = "onnx".into();
    versions[1].version.model.format = "safetensors".into();
    assert_eq!(catalog(&versions, &[]).locate(ID), Some(&versions[1]));
}

#[test]
fn missing_main_falls_back_to_a_pin_then_an_earlier_main_then_the_newest_version() {
    let records = [
        record("a", 2, &["main"]),
        record("b", 3, &["main"]),
        record("c", 4, &["v1"]),
        record("d", 5, &["v2"]),
        record("e", 0, &["v3"]),
        record("f", 6, &["main"]),
    ];
    for (versions, expected) in [
        (vec![entry("b"), pinned("c")], "c?"),
        (vec![entry("d"), entry("a"), entry("b")], "b?"),
        (vec![entry("c"), entry("d")], "d?"),
        (vec![pulled("e", &"e".repeat(40))], ""),
    ] {
        assert_eq!(resolve(&catalog(&versions, &records), "main"), expected);
    }
}

#[test]
fn a_tag_never_resolves_to_a_commit_that_it_did_not_name() {
    let records = [record("a", 2, &["dev"]), record("b", 3, &["dev", "v1"])];
    let catalog = catalog(&[pinned("a")], &records);
    assert_eq!(["dev", "v1"].map(|name| resolve(&catalog, name)), ["a?", ""]);
}

#[test]
fn versions_of_an_earlier_release_keep_their_names() {
    let versions = [entry("c"), pulled("b", "v1"), entry("r2"), entry("r1")];
    // Version `c` has the order `MOVED_ORDER`, as if a drain had moved it to this node.
    let catalog = catalog(&versions, &[record("c", 1, &[])]);
    assert_eq!(["main", "v1"].map(|name| resolve(&catalog, name)), ["r2", "b"]);
}

#[test]
fn commit_resolves_to_all_its_file_subsets_and_a_subset_id_to_only_that_subset() {
    let catalog = catalog(
        &["a-1234", "a-5678", "b"].map(entry),
        &[record("a", 2, &["main"])],
    );
    let (commit, own) = ("a".repeat(40), &catalog.versions[1]);
    for name in ["main", &commit, "AAAAAAA"] {
        assert_eq!(resolve(&catalog, name), "a-1234 a-5678");
        let resolved = catalog.names(ID).resolve(name).unwrap();
        assert!(resolved.id == commit && !resolved.is_whole());
    }
    for name in [&own.commit, &own.model.revision, "aaaaaaa-56"] {
        assert_eq!(resolve(&catalog, name), "a-5678");
        assert_eq!(catalog.names(ID).resolve(name).unwrap().id, own.commit);
    }
    assert_eq!(resolve(&catalog, "aaaaaa"), "");
}

#[test]
fn every_printed_form_of_a_name_locates_its_version() {
    let catalog = catalog(&[pinned("r1"), entry("r10")], &[]);
    for text in [
        "chat",
        "org/NAME",
        "OLD@r1",
        "hf://Org/name@r1",
        "huggingface/Org/name@r1",
        "huggingface/Org/name@r1 (bin)",
        "Org/name@r1 (huggingface, bin)",
    ] {
        assert_eq!(catalog.locate(text), Some(&catalog.versions[0]), "{text}");
    }
    for text in ["s3/Org/name@r1", "Org/name@r1 (gguf)", "Org/name@r", "name"] {
        assert_eq!(catalog.locate(text), None, "{text}");
    }
}

#[test]
fn pulled_version_is_not_located_until_it_has_weights() {
    let mut versions = [pulled("a-1", "main"), pulled("a-2", "main")];
    versions[0].lacks_weights = true;
    assert_eq!(catalog(&versions[..1], &[]).locate(ID), None);
    assert_eq!(catalog(&versions, &[]).locate(ID), Some(&versions[1]));
}

#[test]
fn model_id_resolves_to_the_earlier_commit_after_main_is_pulled_without_weights() {
    let mut versions = [pulled("b-1", "main"), entry("a")];
    versions[0].lacks_weights = true;
    let catalog = catalog(&versions, &[record("a", 2, &["main"]), record("b", 3, &["main"])]);
    assert_eq!(resolve(&catalog, "main"), "b-1");
    assert_eq!(catalog.locate(ID), Some(&versions[1]));
}

#[test]
fn non_hub_revisions_that_look_like_subsets_are_not_merged() {
    let mut versions = [entry("a-1000"), entry("a-2000")];
    for entry in &mut versions {
        entry.version.model.provider = "local".into();
    }
    let both = catalog(&versions, &[]);
    assert_eq!(
        [resolve(&both, "main"), resolve(&both, &"a".repeat(40))],
        ["a-1000", ""]
    );
    assert_eq!(resolve(&catalog(&versions[1..], &[]), &"a".repeat(40)), "a-2000");
}

#[test]
fn version_labels_abbreviate_digests_and_show_the_revision_name_that_the_user_typed() {
    let version = |revision: String| ModelRef {
        model_id: "org/m".into(),
        revision,
        format: "gguf".into(),
        provider: "oci".into(),
    };
    let (whole, subset) = (
        version("ab".repeat(32)),
        version("ab".repeat(32) + "-0123456789ab"),
    );
    assert_eq!(label(&whole, Some("v1")), "org/m@v1 (abababa)");
    assert_eq!(label(&subset, None), "org/m@abababa-0123");
    assert!(abbreviates_subset("abababa-0123", &subset.revision));
    for (source, name) in [
        ("hf://org/m", Some("main")),
        ("hf://org/m@v3/onnx", Some("v3")),
        ("model://org/m@v3?format=gguf", Some("v3")),
        ("org/m@v3 (abababa)", Some("v3")),
        ("org/m@abab", None),
        ("org/m@abababa-0123", None),
        ("/models/m@v3", None),
        ("s3://bucket/m@v3", None),
    ] {
        assert_eq!(typed_name(source, &whole), name, "{source}");
    }
}
