//! Tests the executor with a real store and a fake transfer.

use super::{
    order::{AcquireOrder, Layout, ReplicateOrder},
    *,
};
use crate::{
    store::{CopyState, Fence, NewCopy, StoreConfig},
    task::TaskFailure,
};
use bytes::Bytes;
use mooncake_proto::{
    digest::Algorithm,
    manifest::{BlockMap, Checksum, Manifest, ManifestFile, ObjectIds, Seal, Sources, root},
    pb::session as pb,
};
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::watch;

const BLOCK: u32 = 256 << 10;

pub(super) fn model(name: &str) -> ModelRef {
    ModelRef {
        model_id: name.into(),
        revision: "r".into(),
        format: "f".into(),
        provider: "p".into(),
    }
}

pub(super) fn fence(attempt: u64) -> Fence {
    Fence {
        recovery_epoch: 0,
        attempt,
    }
}

fn content() -> Vec<u8> {
    mooncake_testing::data::pattern(BLOCK as usize * 2 + 1000)
}

fn manifest(name: &str, checksum: Checksum) -> Manifest {
    let size_bytes = content().len() as u64;
    Manifest {
        model: model(name),
        file_manifest_version: "v1".into(),
        total_size_bytes: size_bytes,
        files: vec![ManifestFile {
            path: "sub/model.bin".into(),
            size_bytes,
            checksum,
            artifact_key: "k".into(),
            chunk_size_bytes: 100_000,
            chunk_count: size_bytes.div_ceil(100_000),
            object_prefix: "o".into(),
            objects: ObjectIds::derived("o", size_bytes.div_ceil(100_000)),
        }],
    }
}

fn plain(name: &str) -> Manifest {
    manifest(name, Checksum::Opaque("dummy".into()))
}

fn blocks_of(manifest: &Manifest) -> Vec<Vec<u8>> {
    let (map, content) = (BlockMap::new(manifest, BLOCK), content());
    (0..map.len())
        .map(|b| map.locate(b).unwrap())
        .map(|r| content[r.offset as usize..r.offset as usize + r.len as usize].to_vec())
        .collect()
}

fn seal_of(manifest: &Manifest) -> Seal {
    let digests: Vec<_> = blocks_of(manifest)
        .iter()
        .map(|b| Algorithm::Blake3.digest(b))
        .collect();
    Seal {
        block_size_bytes: BLOCK,
        algorithm: Algorithm::Blake3,
        root: root(Algorithm::Blake3, BLOCK, &manifest.digest(), &digests),
    }
}

/// A fake transfer that writes the model's content when `gate` opens. The next `corrupt_runs` transfers write corrupt
/// blocks.
struct FakeTransfer {
    gate: watch::Sender<bool>,
    started: AtomicUsize,
    running: AtomicUsize,
    max_running: AtomicUsize,
    corrupt_runs: AtomicUsize,
    peers: watch::Sender<usize>,
}

impl Default for FakeTransfer {
    fn default() -> Self {
        Self {
            gate: watch::Sender::new(false),
            started: AtomicUsize::new(0),
            running: AtomicUsize::new(0),
            max_running: AtomicUsize::new(0),
            corrupt_runs: AtomicUsize::new(0),
            peers: watch::Sender::new(0),
        }
    }
}

impl FakeTransfer {
    async fn work(
        &self,
        copy: &Arc<crate::store::LocalCopy>,
        cancel: &CancellationToken,
    ) -> Result<(), TaskFailure> {
        self.started.fetch_add(1, Ordering::SeqCst);
        let running = self.running.fetch_add(1, Ordering::SeqCst) + 1;
        self.max_running.fetch_max(running, Ordering::SeqCst);
        let blocks = blocks_of(copy.manifest());
        // Write one block immediately, and the rest when the gate opens.
        if !copy.has(0) {
            copy.write_own_block(0, &blocks[0]).unwrap();
        }
        let mut gate = self.gate.subscribe();
        let result = tokio::select! {
            _ = gate.wait_for(|open| *open) => Ok(()),
            () = cancel.cancelled() => Err(TaskFailure::canceled()),
        };
        if result.is_ok() {
            let damaged = self
                .corrupt_runs
                .try_update(Ordering::SeqCst, Ordering::SeqCst, |n| n.checked_sub(1))
                .is_ok();
            if copy.have_count() == copy.blocks().len() {
                copy.forget(&[1]).unwrap();
            }
            for (n, block) in blocks.into_iter().enumerate() {
                if !copy.has(n as u32) {
                    let mut block = block;
                    block[0] ^= u8::from(damaged);
                    copy.write_own_block(n as u32, &block).unwrap();
                }
            }
        }
        self.running.fetch_sub(1, Ordering::SeqCst);
        result
    }
}

