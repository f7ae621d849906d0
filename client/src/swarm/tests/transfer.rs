//! Tests of complete transfers: from the seed, through relays, and before the seal is known.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn model_is_transferred_once_between_two_nodes_and_served_after_publishing() {
    let (m, bytes, seal) = small_model();
    let (a, b) = (Node::start("a", &m).await, Node::start("b", &m).await);
    a.fill(&bytes, a.all());
    let (_peers, peers) = watch::channel(vec![a.peer(true), b.peer(false)]);
    let (_seal, seal_rx) = watch::channel(Some(seal));
    finish(b.fetch(&peers, &seal_rx).0).await.unwrap();
    b.assert_equals(&bytes);
    assert_eq!(b.copy.seal_if_whole(), Some(seal));
    assert_eq!(b.counters.load(), (m.total_size_bytes, 0), "each byte came once");
    // The sender counts a block when its send completes, which may be after the block has arrived.
    let uploaded = || a.swarm.stats().uploaded_bytes.load(Ordering::Relaxed);
    let counted = async {
        while uploaded() < m.total_size_bytes {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(PATIENCE, counted).await.unwrap();
    assert_eq!(uploaded(), m.total_size_bytes);
    assert!(b.bad.lock().is_empty());
    // A second fetch finds nothing to do.
    finish(b.fetch(&peers, &seal_rx).0).await.unwrap();
    assert_eq!(b.counters.load().0, m.total_size_bytes);
    // The copy is still served after it has been published.
    let (copy, to_publish) = (b.copy.clone(), seal);
    tokio::task::spawn_blocking(move || copy.publish(&to_publish).unwrap())
        .await
        .unwrap();
    let c = Node::start("c", &m).await;
    let (_peers, peers) = watch::channel(vec![b.peer(false)]);
    finish(c.fetch(&peers, &seal_rx).0).await.unwrap();
    c.assert_equals(&bytes);
    drop((b.store, b.dir));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocks_are_relayed_to_a_node_that_is_not_connected_to_the_seed() {
    let (m, bytes, seal) = small_model();
    let (a, b, c) = (
        Node::start("a", &m).await,
        Node::start("b", &m).await,
        Node::start("c", &m).await,
    );
    let (_p, from_a) = watch::channel(vec![a.peer(true)]);
    let (_q, from_b) = watch::channel(vec![b.peer(false)]);
    let (_s, seal_rx) = sealed(Some(seal));
    let (at_c, _) = c.fetch(&from_b, &seal_rx);
    let (at_b, _) = b.fetch(&from_a, &seal_rx);
    // One block at the seed reaches the end of the chain while the seed has nothing else.
    a.fill(&bytes, [5]);
    c.wait_for("the first block", |x| x.has(5)).await;
    assert_eq!(c.copy.have_count(), 1);
    a.fill(&bytes, a.all());
    finish(at_b).await.unwrap();
    finish(at_c).await.unwrap();
    c.assert_equals(&bytes);
    let (out, blocks) = (
        a.swarm.stats().uploaded_blocks.load(Ordering::Relaxed),
        u64::from(a.copy.blocks().len()),
    );
    assert!(out < 2 * blocks, "one copy, not two: {out} of {blocks}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replication_runs_during_the_download_and_finishes_only_with_the_seal() {
    let (m, bytes, seal) = model_of(40);
    let a = Node::start("a", &m).await;
    let (b, c) = (Node::start("b", &m).await, Node::start("c", &m).await);
    let (_p, peers) = watch::channel(vec![a.peer(true), b.peer(false), c.peer(false)]);
    let (seal_tx, seal_rx) = sealed(None);
    let (at_b, _) = b.fetch(&peers, &seal_rx);
    let (at_c, _) = c.fetch(&peers, &seal_rx);
    for block in 0..40 {
        a.fill(&bytes, [block]);
        if block % 8 == 0 {
            b.wait_for("an early block", |x| x.has(block)).await;
            c.wait_for("an early block", |x| x.has(block)).await;
            assert!(a.copy.have_count() < 40 && !at_b.is_finished());
        }
    }
    b.wait_for("everything", |x| x.have_count() == 40).await;
    c.wait_for("everything", |x| x.have_count() == 40).await;
    // Both nodes have every block, but cannot finish before the seal arrives.
    assert!(!at_b.is_finished() && !at_c.is_finished());
    seal_tx.send_replace(Some(seal));
    finish(at_b).await.unwrap();
    finish(at_c).await.unwrap();
    b.assert_equals(&bytes);
    c.assert_equals(&bytes);
    let out = a.swarm.stats().uploaded_blocks.load(Ordering::Relaxed);
    // The bound is loose because, in real time, a node that pauses can cause extra uploads. The simulator checks the
    // count in virtual time.
    assert!(
        out <= 60,
        "{out} blocks left the seed, 40 are needed, 80 are two copies"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn seed_uploads_at_most_two_copies_for_six_receivers() {
    let (m, bytes, seal) = model_of(100);
    let a = Node::start("a", &m).await;
    a.fill(&bytes, a.all());
    let mut nodes = Vec::new();
    for i in 0..6 {
        nodes.push(Node::start(&format!("n{i}"), &m).await);
    }
    let all: Vec<_> = std::iter::once(a.peer(true))
        .chain(nodes.iter().map(|n| n.peer(false)))
        .collect();
    let (_p, peers) = watch::channel(all);
    let (_s, seal_rx) = sealed(Some(seal));
    let tasks: Vec<_> = nodes.iter().map(|n| n.fetch(&peers, &seal_rx).0).collect();
    for task in tasks {
        finish(task).await.unwrap();
    }
    for n in &nodes {
        n.assert_equals(&bytes);
        let (fetched, refetched) = n.counters.load();
        // Duplicate requests at the end of a transfer count as duplicates, not as refetched bytes.
        assert_eq!(refetched, 0, "{}", n.node_id);
        assert_eq!(fetched - n.counters.duplicate(), m.total_size_bytes);
    }
    let out = a.swarm.stats().uploaded_blocks.load(Ordering::Relaxed);
    assert!(
        out <= 200,
        "{out} blocks left the seed, 100 are needed, 600 are six copies"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fetch_succeeds_if_it_starts_before_the_peer_has_the_model() {
    let (m, bytes, seal) = model_of(4);
    let (a, b) = (Node::start("a", &m).await, Node::start("b", &m).await);
    // The peer has no copy of the model yet.
    let (store, model) = (a.store.clone(), m.model.clone());
    tokio::task::spawn_blocking(move || store.remove_staging(&model).unwrap())
        .await
        .unwrap();
    let (_p, peers) = watch::channel(vec![a.peer(true)]);
    let (_s, seal_rx) = sealed(Some(seal));
    let (task, _) = b.fetch(&peers, &seal_rx);
    let connected = async {
        while a.swarm.inner.server.connected() == 0 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(PATIENCE, connected).await.unwrap();
    let (store, manifest) = (a.store.clone(), m.clone());
    let copy = tokio::task::spawn_blocking(move || {
        let model = manifest.model.clone();
        store.begin(NewCopy {
            model,
            generation: 1,
            manifest,
            block_size: BLOCK,
            algorithm: Algorithm::Blake3,
        })
    });
    let copy = copy.await.unwrap().unwrap();
    let a = Node { copy, ..a };
    a.fill(&bytes, a.all());
    finish(task).await.unwrap();
    b.assert_equals(&bytes);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fetch_of_an_empty_model_needs_no_peers_and_finishes_once_the_root_digest_arrives() {
    let m = manifest(&[("empty", 0)]);
    let seal = seal_of(&m, &[vec![]]);
    let b = Node::start("b", &m).await;
    let (_p, peers) = watch::channel(vec![]);
    let (seal_tx, seal_rx) = sealed(None);
    let (task, _) = b.fetch(&peers, &seal_rx);
    seal_tx.send_replace(Some(seal));
    finish(task).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreadable_small_file_does_not_hold_up_the_other_small_files() {
    let names: Vec<_> = (0..400).map(|i| format!("f{i}")).collect();
    let m = manifest(&Vec::from_iter(
        names.iter().map(String::as_str).zip((8..).step_by(97)),
    ));
    let bytes = model_bytes(&m, 1);
    let (a, b) = (Node::start("a", &m).await, Node::start("b", &m).await);
    a.fill(&bytes, a.all());
    a.copy.file(7).unwrap().set_len(0).unwrap();
    let (list, peers) = watch::channel(vec![a.peer(true)]);
    let (_seal, seal) = sealed(a.copy.seal_if_whole());
    let (fetch, _) = b.fetch(&peers, &seal);
    b.wait_for("the readable blocks", |x| x.have_count() == 399).await;
    let c = Node::start("c", &m).await;
    c.fill(&bytes, [7]);
    list.send_modify(|list| list.push(c.peer(false)));
    finish(fetch).await.unwrap();
    b.assert_equals(&bytes);
    assert_eq!(b.counters.load(), (m.total_size_bytes, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fetch_during_a_rehash_requests_only_missing_and_damaged_blocks() {
    let m = manifest(&[("f", 6 * BLOCK as usize)]);
    let bytes = model_bytes(&m, 1);
    let (a, mut b) = (Node::start("a", &m).await, Node::start("b", &m).await);
    a.fill(&bytes, a.all());
    b.fill(&bytes, 0..3);
    b.copy.flush().unwrap();
    std::os::unix::fs::FileExt::write_all_at(&*b.copy.file(0).unwrap(), b"damage", 0).unwrap();
    b.copy.close("restart");
    b.copy = b.store.begin_staging(new_copy(&m), &Default::default()).unwrap();

    let (_peers, peers) = watch::channel(vec![a.peer(true)]);
    let (_seal, seal) = sealed(a.copy.seal_if_whole());
    let (fetch, _) = b.fetch(&peers, &seal);
    b.wait_for("the missing blocks", |x| (3..6).all(|block| x.has(block)))
        .await;
    b.copy.rescan(&|| false);
    finish(fetch).await.unwrap();
    b.assert_equals(&bytes);
    assert_eq!(b.counters.load().0, 4 * u64::from(BLOCK));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_block_that_a_check_discards_during_the_fetch_is_fetched_again() {
    let (m, bytes, seal) = model_of(4);
    let (a, b) = (Node::start("a", &m).await, Node::start("b", &m).await);
    a.fill(&bytes, 0..2);
    b.fill(&bytes, [0]);
    let (_list, peers) = watch::channel(vec![a.peer(true)]);
    let (_seal, seal) = sealed(Some(seal));
    let (fetch, _) = b.fetch(&peers, &seal);
    b.wait_for("the second block", |x| x.has(1)).await;
    b.copy.forget(&[0]).unwrap();
    a.fill(&bytes, 2..4);
    finish(fetch).await.unwrap();
    b.assert_equals(&bytes);
}
