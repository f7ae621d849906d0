//! Tests with peers that send corrupt blocks or announce wrong digests.

use super::*;

/// Runs a fetch from one corrupt peer and one good peer, neither of which is a seed. Once the receiver has every block,
/// returns the receiver, the corrupt peer, the expected bytes and the fetch's result (`None` with `trust_anything`).
async fn with_a_corrupt_peer(
    trust_anything: bool,
) -> (Node, Node, Vec<Vec<u8>>, Option<Result<(), TaskFailure>>) {
    let (m, bytes, seal) = model_of(12);
    let (bad, good) = (Node::start("bad", &m).await, Node::start("good", &m).await);
    bad.fill(&bytes, bad.all());
    good.fill(&bytes, good.all());
    bad.rot("model.bin");
    let options = Options {
        config: SwarmConfig {
            trust_anything,
            ..Default::default()
        },
        ..Default::default()
    };
    let b = Node::start_with("b", &m, options).await;
    let (peers_tx, peers) = watch::channel(vec![bad.peer(false)]);
    // Withhold the seal when verification is off. Otherwise the check against the seal would discard the damaged blocks
    // and fetch them again, forever.
    let (_s, seal_rx) = sealed((!trust_anything).then_some(seal));
    let (task, _) = b.fetch(&peers, &seal_rx);
    // Only the corrupt peer is listed at first, so that it is certain to be asked.
    let seen = async {
        while b.bad.lock().is_empty() && b.copy.have_count() == 0 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(PATIENCE, seen)
        .await
        .expect("the bad peer is asked");
    peers_tx.send_replace(vec![bad.peer(false), good.peer(false)]);
    if trust_anything {
        b.wait_for("everything", |x| x.have_count() == 12).await;
        return (b, bad, bytes, None);
    }
    let outcome = Some(finish(task).await);
    (b, bad, bytes, outcome)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_peer_is_reported_and_disconnected() {
    let (b, bad, bytes, outcome) = with_a_corrupt_peer(false).await;
    outcome.expect("it ends").unwrap();
    b.assert_equals(&bytes);
    let reports = b.bad.lock().clone();
    assert_eq!(reports.len(), 1, "{reports:?}");
    assert_eq!(reports[0].node_id, bad.node_id);
    assert!(reports[0].reason.contains("announced"), "{reports:?}");
    // A peer with no verified block gets only one request at a time, so only one corrupt block was fetched.
    let (fetched, refetched) = b.counters.load();
    assert_eq!(refetched, u64::from(BLOCK), "what was damaged came again");
    assert_eq!(
        fetched - b.copy.blocks().total_bytes(),
        u64::from(BLOCK),
        "bytes in vain"
    );
}

/// Shows that the corrupt-peer test can fail: with verification disabled, the damaged blocks are stored.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_blocks_are_stored_if_verification_is_disabled() {
    let (b, bad, bytes, _) = with_a_corrupt_peer(true).await;
    assert!(
        !b.bad.lock().iter().any(|r| r.node_id == bad.node_id),
        "nobody noticed"
    );
    let damaged = b.all().any(|block| {
        let r = b.copy.blocks().locate(block).unwrap();
        let want = &bytes[0][r.offset as usize..r.offset as usize + r.len as usize];
        b.copy.read_block(block).is_ok_and(|got| got != want)
    });
    assert!(damaged, "wrong bytes are held");
    assert_ne!(
        b.copy.seal_if_whole(),
        Some(seal_of(b.copy.manifest(), &bytes)),
        "the seal would not hold"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocks_with_wrong_announced_digests_are_replaced_once_the_seal_arrives() {
    let (m, bytes, seal) = model_of(12);
    let lies = model_bytes(&m, 99);
    let (liar, good, b) = (
        Node::start("liar", &m).await,
        Node::start("good", &m).await,
        Node::start("b", &m).await,
    );
    // The bad peer is self-consistent: its content is wrong, but matches the digests that it announces.
    liar.fill(&lies, [0, 3, 4, 11]);
    good.fill(&bytes, good.all());
    let (peers_tx, peers) = watch::channel(vec![liar.peer(false)]);
    let (seal_tx, seal_rx) = sealed(None);
    let (task, _) = b.fetch(&peers, &seal_rx);
    b.wait_for("the lies", |x| x.have_count() == 4).await;
    peers_tx.send_replace(vec![liar.peer(false), good.peer(false)]);
    b.wait_for("everything", |x| x.have_count() == 12).await;
    assert!(b.copy.seal_if_whole() != Some(seal));
    seal_tx.send_replace(Some(seal));
    finish(task).await.unwrap();
    b.assert_equals(&bytes);
    assert_eq!(b.copy.seal_if_whole(), Some(seal));
    assert_eq!(
        b.counters.load(),
        (16 * u64::from(BLOCK), 4 * u64::from(BLOCK)),
        "the four blocks, again"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn digests_from_the_seed_override_wrong_ones_from_another_peer() {
    let (m, bytes, seal) = model_of(6);
    let lies = model_bytes(&m, 99);
    let (liar, seed, b) = (
        Node::start("liar", &m).await,
        Node::start("seed", &m).await,
        Node::start("b", &m).await,
    );
    liar.fill(&lies, liar.all());
    seed.fill(&bytes, seed.all());
    // Connect to the seed first, because its digests take precedence only once it has announced them.
    let (peers_tx, peers) = watch::channel(vec![seed.peer(true)]);
    let (_s, seal_rx) = sealed(None);
    let (task, cancel) = b.fetch(&peers, &seal_rx);
    b.wait_for("a block", |x| x.have_count() > 0).await;
    peers_tx.send_replace(vec![seed.peer(true), liar.peer(false)]);
    b.wait_for("everything", |x| x.have_count() == 6).await;
    b.assert_equals(&bytes);
    assert_eq!(b.copy.seal_if_whole(), Some(seal));
    cancel.cancel();
    assert!(finish(task).await.unwrap_err().is_canceled());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fetch_with_wrong_blocks_completes_only_once_a_peer_matches_the_seal() {
    let (m, bytes, seal) = model_of(5);
    let lies = model_bytes(&m, 99);
    let (liar, good, b) = (
        Node::start("liar", &m).await,
        Node::start("good", &m).await,
        Node::start("b", &m).await,
    );
    liar.fill(&lies, liar.all());
    let (peers_tx, peers) = watch::channel(vec![liar.peer(true)]);
    let (_s, seal_rx) = sealed(Some(seal));
    let (task, _) = b.fetch(&peers, &seal_rx);
    b.wait_for("the lies", |x| x.have_count() == 5).await;
    assert!(!task.is_finished(), "a wrong root is no success");
    good.fill(&bytes, good.all());
    peers_tx.send_replace(vec![liar.peer(true), good.peer(false)]);
    finish(task).await.unwrap();
    b.assert_equals(&bytes);
}

/// This happens when a seed finds a block corrupt and downloads it again while a request for the old one is in flight.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_with_an_outdated_digest_is_declined() {
    let (m, bytes, _) = model_of(2);
    let (a, b) = (Node::start("a", &m).await, Node::start("b", &m).await);
    a.fill(&bytes, a.all());
    let link = b.swarm.inner.links.get(&a.peer(true)).await.unwrap();
    let (events, mut heard) = tokio::sync::mpsc::channel(8);
    let subscription = link.subscribe(&b.copy, &[], 1, events, Arc::default()).unwrap();
    let budget = Arc::new(Semaphore::new(2));
    let mut ask = async |expected: &Digest| {
        // The server declines requests until it has set up the subscription, so the first call is retried below.
        let permit = budget.clone().acquire_owned().await.unwrap();
        link.request(
            subscription,
            (1, expected),
            BLOCK,
            false,
            Default::default(),
            permit,
        )
        .unwrap();
        loop {
            let event = tokio::time::timeout(PATIENCE, heard.recv()).await.unwrap();
            match event.unwrap() {
                link::Event::Block { block, .. } => return Ok(block),
                link::Event::Declined { why, .. } => return Err(why),
                _ => {}
            }
        }
    };
    let now = a.copy.digest(1).unwrap();
    while ask(&now).await.is_err() {
        tokio::task::yield_now().await;
    }
    let before = Algorithm::Blake3.digest(b"what it was before");
    assert_eq!(ask(&before).await, Err(chooser::Decline::NotHeld));
    assert_eq!(ask(&now).await, Ok(1));
}

struct PartOfFile {
    file: Arc<std::fs::File>,
    offset: u64,
    len: u32,
}

impl crate::transport::BlockSource for PartOfFile {
    fn open(&self) -> std::io::Result<(Arc<std::fs::File>, u64, u32)> {
        Ok((self.file.clone(), self.offset, self.len))
    }
}

/// Runs a fake peer that announces and serves every block of `good`, but responds to the very first request with
/// corrupt bytes. It reports each accepted connection on `connected`. Requests that accept compression get a malformed
/// block instead, and after such a request no raw block is corrupt.
async fn wrong_once(
    listener: TcpListener,
    hello: Arc<HelloConfig>,
    good: Vec<u8>,
    connected: tokio::sync::mpsc::UnboundedSender<std::time::Instant>,
) {
    use crate::transport::{Frame, NoBlocks, Room};
    use mooncake_proto::pb::peer::{self as pb, peer_message::Body};
    use prost::Message;
    use std::io::Write;
    let digests: Vec<u8> = good
        .chunks(BLOCK as usize)
        .flat_map(|block| *Algorithm::Blake3.digest(block).as_bytes())
        .collect();
    let in_file = |bytes: &[u8]| {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(bytes).unwrap();
        Arc::new(file)
    };
    let bad = in_file(&vec![7; good.len()]);
    let good = in_file(&good);
    let mut is_wrong = true;
    loop {
        let (stream, _) = listener.accept().await.unwrap();
        let _ = connected.send(std::time::Instant::now());
        let accepted = crate::transport::tcp::accept(stream, &hello, Default::default(), None).await;
        let (mut sender, mut receiver) = accepted.map(|c| (c.sender, c.receiver)).unwrap();
        while let Ok(Frame::Control(bytes)) = receiver.receive(&NoBlocks).await {
            let answer = match pb::PeerMessage::decode(bytes).unwrap().body {
                Some(Body::Subscribe(s)) => {
                    let status = pb::Status {
                        base: 0,
                        subscription: s.subscription,
                        state: pb::HoldingState::Partial.into(),
                        own_root: Default::default(),
                    };
                    let message = pb::PeerMessage {
                        body: Some(Body::Status(status)),
                    };
                    let _ = sender.send_control(message.encode_to_vec().into()).await;
                    let run = pb::Run {
                        first: 0,
                        digests: digests.clone().into(),
                    };
                    Body::Have(pb::Have {
                        subscription: s.subscription,
                        runs: vec![run],
                    })
                }
                Some(Body::Request(r)) if r.encoding() != pb::Encoding::Raw => {
                    is_wrong = false;
                    let (file, offset, len) = (bad.clone(), 0, 1000);
                    let junk = Box::new(PartOfFile { file, offset, len });
                    let _ = sender.send_block(r.request, junk, Room::default()).await;
                    continue;
                }
                Some(Body::Request(r)) => {
                    let file = if std::mem::take(&mut is_wrong) {
                        &bad
                    } else {
                        &good
                    };
                    let block = PartOfFile {
                        file: file.clone(),
                        offset: u64::from(r.block) * u64::from(BLOCK),
                        len: BLOCK,
                    };
                    let _ = sender
                        .send_block(r.request, Box::new(block), Room::default())
                        .await;
                    continue;
                }
                _ => continue,
            };
            let message = pb::PeerMessage { body: Some(answer) };
            let _ = sender.send_control(message.encode_to_vec().into()).await;
        }
    }
}

fn soon_forgiven() -> Options {
    Options {
        config: SwarmConfig {
            penalty: Duration::from_millis(1),
            ..Default::default()
        },
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_with_only_corrupt_blocks_is_retried_only_when_no_other_delivers() {
    let (m, bytes, seal) = model_of(4);
    let b = Node::start_with("b", &m, soon_forgiven()).await;
    let other = Node::start("other", &m).await;
    other.fill(&bytes, [0]);
    let (listener, peer, hello) = b.impostor("a", false).await;
    let (connected, mut heard) = tokio::sync::mpsc::unbounded_channel();
    let serving = tokio::spawn(wrong_once(listener, hello, bytes[0].clone(), connected));
    let (peers_tx, peers) = watch::channel(vec![other.peer(false)]);
    let (_s, seal_rx) = sealed(Some(seal));
    let (task, _) = b.fetch(&peers, &seal_rx);
    b.wait_for("all that the other one has", |x| x.have_count() == 1)
        .await;
    peers_tx.send_replace(vec![other.peer(false), peer]);
    finish(task).await.unwrap();
    b.assert_equals(&bytes);
    assert_eq!(b.bad.lock().len(), 1);
    let (first, second) = (heard.recv().await.unwrap(), heard.recv().await.unwrap());
    assert!(
        second - first > Duration::from_secs(3),
        "its penalty was over after a millisecond"
    );
    serving.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_block_goes_unreported_only_from_a_seed_before_the_seal() {
    for (seed, known, reports) in [(true, false, 0), (false, false, 1), (true, true, 1)] {
        let (m, bytes, seal) = model_of(4);
        let b = Node::start_with("b", &m, soon_forgiven()).await;
        let (listener, peer, hello) = b.impostor("a", seed).await;
        let (connected, _heard) = tokio::sync::mpsc::unbounded_channel();
        let serving = tokio::spawn(wrong_once(listener, hello, bytes[0].clone(), connected));
        let (_p, peers) = watch::channel(vec![peer]);
        let (_s, seal_rx) = sealed(known.then_some(seal));
        let (task, cancel) = b.fetch(&peers, &seal_rx);
        b.wait_for("everything", |x| x.have_count() == 4).await;
        assert_eq!(b.bad.lock().len(), reports, "seed: {seed}, sealed: {known}");
        b.assert_equals(&bytes);
        cancel.cancel();
        let _ = finish(task).await;
        serving.abort();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_whose_compressed_blocks_are_malformed_is_asked_for_raw_ones() {
    let m = manifest(&[("model.safetensors", 64 * BLOCK as usize)]);
    let (bytes, b) = (model_bytes(&m, 7), Node::start("b", &m).await);
    let (listener, peer, hello) = b.impostor("a", false).await;
    let (connected, _heard) = tokio::sync::mpsc::unbounded_channel();
    let serving = tokio::spawn(wrong_once(listener, hello, bytes[0].clone(), connected));
    let ((_p, peers), (_s, seal)) = (watch::channel(vec![peer]), sealed(Some(seal_of(&m, &bytes))));
    finish(b.fetch(&peers, &seal).0).await.unwrap();
    b.assert_equals(&bytes);
    assert!(b.bad.lock().is_empty());
    assert!((3..32).contains(&b.swarm.coding().failures.load(Ordering::Relaxed)));
    serving.abort();
}
