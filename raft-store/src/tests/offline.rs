//! Tests of recovery and restore, on data directories that no master is running on.

use std::collections::BTreeSet;

use super::*;

const RECOVERED_TERM: u64 = 9;

fn node(disk_id: &str) -> Node {
    Node {
        rpc_address: "h:1".into(),
        http_address: "h:2".into(),
        disk_id: disk_id.into(),
    }
}

fn new_life(index: u64, disk_id: &str) -> NewLife {
    let at = log_id(RECOVERED_TERM, index);
    let membership =
        Membership::new(vec![BTreeSet::from([1])], BTreeMap::from([(1, node(disk_id))])).unwrap();
    NewLife {
        vote: Vote::new(RECOVERED_TERM, 1),
        meta: SnapshotMeta {
            last_log_id: Some(at),
            last_membership: StoredMembership::new(Some(at), membership),
        },
        state: encoder(
            postcard::to_allocvec(&Chain {
                count: index,
                ..Chain::default()
            })
            .unwrap(),
        ),
    }
}

/// Creates a store with entries 1 to 20 of term 3 and a snapshot up to index 8. Returns its disk id.
async fn lived_in(path: &Path) -> String {
    let store = open(path);
    let mut log = store.take_log_store().unwrap();
    let mut machine = store.state_machine(Chain::default()).unwrap();
    log.save_vote(&Vote::new_committed(3, 2)).await.unwrap();
    append(&mut log, (1..=20).map(|index| entry(3, index)).collect())
        .await
        .unwrap();
    apply(&mut machine, (1..=8).map(|index| entry(3, index)).collect()).await;
    machine
        .get_snapshot_builder()
        .await
        .build_snapshot()
        .await
        .unwrap();
    let disk = store.identity().disk_id.clone();
    drop((log, machine));
    store.close().await.unwrap();
    disk
}

async fn assert_new_life(path: &Path, index: u64, disk_id: &str) {
    let store = open(path);
    assert_eq!(store.identity().disk_id, disk_id);
    let machine = store.state_machine(Chain::default()).unwrap();
    {
        let reader = machine.reader();
        let applied = reader.read();
        assert_eq!(applied.last_applied, Some(log_id(RECOVERED_TERM, index)));
        assert_eq!(applied.machine.count, index);
        assert_eq!(applied.membership.get_node(&1), Some(&node(disk_id)));
    }
    drop(machine);
    // Close the store explicitly, because its writer holds the database's lock until it exits.
    store.close().await.unwrap();
}

#[tokio::test]
async fn recovery_replaces_the_whole_log_with_a_snapshot_and_changes_the_disk_id() {
    let directory = tempfile::tempdir().unwrap();
    let old_disk = lived_in(directory.path()).await;
    let offline = Offline::open(directory.path()).unwrap();
    assert_eq!(offline.last_log_id(), Some(log_id(3, 20)));
    assert_eq!(offline.vote(), Some(&Vote::new_committed(3, 2)));
    assert_eq!(
        offline.snapshot().unwrap().unwrap().0.last_log_id,
        Some(log_id(3, 8))
    );
    let mut seen = Vec::new();
    offline
        .entries(|entry| {
            assert_right(&entry);
            seen.push(entry.log_id.index());
            Ok::<(), OpenError>(())
        })
        .unwrap();
    assert_eq!(
        seen,
        (9..=20).collect::<Vec<_>>(),
        "what the snapshot does not cover"
    );
    let identity = offline
        .begin_new_life("", |identity| new_life(21, &identity.disk_id))
        .unwrap();
    assert_ne!(
        identity.disk_id, old_disk,
        "whoever knew the old disk refuses this one"
    );
    assert_new_life(directory.path(), 21, &identity.disk_id).await;
    // The recovered directory can be opened for another recovery.
    let again = Offline::open(directory.path()).unwrap();
    assert_eq!(again.last_log_id(), Some(log_id(RECOVERED_TERM, 21)));
    again
        .entries(|entry| -> Result<(), OpenError> { panic!("{entry:?}") })
        .unwrap();
}

