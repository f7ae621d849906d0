//! Tests of the store's directory: its lock, its free space, and recovery at the next start.

use super::{super::journal::Recorded, *};

#[test]
fn store_directory_is_locked_while_the_store_or_a_copy_is_open() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let error = Store::open(StoreConfig::new(dir.path())).unwrap_err();
    assert!(
        error
            .to_string()
            .contains(&format!("process {}", std::process::id())),
        "{error}"
    );
    // A copy's handle that outlives the store keeps the directory locked.
    let copy = store.begin(new(&usual())).unwrap();
    let id = store.store_id().to_owned();
    drop(store);
    std::assert_matches!(
        Store::open(StoreConfig::new(dir.path())),
        Err(StoreError::Locked { .. })
    );
    std::assert_matches!(
        copy.write_own_block(0, &bytes(&copy, 0, 0)),
        Err(WriteError::Closed { .. })
    );
    drop(copy);
    let store = open(dir.path());
    assert_eq!(store.store_id(), id);
    drop(store);
    fs::remove_file(dir.path().join(".mooncake/store")).unwrap();
    assert_ne!(open(dir.path()).store_id(), id);
}

#[test]
fn check_identity_fails_when_an_internal_file_is_removed() {
    for name in ["", "lock", "store", "staged", "staging", "quarantine", "trash"] {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        store.check_identity().unwrap();
        trash::remove_tree(&dir.path().join(".mooncake").join(name)).unwrap();
        let error = store.check_identity().unwrap_err().to_string();
        assert!(error.contains(&format!("{name} is gone")), "{error}");
        drop(store);
        open(dir.path()).check_identity().unwrap();
    }
}

#[test]
fn a_copy_whose_record_was_removed_can_be_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let copy = publish(&store, &usual());
    fs::remove_file(copy.layout.published_record_path()).unwrap();
    store.delete(copy.model(), Fence::default()).unwrap();
    assert!(!copy.final_path().exists());
}

#[test]
fn unusable_store_reports_a_remedy() {
    for name in ["store", "fences"] {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        let fence = Fence {
            recovery_epoch: 0,
            attempt: 1,
        };
        store.obey(&model("m"), fence).unwrap();
        drop(store);
        let path = dir.path().join(".mooncake").join(name);
        flip(&path, 0);
        let error = Store::open(StoreConfig::new(dir.path())).unwrap_err();
        let text = error.to_string();
        assert_eq!(error.code(), "store_damaged");
        assert!(
            text.contains(&path.display().to_string()) && text.contains("start with an empty directory"),
            "{text}"
        );
    }
}

#[test]
fn space_is_checked_before_the_transfer() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let free = store.free_bytes().unwrap();
    assert!(free <= store.capacity_bytes().unwrap());
    let huge = manifest("huge", &[("small", 10), ("f", free + (1 << 30))]);
    let error = store
        .begin(NewCopy {
            block_size: 4 << 20,
            ..new(&huge)
        })
        .unwrap_err();
    let StoreError::DiskFull {
        needed_bytes,
        free_bytes,
        ..
    } = &error
    else {
        panic!("{error}")
    };
    assert!(needed_bytes > free_bytes);
    assert_eq!(error.code(), "disk_full");
    assert!(
        error.to_string().contains(dir.path().to_str().unwrap()),
        "{error}"
    );
    assert!(
        fs::read_dir(dir.path().join(".mooncake/staging"))
            .unwrap()
            .next()
            .is_none()
    );

    // Once staging has begun, the space is allocated or reserved.
    let copy = store.begin(new(&manifest("m", &[("f", 8 << 20)]))).unwrap();
    let taken = tree::allocated_bytes(copy.dir.handle(), copy.manifest()) + copy.unallocated_bytes();
    assert_eq!(taken, 8 << 20);
}

#[test]
fn io_errors_name_the_path_and_map_to_a_code_by_errno() {
    use rustix::io::Errno;
    for (errno, code, retry) in [
        (Errno::NOSPC, "disk_full", false),
        (Errno::DQUOT, "disk_full", false),
        (Errno::ROFS, "disk_not_writable", false),
        (Errno::IO, "disk_error", true),
    ] {
        let error = io_error("write", "/data/x")(errno.into());
        assert_eq!((error.code(), error.retryable()), (code, retry));
        assert!(error.to_string().contains("cannot write /data/x"), "{error}");
        let error = WriteError::Io {
            block: 3,
            path: "/data/x".into(),
            source: errno.into(),
        };
        assert_eq!(error.code(), code);
        assert!(error.to_string().contains("block 3 to /data/x"), "{error}");
    }
}

