//! Tests of the order, grouping and syncing of writes, and of reads from memory and disk.

use std::sync::Arc;

use futures_util::StreamExt as _;
use openraft::RaftLogReader as _;
use openraft::storage::LeaderBoundedStreamError;

use super::*;
use crate::engine::{AsyncEngine, Change, Engine, Family, Records};

fn big(term: u64, index: u64, size_bytes: usize) -> Entry {
    Entry {
        log_id: log_id(term, index),
        payload: EntryPayload::Normal(Command(vec![index as u8; size_bytes])),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_write_is_synced_except_the_committed_index() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path());
    let mut log = store.take_log_store().unwrap();
    let mut before = store.write_counts().syncs;
    let mut synced = |what: &str| {
        let now = store.write_counts().syncs;
        assert!(now > before, "{what} was acknowledged without a sync");
        before = now;
    };
    append(&mut log, (0..5).map(|index| entry(1, index)).collect())
        .await
        .unwrap();
    synced("an append");
    log.save_vote(&Vote::new(2, 1)).await.unwrap();
    synced("a vote");
    log.truncate_after(Some(log_id(1, 3))).await.unwrap();
    synced("a truncation");
    let mut machine = store.state_machine(Chain::default()).unwrap();
    apply(&mut machine, (0..2).map(|index| entry(1, index)).collect()).await;
    snapshot(&mut machine).await;
    drop(machine);
    let syncs = store.write_counts().syncs;
    log.purge(log_id(1, 1)).await.unwrap();
    // A purge within the log returns before its sync.
    let next_sync = async {
        while store.write_counts().syncs == syncs {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(30), next_sync)
        .await
        .expect("the purge was never synced");

    let counts = store.write_counts();
    log.save_committed(Some(log_id(1, 2))).await.unwrap();
    assert_eq!(log.read_committed().await.unwrap(), Some(log_id(1, 2)));
    // Saving the committed index causes no sync. The barrier in `close` below forces one.
    let later = store.write_counts();
    assert_eq!(later.syncs, counts.syncs);
    close(store, log).await;

    let store = open(directory.path());
    let mut log = store.take_log_store().unwrap();
    assert_eq!(log.read_committed().await.unwrap(), Some(log_id(1, 2)));
}

#[tokio::test(flavor = "multi_thread")]
async fn appended_entries_are_readable_both_before_and_after_they_are_durable() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path());
    let mut log = store.take_log_store().unwrap();
    let mut reader = log.get_log_reader().await;
    // Write 30 MiB, which is more than the store keeps in memory.
    let (size, count) = (300 * 1024, 100);
    let mut waiting = Vec::new();
    for index in 0..count {
        let (done, flushed) = flush_signal();
        log.append([big(1, index, size)], IOFlushed::signal(done))
            .await
            .unwrap();
        assert_eq!(
            reader.try_get_log_entries(index..).await.unwrap(),
            [big(1, index, size)]
        );
        waiting.push(flushed);
    }
    for flushed in waiting {
        flushed.await.unwrap().unwrap();
    }
    let all: Vec<Entry> = (0..count).map(|index| big(1, index, size)).collect();
    assert!(
        reader.try_get_log_entries(..).await.unwrap() == all,
        "disk and memory together"
    );
    assert!(reader.try_get_log_entries(3..=97).await.unwrap() == all[3..=97]);
    for start in 0..count {
        let limited = reader.limited_get_log_entries(start, count).await.unwrap();
        assert!(
            !limited.is_empty() && limited.len() * size <= MAX_READ_BYTES,
            "{} entries",
            limited.len()
        );
        assert!(limited[..] == all[start as usize..][..limited.len()]);
    }
    let streamed: Vec<Entry> = reader
        .entries_stream(5..90)
        .await
        .map(Result::unwrap)
        .collect()
        .await;
    assert!(streamed == all[5..90], "a stream gives all of its range");
    assert!(reader.try_get_log_entries(count..).await.unwrap().is_empty());
    assert!(reader.limited_get_log_entries(0, 0).await.unwrap().is_empty());
    drop(reader);
    close(store, log).await;

    let store = open(directory.path());
    let mut log = store.take_log_store().unwrap();
    let mut reader = log.get_log_reader().await;
    assert!(
        reader.try_get_log_entries(..).await.unwrap() == all,
        "all from the disk"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn leaders_log_entry_stream_ends_with_an_error_when_the_vote_changes() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path());
    let mut log = store.take_log_store().unwrap();
    let vote = Vote::new_committed(1, 1);
    log.save_vote(&vote).await.unwrap();
    append(&mut log, (0..20).map(|index| big(1, index, 300 * 1024)).collect())
        .await
        .unwrap();
    let mut reader = log.get_log_reader().await;
    let mut stream = reader.leader_bounded_stream(vote.leader_id, 0..20).await;
    assert_eq!(stream.next().await.unwrap().unwrap().log_id, log_id(1, 0));
    log.save_vote(&Vote::new(2, 2)).await.unwrap();
    let rest: Vec<_> = stream.collect().await;
    assert!(rest.len() < 19, "entries went on under another vote");
    std::assert_matches!(rest.last(), Some(Err(LeaderBoundedStreamError::LeaderChanged(_))));
}

