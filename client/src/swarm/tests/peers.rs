//! Tests with peers that disconnect, reconnect, do not respond, or fail the handshake.

use super::*;
use crate::transport::Transport;

/// Runs a fake peer that accepts one connection, claims a complete copy with the root of `seal`, and then responds only
/// to pings. It notifies `asked` when its digest list is requested.
async fn mute(listener: &TcpListener, hello: Arc<HelloConfig>, seal: Seal, asked: Arc<tokio::sync::Notify>) {
    use crate::transport::{Frame, NoBlocks};
    use mooncake_proto::pb::peer::{self as pb, peer_message::Body};
    use prost::Message;
    let (stream, _) = listener.accept().await.unwrap();
    let accepted = crate::transport::tcp::accept(stream, &hello, Default::default(), None).await;
    let (mut sender, mut receiver) = accepted.map(|c| (c.sender, c.receiver)).unwrap();
    while let Ok(Frame::Control(bytes)) = receiver.receive(&NoBlocks).await {
        let answer = match pb::PeerMessage::decode(bytes).unwrap().body {
            Some(Body::Subscribe(s)) => Body::Status(pb::Status {
                base: 0,
                subscription: s.subscription,
                state: pb::HoldingState::Whole.into(),
                own_root: seal.root.as_bytes().to_vec().into(),
            }),
            Some(Body::Ping(p)) => Body::Pong(pb::Pong { sequence: p.sequence }),
            Some(Body::FetchDigests(_)) => {
                asked.notify_one();
                continue;
            }
            _ => continue,
        };
        let message = pb::PeerMessage { body: Some(answer) };
        if sender.send_control(message.encode_to_vec().into()).await.is_err() {
            return;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn digest_list_is_fetched_from_another_peer_if_the_first_never_responds() {
    let (m, bytes, seal) = model_of(5);
    let lies = model_bytes(&m, 99);
    let options = Options {
        config: SwarmConfig {
            list_timeout: Duration::from_millis(50),
            ..Default::default()
        },
        ..Default::default()
    };
    let (good, b) = (
        Node::start("good", &m).await,
        Node::start_with("b", &m, options).await,
    );
    good.fill(&bytes, good.all());
    // The node has every block, but with wrong content. It needs the digest list to find out which blocks are wrong.
    b.fill(&lies, b.all());
    let (listener, silent, hello) = b.impostor("mute", false).await;
    let asked = Arc::new(tokio::sync::Notify::new());
    let serving = tokio::spawn({
        let asked = asked.clone();
        async move { mute(&listener, hello, seal, asked).await }
    });
    let (peers_tx, peers) = watch::channel(vec![silent.clone()]);
    let (_s, seal_rx) = sealed(Some(seal));
    let (task, _) = b.fetch(&peers, &seal_rx);
    tokio::time::timeout(PATIENCE, asked.notified()).await.unwrap();
    peers_tx.send_replace(vec![silent, good.peer(false)]);
    finish(task).await.unwrap();
    b.assert_equals(&bytes);
    serving.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fetch_continues_from_another_peer_when_one_is_killed() {
    let (m, bytes, seal) = model_of(60);
    let (mut a, c, b) = (
        Node::start("a", &m).await,
        Node::start("c", &m).await,
        Node::start("b", &m).await,
    );
    a.fill(&bytes, 0..30);
    c.fill(&bytes, 30..60);
    let (_p, peers) = watch::channel(vec![a.peer(true), c.peer(false)]);
    let (_s, seal_rx) = sealed(Some(seal));
    let (task, _) = b.fetch(&peers, &seal_rx);
    b.wait_for("the middle", |x| x.have_count() >= 20).await;
    a.kill().await;
    c.fill(&bytes, 0..30);
    finish(task).await.unwrap();
    b.assert_equals(&bytes);
    assert!(b.bad.lock().is_empty(), "to die is not to be bad");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_that_comes_back_is_dialled_again() {
    let (m, bytes, seal) = model_of(20);
    let (mut a, b) = (Node::start("a", &m).await, Node::start("b", &m).await);
    a.fill(&bytes, 0..10);
    let (_p, peers) = watch::channel(vec![a.peer(true)]);
    let (_s, seal_rx) = sealed(Some(seal));
    let (task, _) = b.fetch(&peers, &seal_rx);
    b.wait_for("the first half", |x| x.have_count() == 10).await;
    a.kill().await;
    a.fill(&bytes, 10..20);
    let listener = TcpListener::bind(a.address).await.unwrap();
    let (server, token) = (a.swarm.clone(), CancellationToken::new());
    tokio::spawn(async move { server.serve(listener, token).await });
    finish(task).await.unwrap();
    b.assert_equals(&bytes);
    assert_eq!(b.counters.load(), (m.total_size_bytes, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_holder_is_asked_again_for_a_block_that_it_could_not_read() {
    let m = manifest(&[("config.json", 53), ("model.bin", 3 * BLOCK as usize)]);
    let bytes = model_bytes(&m, 1);
    let (a, b) = (Node::start("a", &m).await, Node::start("b", &m).await);
    a.fill(&bytes, a.all());
    // Flush before moving the file away, because a flush that cannot find the file would close the copy.
    a.copy.flush().unwrap();
    let (_seal, seal) = sealed(a.copy.seal_if_whole());
    let (path, away) = (a.staging_file("config.json"), a.dir.path().join("away"));
    std::fs::rename(&path, &away).unwrap();
    a.copy.context.descriptors.close_copy(a.copy.id);

    let (_list, peers) = watch::channel(vec![a.peer(true)]);
    let (fetch, _) = b.fetch(&peers, &seal);
    tokio::time::timeout(PATIENCE, a.store.suspected()).await.unwrap();
    assert!(!b.copy.has(0));
    std::fs::rename(&away, &path).unwrap();
    finish(fetch).await.unwrap();
    b.assert_equals(&bytes);
    assert_eq!(b.counters.load(), (m.total_size_bytes, 0));
    assert!(b.bad.lock().is_empty());
}

/// Fetches ten blocks from the seed `a`, and then switches to the peer list that `next` builds from `a` and `c`. Each
/// of them has half of the remaining blocks.
async fn change_seed_during_fetch(next: impl Fn(PeerAddress, PeerAddress) -> Vec<PeerAddress>) {
    let (m, bytes, seal) = model_of(60);
    let (a, b, c) = (
        Node::start("a", &m).await,
        Node::start("b", &m).await,
        Node::start("c", &m).await,
    );
    a.fill(&bytes, 0..10);
    let (peers_tx, peers) = watch::channel(vec![a.peer(true)]);
    let (_s, seal_rx) = sealed(Some(seal));
    let (task, _) = b.fetch(&peers, &seal_rx);
    b.wait_for("what the seed has so far", |x| x.have_count() == 10)
        .await;
    c.fill(&bytes, 10..35);
    peers_tx.send_replace(next(a.peer(false), c.peer(false)));
    b.wait_for("a block of the other one", |x| x.have_count() > 10)
        .await;
    a.fill(&bytes, 35..60);
    finish(task).await.unwrap();
    b.assert_equals(&bytes);
    assert_eq!(
        a.swarm.inner.server.connections_ever(),
        1,
        "the connection was kept"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_to_a_peer_is_kept_when_it_is_no_longer_listed_as_the_seed() {
    change_seed_during_fetch(|a, c| vec![a, c]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replaced_seed_keeps_its_connection() {
    change_seed_during_fetch(|a, c| vec![a, PeerAddress { seed: true, ..c }]).await;
}

/// Two peers have the same blocks. One leaves the peer list, and the other is then marked as the seed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_that_becomes_the_seed_keeps_its_connection() {
    let (m, bytes, seal) = model_of(40);
    let (a, b, c) = (
        Node::start("a", &m).await,
        Node::start("b", &m).await,
        Node::start("c", &m).await,
    );
    a.fill(&bytes, 0..20);
    c.fill(&bytes, 0..20);
    let (peers_tx, peers) = watch::channel(vec![a.peer(false), c.peer(false)]);
    let (_s, seal_rx) = sealed(Some(seal));
    let (task, _) = b.fetch(&peers, &seal_rx);
    b.wait_for("half", |x| x.have_count() == 20).await;
    peers_tx.send_replace(vec![a.peer(true)]);
    a.fill(&bytes, 20..40);
    finish(task).await.unwrap();
    b.assert_equals(&bytes);
    assert_eq!(a.swarm.inner.server.connections_ever(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_is_refused_for_wrong_secret_cluster_or_node_id() {
    let (m, bytes, _) = model_of(2);
    let a = Node::start("a", &m).await;
    a.fill(&bytes, a.all());
    let try_with = async |options: Options| {
        let x = Node::start_with("x", &m, options).await;
        let hello = x.swarm.inner.hello.clone();
        let tcp = Tcp::new(hello);
        let dialled = tcp.connect(&a.peer(true), Default::default()).await;
        dialled.expect_err("must be refused").to_string()
    };
    let e = try_with(Options {
        secret: None,
        ..Default::default()
    })
    .await;
    assert!(e.contains("secret_required"), "{e}");
    let e = try_with(Options {
        secret: Some("another secret than that"),
        ..Default::default()
    })
    .await;
    assert!(e.contains("wrong_secret"), "{e}");
    let e = try_with(Options {
        cluster: "other",
        ..Default::default()
    })
    .await;
    assert!(e.contains("wrong_cluster"), "{e}");
    // Dialling also fails if the address belongs to a different node than expected, or to this node itself.
    let b = Node::start("b", &m).await;
    let tcp = Tcp::new(b.swarm.inner.hello.clone());
    let stale = PeerAddress {
        node_id: "gone:25001".into(),
        ..a.peer(true)
    };
    let e = tcp
        .connect(&stale, Default::default())
        .await
        .expect_err("another node")
        .to_string();
    assert!(e.contains("a:25001") && e.contains("out of date"), "{e}");
    let e = tcp
        .connect(&b.peer(true), Default::default())
        .await
        .expect_err("itself")
        .to_string();
    assert!(e.contains("b:25001"), "{e}");
}

/// The peer keeps the connection alive by responding to pings, but responds to no request.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn abandoned_link_releases_its_budget_notifies_subscribers_and_is_not_reused() {
    let (m, _, seal) = model_of(2);
    let b = Node::start("b", &m).await;
    let (listener, silent, hello) = b.impostor("mute", false).await;
    tokio::spawn(async move {
        loop {
            mute(&listener, hello.clone(), seal, Arc::default()).await;
        }
    });
    let link = b.swarm.inner.links.get(&silent).await.unwrap();
    let (events, mut heard) = tokio::sync::mpsc::channel(8);
    let subscription = link
        .subscribe(&b.copy, &[], 1, events.clone(), Arc::default())
        .unwrap();
    link.subscribe(&b.copy, &[], 2, events, Arc::default()).unwrap();
    let budget = Arc::new(Semaphore::new(1));
    let permit = budget.clone().try_acquire_owned().unwrap();
    let any = Algorithm::Blake3.digest(b"");
    link.request(subscription, (0, &any), BLOCK, false, Default::default(), permit)
        .unwrap();
    let again = b.swarm.inner.links.get(&silent).await.unwrap();
    assert!(Arc::ptr_eq(&link, &again), "a link is shared while it lives");
    assert_eq!(budget.available_permits(), 0);

    link.abandon("it owes");
    assert_eq!(budget.available_permits(), 1);
    let again = b.swarm.inner.links.get(&silent).await.unwrap();
    assert!(!Arc::ptr_eq(&link, &again));
    let mut down = Vec::new();
    let told = async {
        while down.len() < 2 {
            if let link::Event::Down { peer, why } = heard.recv().await.unwrap() {
                assert_eq!(why, "it owes");
                down.push(peer);
            }
        }
    };
    tokio::time::timeout(PATIENCE, told)
        .await
        .expect("whoever shares it is told");
    down.sort_unstable();
    assert_eq!(down, [1, 2]);
}

/// Both ends have the RDMA library, but neither has a device.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tcp_link_stays_in_use_while_rdma_is_unavailable() {
    use crate::transport::{rdma, tcp};
    let (m, _, _) = model_of(1);
    let node = Node::start("b", &m).await;
    let fabric = rdma::without_device();
    let (listener, peer, theirs) = node.impostor("theirs", false).await;
    let feature = |hello: &HelloConfig| {
        Arc::new(HelloConfig {
            features: mooncake_proto::hello::FEATURE_RDMA,
            ..hello.clone()
        })
    };
    let (ours, theirs) = (feature(&node.swarm.inner.hello), feature(&theirs));
    let serving = fabric.clone();
    tokio::spawn(async move {
        let mut open = Vec::new();
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            open.push(
                tcp::accept(stream, &theirs, Default::default(), Some(&serving))
                    .await
                    .unwrap(),
            );
        }
    });
    let transport: Arc<dyn Transport> = Arc::new(tcp::Tcp::with_rdma(ours, Some(fabric.clone())));
    let links = link::Links::new(transport.clone(), transport, 0, Some(fabric), Default::default());
    let link = links.get(&peer).await.unwrap();
    tokio::time::sleep(rdma::rests::FIRST + Duration::from_millis(200)).await;
    let again = links.get(&peer).await.unwrap();
    assert!(Arc::ptr_eq(&link, &again));
}

/// The fetch finds the connection closed, by making a request, before it has read the last block from its inbox.
///
/// The runtime has one thread, so a response is in the fetch's inbox once the link no longer counts its request.
#[tokio::test]
async fn the_last_block_of_a_closed_connection_is_kept() {
    use crate::transport::{
        Frame, NoBlocks,
        frame::{Batch, Kind},
    };
    use mooncake_proto::pb::peer::{self as pb, peer_message::Body};
    use prost::Message;
    let (m, bytes, _) = model_of(3);
    let b = Node::start("b", &m).await;
    let (listener, address, hello) = b.impostor("a", true).await;
    let (peers_tx, peers) = watch::channel(vec![address.clone()]);
    let (_seal_tx, seal) = sealed(None);
    let (copy, counters, cancel) = (b.copy.clone(), b.counters.clone(), CancellationToken::new());
    let fetch = b.swarm.replicate(
        copy,
        peers,
        seal,
        (counters, Arc::default()),
        Arc::new(drop),
        cancel,
    );
    let mut fetch = std::pin::pin!(fetch);
    let blocks = Vec::from_iter(bytes[0].chunks(BLOCK as usize));
    let control = |body| {
        let mut batch = Batch::default();
        let message = pb::PeerMessage { body: Some(body) };
        batch.push(Kind::Control, 0, &message.encode_to_vec());
        batch
    };
    let block = |request: &pb::Request| {
        let mut batch = Batch::default();
        batch.push(Kind::Block, request.request, blocks[request.block as usize]);
        batch
    };

    // Serve the first request, and leave the next two outstanding.
    let serve = async {
        let (stream, _) = listener.accept().await.unwrap();
        let accepted = crate::transport::tcp::accept(stream, &hello, Default::default(), None).await;
        let (mut sender, mut receiver) = accepted.map(|c| (c.sender, c.receiver)).unwrap();
        let mut requests = Vec::new();
        while requests.len() < 3 {
            let Ok(Frame::Control(message)) = receiver.receive(&NoBlocks).await else {
                panic!("the connection ended");
            };
            let answer = match pb::PeerMessage::decode(message).unwrap().body {
                Some(Body::Subscribe(pb::Subscribe { subscription, .. })) => {
                    let digests = blocks.iter().map(|block| Algorithm::Blake3.digest(block));
                    let digests = digests.flat_map(|digest| digest.as_bytes().to_vec()).collect();
                    let runs = vec![pb::Run { first: 0, digests }];
                    control(Body::Have(pb::Have { subscription, runs }))
                }
                Some(Body::Request(request)) => {
                    requests.push(request.clone());
                    if requests.len() > 1 {
                        continue;
                    }
                    block(&request)
                }
                _ => continue,
            };
            sender.send_batch(answer).await.unwrap();
        }
        b.wait_for("the first block", |x| x.have_count() == 1).await;
        (sender, receiver, requests)
    };
    let (mut sender, receiver, requests) = tokio::select! {
        result = &mut fetch => panic!("the fetch ended: {result:?}"),
        served = serve => served,
    };
    let link = b.swarm.inner.links.get(&address).await.unwrap();
    let outstanding = async |count| {
        mooncake_testing::eventually("the link reads the response", async || {
            Ok(link.outstanding() == count)
        })
        .await
        .unwrap()
    };

    // The fetch handles a decline of the third request, which it will retry after a backoff.
    let decline = control(Body::Declined(pb::Declined {
        request: requests[2].request,
        reason: pb::DeclineReason::Busy.into(),
    }));
    sender.send_batch(decline).await.unwrap();
    outstanding(1).await;
    assert!(futures_util::FutureExt::now_or_never(&mut fetch).is_none());

    // The fetch is not polled while the last block arrives, the connection closes and the backoff passes.
    sender.send_batch(block(&requests[1])).await.unwrap();
    outstanding(0).await;
    drop((sender, receiver));
    mooncake_testing::eventually("the link closes", async || Ok(!link.alive()))
        .await
        .unwrap();
    tokio::time::sleep(Duration::from_micros(chooser::BUSY_US)).await;
    // The fetch handles a change of its peers before its inbox, and then retries the request.
    peers_tx.send_modify(|_| {});
    tokio::select! {
        result = &mut fetch => panic!("the fetch ended: {result:?}"),
        () = b.wait_for("the second block", |x| x.have_count() == 2) => {}
    }
}

#[tokio::test]
async fn rack_assigned_by_the_leader_overrides_the_configured_rack_until_cleared() {
    let mut options = Options::default();
    options.config.rack = Some("own".into());
    let node = Node::start_with("a", &manifest(&[("f", 1)]), options).await;
    let policy = crate::policy::Policy::default();
    let mut follow = Box::pin(node.swarm.clone().follow_location(policy.clone()));
    for (rack, near) in [("assigned", [true, false]), ("", [false, true])] {
        let update = mooncake_proto::pb::session::Policy {
            rack: rack.into(),
            ..Default::default()
        };
        policy.replace(update, &node.store);
        futures_util::FutureExt::now_or_never(&mut follow);
        assert_eq!(
            ["assigned", "own"].map(|rack| node
                .swarm
                .inner
                .position
                .borrow()
                .distance(Location::new("ignored", rack))
                == Distance::Rack),
            near
        );
    }
}
