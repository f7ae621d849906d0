//! Reads of published files, as the hub endpoint makes them.

use super::*;

/// Reads the start of the second block of `a.bin`.
fn read(copy: &Arc<LocalCopy>) -> std::io::Result<Vec<u8>> {
    let start = u64::from(BLOCK);
    Ok(copy.open_published(0)?.read(start..start + 100)?.to_vec())
}

/// The node hashes the whole block only if its CRCs are unknown, and only then notices damage in another piece.
#[test]
fn first_read_detects_corruption_and_hashes_only_after_a_restart() {
    for restarts in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let mut store = open_without_checkers(dir.path(), DirectIo::Off);
        let layout = NewCopy {
            block_size: 2 * BLOCK,
            ..new(&usual())
        };
        let mut copy = store.begin(layout).unwrap();
        copy.publish(&fill(&copy)).unwrap();
        if restarts {
            drop((copy, store));
            store = open_without_checkers(dir.path(), DirectIo::Off);
            copy = store.find(&usual().model).unwrap();
        }
        let (mut file, second) = (copy.open_published(0).unwrap(), u64::from(BLOCK));
        flip(&copy.file_path(0), second + 1000);
        assert_eq!(file.read(0..100).is_err(), restarts);
        assert!(file.read(second..second + 100).is_err(), "restarts: {restarts}");
    }
}

#[test]
fn block_that_matches_its_committed_digest_is_readable_despite_an_outdated_crc() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let copy = publish(&store, &usual());
    let version = copy.version(state::Place::Final, 0).unwrap();
    let mut outdated = crate::pieces::PieceCrcs::default();
    outdated.update(&bytes(&copy, 1, 1));
    copy.note_crcs(&version, 1, &outdated);
    assert_eq!(read(&copy).unwrap(), bytes(&copy, 1, 0)[..100]);
}

#[test]
fn rewritten_block_is_verified_against_its_latest_content() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let copy = store.begin(new(&usual())).unwrap();
    let wrong = bytes(&copy, 1, 1);
    copy.write_own_block(1, &wrong).unwrap();
    copy.forget(&[1]).unwrap();
    copy.publish(&fill(&copy)).unwrap();
    let mut file = copy.open_published(0).unwrap();
    assert_eq!(read(&copy).unwrap(), bytes(&copy, 1, 0)[..100]);

    // As if the disk had lost the second write.
    let path = copy.file_path(0);
    fs::set_permissions(&path, PermissionsExt::from_mode(0o644)).unwrap();
    let writer = File::options().write(true).open(path).unwrap();
    writer.write_all_at(&wrong, BLOCK.into()).unwrap();
    assert!(file.read(BLOCK.into()..u64::from(BLOCK) + 100).is_err());
}