impl Transfer for Arc<FakeTransfer> {
    fn acquire(&self, job: AcquireJob, cancel: CancellationToken) -> Boxed<Result<Seal, TaskFailure>> {
        let transfer = self.clone();
        Box::pin(async move {
            transfer.work(&job.copy, &cancel).await?;
            Ok(job.copy.seal_if_whole().expect("all blocks were written"))
        })
    }

    fn fetch(&self, job: FetchJob, cancel: CancellationToken) -> Boxed<Result<(), TaskFailure>> {
        let (transfer, mut peers) = (self.clone(), job.peers.clone());
        transfer.peers.send_replace(peers.borrow_and_update().len());
        let seen = transfer.clone();
        tokio::spawn(async move {
            while peers.changed().await.is_ok() {
                seen.peers.send_replace(peers.borrow_and_update().len());
            }
        });
        Box::pin(async move { transfer.work(&job.copy, &cancel).await })
    }
}

struct Fixture {
    transfer: Arc<FakeTransfer>,
    executor: Executor,
    store: Store,
}

impl Fixture {
    fn new(directory: &tempfile::TempDir) -> Self {
        let store = Store::open(StoreConfig::new(directory.path().join("models"))).unwrap();
        let transfer = Arc::new(FakeTransfer::default());
        let executor = Executor::start(
            store.clone(),
            Arc::new(transfer.clone()),
            Arc::default(),
            None,
            Arc::default(),
        );
        Self {
            transfer,
            executor,
            store,
        }
    }

    fn submit(&self, manifest: &Manifest, attempt: u64, payload: Payload) {
        let model = manifest.model.clone();
        self.executor
            .assign(Assignment::new(model, 1, fence(attempt), 1, payload));
    }

    /// Waits for a report that satisfies `is`.
    async fn report(&self, is: impl Fn(&pb::TaskReport) -> bool) -> pb::TaskReport {
        let mut changed = self.executor.reports().changed();
        let mut cursor = Cursor::default();
        let search = async {
            loop {
                changed.borrow_and_update();
                if let Some(found) = self
                    .executor
                    .reports()
                    .take_due(&mut cursor)
                    .0
                    .into_iter()
                    .find(&is)
                {
                    return found;
                }
                changed.changed().await.unwrap();
            }
        };
        tokio::time::timeout(std::time::Duration::from_secs(20), search)
            .await
            .expect("no such report")
    }

    async fn outcome(&self, outcome: pb::TaskOutcome) -> pb::TaskReport {
        self.report(|r| r.outcome() == outcome).await
    }

    async fn idle(&self) {
        let workers = &self.executor.workers;
        while !workers.lock().by_model.values().all(|h| h.inbox.is_idle()) {
            tokio::task::yield_now().await;
        }
    }

