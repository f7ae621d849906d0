//! Tests how often resumed blocks are reread, and that no change to them is missed.

use super::*;
use std::sync::atomic::AtomicU64;

const HAD_BYTES: u64 = 2 * BLOCK as u64;

fn large() -> Arc<Manifest> {
    manifest("m", &[("a.bin", 3 * HAD_BYTES)])
}

fn with_two_blocks(root: &Path) -> Store {
    let store = open(root);
    let copy = store.begin(new(&large())).unwrap();
    for block in 0..2 {
        copy.write_own_block(block, &bytes(&copy, block, 0)).unwrap();
    }
    copy.flush().unwrap();
    store
}

fn restarted(root: &Path) -> Store {
    drop(with_two_blocks(root));
    let store = open(root);
    store.copies()[0].rescan(&|| false);
    store
}

/// Runs a new task to its end, and returns the bytes that its commit read.
fn finish(store: &Store) -> Result<u64, PublishError> {
    commit(&store.begin(new(&large())).unwrap())
}

fn commit(copy: &Arc<LocalCopy>) -> Result<u64, PublishError> {
    let read = AtomicU64::new(0);
    let count = |bytes| {
        read.fetch_add(bytes, Ordering::Relaxed);
        true
    };
    check_directory(&copy.commit(&fill(copy), &count)?, copy);
    Ok(read.into_inner())
}

#[test]
fn commit_does_not_repeat_the_rescan() {
    let root = tempfile::tempdir().unwrap();
    assert_eq!(finish(&restarted(root.path())).unwrap(), 0);
}

#[test]
fn commit_rereads_only_the_blocks_that_an_earlier_task_wrote() {
    let root = tempfile::tempdir().unwrap();
    assert_eq!(finish(&with_two_blocks(root.path())).unwrap(), HAD_BYTES);
}

#[test]
fn write_after_the_rescan_is_found_even_if_file_times_hide_it() {
    let root = tempfile::tempdir().unwrap();
    let store = restarted(root.path());
    let file = File::options()
        .write(true)
        .open(staging_file(root.path(), &large(), "a.bin"))
        .unwrap();
    file.write_all_at(b"wrong", 0).unwrap();
    store.copies()[0]
        .bind(0)
        .unwrap()
        .restamp(version::Stamp::of_open(&file).unwrap());
    std::assert_matches!(finish(&store), Err(PublishError::NotWhole { missing: 1 }));
    finish(&store).unwrap();
}

#[test]
fn reported_progress_includes_the_blocks_that_await_the_rescan() {
    let root = tempfile::tempdir().unwrap();
    let store = with_two_blocks(root.path());
    store.copies()[0].close("for the test");
    let copy = store.begin_staging(new(&large()), &Reusable::default()).unwrap();
    for expected in [Some((0, HAD_BYTES)), Some((HAD_BYTES / 2, HAD_BYTES)), None] {
        assert_eq!(
            (copy.stored_bytes(), copy.rescan_progress()),
            (HAD_BYTES, expected)
        );
        copy.rehash_step(1);
    }
}

#[test]
fn commit_does_not_repeat_the_rescan_of_a_sparse_file() {
    use rustix::fs::{FallocateFlags, fallocate};
    let root = tempfile::tempdir().unwrap();
    drop(with_two_blocks(root.path()));
    let file = File::options()
        .write(true)
        .open(staging_file(root.path(), &large(), "a.bin"))
        .unwrap();
    fallocate(
        file,
        FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
        HAD_BYTES,
        HAD_BYTES,
    )
    .unwrap();
    let store = open(root.path());
    store.copies()[0].rescan(&|| false);
    assert_eq!(finish(&store).unwrap(), 0);
}

#[test]
fn commit_does_not_reread_a_block_that_was_read_for_a_checksum() {
    let root = tempfile::tempdir().unwrap();
    let store = with_two_blocks(root.path());
    let (copy, mut read) = (store.begin(new(&large())).unwrap(), Vec::new());
    copy.read_pieces(0, &mut [0; 4096], |piece| read.extend_from_slice(piece))
        .unwrap();
    assert!(read == bytes(&copy, 0, 0));
    assert_eq!(commit(&copy).unwrap(), HAD_BYTES / 2);
}
