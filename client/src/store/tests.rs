//! Tests of the store's guarantees within one process. The crash tests are in `tests/store_crash`.

mod adopt;
mod direct;
mod directory;
mod history;
mod model;
mod reads;
mod repair;
mod resume;
mod usage;

use super::*;
use mooncake_proto::{
    digest::{Algorithm, Digest},
    manifest::{Checksum, Manifest, ManifestFile, ObjectIds, Seal},
};
use std::{
    collections::BTreeSet,
    fs::File,
    os::unix::fs::{FileExt, MetadataExt, PermissionsExt},
    path::PathBuf,
    sync::atomic::Ordering,
};

const BLOCK: u32 = 256 << 10;

/// Pseudorandom bytes, determined by `seed`.
fn content(seed: u64, len: usize) -> Vec<u8> {
    mooncake_testing::data::noise(seed, len)
}

fn model(id: &str) -> ModelRef {
    ModelRef {
        model_id: id.into(),
        revision: "r1".into(),
        format: "safetensors".into(),
        provider: "local".into(),
    }
}

/// A model whose files have these sizes, in chunks of 100,000 bytes (so that chunks and blocks do not align).
fn manifest(id: &str, files: &[(&str, u64)]) -> Arc<Manifest> {
    let files: Vec<_> = files
        .iter()
        .enumerate()
        .map(|(i, &(path, size_bytes))| {
            let chunk_count = size_bytes.div_ceil(100_000);
            ManifestFile {
                path: path.into(),
                size_bytes,
                checksum: Checksum::Opaque("dummy".into()),
                artifact_key: String::new(),
                chunk_size_bytes: 100_000,
                chunk_count,
                object_prefix: format!("{id}/{i}"),
                objects: ObjectIds::derived(&format!("{id}/{i}"), chunk_count),
            }
        })
        .collect();
    Arc::new(Manifest {
        model: model(id),
        file_manifest_version: "1".into(),
        total_size_bytes: files.iter().map(|f| f.size_bytes).sum(),
        files,
    })
}

fn usual() -> Arc<Manifest> {
    manifest(
        "org/m",
        &[
            ("a.bin", 700_000),
            ("sub/dir/b.bin", 53),
            (".dot", 0),
            ("sub/c", 262_144),
        ],
    )
}

fn new(manifest: &Arc<Manifest>) -> NewCopy {
    NewCopy {
        model: manifest.model.clone(),
        generation: 1,
        manifest: manifest.clone(),
        block_size: BLOCK,
        algorithm: Algorithm::Blake3,
    }
}

/// The right bytes of a block (variant 0), or other bytes of the same length.
fn bytes(copy: &LocalCopy, block: u32, variant: u64) -> Vec<u8> {
    content(
        u64::from(block) * 31 + variant + 1,
        copy.blocks().locate(block).unwrap().len as usize,
    )
}

fn fill(copy: &Arc<LocalCopy>) -> Seal {
    for block in 0..copy.blocks().len() {
        copy.write_own_block(block, &bytes(copy, block, 0)).unwrap();
    }
    copy.seal_if_whole().unwrap()
}

fn open(root: &Path) -> Store {
    Store::open(StoreConfig::new(root)).unwrap()
}

fn publish(store: &Store, manifest: &Arc<Manifest>) -> Arc<LocalCopy> {
    let copy = store.begin(new(manifest)).unwrap();
    copy.publish(&fill(&copy)).unwrap();
    copy
}

/// [`usual`] under another name, with the checksums of the content that [`fill`] gave to `filled`.
fn with_checksums(id: &str, filled: &LocalCopy) -> Arc<Manifest> {
    let mut manifest = Manifest::clone(&usual());
    manifest.model = model(id);
    for (index, file) in manifest.files.iter_mut().enumerate() {
        let blocks = filled.blocks().of_file(index);
        let content: Vec<_> = blocks.flat_map(|block| bytes(filled, block, 0)).collect();
        file.checksum = Checksum::Sha256(Digest::sha256(&content));
    }
    Arc::new(manifest)
}

fn reuse(store: &Store, copy: &Arc<LocalCopy>) {
    let reuse = store.reuse_files(copy, &Reusable::default(), &|_| true);
    while reuse.step() {}
}

fn check_directory(directory: &Path, copy: &LocalCopy) {
    for (f, file) in copy.manifest().files.iter().enumerate() {
        let mut want = Vec::new();
        for block in copy.blocks().of_file(f) {
            want.extend(bytes(copy, block, 0));
        }
        let path = directory.join(&file.path);
        assert!(fs::read(&path).unwrap() == want, "{} differs", path.display());
        assert_eq!(
            fs::metadata(&path).unwrap().permissions().mode() & 0o222,
            0,
            "{}",
            path.display()
        );
    }
}

