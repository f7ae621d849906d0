//! Resource limits, and how a fetch ends.

use super::*;
use crate::rate::{LEAST, Rate};
use std::time::Instant;

/// However a fetch ends, later fetches pay its remaining debt to the rate limiter.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn download_limit_holds_across_many_small_fetches() {
    let (m, bytes, seal) = model_of(1);
    let rate = Arc::new(Rate::new(Some(LEAST)));
    let under_limit = || Options {
        config: SwarmConfig {
            download: rate.clone(),
            ..Default::default()
        },
        ..Default::default()
    };
    let a = Node::start("a", &m).await;
    a.fill(&bytes, a.all());
    let (_p, peers) = watch::channel(vec![a.peer(true)]);
    let (_s, seal_rx) = sealed(Some(seal));
    let mut nodes = Vec::new();
    for i in 0..4 {
        nodes.push(Node::start_with(&format!("n{i}"), &m, under_limit()).await);
    }
    let began = Instant::now();
    rate.wait(LEAST.burst_bytes()).await;
    for node in &nodes {
        finish(node.fetch(&peers, &seal_rx).0).await.unwrap();
    }
    let assert_paid = async |began: Instant, blocks: u32| {
        // This waits for any remaining debt.
        rate.wait(1).await;
        let least = Duration::from_secs_f64(f64::from(blocks * BLOCK) / LEAST.0 as f64);
        assert!(began.elapsed() >= least.mul_f64(0.99), "{:?}", began.elapsed());
    };
    assert_paid(began, 4).await;

    // Cancel a fetch while it waits for the limiter.
    let (m, bytes, seal) = model_of(12);
    let (a, b) = (
        Node::start("a", &m).await,
        Node::start_with("b", &m, under_limit()).await,
    );
    a.fill(&bytes, a.all());
    let (_p, peers) = watch::channel(vec![a.peer(true)]);
    let (_s, seal_rx) = sealed(Some(seal));
    let began = Instant::now();
    rate.wait(LEAST.burst_bytes()).await;
    let (task, cancel) = b.fetch(&peers, &seal_rx);
    b.wait_for("a block", |x| x.have_count() > 0).await;
    cancel.cancel();
    assert!(finish(task).await.unwrap_err().is_canceled());
    assert_paid(began, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn uploads_and_buffers_are_bounded() {
    let (m, bytes, seal) = model_of(160);
    let config = SwarmConfig {
        max_uploads: 1,
        buffer_bytes: 8 << 20,
        ..Default::default()
    };
    let a = Node::start_with(
        "a",
        &m,
        Options {
            config: config.clone(),
            ..Default::default()
        },
    )
    .await;
    a.fill(&bytes, a.all());
    let mut nodes = Vec::new();
    for i in 0..3 {
        let options = Options {
            config: config.clone(),
            ..Default::default()
        };
        nodes.push(Node::start_with(&format!("n{i}"), &m, options).await);
    }
    let (_p, peers) = watch::channel(vec![a.peer(false)]);
    let (_s, seal_rx) = sealed(Some(seal));
    let tasks: Vec<_> = nodes.iter().map(|n| n.fetch(&peers, &seal_rx).0).collect();
    for task in tasks {
        finish(task).await.unwrap();
    }
    assert_eq!(a.swarm.stats().uploads_peak.load(Ordering::Relaxed), 1);
    for n in &nodes {
        n.assert_equals(&bytes);
        // Every permit was returned. The semaphore prevents reserving more than the budget.
        assert_eq!(n.swarm.inner.resources.window.available(), 8 << 20);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fetch_waits_for_an_exhausted_budget_and_resumes() {
    let (m, bytes, seal) = model_of(4);
    let (a, b) = (Node::start("a", &m).await, Node::start("b", &m).await);
    a.fill(&bytes, a.all());
    let window = &b.swarm.inner.resources.window;
    let held = window.take(window.available()).await;
    let (_p, peers) = watch::channel(vec![a.peer(true)]);
    let (_s, seal_rx) = sealed(Some(seal));
    let (task, _) = b.fetch(&peers, &seal_rx);
    // The fetch connects, but requests nothing.
    let connected = async {
        while a.swarm.inner.server.connected() == 0 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(PATIENCE, connected).await.unwrap();
    assert_eq!(b.counters.load().0, 0);
    drop(held);
    finish(task).await.unwrap();
    b.assert_equals(&bytes);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fetch_fails_on_seal_mismatch_or_closed_staging() {
    let (m, _, seal) = model_of(2);
    let b = Node::start("b", &m).await;
    let (_p, peers) = watch::channel(vec![]);
    // A seal that this task's block size cannot reproduce.
    let (_s, wrong) = sealed(Some(Seal {
        block_size_bytes: 2 * BLOCK,
        ..seal
    }));
    let e = finish(b.fetch(&peers, &wrong).0).await.unwrap_err();
    assert_eq!((e.code.as_str(), e.retryable), ("seal_mismatch", false), "{e}");
    // The staging directory is removed during the fetch.
    let (_s, seal_rx) = sealed(Some(seal));
    let (task, _) = b.fetch(&peers, &seal_rx);
    let (store, model) = (b.store.clone(), m.model.clone());
    tokio::task::spawn_blocking(move || store.remove_staging(&model).unwrap())
        .await
        .unwrap();
    let e = finish(task).await.unwrap_err();
    assert_eq!((e.code.as_str(), e.retryable), ("staging_closed", true), "{e}");
}

/// The fetch is canceled while a write waits for the journal.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_written_after_a_fetch_has_returned() {
    let (m, bytes, seal) = model_of(12);
    let a = Node::start("a", &m).await;
    a.fill(&bytes, a.all());
    // Allow two unjournaled blocks.
    let b = Node::start_with_store("b", &m, Options::default(), |config| {
        config.unjournaled_limit_bytes = 2 * u64::from(BLOCK);
    })
    .await;
    let journal = HeldJournal::of(&b.copy);
    let (_p, peers) = watch::channel(vec![a.peer(true)]);
    let (_s, seal_rx) = sealed(Some(seal));
    let (task, cancel) = b.fetch(&peers, &seal_rx);
    b.wait_for("two blocks", |x| x.have_count() == 2).await;
    // The third write has reached the store and is blocked.
    writers_wait(&b.store, true).await;
    cancel.cancel();
    // Give the fetch time to return, which it would if it did not wait for the write.
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
    assert!(!task.is_finished(), "it has returned while a write is under way");
    journal.release();
    assert!(finish(task).await.unwrap_err().is_canceled());
    let held = b.copy.have_count();
    assert_eq!(b.store.waiting_writers(), 0);
    b.copy.flush().unwrap();
    assert_eq!(b.copy.have_count(), held);
}

/// The fetch is canceled while a write waits for the journal, and the write stays blocked beyond the drain timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_that_outlasts_the_drain_timeout_is_not_recorded() {
    let (m, bytes, seal) = model_of(12);
    let a = Node::start("a", &m).await;
    a.fill(&bytes, a.all());
    let options = Options {
        config: SwarmConfig {
            drain_timeout: Duration::from_millis(20),
            ..Default::default()
        },
        ..Default::default()
    };
    let b = Node::start_with_store("b", &m, options, |config| {
        config.unjournaled_limit_bytes = u64::from(BLOCK);
    })
    .await;
    let journal = HeldJournal::of(&b.copy);
    let (_p, peers) = watch::channel(vec![a.peer(true)]);
    let (_s, seal_rx) = sealed(Some(seal));
    let (task, cancel) = b.fetch(&peers, &seal_rx);
    writers_wait(&b.store, true).await;
    cancel.cancel();
    assert!(finish(task).await.unwrap_err().is_canceled());
    assert!(b.copy.closed().is_some(), "nothing counts any more");
    let counted = b.copy.have_count();
    journal.release();
    // A retry gets a new handle, once all writes through the old one have ended.
    let new = NewCopy {
        model: m.model.clone(),
        generation: 1,
        manifest: m.clone(),
        block_size: BLOCK,
        algorithm: Algorithm::Blake3,
    };
    let store = b.store.clone();
    let again = tokio::task::spawn_blocking(move || store.begin(new).unwrap())
        .await
        .unwrap();
    assert!(!Arc::ptr_eq(&again, &b.copy) && again.closed().is_none());
    assert_eq!(b.copy.have_count(), counted);
    let b = Node { copy: again, ..b };
    finish(b.fetch(&peers, &seal_rx).0).await.unwrap();
    b.assert_equals(&bytes);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_disk_stops_block_requests_but_does_not_block_the_shared_connection() {
    let ((large, bytes, seal), (small, small_bytes, small_seal)) = (model_of(200), small_model());
    let (a, b) = (Node::start("a", &large).await, Node::start("b", &large).await);
    a.fill(&bytes, a.all());
    let resources = b.store.resources();
    let disk = resources
        .write_slots
        .acquire_many(resources.limits.writers as u32)
        .await;
    let (_p, peers) = watch::channel(vec![a.peer(true)]);
    let (task, _) = b.fetch(&peers, &sealed(Some(seal)).1);
    let fetched = async |counters: &TransferCounters, blocks: u32| {
        let arrived = async {
            while counters.load().0 <= u64::from(blocks * BLOCK) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(PATIENCE, arrived).await.unwrap();
    };
    fetched(&b.counters, 1).await;

    let mut other = Manifest::clone(&small);
    other.model.revision = "r2".into();
    let [from, to] = [&a, &b].map(|node| node.store.begin(new_copy(&Arc::new(other.clone()))).unwrap());
    from.write_own_block(0, &small_bytes[0]).unwrap();
    let (counters, cancel) = (Arc::<TransferCounters>::default(), CancellationToken::new());
    let fetch = b.swarm.replicate(
        to,
        peers.clone(),
        sealed(Some(small_seal)).1,
        (counters.clone(), Arc::default()),
        Arc::new(drop),
        cancel.clone(),
    );
    let (ended, ()) = tokio::join!(fetch, async {
        fetched(&counters, 0).await;
        cancel.cancel();
    });
    assert!(ended.unwrap_err().is_canceled());
    assert!(b.counters.load().0 < large.total_size_bytes && b.copy.have_count() == 0);
    drop(disk);
    finish(task).await.unwrap();
    b.assert_equals(&bytes);
}
