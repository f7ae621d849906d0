//! What counts as a use of a published model.

use super::*;

#[test]
fn reads_by_the_node_itself_do_not_count_as_use() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let plain = publish(&store, &usual());
    let local_copy = publish(&store, &with_checksums("donor", &plain));
    // Older than the files' modification times, so that even `relatime` would record a read.
    let long_ago = SystemTime::UNIX_EPOCH + Duration::from_secs(1000);
    let paths = local_copy.layout.files().iter().map(|file| file.path.as_str());
    for path in paths.chain(["."]) {
        let file = File::open(local_copy.final_path().join(path)).unwrap();
        file.set_times(fs::FileTimes::new().set_accessed(long_ago))
            .unwrap();
    }
    let probe = |_| local_copy.lock_if_unused().is_some();

    for depth in [Depth::Changed, Depth::Full] {
        store.check(local_copy.model(), depth, &probe).unwrap();
    }
    local_copy.suspect(0);
    local_copy.check_suspects().unwrap();
    assert!(store.recheck(local_copy.model()).unwrap());
    let copy = store.begin(new(&with_checksums("copy", &plain))).unwrap();
    reuse(&store, &copy);
    assert_eq!(copy.state(), CopyState::Whole);
    // Read as an upload or a delta does.
    let file = local_copy.blocks().locate(0).unwrap().file;
    assert!(local_copy.read_at(file, 0, &mut [0]));
    assert_eq!(local_copy.last_use(), Some(long_ago));

    let _engine = File::open(local_copy.final_path().join("a.bin")).unwrap();
    assert!(local_copy.lock_if_unused().is_none());
}

#[test]
fn concurrent_probes_and_rereads_do_not_disturb_each_other() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let copy = publish(&store, &usual());
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                for _ in 0..50 {
                    let _lock = copy.lock_if_unused().expect("the model is unused");
                    std::thread::sleep(Duration::from_millis(1));
                }
            });
        }
        for _ in 0..20 {
            store.check(copy.model(), Depth::Full, &|_| true).unwrap();
        }
    });
    assert_eq!(copy.damage(), None);

    let lease = File::open(copy.final_path()).unwrap();
    lease.lock_shared().unwrap();
    assert!(copy.lock_if_unused().is_none());
}

#[test]
fn deleting_a_copy_aborts_its_reread() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let copy = publish(&store, &usual());
    let delete = |_| store.delete(copy.model(), Fence::default()).is_ok();
    let error = store.check(copy.model(), Depth::Full, &delete).unwrap_err();
    assert!(matches!(error, StoreError::Closed { .. }), "{error}");
    assert_eq!(store.check_totals(), (0, 0));
}