fn staging_file(root: &Path, manifest: &Manifest, path: &str) -> PathBuf {
    root.join(".mooncake/staging")
        .join(naming::key(&manifest.model))
        .join("data")
        .join(path)
}

fn flip(path: &Path, at: u64) {
    let mode = fs::metadata(path).unwrap().permissions();
    fs::set_permissions(path, PermissionsExt::from_mode(0o644)).unwrap();
    let file = fs::OpenOptions::new().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 4], at).unwrap();
    fs::set_permissions(path, mode).unwrap();
}

#[test]
fn copy_goes_from_partial_to_whole_to_published_as_blocks_are_written() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let mut changed = store.changed();
    let copy = store.begin(new(&usual())).unwrap();
    assert!(changed.has_changed().unwrap());
    assert_eq!(copy.state(), CopyState::Partial);
    assert_eq!(
        (copy.blocks().len(), copy.have_count(), copy.objects_done()),
        (5, 0, 0)
    );
    assert!(copy.seal_if_whole().is_none());
    assert!(copy.read_block(0).is_err() && copy.block_file(9).is_err());
    assert!(copy.object("nowhere").unwrap().is_none());

    let progress = copy.progress();
    let object = "org/m/0/chunk-002"; // bytes 200,000 to 300,000: blocks 0 and 1
    copy.write_own_block(1, &bytes(&copy, 1, 0)).unwrap();
    assert!(progress.has_changed().unwrap());
    assert!(!copy.object(object).unwrap().unwrap().held);
    copy.write_own_block(0, &bytes(&copy, 0, 0)).unwrap();
    let range = copy.object(object).unwrap().unwrap();
    assert!(range.held && range.range == (200_000..300_000) && range.blocks == (0..2));
    let file = fs::File::open(copy.file_path(range.file)).unwrap();
    let mut got = vec![0; 100_000];
    file.read_exact_at(&mut got, range.range.start).unwrap();
    let two = [bytes(&copy, 0, 0), bytes(&copy, 1, 0)].concat();
    assert!(got == two[200_000..300_000]);
    assert_eq!(copy.objects_done(), 5);

    changed.mark_unchanged();
    let seal = fill(&copy);
    assert!(changed.has_changed().unwrap(), "whole is news");
    assert_eq!(copy.state(), CopyState::Whole);
    assert_eq!(copy.added(0), [1, 0, 2, 3, 4]);
    assert_eq!(
        (copy.added(3), copy.added(5), copy.added(99)),
        (vec![3, 4], vec![], vec![])
    );
    assert_eq!(store.holdings()[0].seal, Some(seal));

    let path = copy.publish(&seal).unwrap();
    assert_eq!(path, dir.path().join("local/org--m/r1/safetensors"));
    assert_eq!(copy.publish(&seal).unwrap(), path, "idempotent");
    assert_eq!(
        copy.state(),
        CopyState::Staged {
            local_path: path.clone()
        }
    );
    check_directory(&path, &copy);
    assert_eq!(copy.read_block(3).unwrap(), bytes(&copy, 3, 0));
    assert!(copy.object(object).unwrap().unwrap().held && copy.file_path(range.file).starts_with(&path));
    copy.write_own_block(3, &bytes(&copy, 3, 0)).unwrap();
    std::assert_matches!(
        copy.write_own_block(3, &bytes(&copy, 3, 1)),
        Err(WriteError::AlreadyHeld { .. })
    );
    assert!(copy.forget(&[3]).is_err());
    store.remove_staging(copy.model()).unwrap();
    assert!(
        fs::read_dir(dir.path().join(".mooncake/staging"))
            .unwrap()
            .next()
            .is_none()
    );

    let before = store.holdings();
    drop((store, copy));
    let store = open(dir.path());
    assert_eq!(store.holdings(), before, "staged at once after a restart");
    let copy = store
        .begin(NewCopy {
            generation: 7,
            ..new(&usual())
        })
        .unwrap();
    assert_eq!(
        copy.state(),
        CopyState::Staged {
            local_path: path.clone()
        }
    );
    assert_eq!(copy.read_block(0).unwrap(), bytes(&copy, 0, 0));
    let other = manifest("org/m", &[("z", 1)]);
    std::assert_matches!(
        store.begin(new(&other)),
        Err(StoreError::FinalFolderExists { .. })
    );
    drop((store, copy));
    assert_eq!(
        open(dir.path()).find(&usual().model).unwrap().generation(),
        7,
        "the new generation is durable"
    );
}

