//! Tests of switching between TCP and RDMA, with fake devices in this process.

use super::*;
use crate::{
    rate::{Limit, Rate},
    transport::{RDMA, TCP, rdma::Fabric},
};
use mooncake_rdma::fake::{self, Card, FakeDevice};
use mooncake_testing::eventually;

fn with_rdma(device: &FakeDevice) -> Options {
    Options {
        rdma: Some(Fabric::new(device.start())),
        ..Default::default()
    }
}

fn blames_the_peer(node: &Node) -> bool {
    node.bad
        .lock()
        .iter()
        .any(|bad| !bad.reason.starts_with("by RDMA"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tcp_link_is_superseded_only_once_an_rdma_link_exists() {
    let (m, _, _) = model_of(1);
    let (ours, theirs) = (FakeDevice::new(), FakeDevice::new());
    theirs.plug(false);
    let a = Node::start_with("a", &m, with_rdma(&theirs)).await;
    let b = Node::start_with("b", &m, with_rdma(&ours)).await;
    let links = &b.swarm.inner.links;
    let link = links.get(&a.peer(true)).await.unwrap();
    assert_eq!(link.transport(), TCP);
    // RDMA is retried on a separate connection, while the TCP link stays in use.
    eventually("RDMA is tried again", async || {
        Ok(a.swarm.inner.server.connections_ever() >= 2)
    })
    .await
    .unwrap();
    let same = links.get(&a.peer(true)).await.unwrap();
    assert!(Arc::ptr_eq(&link, &same) && !link.is_superseded());
    theirs.plug(true);
    eventually("there is a better link", async || Ok(link.is_superseded()))
        .await
        .unwrap();
    let better = links.get(&a.peer(true)).await.unwrap();
    assert_eq!(better.transport(), RDMA);
    // The superseded link keeps working until its users drop it.
    assert!(link.alive());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rdma_link_is_replaced_when_one_with_more_rails_is_found() {
    let (m, _, _) = model_of(1);
    let [ours, theirs] = [[0, 1, 2], [0, 2, 1]].map(|networks| {
        networks.map(|network| {
            FakeDevice::with_card(Card {
                network,
                ..Card::default()
            })
        })
    });
    let options = |devices| Options {
        rdma: Some(Fabric::new(fake::start(devices, |_| {}))),
        ..Default::default()
    };
    let a = Node::start_with("a", &m, options(&theirs)).await;
    let b = Node::start_with("b", &m, options(&ours)).await;
    let links = &b.swarm.inner.links;
    let link = links.get(&a.peer(true)).await.unwrap();
    assert_eq!(link.transport(), RDMA);
    eventually("there is a better link", async || Ok(link.is_superseded()))
        .await
        .unwrap();
    assert!(ours.iter().all(|device| device.usage().bytes_read > 0));
    assert_eq!(links.get(&a.peer(true)).await.unwrap().transport(), RDMA);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfer_switches_to_rdma_once_it_becomes_available() {
    let (m, bytes, seal) = model_of(200);
    let (ours, theirs) = (FakeDevice::new(), FakeDevice::new());
    theirs.plug(false);
    let a = Node::start_with("a", &m, with_rdma(&theirs)).await;
    a.fill(&bytes, a.all());
    let mut slowly = with_rdma(&ours);
    slowly.config.download = Arc::new(Rate::new(Some(Limit(4 << 20))));
    let b = Node::start_with("b", &m, slowly).await;
    let (_p, peers) = watch::channel(vec![a.peer(true)]);
    let (_s, seal_rx) = sealed(Some(seal));
    let (task, _cancel) = b.fetch(&peers, &seal_rx);
    b.wait_for("a block", |x| x.have_count() > 0).await;
    theirs.plug(true);
    finish(task).await.unwrap();
    b.assert_equals(&bytes);
    let received = b.swarm.received();
    let by = |bytes: &std::sync::atomic::AtomicU64| bytes.load(Ordering::Relaxed);
    assert!(
        by(&received.tcp_bytes) > 0 && by(&received.rdma_bytes) > 0,
        "{received:?}"
    );
    // A block that was in flight when the TCP connection was dropped may arrive twice.
    let (once, twice) = b.counters.load();
    assert_eq!(once, m.total_size_bytes);
    assert!(twice <= u64::from(BLOCK), "{twice} bytes came twice");
    // Blocks sent after the TCP connection was dropped show only in the sender's counter.
    let again = by(&a.swarm.stats().uploaded_bytes).saturating_sub(once);
    assert!(again <= 4 * u64::from(BLOCK), "{again} bytes were sent again");
    assert!(b.bad.lock().is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn permanent_device_failure_does_not_stop_a_transfer() {
    let faults = [FakeDevice::deafen, FakeDevice::damage_reads];
    for (fault, is_reported) in faults.into_iter().zip([false, true]) {
        let (m, bytes, seal) = model_of(20);
        let (ours, theirs) = (FakeDevice::new(), FakeDevice::new());
        fault(&ours, true);
        let a = Node::start_with("a", &m, with_rdma(&theirs)).await;
        a.fill(&bytes, a.all());
        let b = Node::start_with("b", &m, with_rdma(&ours)).await;
        let first = b.swarm.inner.links.get(&a.peer(true)).await;
        assert!(first.is_ok(), "the peer is within reach: {first:?}");
        let (_p, peers) = watch::channel(vec![a.peer(true)]);
        let (_s, seal_rx) = sealed(Some(seal));
        finish(b.fetch(&peers, &seal_rx).0).await.unwrap();
        b.assert_equals(&bytes);
        assert_eq!(!b.bad.lock().is_empty(), is_reported);
        assert!(!blames_the_peer(&b), "{:?}", b.bad);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_is_reported_if_a_block_is_corrupt_over_rdma_and_again_over_tcp() {
    let (m, bytes, seal) = model_of(20);
    let (ours, theirs) = (FakeDevice::new(), FakeDevice::new());
    let a = Node::start_with("a", &m, with_rdma(&theirs)).await;
    a.fill(&bytes, a.all());
    a.rot("model.bin");
    let b = Node::start_with("b", &m, with_rdma(&ours)).await;
    let (_p, peers) = watch::channel(vec![a.peer(false)]);
    let (_s, seal_rx) = sealed(Some(seal));
    let _fetch = b.fetch(&peers, &seal_rx);
    eventually("the peer is reported", async || Ok(blames_the_peer(&b)))
        .await
        .unwrap();
    assert_eq!(
        b.swarm.received().tcp_bytes.load(Ordering::Relaxed),
        u64::from(BLOCK)
    );
    assert_eq!(b.copy.have_count(), 0);
}