#[tokio::test(flavor = "multi_thread")]
async fn index_gap_decreasing_term_and_truncation_of_committed_entries_are_refused() {
    for (what, next) in [
        ("a hole", entry(2, 12)),
        ("an overwrite", entry(2, 9)),
        ("a falling term", entry(1, 10)),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let store = open(directory.path());
        let mut log = store.take_log_store().unwrap();
        append(&mut log, (0..10).map(|index| entry(2, index)).collect())
            .await
            .unwrap();
        assert!(append(&mut log, vec![next]).await.is_err(), "{what}");
        assert!(
            store.fatal().get().is_some(),
            "{what} is a broken caller: nothing goes on"
        );
        assert!(append(&mut log, vec![entry(2, 10)]).await.is_err());
        drop(log);
        assert!(store.close().await.is_err(), "what is queued cannot be durable");
        let store = open(directory.path());
        let mut log = store.take_log_store().unwrap();
        assert_eq!(log.get_log_state().await.unwrap().last_log_id, Some(log_id(2, 9)));
    }
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path());
    let mut log = store.take_log_store().unwrap();
    append(&mut log, (0..10).map(|index| entry(2, index)).collect())
        .await
        .unwrap();
    log.save_committed(Some(log_id(2, 5))).await.unwrap();
    log.truncate_after(Some(log_id(2, 5))).await.unwrap();
    assert!(
        log.truncate_after(Some(log_id(2, 4)))
            .await
            .unwrap_err()
            .to_string()
            .contains("committed")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn truncation_purge_and_later_appends_survive_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    fill(directory.path()).await;
    let store = open(directory.path());
    let mut log = store.take_log_store().unwrap();
    log.truncate_after(Some(log_id(2, 24))).await.unwrap();
    append(&mut log, (25..28).map(|index| entry(5, index)).collect())
        .await
        .unwrap();
    log.purge(log_id(2, 15)).await.unwrap();
    close(store, log).await;
    let store = open(directory.path());
    let mut log = store.take_log_store().unwrap();
    let state = log.get_log_state().await.unwrap();
    assert_eq!(
        (state.last_purged_log_id, state.last_log_id),
        (Some(log_id(2, 15)), Some(log_id(5, 27)))
    );
    let mut reader = log.get_log_reader().await;
    let entries = reader.try_get_log_entries(..).await.unwrap();
    let expected: Vec<Entry> = (16..25)
        .map(|index| entry(2, index))
        .chain((25..28).map(|index| entry(5, index)))
        .collect();
    assert_eq!(entries, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_see_a_consistent_log_during_concurrent_truncation() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path());
    let mut log = store.take_log_store().unwrap();
    let stop = Arc::new(std::sync::atomic::AtomicBool::new(false));
    let mut readers = Vec::new();
    for _ in 0..2 {
        let (mut reader, stop) = (log.get_log_reader().await, Arc::clone(&stop));
        readers.push(tokio::spawn(async move {
            while !stop.load(std::sync::atomic::Ordering::Relaxed) {
                let entries = reader.try_get_log_entries(..).await.unwrap();
                for pair in entries.windows(2) {
                    assert_eq!(pair[0].log_id.index() + 1, pair[1].log_id.index());
                    assert!(
                        pair[0].log_id < pair[1].log_id,
                        "{} then {}",
                        pair[0].log_id,
                        pair[1].log_id
                    );
                }
            }
        }));
    }
    let mut next = 0;
    for term in 1..60 {
        append(
            &mut log,
            (next..next + 8)
                .map(|index| big(term, index, 100 * 1024))
                .collect(),
        )
        .await
        .unwrap();
        next += 6;
        let mut reader = log.get_log_reader().await;
        let last = reader.try_get_log_entries(next - 1..next).await.unwrap()[0].log_id;
        log.truncate_after(Some(last)).await.unwrap();
        if next > 120 {
            let purge = reader.try_get_log_entries(next - 110..=next - 110).await.unwrap()[0].log_id;
            log.purge(purge).await.unwrap();
        }
    }
    stop.store(true, std::sync::atomic::Ordering::Relaxed);
    for reader in readers {
        reader.await.unwrap();
    }
}

#[tokio::test]
async fn dropping_the_last_handle_closes_the_database() {
    let directory = tempfile::tempdir().unwrap();
    for index in 0..20 {
        // Fails on RocksDB's lock if the previous round is still closing.
        let store = open(directory.path());
        let mut log = store.take_log_store().unwrap();
        assert_eq!(store.log_end().last().map_or(0, |id| id.index() + 1), index);
        let reader = log.get_log_reader().await;
        log.append([entry(1, index)], IOFlushed::noop()).await.unwrap();
        match index % 3 {
            0 => drop((log, reader, store)),
            1 => drop((reader, store, log)),
            _ => drop((store, log, reader)),
        }
    }
}

struct HungDisk;

impl Engine for HungDisk {
    fn write(&self, _: Vec<Change>, _: bool) -> std::io::Result<()> {
        Ok(())
    }

    fn scan(&self, _: Family, _: &[u8]) -> Records<'_> {
        Box::new(std::iter::empty())
    }
}

impl AsyncEngine for HungDisk {
    fn delay(&self, _: bool) -> futures_util::future::BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }
}

#[tokio::test(start_paused = true)]
async fn purge_waits_for_the_disk_only_if_it_moves_the_end_of_the_log() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::on_engine(directory.path(), options(), Arc::new(HungDisk)).unwrap();
    let (mut log, limit) = (store.take_log_store().unwrap(), std::time::Duration::from_secs(1));
    log.append(
        (0..3).map(|index| entry(1, index)),
        IOFlushed::signal(flush_signal().0),
    )
    .await
    .unwrap();
    tokio::time::timeout(limit, log.purge(log_id(1, 1)))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(
        log.get_log_reader().await.try_get_log_entries(..).await.unwrap(),
        [entry(1, 2)]
    );
    assert!(
        tokio::time::timeout(limit, log.purge(log_id(2, 9)))
            .await
            .is_err(),
        "this one moves the end"
    );
}
