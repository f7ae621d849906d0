//! Reading a copy while it is being repaired.

use super::*;

#[test]
fn a_repaired_block_is_readable_while_its_file_is_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let artifact = publish(&store, &usual());
    let (index, expected) = (artifact.blocks().locate(0).unwrap().file, bytes(&artifact, 0, 0));
    flip(&artifact.file_path(index), 0);
    store.check(artifact.model(), Depth::Full, &|_| true).unwrap();
    assert!(artifact.read_block(0).is_err());
    artifact.write_own_block(0, &expected).unwrap();

    assert_eq!(artifact.read_block(0).unwrap(), expected);
    artifact.abandon_repair();
    assert!(artifact.read_block(0).is_err());

    artifact.write_own_block(0, &expected).unwrap();
    let seal = artifact.seal_if_whole().unwrap();
    std::thread::scope(|scope| {
        let commit = scope.spawn(|| artifact.publish(&seal).unwrap());
        while !commit.is_finished() {
            artifact.plumbing.descriptors.close_artifact(artifact.id);
            assert_eq!(artifact.read_block(0).unwrap(), expected);
        }
    });
}

#[test]
fn read_during_an_abandoned_repair_does_not_corrupt_the_next_repair() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let artifact = publish(&store, &usual());
    let seal = artifact.seal_if_whole().unwrap();
    let (index, block) = (artifact.blocks().locate(0).unwrap().file, bytes(&artifact, 0, 0));
    for _ in 0..20 {
        flip(&artifact.file_path(index), 0);
        store.check(artifact.model(), Depth::Full, &|_| true).unwrap();
        artifact.write_own_block(0, &block).unwrap();
        std::thread::scope(|scope| {
            let abandon = scope.spawn(|| artifact.abandon_repair());
            while !abandon.is_finished() {
                let _ = artifact.read_block(0);
            }
        });
        artifact.write_own_block(0, &block).unwrap();
        check_folder(&artifact.publish(&seal).unwrap(), &artifact);
    }
}

#[test]
fn pending_reread_survives_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let start = || open_without_checkers(dir.path(), DirectIo::Auto);
    let store = start();
    let artifact = publish(&store, &usual());
    let (path, new) = (artifact.file_path(0), dir.path().join("new"));
    fs::write(&new, vec![0; 700_000]).unwrap();
    File::open(&new)
        .unwrap()
        .set_modified(path.metadata().unwrap().modified().unwrap())
        .unwrap();
    fs::rename(new, path).unwrap();
    artifact.check_file(0).unwrap();
    drop((store, artifact));
    assert!(!start().recheck(&usual().model).unwrap());
}

#[test]
fn a_file_that_was_replaced_while_the_store_was_closed_is_reread() {
    let dir = tempfile::tempdir().unwrap();
    let artifact = publish(&open(dir.path()), &usual());
    let (path, record) = (
        artifact.file_path(0),
        artifact.layout.published_record_path().metadata().unwrap(),
    );
    let (modified, new) = (
        path.metadata().unwrap().modified().unwrap(),
        dir.path().join("new"),
    );
    drop(artifact);
    while new
        .metadata()
        .map_or(true, |meta| meta.created().unwrap() <= record.created().unwrap())
    {
        remove::tree(&new)
            .and_then(|()| fs::write(&new, vec![0; 700_000]))
            .unwrap();
    }
    File::open(&new).unwrap().set_modified(modified).unwrap();
    fs::rename(new, path).unwrap();
    assert!(!open(dir.path()).recheck(&usual().model).unwrap());
}

#[test]
fn damage_in_a_copied_store_is_repaired() {
    let dir = tempfile::tempdir().unwrap();
    let (old, new) = (dir.path().join("old"), dir.path().join("new"));
    let artifact = publish(&open(&old), &usual());
    flip(&artifact.file_path(0), 0);
    let born = |path: &Path| path.metadata().unwrap().created().unwrap();
    while !new.exists() || born(&new.join(OWN)) <= born(artifact.final_path()) {
        remove::tree(&new).unwrap();
        for entry in walkdir::WalkDir::new(&old).into_iter().map(Result::unwrap) {
            let to = new.join(entry.path().strip_prefix(&old).unwrap());
            match entry.file_type().is_dir() {
                true => fs::create_dir_all(to).unwrap(),
                false => _ = fs::copy(entry.path(), to).unwrap(),
            }
        }
    }
    // The repair must work even if the store is closed once before its reread ends.
    drop(open(&new));
    let artifact = publish(&open(&new), &usual());
    check_folder(artifact.final_path(), &artifact);
}

#[test]
fn outside_write_concurrent_with_the_nodes_write_fails_the_commit() {
    // The first file is watched for other writers, and the second is too small to be watched.
    for index in [0, 1] {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        let artifact = store.begin(new(&usual())).unwrap();
        let seal = fill(&artifact);
        let overwrite = || {
            flip(&artifact.file_path(index), 0);
            Ok(())
        };
        artifact
            .bind(index)
            .unwrap()
            .change(&artifact.file(index).unwrap(), overwrite)
            .unwrap();
        std::assert_matches!(
            artifact.publish(&seal),
            Err(PublishError::NotWhole { missing: 1 })
        );
        check_folder(&artifact.publish(&fill(&artifact)).unwrap(), &artifact);
    }
}

#[test]
fn commit_does_not_reread_a_file_that_nobody_else_wrote() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let artifact = store
        .begin(new(&manifest("org/m", &[("a.bin", 700_000)])))
        .unwrap();
    artifact.write_own_block(0, &bytes(&artifact, 0, 0)).unwrap();
    artifact.plumbing.descriptors.close_artifact(artifact.id);
    artifact
        .commit(&fill(&artifact), &|_| false)
        .expect("no block is read, so nothing can stop it");
}