#[test]
fn mismatched_blocks_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let copy = store.begin(new(&usual())).unwrap();
    let good = bytes(&copy, 0, 0);
    let digest = Algorithm::Blake3.digest(&good);
    std::assert_matches!(
        copy.write_block(0, &digest, &bytes(&copy, 0, 1)),
        Err(WriteError::DigestMismatch { block: 0, .. })
    );
    std::assert_matches!(
        copy.write_block(0, &digest, &good[1..]),
        Err(WriteError::WrongLength { .. })
    );
    std::assert_matches!(
        copy.write_block(5, &digest, &good),
        Err(WriteError::NoSuchBlock { .. })
    );
    assert_eq!((copy.have_count(), copy.added(0)), (0, vec![]));
    let raw = fs::read(staging_file(dir.path(), &usual(), "a.bin")).unwrap();
    assert!(raw.iter().all(|&b| b == 0), "not even written");

    let digests: Vec<_> = (0..5)
        .map(|b| Algorithm::Blake3.digest(&bytes(&copy, b, 0)))
        .collect();
    for (b, digest) in digests.iter().enumerate() {
        copy.write_block(b as u32, digest, &bytes(&copy, b as u32, 0))
            .unwrap();
    }
    assert_eq!(copy.locks.state().held().digests(), digests);
    let own = copy.seal_if_whole().unwrap();
    for wrong in [
        Seal {
            root: Digest::sha256(b"x"),
            ..own
        },
        Seal {
            block_size_bytes: BLOCK * 2,
            ..own
        },
        Seal {
            algorithm: Algorithm::Sha256,
            ..own
        },
    ] {
        std::assert_matches!(copy.publish(&wrong), Err(PublishError::RootMismatch { .. }));
    }
    assert!(!dir.path().join("local").exists());
    copy.forget(&[4]).unwrap();
    std::assert_matches!(copy.publish(&own), Err(PublishError::NotWhole { missing: 1 }));
    assert!(!dir.path().join("local").exists());
}

#[test]
fn invalid_assignment_is_rejected_before_anything_is_written() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let good = usual();
    let mut bad = vec![
        NewCopy {
            model: model("other"),
            ..new(&good)
        },
        NewCopy {
            block_size: BLOCK + 1,
            ..new(&good)
        },
        NewCopy {
            block_size: 1 << 30,
            ..new(&good)
        },
    ];
    for path in ["../x", "/x", "a//b", "", "a/./b", "a\0b"] {
        bad.push(new(&manifest("org/m", &[(path, 1)])));
    }
    bad.push(new(&manifest("org/m", &[("a", 1), ("b", 1), ("a", 1)])));
    bad.push(new(&manifest("org/m", &[("a/b/c", 1), ("a/b", 1)])));
    let mut zero = (*good).clone();
    zero.files[0].chunk_size_bytes = 0;
    bad.push(new(&Arc::new(zero)));
    for new in bad {
        let error = store.begin(new).unwrap_err();
        assert_eq!(error.code(), "invalid_artifact", "{error}");
    }
    assert_eq!(store.holdings(), []);
    assert!(
        fs::read_dir(dir.path().join(".mooncake/staging"))
            .unwrap()
            .next()
            .is_none()
    );
}

#[test]
fn resume_keeps_all_blocks_except_one_damaged_while_the_store_was_closed() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let copy = store.begin(new(&usual())).unwrap();
    for block in [0, 1, 3] {
        copy.write_own_block(block, &bytes(&copy, block, 0)).unwrap();
    }
    copy.flush().unwrap();
    drop((store, copy));
    flip(&staging_file(dir.path(), &usual(), "a.bin"), u64::from(BLOCK) + 5);

    let store = open(dir.path());
    let copy = store.begin(new(&usual())).unwrap();
    let mut have: Vec<_> = copy.added(0);
    have.sort();
    assert_eq!(have, [0, 3], "block 1 is damaged, block 2 and 4 were never there");
    assert!(copy.read_block(1).is_err());
    // The block's loss is journaled, so the next start ignores it even though its bytes are correct again.
    drop((store, copy));
    flip(&staging_file(dir.path(), &usual(), "a.bin"), u64::from(BLOCK) + 5);
    let store = open(dir.path());
    let copy = store.begin(new(&usual())).unwrap();
    assert_eq!(copy.have_count(), 2);
    let seal = fill(&copy);
    check_directory(&copy.publish(&seal).unwrap(), &copy);
}

