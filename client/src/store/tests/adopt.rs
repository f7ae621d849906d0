//! Model directories that have no record.

use super::*;

/// Publishes a model and removes the store's records. Returns the reopened store, the manifest and the model's
/// directory.
fn without_records(root: &Path) -> (Store, Arc<Manifest>, PathBuf) {
    let store = open(root);
    let manifest = with_checksums("m", &store.begin(new(&usual())).unwrap());
    let path = publish(&store, &manifest).final_path().to_owned();
    drop(store);
    fs::remove_dir_all(root.join(".mooncake")).unwrap();
    (open(root), manifest, path)
}

#[test]
fn matching_files_are_kept_and_missing_ones_are_added() {
    let cases: [(&[&str], u32); 3] = [
        (&[], 5),
        (&["sub", ".dot"], 3),
        (&["a.bin", "sub/dir/b.bin", ".dot", "sub/c"], 0),
    ];
    for (removed, blocks_kept) in cases {
        let dir = tempfile::tempdir().unwrap();
        let (store, manifest, path) = without_records(dir.path());
        for name in removed {
            trash::remove_tree(&path.join(name)).unwrap();
        }
        let inode = path.metadata().unwrap().ino();
        let copy = store.begin(new(&manifest)).unwrap();
        reuse(&store, &copy);
        assert_eq!(copy.have_count(), blocks_kept, "{removed:?}");
        let seal = fill(&copy);
        assert!(removed.iter().all(|name| !path.join(name).exists()));
        check_directory(&copy.publish(&seal).unwrap(), &copy);
        assert_eq!(path.metadata().unwrap().ino(), inode);
        assert!(store.recheck(&manifest.model).unwrap());
        assert_eq!(store.check_totals(), (0, 0), "nothing looks changed");

        drop((store, copy));
        let store = open(dir.path());
        assert!(store.recheck(&manifest.model).unwrap());
        store.delete(&manifest.model, Fence::default()).unwrap();
        assert!(!path.exists());
    }
}

#[test]
fn differing_file_is_named_in_the_error_and_not_modified() {
    let dir = tempfile::tempdir().unwrap();
    let (store, manifest, path) = without_records(dir.path());
    let file = path.join("a.bin");
    fs::set_permissions(&file, PermissionsExt::from_mode(0o644)).unwrap();
    flip(&file, 9);
    let edited = fs::read(&file).unwrap();
    let copy = store.begin(new(&manifest)).unwrap();
    reuse(&store, &copy);
    let error = copy.write_own_block(0, &bytes(&copy, 0, 0)).unwrap_err();
    assert_eq!(error.code(), "final_folder_exists");
    assert!(error.to_string().contains("a.bin exists already"), "{error}");
    store.delete(&manifest.model, Fence::default()).unwrap();
    assert!(fs::read(&file).unwrap() == edited);

    fs::write(&file, "shorter").unwrap();
    let error = store.begin(new(&manifest)).unwrap_err();
    assert!(error.to_string().contains("a.bin exists already"), "{error}");
    fs::remove_file(&file).unwrap();
    let copy = publish(&store, &manifest);
    check_directory(&path, &copy);
}

#[test]
fn a_directory_that_is_moved_away_during_the_transfer_is_not_published() {
    let dir = tempfile::tempdir().unwrap();
    let (store, manifest, path) = without_records(dir.path());
    let copy = store.begin(new(&manifest)).unwrap();
    let seal = fill(&copy);
    fs::rename(&path, dir.path().join("moved")).unwrap();
    assert_eq!(copy.publish(&seal).unwrap_err().code(), "staging_closed");
    let copy = publish(&store, &manifest);
    check_directory(&path, &copy);
    check_directory(&dir.path().join("moved"), &copy);
}

#[test]
fn adopted_directory_replaced_while_the_store_is_closed_is_not_modified() {
    let dir = tempfile::tempdir().unwrap();
    let (mut store, manifest, path) = without_records(dir.path());
    let (own, born) = (dir.path().join(OWN), |path: &Path| {
        path.metadata().unwrap().created().unwrap()
    });
    while born(&own) <= born(&path) {
        drop(store);
        fs::remove_dir_all(&own).unwrap();
        store = open(dir.path());
    }
    publish(&store, &manifest);
    drop(store);
    // Earlier releases did not write this file.
    fs::remove_file(own.join("location")).unwrap();
    fs::rename(&path, dir.path().join("moved")).unwrap();
    fs::create_dir(&path).unwrap();
    fs::write(path.join("a.bin"), "mine").unwrap();
    let error = open(dir.path()).begin(new(&manifest)).unwrap_err();
    assert_eq!(error.code(), "final_folder_exists");
    assert_eq!(fs::read(path.join("a.bin")).unwrap(), b"mine");
}