#[test]
fn published_copies_are_checked_when_the_store_opens() {
    type Harm = fn(&Path);
    let cases: [(&str, Harm, bool); 6] = [
        ("untouched", |_| (), true),
        ("touched", |p| set_time(&p.join("a.bin")), true),
        (
            "truncated",
            |p| {
                fs::File::options()
                    .write(true)
                    .open(p.join("a.bin"))
                    .unwrap()
                    .set_len(5)
                    .unwrap()
            },
            false,
        ),
        (
            "changed",
            |p| {
                flip(&p.join("a.bin"), 9);
                set_time(&p.join("a.bin"))
            },
            false,
        ),
        (
            "file gone",
            |p| fs::remove_file(p.join("sub/dir/b.bin")).unwrap(),
            false,
        ),
        ("all gone", |p| fs::remove_dir_all(p).unwrap(), false),
    ];
    for (what, harm, stays) in cases {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        let copy = store.begin(new(&usual())).unwrap();
        let seal = fill(&copy);
        let path = copy.publish(&seal).unwrap();
        drop((store, copy));
        for file in ["a.bin", "sub/dir/b.bin"] {
            fs::set_permissions(path.join(file), PermissionsExt::from_mode(0o644)).unwrap();
        }
        harm(&path);
        // A repair leaves intact files alone, including their mode.
        for file in ["a.bin", "sub/dir/b.bin"].map(|file| path.join(file)) {
            if file.exists() {
                fs::set_permissions(file, PermissionsExt::from_mode(0o444)).unwrap();
            }
        }
        let store = open(dir.path());
        assert_eq!(store.recheck(&usual().model).unwrap(), stays, "{what}");
        assert_eq!(path.exists(), what != "all gone", "{what}");
        let copy = store.begin(new(&usual())).unwrap();
        assert_eq!(matches!(copy.state(), CopyState::Staged { .. }), stays, "{what}");
        if !stays {
            check_directory(&copy.publish(&fill(&copy)).unwrap(), &copy);
        }
    }
}

fn set_time(path: &Path) {
    let file = fs::File::options().write(true).open(path).unwrap();
    file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000))
        .unwrap();
}

#[test]
fn published_copy_that_is_removed_at_runtime_is_fetched_again() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let local_copy = store.begin(new(&usual())).unwrap();
    let path = local_copy.publish(&fill(&local_copy)).unwrap();
    assert!(store.recheck(local_copy.model()).unwrap());
    let moved = dir.path().join("moved");
    fs::rename(&path, &moved).unwrap();
    assert!(!store.recheck(local_copy.model()).unwrap());
    assert_eq!(store.holdings(), []);
    let second = store.begin(new(&usual())).unwrap();
    assert_eq!(second.state(), CopyState::Partial);
    second.publish(&fill(&second)).unwrap();
    fs::remove_dir_all(&path).unwrap();
    let third = store.begin(new(&usual())).unwrap();
    assert_eq!(third.state(), CopyState::Partial, "begin looks by itself");
    store.remove_staging(third.model()).unwrap();
    drop((store, local_copy, second, third));

    // A directory that someone restores is accepted after a full rehash. A corrupt one is not modified.
    let store = open(dir.path());
    let local_copy = store.begin(new(&usual())).unwrap();
    local_copy.publish(&fill(&local_copy)).unwrap();
    drop((store, local_copy));
    fs::remove_dir_all(&path).unwrap();
    copy(&moved, &path);
    let store = open(dir.path());
    std::assert_matches!(store.holdings()[0].state, CopyState::Staged { .. });
    drop(store);
    fs::remove_dir_all(&path).unwrap();
    copy(&moved, &path);
    flip(&path.join("a.bin"), 1);
    let store = open(dir.path());
    assert_eq!(store.holdings(), []);
    assert!(path.join("a.bin").exists(), "not ours to move");
    let local_copy = store.begin(new(&usual())).unwrap();
    let error = local_copy
        .write_own_block(0, &bytes(&local_copy, 0, 0))
        .unwrap_err();
    assert_eq!(error.code(), "final_folder_exists");
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).unwrap();
        }
    }
}

#[test]
fn damaged_record_does_not_affect_other_models() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let models = ["a", "b", "c", "d"].map(|id| manifest(id, &[("f", 300_000)]));
    for (i, m) in models.iter().enumerate() {
        let copy = store.begin(new(m)).unwrap();
        let seal = fill(&copy);
        if i < 2 {
            copy.publish(&seal).unwrap();
        }
    }
    drop(store);
    let own = dir.path().join(".mooncake");
    flip(&own.join("staged").join(naming::key(&models[0].model)), 40);
    flip(
        &own.join("staging")
            .join(naming::key(&models[2].model))
            .join("record"),
        40,
    );
    let store = open(dir.path());
    let held: Vec<_> = store
        .holdings()
        .iter()
        .map(|h| h.model.model_id.clone())
        .collect();
    assert_eq!(held, ["b", "d"]);
    check_directory(
        publish(&store, &models[0]).final_path(),
        &store.find(&models[0].model).unwrap(),
    );
    assert_eq!(store.begin(new(&models[2])).unwrap().have_count(), 0);
    assert_eq!(store.begin(new(&models[3])).unwrap().have_count(), 2);
}