#[test]
fn recovered_blocks_are_offered_without_a_new_assignment() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let seal = fill(&store.begin(new(&usual())).unwrap());
    drop(store);
    let store = open(dir.path());
    let copy = store.find(&usual().model).unwrap();
    copy.rescan(&|| false); // Wait for the background rescan to end.
    assert_eq!(copy.state(), CopyState::Whole);
    assert_eq!(store.holdings()[0].seal, Some(seal));
    check_directory(&copy.publish(&seal).unwrap(), &copy);
}

#[test]
fn another_manifest_or_layout_replaces_staging() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let first = store.begin(new(&usual())).unwrap();
    fill(&first);
    let others = [
        new(&manifest("org/m", &[("a.bin", 700_001)])),
        NewCopy {
            block_size: 2 * BLOCK,
            ..new(&usual())
        },
        NewCopy {
            algorithm: Algorithm::Sha256,
            ..new(&usual())
        },
    ];
    let mut last = first.clone();
    for other in others {
        let next = store.begin(other).unwrap();
        assert_eq!(next.have_count(), 0);
        assert!(last.closed().is_some());
        std::assert_matches!(
            last.write_own_block(0, &bytes(&last, 0, 1)),
            Err(WriteError::Closed { .. })
        );
        std::assert_matches!(last.flush(), Err(StoreError::Closed { .. }));
        assert_eq!(store.holdings().len(), 1);
        next.write_own_block(0, &bytes(&next, 0, 0)).unwrap();
        last = next;
    }
    // Beginning with the same layout again returns the same handle.
    let again = store
        .begin(NewCopy {
            algorithm: Algorithm::Sha256,
            ..new(&usual())
        })
        .unwrap();
    assert!(Arc::ptr_eq(&again, &last));
    store.remove_staging(&usual().model).unwrap();
    assert!(store.find(&usual().model).is_none() && again.closed().is_some());
    assert!(
        fs::read_dir(dir.path().join(".mooncake/staging"))
            .unwrap()
            .next()
            .is_none()
    );
    assert!(
        fs::read_dir(dir.path().join(".mooncake/trash"))
            .unwrap()
            .next()
            .is_none()
    );
}

#[test]
fn existing_entry_at_the_final_path_is_never_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let copy = store.begin(new(&usual())).unwrap();
    let seal = fill(&copy);
    let path = dir.path().join("local/org--m/r1/safetensors");
    // The entry appears during the transfer: an empty directory, a file, or a dangling link.
    type Put = fn(&Path);
    let put: [(&str, Put); 3] = [
        ("folder", |p| fs::create_dir(p).unwrap()),
        ("file", |p| fs::write(p, "mine").unwrap()),
        ("link", |p| std::os::unix::fs::symlink("nowhere", p).unwrap()),
    ];
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    for (what, put) in put {
        put(&path);
        let before = fs::symlink_metadata(&path).unwrap();
        let error = copy.publish(&seal).unwrap_err();
        assert_eq!(error.code(), "final_folder_exists", "{what}: {error}");
        assert!(error.to_string().contains(path.to_str().unwrap()));
        assert_eq!(fs::symlink_metadata(&path).unwrap().ino(), before.ino());
        fs::remove_file(&path).or_else(|_| fs::remove_dir(&path)).unwrap();
    }
    check_directory(&copy.publish(&seal).unwrap(), &copy);
    // An entry that exists before the transfer begins is not replaced either.
    let foreign = dir.path().join("local/x/r1/safetensors");
    fs::create_dir_all(&foreign).unwrap();
    fs::write(foreign.join("notes.txt"), "mine").unwrap();
    let error = store.begin(new(&manifest("x", &[("f", 1)]))).unwrap_err();
    assert_eq!(error.code(), "final_folder_exists");
}

#[test]
fn forgotten_blocks_can_be_rewritten_and_stay_forgotten_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let copy = store.begin(new(&usual())).unwrap();
    fill(&copy);
    copy.flush().unwrap();
    copy.forget(&[2, 2, 0]).unwrap();
    assert!(!copy.has(2) && copy.digest(2).is_none());
    assert_eq!((copy.have_count(), copy.state()), (3, CopyState::Partial));
    // A forgotten block accepts different bytes.
    copy.write_own_block(0, &bytes(&copy, 0, 1)).unwrap();
    assert_eq!(copy.added(5), [0]);
    drop((store, copy));
    let store = open(dir.path());
    let copy = store.begin(new(&usual())).unwrap();
    assert_eq!(copy.have_count(), 4);
    assert!(!copy.has(2));
    assert_eq!(copy.read_block(0).unwrap(), bytes(&copy, 0, 1));
}

