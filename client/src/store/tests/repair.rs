//! Reading a copy while it is being repaired.

use super::*;

#[test]
fn a_repaired_block_is_readable_while_its_file_is_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let copy = publish(&store, &usual());
    let (index, expected) = (copy.blocks().locate(0).unwrap().file, bytes(&copy, 0, 0));
    flip(&copy.file_path(index), 0);
    store.check(copy.model(), Depth::Full, &|_| true).unwrap();
    assert!(copy.read_block(0).is_err());
    copy.write_own_block(0, &expected).unwrap();

    assert_eq!(copy.read_block(0).unwrap(), expected);
    copy.abandon_repair();
    assert!(copy.read_block(0).is_err());

    copy.write_own_block(0, &expected).unwrap();
    let seal = copy.seal_if_whole().unwrap();
    std::thread::scope(|scope| {
        let commit = scope.spawn(|| copy.publish(&seal).unwrap());
        while !commit.is_finished() {
            copy.context.descriptors.close_copy(copy.id);
            assert_eq!(copy.read_block(0).unwrap(), expected);
        }
    });
}

#[test]
fn read_during_an_abandoned_repair_does_not_corrupt_the_next_repair() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let copy = publish(&store, &usual());
    let seal = copy.seal_if_whole().unwrap();
    let (index, block) = (copy.blocks().locate(0).unwrap().file, bytes(&copy, 0, 0));
    for _ in 0..20 {
        flip(&copy.file_path(index), 0);
        store.check(copy.model(), Depth::Full, &|_| true).unwrap();
        copy.write_own_block(0, &block).unwrap();
        std::thread::scope(|scope| {
            let abandon = scope.spawn(|| copy.abandon_repair());
            while !abandon.is_finished() {
                let _ = copy.read_block(0);
            }
        });
        copy.write_own_block(0, &block).unwrap();
        check_directory(&copy.publish(&seal).unwrap(), &copy);
    }
}

#[test]
fn pending_reread_survives_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let start = || open_without_checkers(dir.path(), DirectIo::Auto);
    let store = start();
    let copy = publish(&store, &usual());
    let (path, new) = (copy.file_path(0), dir.path().join("new"));
    fs::write(&new, vec![0; 700_000]).unwrap();
    File::open(&new)
        .unwrap()
        .set_modified(path.metadata().unwrap().modified().unwrap())
        .unwrap();
    fs::rename(new, path).unwrap();
    copy.check_file(0).unwrap();
    drop((store, copy));
    assert!(!start().recheck(&usual().model).unwrap());
}

#[test]
fn a_file_that_was_replaced_while_the_store_was_closed_is_reread() {
    let dir = tempfile::tempdir().unwrap();
    let copy = publish(&open(dir.path()), &usual());
    let (path, record) = (
        copy.file_path(0),
        copy.layout.published_record_path().metadata().unwrap(),
    );
    let (modified, new) = (
        path.metadata().unwrap().modified().unwrap(),
        dir.path().join("new"),
    );
    drop(copy);
    while new
        .metadata()
        .map_or(true, |meta| meta.created().unwrap() <= record.created().unwrap())
    {
        trash::remove_tree(&new)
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
    let copy = publish(&open(&old), &usual());
    flip(&copy.file_path(0), 0);
    let born = |path: &Path| path.metadata().unwrap().created().unwrap();
    while !new.exists() || born(&new.join(OWN)) <= born(copy.final_path()) {
        trash::remove_tree(&new).unwrap();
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
    let copy = publish(&open(&new), &usual());
    check_directory(copy.final_path(), &copy);
}

#[test]
fn outside_write_concurrent_with_the_nodes_write_fails_the_commit() {
    // The first file is watched for other writers, and the second is too small to be watched.
    for index in [0, 1] {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        let copy = store.begin(new(&usual())).unwrap();
        let seal = fill(&copy);
        let overwrite = || {
            flip(&copy.file_path(index), 0);
            Ok(())
        };
        copy.bind(index)
            .unwrap()
            .change(&copy.file(index).unwrap(), overwrite)
            .unwrap();
        std::assert_matches!(copy.publish(&seal), Err(PublishError::NotWhole { missing: 1 }));
        check_directory(&copy.publish(&fill(&copy)).unwrap(), &copy);
    }
}

#[test]
fn commit_does_not_reread_a_file_that_nobody_else_wrote() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let copy = store
        .begin(new(&manifest("org/m", &[("a.bin", 700_000)])))
        .unwrap();
    copy.write_own_block(0, &bytes(&copy, 0, 0)).unwrap();
    copy.context.descriptors.close_copy(copy.id);
    copy.commit(&fill(&copy), &|_| false)
        .expect("no block is read, so nothing can stop it");
}
