//! Writes that bypass the page cache.

use super::*;
use crate::store::Reader;

/// Starts staging a model with one file of eight blocks and a partial block, and one file of one block.
fn begin(store: &Store) -> Arc<LocalCopy> {
    let files = [("large", 8 * u64::from(BLOCK) + 1000), ("small", BLOCK.into())];
    let copy = store.begin(new(&manifest("m", &files))).unwrap();
    // Force direct I/O, which the store would not use if the temporary directory is a tmpfs.
    copy.if_staging(|staging| staging.is_direct = true);
    copy
}

#[test]
fn readers_never_see_stale_pages_while_blocks_are_written_in_parallel() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_without_checkers(dir.path(), DirectIo::On);
    let copy = begin(&store);
    let (path, blocks) = (copy.file_path(0), 0..copy.blocks().len());
    for variant in 0..20 {
        copy.forget(&Vec::from_iter(blocks.clone())).unwrap();
        std::thread::scope(|scope| {
            // Another program's read-ahead caches blocks that are about to be written.
            scope.spawn(|| fs::read(&path).unwrap());
            for block in blocks.clone() {
                let (copy, bytes) = (&copy, bytes(&copy, block, variant));
                scope.spawn(move || {
                    copy.write_own_block(block, &bytes).unwrap();
                    assert!(copy.read_block(block).unwrap() == bytes, "block {block}");
                });
            }
        });
    }
    let published = copy.publish(&copy.seal_if_whole().unwrap()).unwrap();
    let expected = Vec::from_iter((0..9).flat_map(|block| bytes(&copy, block, 19)));
    assert!(fs::read(published.join("large")).unwrap() == expected);
}

#[test]
fn only_blocks_written_with_direct_io_and_still_in_the_copy_are_served_from_memory() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_without_checkers(dir.path(), DirectIo::On);
    let copy = begin(&store);
    let _reader = copy.keep_recent(Reader::Peer);
    fill(&copy);
    copy.forget(&[0]).unwrap();
    let in_memory = |block: &u32| {
        copy.recent(*block, Reader::Peer)
            .is_some_and(|got| got == bytes(&copy, *block, 0))
    };
    // A file system may refuse direct I/O, after which the page cache has everything.
    let expected = if copy.is_direct() { 1..8 } else { 0..0 };
    assert!((0..10).filter(in_memory).eq(expected));
}