    /// Waits until `times` transfers have started and the first block is written.
    async fn started(&self, times: usize, manifest: &Manifest) {
        let search = async {
            while self.transfer.started.load(Ordering::SeqCst) < times
                || self.store.find(&manifest.model).is_none_or(|a| !a.has(0))
            {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(std::time::Duration::from_secs(20), search)
            .await
            .expect("the task does not start");
    }
}

fn layout(manifest: &Manifest) -> Layout {
    Layout {
        manifest: manifest.encode().into(),
        block_size: BLOCK,
        algorithm: Algorithm::Blake3,
    }
}

fn download(manifest: &Manifest) -> Payload {
    Payload::Acquire(AcquireOrder {
        layout: layout(manifest),
        sources: Redacted(Sources(vec!["/nowhere".into()]).encode().into()),
        expected_seal: None,
        require_checksums: false,
    })
}

fn replicate(manifest: &Manifest, seal: Option<Seal>) -> Payload {
    let peers = vec![pb::Peer {
        node_id: "n:1".into(),
        ..Default::default()
    }];
    Payload::Replicate(ReplicateOrder {
        layout: layout(manifest),
        peers,
        seal,
    })
}

#[tokio::test]
async fn download_is_published_only_after_the_master_commits_its_root_digest() {
    let directory = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(&directory);
    let m = plain("a");
    fixture.submit(&m, 1, download(&m));
    fixture.started(1, &m).await;
    assert!(fixture.executor.wants(&m.model));
    fixture.transfer.gate.send_replace(true);
    let acquired = fixture.outcome(pb::TaskOutcome::Acquired).await;
    assert_eq!(acquired.seal, Some(seal_of(&m).into()));
    assert_eq!(
        (acquired.verified_bytes, acquired.verified_blocks),
        (content().len() as u64, 3)
    );
    assert!(acquired.checksum_verified);
    assert!(
        matches!(fixture.store.find(&m.model).unwrap().state(), CopyState::Whole),
        "nothing is published before the seal"
    );

    fixture.submit(&m, 1, Payload::Sealed(seal_of(&m)));
    let staged = fixture.outcome(pb::TaskOutcome::Staged).await;
    assert_eq!(staged.seal, Some(seal_of(&m).into()));
    assert_eq!(
        (staged.verified_bytes, staged.objects_done),
        (content().len() as u64, 6)
    );
    let file = std::path::Path::new(&staged.local_path).join("sub/model.bin");
    assert_eq!(std::fs::read(file).unwrap(), content());
    assert!(!fixture.executor.wants(&m.model));

    // The next leader repeats the assignment, and gets the outcome without new work.
    fixture.submit(&m, 1, download(&m));
    fixture.outcome(pb::TaskOutcome::Staged).await;
    assert_eq!(fixture.transfer.started.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn repeated_assignment_updates_peers_and_seal_without_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(&directory);
    let m = plain("a");
    fixture.submit(&m, 1, replicate(&m, None));
    fixture.started(1, &m).await;
    assert_eq!(*fixture.transfer.peers.borrow(), 1);
    fixture.submit(&m, 1, Payload::PeersChanged(vec![pb::Peer::default(); 3]));
    fixture
        .transfer
        .peers
        .subscribe()
        .wait_for(|n| *n == 3)
        .await
        .unwrap();
    fixture.submit(&m, 1, replicate(&m, Some(seal_of(&m))));
    fixture
        .transfer
        .peers
        .subscribe()
        .wait_for(|n| *n == 1)
        .await
        .unwrap();
    fixture.transfer.gate.send_replace(true);
    fixture.outcome(pb::TaskOutcome::Staged).await;
    assert_eq!(fixture.transfer.started.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn a_later_attempt_starts_after_the_earlier_one_stopped_and_reuses_its_blocks() {
    let directory = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(&directory);
    let m = plain("a");
    fixture.submit(&m, 1, download(&m));
    fixture.started(1, &m).await;
    fixture.submit(&m, 2, replicate(&m, Some(seal_of(&m))));
    fixture.started(2, &m).await;
    fixture.transfer.gate.send_replace(true);
    let staged = fixture.outcome(pb::TaskOutcome::Staged).await;
    assert_eq!(staged.fence, Some(fence(2).into()));
    assert_eq!(staged.kind(), pb::TaskKind::Replicate);
    assert_eq!(fixture.transfer.max_running.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn stale_assignment_is_refused_across_restarts() {
    let directory = tempfile::tempdir().unwrap();
    let m = plain("a");
    let fixture = Fixture::new(&directory);
    fixture.submit(&m, 3, download(&m));
    fixture.started(1, &m).await;
    fixture.submit(&m, 2, replicate(&m, None));
    let refused = fixture.outcome(pb::TaskOutcome::Failed).await;
    assert_eq!(
        (refused.fence, refused.failure.unwrap().code.as_str()),
        (Some(fence(2).into()), "stale_fence")
    );
    fixture
        .report(|r| r.outcome() == pb::TaskOutcome::Running && r.fence == Some(fence(3).into()))
        .await;
    fixture.executor.shutdown().await;
    let Fixture {
        executor,
        store,
        transfer,
    } = fixture;
    drop((executor, store, transfer));

    let fixture = Fixture::new(&directory);
    fixture.submit(&m, 2, replicate(&m, None));
    assert_eq!(
        fixture
            .outcome(pb::TaskOutcome::Failed)
            .await
            .failure
            .unwrap()
            .code,
        "stale_fence"
    );
    assert_eq!(fixture.transfer.started.load(Ordering::SeqCst), 0);
    // The attempt that was accepted before the restart can resume.
    fixture.submit(&m, 3, download(&m));
    fixture.started(1, &m).await;
    fixture.executor.shutdown().await;
}

#[tokio::test]
async fn revoke_keeps_blocks_and_delete_removes_them() {
    let directory = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(&directory);
    let m = plain("a");
    fixture.submit(&m, 1, download(&m));
    fixture.started(1, &m).await;
    fixture.submit(&m, 1, Payload::Revoke("canceled".into()));
    fixture.submit(&m, 1, download(&m)); // Refused: attempt 1 was revoked.
    fixture.submit(&m, 2, download(&m));
    fixture.started(2, &m).await;
    assert!(fixture.store.find(&m.model).unwrap().has(0));
    assert_eq!(fixture.transfer.started.load(Ordering::SeqCst), 2);

    let mut changed = fixture.store.changed();
    fixture.submit(&m, 2, Payload::Delete("gone".into()));
    while fixture.store.find(&m.model).is_some() {
        changed.changed().await.unwrap();
    }
    assert_eq!(
        fixture.executor.reports().outcome(&m.model),
        None,
        "nothing is reported for a deleted artifact"
    );
}

#[tokio::test]
async fn copy_that_never_matches_the_seal_fails_after_three_repairs() {
    let directory = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(&directory);
    let m = plain("a");
    fixture.transfer.corrupt_runs.store(1, Ordering::SeqCst);
    fixture.transfer.gate.send_replace(true);
    fixture.submit(&m, 1, replicate(&m, Some(seal_of(&m))));
    let failed = fixture
        .report(|r| matches!(r.outcome(), pb::TaskOutcome::Staged | pb::TaskOutcome::Failed))
        .await;
    // The fake never rewrites the corrupt block 2, so every repair fails and the copy is never published.
    assert_eq!(failed.failure.unwrap().code, "root_mismatch");
    assert_eq!(
        fixture.transfer.started.load(Ordering::SeqCst),
        4,
        "once and three repairs"
    );
    assert!(!matches!(
        fixture.store.find(&m.model).unwrap().state(),
        CopyState::Staged { .. }
    ));
}

#[tokio::test]
async fn download_fails_if_the_committed_seal_differs() {
    let directory = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(&directory);
    let m = plain("a");
    fixture.transfer.gate.send_replace(true);
    fixture.submit(&m, 1, download(&m));
    fixture.outcome(pb::TaskOutcome::Acquired).await;
    let other = Seal {
        root: Algorithm::Blake3.digest(b"other"),
        ..seal_of(&m)
    };
    fixture.submit(&m, 1, Payload::Sealed(other));
    let failure = fixture.outcome(pb::TaskOutcome::Failed).await.failure.unwrap();
    assert_eq!(
        (failure.code.as_str(), failure.retryable),
        ("source_changed", false)
    );
}

#[tokio::test]
async fn invalid_assignments_fail_with_their_error_code() {
    let directory = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(&directory);
    let (m, strict, odd) = (plain("a"), plain("strict"), plain("odd"));
    let unreadable = Payload::Replicate(ReplicateOrder {
        layout: Layout {
            manifest: Bytes::from_static(b"\x09nonsense"),
            ..layout(&m)
        },
        peers: Vec::new(),
        seal: None,
    });
    fixture.submit(&m, 1, unreadable);
    let Payload::Acquire(order) = download(&strict) else {
        unreachable!()
    };
    fixture.submit(
        &strict,
        1,
        Payload::Acquire(AcquireOrder {
            require_checksums: true,
            ..order
        }),
    );
    let Payload::Acquire(order) = download(&odd) else {
        unreachable!()
    };
    let odd_layout = Layout {
        block_size: 12345,
        ..layout(&odd)
    };
    fixture.submit(
        &odd,
        1,
        Payload::Acquire(AcquireOrder {
            layout: odd_layout,
            ..order
        }),
    );
    for (m, code) in [
        (m, "order_unreadable"),
        (strict, "checksum_required"),
        (odd, "invalid_artifact"),
    ] {
        let is = |r: &pb::TaskReport| {
            r.outcome() == pb::TaskOutcome::Failed && r.model == Some(m.model.clone().into())
        };
        let failure = fixture.report(is).await.failure.unwrap();
        assert_eq!(
            (failure.code.as_str(), failure.retryable),
            (code, false),
            "{}",
            failure.message
        );
    }
    assert_eq!(fixture.transfer.started.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn shutdown_stops_tasks_without_failing_them_and_ignores_new_assignments() {
    let directory = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(&directory);
    let m = plain("a");
    fixture.submit(&m, 1, download(&m));
    fixture.started(1, &m).await;
    fixture.executor.shutdown().await;
    assert_eq!(fixture.transfer.running.load(Ordering::SeqCst), 0);
    assert_eq!(
        fixture.executor.reports().outcome(&m.model),
        Some(Outcome::Running)
    );
    fixture.submit(&m, 2, download(&m));
    assert_eq!(fixture.transfer.started.load(Ordering::SeqCst), 1);
}

/// Dropping an idle worker does not lose its outcome or revocation.
#[tokio::test]
async fn repeated_assignment_restarts_nothing_after_its_worker_was_dropped() {
    let directory = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(&directory);
    let (ended, revoked) = (plain("ended"), plain("revoked"));
    fixture.submit(&revoked, 1, replicate(&revoked, None));
    fixture.started(1, &revoked).await;
    fixture.submit(&revoked, 1, Payload::Revoke("canceled".into()));
    fixture.transfer.gate.send_replace(true);
    fixture.submit(&ended, 1, replicate(&ended, Some(seal_of(&ended))));
    fixture.outcome(pb::TaskOutcome::Staged).await;
    for n in 0..2 * MAX_WORKERS {
        fixture.submit(&plain(&n.to_string()), 1, Payload::PeersChanged(Vec::new()));
        // Only an idle worker can be dropped.
        fixture.idle().await;
    }
    let workers = |m: &Manifest| fixture.executor.workers.lock().by_model.contains_key(&m.model);
    assert!(!workers(&ended) && !workers(&revoked));
    fixture.submit(&revoked, 1, replicate(&revoked, None));
    fixture.submit(&ended, 1, replicate(&ended, Some(seal_of(&ended))));
    let again = fixture.outcome(pb::TaskOutcome::Staged).await;
    assert_eq!(again.model, Some(ended.model.clone().into()));
    fixture.idle().await;
    assert_eq!(
        fixture.transfer.started.load(Ordering::SeqCst),
        2,
        "neither starts again"
    );
    // A later attempt does start.
    fixture.submit(&revoked, 2, replicate(&revoked, Some(seal_of(&revoked))));
    fixture
        .report(|r| r.outcome() == pb::TaskOutcome::Staged && r.fence == Some(fence(2).into()))
        .await;
}

/// Rehashing the blocks that were stored before a restart may take hours.
#[tokio::test]
async fn long_rehash_blocks_no_other_task_and_can_be_revoked() {
    let directory = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(&directory);
    fixture.transfer.gate.send_replace(true);
    let (m, small) = (plain("a"), plain("small"));
    let first = fixture
        .store
        .begin(NewCopy {
            model: m.model.clone(),
            generation: 1,
            manifest: Arc::new(m.clone()),
            block_size: BLOCK,
            algorithm: Algorithm::Blake3,
        })
        .unwrap();
    for (n, block) in blocks_of(&m).iter().enumerate().take(2) {
        first.write_own_block(n as u32, block).unwrap();
    }
    first.flush().unwrap();
    first.close("for the test");
    drop(first);
    // Stall all rehashing.
    let all = fixture.executor.shared.store.resources().limits.rehashes() as u32;
    let slots = fixture.executor.shared.rehashes.acquire_many(all).await.unwrap();
    for attempt in 1..=MAX_BEGINS as u64 + 1 {
        fixture.submit(&m, attempt, replicate(&m, Some(seal_of(&m))));
    }
    fixture.submit(&small, 1, replicate(&small, Some(seal_of(&small))));
    let staged = fixture.outcome(pb::TaskOutcome::Staged).await;
    assert_eq!(
        staged.model,
        Some(small.model.clone().into()),
        "it has nothing to hash"
    );
    fixture.submit(&m, 9, Payload::Revoke("canceled".into()));
    let mut changed = fixture.executor.reports().changed();
    fixture.submit(&m, 10, replicate(&m, Some(seal_of(&m))));
    let is_tenth = |r: &pb::TaskReport| r.fence == Some(fence(10).into());
    let search = async {
        while !fixture
            .executor
            .reports()
            .take_due(&mut Cursor::default())
            .0
            .iter()
            .any(is_tenth)
        {
            changed.changed().await.unwrap();
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(20), search)
        .await
        .expect("the revoked one ended");
    let resumed = fixture.store.find(&m.model).unwrap();
    let mut progress = resumed.progress();
    let fetched = progress.wait_for(|_| resumed.have_count() > 0);
    let fetched = tokio::time::timeout(std::time::Duration::from_secs(20), fetched)
        .await
        .is_ok();
    assert!(fetched, "the fetch does not wait for the rehash");
    assert!(!resumed.rehashed() && !resumed.is_published());
    drop(slots);
    fixture
        .report(|r| r.outcome() == pb::TaskOutcome::Staged && is_tenth(r))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stages_many_models_concurrently() {
    let directory = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(&directory);
    fixture.transfer.gate.send_replace(true);
    let models: Vec<_> = (0..60).map(|n| plain(&n.to_string())).collect();
    for m in &models {
        fixture.submit(m, 1, replicate(m, Some(seal_of(m))));
    }
    for m in &models {
        let wire = Some(m.model.clone().into());
        fixture
            .report(|r| r.outcome() == pb::TaskOutcome::Staged && r.model == wire)
            .await;
    }
}
