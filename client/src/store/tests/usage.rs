//! What counts as a use of a published model.

use super::*;

#[test]
fn reads_by_the_node_itself_do_not_count_as_use() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let plain = publish(&store, &usual());
    let artifact = publish(&store, &with_checksums("donor", &plain));
    // Older than the files' modification times, so that even `relatime` would record a read.
    let long_ago = SystemTime::UNIX_EPOCH + Duration::from_secs(1000);
    let paths = artifact.layout.files().iter().map(|file| file.path.as_str());
    for path in paths.chain(["."]) {
        let file = File::open(artifact.final_path().join(path)).unwrap();
        file.set_times(fs::FileTimes::new().set_accessed(long_ago))
            .unwrap();
    }
    let probe = |_| artifact.lock_if_unused().is_some();

    for depth in [Depth::Changed, Depth::Full] {
        store.check(artifact.model(), depth, &probe).unwrap();
    }
    artifact.suspect(0);
    artifact.check_suspects().unwrap();
    assert!(store.recheck(artifact.model()).unwrap());
    let copy = store.begin(new(&with_checksums("copy", &plain))).unwrap();
    reuse(&store, &copy);
    assert_eq!(copy.state(), CopyState::Whole);
    // Read as an upload or a delta does.
    let file = artifact.blocks().locate(0).unwrap().file;
    assert!(artifact.read_at(file, 0, &mut [0]));
    assert_eq!(artifact.last_use(), Some(long_ago));

    let _engine = File::open(artifact.final_path().join("a.bin")).unwrap();
    assert!(artifact.lock_if_unused().is_none());
}

#[test]
fn concurrent_probes_and_rereads_do_not_disturb_each_other() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let artifact = publish(&store, &usual());
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                for _ in 0..50 {
                    let _lock = artifact.lock_if_unused().expect("the model is unused");
                    std::thread::sleep(Duration::from_millis(1));
                }
            });
        }
        for _ in 0..20 {
            store.check(artifact.model(), Depth::Full, &|_| true).unwrap();
        }
    });
    assert_eq!(artifact.damage(), None);

    let lease = File::open(artifact.final_path()).unwrap();
    lease.lock_shared().unwrap();
    assert!(artifact.lock_if_unused().is_none());
}

#[test]
fn deleting_a_copy_aborts_its_reread() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let artifact = publish(&store, &usual());
    let delete = |_| store.delete(artifact.model(), Fence::default()).is_ok();
    let error = store.check(artifact.model(), Depth::Full, &delete).unwrap_err();
    assert!(matches!(error, StoreError::Closed { .. }), "{error}");
    assert_eq!(store.check_totals(), (0, 0));
}