/// A commit can hold a copy's journal lock for a long time.
#[test]
fn locked_journal_does_not_delay_other_copies() {
    let dir = tempfile::tempdir().unwrap();
    let config = StoreConfig {
        unjournaled_limit_bytes: 3 * u64::from(BLOCK),
        flush_interval: Duration::from_secs(3600),
        ..StoreConfig::new(dir.path())
    };
    let store = Store::open(config).unwrap();
    let begin = |name| {
        let files = [("f", 8 * u64::from(BLOCK))];
        store.begin(new(&manifest(name, &files))).unwrap()
    };
    let (used, other) = (begin("used"), begin("other"));
    let journal = used.locks.journal();
    used.write_own_block(0, &bytes(&used, 0, 0)).unwrap();
    let (done, ended) = std::sync::mpsc::channel();
    let writer = other.clone();
    let thread = std::thread::spawn(move || {
        fill_quietly(&writer);
        let _ = done.send(());
    });
    let ended = ended.recv_timeout(Duration::from_secs(30));
    drop(journal);
    thread.join().unwrap();
    ended.expect("the budget comes back while the other journal is in use");
    // The block whose flush had to wait for the lock is still journaled.
    drop((store, used, other));
    let store = open(dir.path());
    assert_eq!(
        store
            .begin(new(&manifest("used", &[("f", 8 * u64::from(BLOCK))])))
            .unwrap()
            .have_count(),
        1
    );
}

#[test]
fn interrupted_rehash_keeps_its_progress_and_is_finished_by_concurrent_threads() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let first = store.begin(new(&usual())).unwrap();
    fill(&first);
    first.flush().unwrap();
    flip(&staging_file(dir.path(), &usual(), "a.bin"), u64::from(BLOCK) + 5);
    // Closing the handle makes `begin_staging` open a new one, which the background rescan does not know.
    first.close("for the test");
    let copy = store.begin_staging(new(&usual()), &Reusable::default()).unwrap();
    assert_eq!((copy.have_count(), copy.rehashed()), (0, false));
    assert_eq!(copy.rehash_step(1), Rehash::More);
    assert_eq!((copy.have_count(), copy.rehashed()), (1, false));
    assert!(copy.verified_bytes() > 0, "it is seen to get on");
    // After one rescan is stopped, other threads can finish it.
    copy.rescan(&|| true);
    assert!(!copy.rehashed());
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| copy.rescan(&|| false));
        }
    });
    assert!(copy.rehashed());
    assert_eq!((copy.have_count(), copy.has(1)), (4, false));
    assert_eq!(copy.rehash(), Rehash::Done);
    drop((store, first, copy));
    let again = open(dir.path()).begin(new(&usual())).unwrap();
    assert_eq!(again.have_count(), 4, "the damaged one is not recorded any more");
}

#[test]
fn small_unjournaled_limit_delays_writers_without_deadlock() {
    let dir = tempfile::tempdir().unwrap();
    let config = StoreConfig {
        unjournaled_limit_bytes: 2 * u64::from(BLOCK) - 1,
        flush_interval: Duration::from_secs(3600), // Only the limit triggers a flush.
        ..StoreConfig::new(dir.path())
    };
    let store = Store::open(config).unwrap();
    let big = manifest("big", &[("f", 40 * u64::from(BLOCK))]);
    let copy = store.begin(new(&big)).unwrap();
    std::thread::scope(|scope| {
        for _ in 0..4 {
            // All threads write all blocks, which is the worst case of duplicate writes.
            scope.spawn(|| fill_quietly(&copy));
        }
    });
    let mut added = copy.added(0);
    added.sort();
    assert_eq!(added, (0..40).collect::<Vec<_>>(), "each block once");
    // At most one block, which is all that the limit allows, is not yet journaled.
    let journal = fs::read(copy.layout.staging_path().join(JOURNAL)).unwrap();
    assert!(
        (journal.len() - 64) / 44 >= 39,
        "{} bytes of journal",
        journal.len()
    );
    check_directory_bytes(&copy);
}

fn fill_quietly(copy: &Arc<LocalCopy>) {
    for block in 0..copy.blocks().len() {
        copy.write_own_block(block, &bytes(copy, block, 0)).unwrap();
    }
}

fn check_directory_bytes(copy: &LocalCopy) {
    for block in 0..copy.blocks().len() {
        assert!(
            copy.read_block(block).unwrap() == bytes(copy, block, 0),
            "block {block}"
        );
    }
}

fn open_without_checkers(root: &Path, direct_io: DirectIo) -> Store {
    let config = StoreConfig {
        direct_io,
        checkers: Some(0),
        ..StoreConfig::new(root)
    };
    Store::new(config, testing::default_resources()).unwrap()
}