#[test]
fn old_staging_directory_is_removed_unless_its_model_is_still_wanted() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let (a, b, c) = (
        manifest("a", &[("f", 1)]),
        manifest("b", &[("f", 1)]),
        manifest("c", &[("f", 1)]),
    );
    for m in [&a, &b, &c] {
        store.begin(new(m)).unwrap();
    }
    let staged = store.find(&c.model).unwrap();
    staged.publish(&fill(&staged)).unwrap();
    assert_eq!(store.expire_staging(Duration::from_secs(3600), |_| false), []);
    assert_eq!(
        store.expire_staging(Duration::ZERO, |m| *m == a.model),
        std::slice::from_ref(&b.model)
    );
    let held: Vec<_> = store.holdings().into_iter().map(|h| h.model).collect();
    assert_eq!(held, [a.model.clone(), c.model.clone()]);
}

#[test]
fn fencing_tokens_are_kept_per_model_across_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let fence = |recovery_epoch, attempt| Fence {
        recovery_epoch,
        attempt,
    };
    let m = usual();
    store.obey(&m.model, fence(1, 3)).unwrap();
    store.obey(&model("other"), fence(1, 1)).unwrap();
    store.begin(new(&m)).unwrap();
    drop(store);
    let store = open(dir.path());
    assert_eq!(store.highest_fence(), fence(1, 3));
    assert_eq!(
        store.holding_of(&store.find(&m.model).unwrap()).fence,
        fence(1, 3)
    );
    std::assert_matches!(store.obey(&m.model, fence(1, 2)), Err(FenceError::Stale { .. }));
}

#[test]
fn model_with_only_empty_files_is_published() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let copy = store.begin(new(&manifest("e", &[("a", 0), ("b/c", 0)]))).unwrap();
    assert_eq!(copy.state(), CopyState::Whole);
    let path = copy.publish(&copy.seal_if_whole().unwrap()).unwrap();
    assert_eq!(fs::metadata(path.join("b/c")).unwrap().len(), 0);
}

/// Runs `look` while this process can open no descriptors, a failure that says nothing about a copy. The limit applies
/// to the whole process, so the test must run in its own.
fn without_descriptors<T>(look: impl FnOnce() -> T) -> T {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let before = getrlimit(Resource::Nofile);
    let none = Rlimit {
        current: Some(0),
        ..before
    };
    setrlimit(Resource::Nofile, none).unwrap();
    let result = look();
    setrlimit(Resource::Nofile, before).unwrap();
    result
}

#[test]
fn a_copy_that_cannot_be_examined_is_left_alone() {
    const CHILD: &str = "MOONCAKE_TEST_UNEXAMINED";
    if std::env::var_os(CHILD).is_none() {
        let me = std::env::current_exe().unwrap();
        let name = "store::tests::directory::a_copy_that_cannot_be_examined_is_left_alone";
        let child = std::process::Command::new(me)
            .args(["--exact", name, "--test-threads=1"])
            .env(CHILD, "1")
            .output()
            .unwrap();
        assert!(
            child.status.success(),
            "{}",
            String::from_utf8_lossy(&child.stdout)
        );
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let copy = store.begin(new(&usual())).unwrap();
    let path = copy.publish(&fill(&copy)).unwrap();
    let staged = CopyState::Staged {
        local_path: path.clone(),
    };
    let error = without_descriptors(|| store.recheck(copy.model())).unwrap_err();
    assert!(
        matches!(error, StoreError::Unexamined { .. }) && error.retryable(),
        "{error}"
    );
    let error = without_descriptors(|| store.begin(new(&usual()))).unwrap_err();
    assert!(error.retryable(), "{error}");
    assert_eq!(store.begin(new(&usual())).unwrap().state(), staged);

    // At startup too, the copy is neither offered nor moved, and it is loaded once it can be examined.
    let context = store.inner.context.clone();
    let record = copy.layout.published_record_path();
    let looked = without_descriptors(|| recover::staged(&context, record, None).map(|a| a.is_some()));
    assert!(looked.is_err() && path.exists() && record.exists());
    store.inner.copies.lock().clear();
    assert_eq!(store.begin(new(&usual())).unwrap().state(), staged);
    assert_eq!(store.holdings().len(), 1);
    let quarantine = dir.path().join(".mooncake/quarantine");
    assert_eq!(fs::read_dir(quarantine).unwrap().count(), 0);
}

#[test]
fn stray_files_do_not_prevent_opening_the_store() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    fill(&store.begin(new(&usual())).unwrap());
    drop(store);
    let own = dir.path().join(".mooncake");
    for directory in ["staging", "trash", "staged", "quarantine"] {
        fs::write(own.join(directory).join("notes.txt"), "mine").unwrap();
    }
    fs::create_dir(own.join("staged/folder")).unwrap();
    fs::create_dir(own.join("staging/empty")).unwrap();
    let store = open(dir.path());
    assert_eq!(store.holdings().len(), 1);
    assert_eq!(store.begin(new(&usual())).unwrap().have_count(), 5);
    assert!(own.join("staging/notes.txt").exists(), "not ours to remove");
    assert!(!own.join("trash/notes.txt").exists());
}