#[tokio::test]
async fn recovery_interrupted_at_any_step_blocks_opening_until_it_is_rerun() {
    // The four cases leave: only the marker; also the new identity; also the snapshot; and everything done except
    // removing the marker.
    for steps in 0..4 {
        let directory = tempfile::tempdir().unwrap();
        lived_in(directory.path()).await;
        if steps == 0 {
            std::fs::write(
                directory.path().join("unfinished"),
                "`recover --force-new-cluster`\n",
            )
            .unwrap();
        } else {
            let offline = Offline::open(directory.path()).unwrap();
            assert_eq!(offline.begun(), None);
            crate::offline::cut_off_after(offline, steps, "members 1, 2, 3", |identity| {
                new_life(21, &identity.disk_id)
            });
        }
        let why = refused(directory.path());
        assert!(
            why.contains("Run it again") && !why.contains("members"),
            "{steps}: {why}"
        );
        let offline = Offline::open(directory.path()).unwrap();
        // The first run's note survives a second run that is interrupted too and has a different note.
        if steps > 0 {
            assert_eq!(offline.begun(), Some("members 1, 2, 3"), "{steps}");
            let next = offline.last_log_id().unwrap().index() + 1;
            crate::offline::cut_off_after(offline, 1, "members 1", |identity| {
                new_life(next, &identity.disk_id)
            });
        } else {
            drop(offline);
        }
        let offline = Offline::open(directory.path()).unwrap();
        let noted = ["", "members 1, 2, 3"][usize::from(steps > 0)];
        assert_eq!(offline.begun(), Some(noted), "{steps}");
        let next = offline.last_log_id().unwrap().index() + 1;
        assert!(next == 21 || next == 22, "{steps}: {next}");
        let identity = offline
            .begin_new_life("members 1", |identity| new_life(next, &identity.disk_id))
            .unwrap();
        assert_new_life(directory.path(), next, &identity.disk_id).await;
    }
}

#[tokio::test]
async fn recovery_refuses_an_empty_directory_and_one_that_is_in_use() {
    let why = |path: &Path| match Offline::open(path) {
        Ok(_) => panic!("{} opened", path.display()),
        Err(error) => error.to_string(),
    };
    let directory = tempfile::tempdir().unwrap();
    assert!(why(directory.path()).contains("no master has ever run on it"));
    assert_eq!(
        std::fs::read_dir(directory.path()).unwrap().count(),
        0,
        "nothing was made"
    );
    let running = open(directory.path());
    assert!(why(directory.path()).contains("another process has it open"));
    running.close().await.unwrap();
}

#[tokio::test]
async fn restore_creates_a_data_directory_and_never_overwrites_one() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("new");
    // A dedicated file system has this directory, which must not prevent a restore.
    std::fs::create_dir_all(path.join("lost+found")).unwrap();
    create_directory(&path, "test-cluster", 1, "disk", &new_life(5, "disk")).unwrap();
    assert_new_life(&path, 5, "disk").await;
    let again = create_directory(&path, "test-cluster", 1, "disk", &new_life(5, "disk"));
    assert!(
        again
            .unwrap_err()
            .to_string()
            .contains("never writes over anything")
    );
    // After an interrupted restore, every operation refuses the directory and gives the remedy.
    std::fs::write(path.join("unfinished"), "`restore`\n").unwrap();
    assert!(refused(&path).contains("Delete the directory"));
    let again = create_directory(&path, "test-cluster", 1, "disk", &new_life(5, "disk"));
    assert!(again.unwrap_err().to_string().contains("Delete the directory"));
    assert!(matches!(Offline::open(&path), Err(OpenError::Unfit { .. })));
}

#[tokio::test]
async fn open_detects_a_recovery_interrupted_just_before_it_takes_the_lock() {
    let directory = tempfile::tempdir().unwrap();
    lived_in(directory.path()).await;
    let opened = Store::open_between(directory.path(), options(), false, || {
        let offline = Offline::open(directory.path()).unwrap();
        crate::offline::cut_off_after(offline, 1, "", |identity| new_life(21, &identity.disk_id));
    });
    assert!(matches!(opened, Err(OpenError::Unfinished { .. })));
}

#[tokio::test]
async fn log_end_is_reported_even_if_only_a_snapshot_is_left() {
    let directory = tempfile::tempdir().unwrap();
    lived_in(directory.path()).await;
    let store = open(directory.path());
    assert_eq!(store.log_end().last(), Some(log_id(3, 20)));
    store.close().await.unwrap();
    let offline = Offline::open(directory.path()).unwrap();
    offline
        .begin_new_life("", |identity| new_life(21, &identity.disk_id))
        .unwrap();
    let store = open(directory.path());
    assert_eq!(store.log_end().last(), Some(log_id(RECOVERED_TERM, 21)));
    store.close().await.unwrap();
}