#[test]
fn symbolic_links_are_not_followed() {
    let dir = tempfile::tempdir().unwrap();
    let elsewhere = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let copy = store.begin(new(&usual())).unwrap();
    let data = copy.directory();
    fs::remove_dir_all(data.join("sub")).unwrap();
    std::os::unix::fs::symlink(elsewhere.path(), data.join("sub")).unwrap();
    fs::create_dir(elsewhere.path().join("dir")).unwrap();
    assert!(tree::create(copy.dir.handle(), copy.manifest()).is_err());
    assert!(tree::sync_directories(copy.dir.handle(), copy.manifest(), || (), || ()).is_err());
    assert!(copy.write_own_block(3, &bytes(&copy, 3, 0)).is_err());
    assert_eq!(
        fs::read_dir(elsewhere.path().join("dir")).unwrap().count(),
        0,
        "nothing was created outside"
    );
}

#[test]
fn resume_fails_while_an_unrelated_directory_is_at_the_final_path() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    store.begin(new(&usual())).unwrap();
    let foreign = dir.path().join("local/org--m/r1/safetensors");
    fs::create_dir_all(&foreign).unwrap();
    fs::write(foreign.join("notes.txt"), "mine").unwrap();
    let error = store.begin(new(&usual())).unwrap_err();
    assert_eq!(error.code(), "final_folder_exists");
    fs::remove_dir_all(&foreign).unwrap();
    store.begin(new(&usual())).unwrap();
}

#[test]
fn concurrent_callers_compute_the_root_digest_once() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let copy = store.begin(new(&usual())).unwrap();
    fill_quietly(&copy);
    let start = std::sync::Barrier::new(16);
    std::thread::scope(|scope| {
        for _ in 0..16 {
            scope.spawn(|| {
                start.wait();
                copy.seal_if_whole().unwrap()
            });
        }
    });
    assert_eq!(copy.roots_computed.load(Ordering::Relaxed), 1);
}

/// For sparse files, a block that the rescan finds written no longer counts as reserved space.
#[test]
fn block_that_a_rescan_finds_written_no_longer_counts_as_reserved_space() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let copy = store.begin(new(&usual())).unwrap();
    fill_quietly(&copy);
    copy.flush().unwrap();
    drop((store, copy));
    let store = open(dir.path());
    let copy = store.find(&usual().model).unwrap();
    copy.rescan(&|| false); // Wait for the background rescan to end.
    copy.forget(&[1]).unwrap();
    let len = u64::from(BLOCK);
    let data = bytes(&copy, 1, 0);
    let recorded = Recorded {
        digest: Algorithm::Blake3.digest(&data),
        own: true,
    };
    let mut unallocated = crate::store::space::Unallocated::new(3);
    (0..3).for_each(|block| unallocated.insert(block, BLOCK));
    copy.if_staging(|staging| staging.set_prepared(unallocated));
    copy.rescan_block(1, recorded, &mut Default::default(), |_| ());
    assert_eq!(copy.unallocated_bytes(), 2 * len);
}

#[test]
fn resume_reserves_space_for_a_sparse_file_but_not_for_a_complete_one() {
    let (dir, len) = (tempfile::tempdir().unwrap(), u64::from(BLOCK));
    let (store, files) = (open(dir.path()), manifest("org/m", &[("a", len), ("b", len)]));
    let copy = store.begin(new(&files)).unwrap();
    fill_quietly(&copy);
    copy.forget(&[1]).unwrap();
    copy.flush().unwrap();
    let path = copy.directory().join("b");
    drop((store, copy));
    std::fs::File::create(path).unwrap().set_len(len).unwrap();
    let store = open(dir.path());
    let copy = store.begin(new(&files)).unwrap();
    assert_eq!((copy.have_count(), copy.unallocated_bytes()), (1, len));
    assert_eq!(store.reserved_bytes(), len);
}
