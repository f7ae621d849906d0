//! Tests of RDMA connections between nodes with fake, in-process devices.

use super::*;
use crate::transport::NO_PROGRESS_TIMEOUT;
use mooncake_rdma::{fake::FakeDevice, pool::MAX_SLAB_BYTES};

/// A block length above that of the trial read, so that a new slab has to be registered for it.
const LARGE: u32 = 1 << 20;

/// Two nodes with a device each.
struct Pair {
    dialling: (FakeDevice, Arc<Fabric>),
    accepting: (FakeDevice, Arc<Fabric>),
}

impl Pair {
    fn new() -> Self {
        let node = || {
            let device = FakeDevice::new();
            let fabric = Fabric::new(device.start());
            (device, fabric)
        };
        Self {
            dialling: node(),
            accepting: node(),
        }
    }

    async fn connect(&self) -> (Result<Connection, ConnectError>, Result<Connection, HelloError>) {
        connect(Some(self.dialling.1.clone()), Some(self.accepting.1.clone())).await
    }

    /// Connects the nodes, and returns the serving end and the fetching end. The caller must keep the latter alive.
    async fn serving(&self) -> (Connection, Connection) {
        let (dialled, accepted) = self.connect().await;
        let (mut dialled, mut accepted) = (dialled.unwrap(), accepted.unwrap());
        // Exchange a control message, so that the server has processed the earlier acknowledgement of the trial read.
        dialled
            .sender
            .send_control(Bytes::from_static(b"x"))
            .await
            .unwrap();
        accepted.receiver.receive(&NoBlocks).await.unwrap();
        (accepted, dialled)
    }
}

#[tokio::test]
async fn blocks_use_rdma_if_both_ends_support_it() {
    let nodes = Pair::new();
    let (dialled, accepted) = nodes.connect().await;
    let (dialled, accepted) = (dialled.unwrap(), accepted.unwrap());
    assert_eq!((dialled.transport, accepted.transport), (RDMA, RDMA));
    assert_eq!(dialled.better_from, None);
    works(dialled, accepted).await;
    assert_eq!(nodes.dialling.1.fallbacks() + nodes.accepting.1.fallbacks(), 0);
}

#[tokio::test]
async fn a_block_without_reserved_memory_is_declined_and_the_connection_stays_usable() {
    let nodes = Pair::new();
    let (mut accepted, dialled) = nodes.serving().await;
    let block = Box::new(Part(Arc::new(tempfile::tempfile().unwrap()), 5000));
    let sent = accepted.sender.send_block(8, block, Room::default()).await;
    std::assert_matches!(sent.unwrap(), Sent::NoRoom);
    works(dialled, accepted).await;
}

/// The set-up messages travel over TCP, so only the trial read reveals that the RDMA network is broken.
#[tokio::test]
async fn failed_trial_read_fails_the_dial_and_the_next_connection_uses_tcp() {
    let nodes = Pair::new();
    nodes.dialling.0.deafen(true);
    let (dialled, _accepted) = nodes.connect().await;
    let error = dialled.unwrap_err().to_string();
    for word in ["transport retry counter exceeded", "UDP port 4791"] {
        assert!(error.contains(word), "{error}");
    }
    // Extend the back-off beyond the time that this test takes on a slow machine.
    for _ in 0..4 {
        nodes.dialling.1.failed("b:1", "again", Duration::ZERO, true);
    }
    let (dialled, accepted) = nodes.connect().await;
    let (dialled, accepted) = (dialled.unwrap(), accepted.unwrap());
    assert_eq!((dialled.transport, accepted.transport), (TCP, TCP));
    assert_eq!(dialled.better_from, nodes.dialling.1.rests_until("b:1"));
    works(dialled, accepted).await;
}

#[tokio::test]
async fn failure_to_register_memory_during_set_up_falls_back_to_tcp() {
    let nodes = Pair::new();
    nodes.accepting.0.refuse_memory(libc::ENOMEM);
    let (dialled, accepted) = nodes.connect().await;
    let (dialled, accepted) = (dialled.unwrap(), accepted.unwrap());
    assert_eq!((dialled.transport, accepted.transport), (TCP, TCP));
    works(dialled, accepted).await;
}

/// Memory is reserved only for the block at the head of a queue, and an upload slot only after the memory, because
/// other uploads wait for both.
#[tokio::test]
async fn failure_to_register_memory_for_a_block_fails_the_connection() {
    let nodes = Pair::new();
    let (serves, _other) = nodes.serving().await;
    nodes.accepting.0.refuse_memory(libc::ENOMEM);
    let error = serves.sender.room(LARGE).await.unwrap_err().to_string();
    assert!(error.contains("LimitMEMLOCK"), "{error}");
    assert_eq!(nodes.accepting.1.fallbacks(), 1);
    let (dialled, _accepted) = nodes.connect().await;
    assert_eq!(dialled.unwrap().transport, TCP);
}

/// A caller that reserves memory gives up and responds `busy` before the driver call times out. The timeout must still
/// be recorded, or the peer would get `busy` forever.
#[tokio::test]
async fn hung_driver_is_detected_after_the_caller_has_stopped_waiting() {
    let nodes = Pair::new();
    let (serves, _other) = nodes.serving().await;
    nodes.accepting.0.stall_memory(true);
    let short = Duration::from_millis(50);
    assert!(
        timeout(short, serves.sender.room(LARGE)).await.is_err(),
        "it hangs"
    );
    let noticed = async {
        while nodes.accepting.1.fallbacks() == 0 {
            tokio::time::sleep(short).await;
        }
    };
    timeout(2 * KERNEL_TIMEOUT, noticed).await.expect("it is noticed");
    let next = timeout(short, serves.sender.room(LARGE)).await;
    let error = next.expect("it is not tried again").unwrap_err().to_string();
    assert!(error.contains("did not respond within 4 s"), "{error}");
}

#[tokio::test]
async fn server_falls_back_to_tcp_if_its_memory_stays_exhausted() {
    let nodes = Pair::new();
    let (serves, _other) = nodes.serving().await;
    let pool = nodes.accepting.1.rdma().serving().clone();
    let mut held = Vec::new();
    while held.len() < pool.max_bytes() / MAX_SLAB_BYTES {
        held.push(pool.room(MAX_SLAB_BYTES).await);
    }
    tokio::time::pause();
    // Act like the swarm, which responds `busy` after two seconds and then gets the request again.
    let busy = Duration::from_secs(2);
    let ask = async || timeout(busy, serves.sender.room(5000)).await;
    for _ in 0..5 {
        assert!(ask().await.is_err(), "it is still waited for");
    }
    // Free some memory once, which restarts the timeout.
    held.pop();
    drop(ask().await.unwrap().unwrap());
    held.push(pool.room(MAX_SLAB_BYTES).await);
    for _ in 0..NO_PROGRESS_TIMEOUT.as_secs() / busy.as_secs() {
        assert!(ask().await.is_err());
    }
    let error = ask().await.unwrap().unwrap_err().to_string();
    assert!(error.contains("--rdma-memory"), "{error}");
    assert_eq!(nodes.accepting.1.fallbacks(), 1);
}

#[tokio::test]
async fn receiver_falls_back_to_tcp_if_its_memory_stays_exhausted() {
    let nodes = Pair::new();
    let (mut serves, mut fetches) = nodes.serving().await;
    let pool = nodes.dialling.1.rdma().receiving();
    let _all = [pool.room(MAX_SLAB_BYTES).await, pool.room(MAX_SLAB_BYTES).await];
    let file = tempfile::tempfile().unwrap();
    file.set_len(5000).unwrap();
    let room = serves.sender.room(5000).await.unwrap();
    let block = Box::new(Part(Arc::new(file), 5000));
    serves.sender.send_block(9, block, room).await.unwrap();
    let error = fetches.receiver.receive(&Due(9, 5000)).await.unwrap_err();
    assert!(error.to_string().contains("--rdma-memory"), "{error}");
    assert_eq!(nodes.dialling.1.fallbacks(), 1);
}

#[tokio::test]
async fn thousand_connections_leak_no_device_objects() {
    let nodes = Pair::new();
    let objects = || [&nodes.dialling, &nodes.accepting].map(|(device, _)| device.objects());
    // Each end keeps one slab, which was registered for the trial reads.
    let expected = objects().map(|before| before + 1);
    for _ in 0..1000 {
        assert_eq!(nodes.serving().await.0.transport, RDMA);
    }
    let buried = async {
        while objects() != expected {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let waited = timeout(Duration::from_secs(30), buried).await;
    assert!(waited.is_ok(), "{:?} objects, not {expected:?}", objects());
}

/// A block source whose `open` waits until another block is being opened too.
struct Together(Part, Arc<std::sync::Barrier>);

impl BlockSource for Together {
    fn open(&self) -> io::Result<(Arc<File>, u64, u32)> {
        self.1.wait();
        self.0.open()
    }
}

#[tokio::test]
async fn blocks_for_one_peer_are_copied_into_slabs_concurrently() {
    let nodes = Pair::new();
    let (serves, _fetches) = nodes.serving().await;
    let (file, barrier) = (
        tempfile::tempfile().unwrap(),
        Arc::new(std::sync::Barrier::new(2)),
    );
    file.set_len(LARGE.into()).unwrap();
    let file = Arc::new(file);
    let send = async |id| {
        let mut sender = serves.sender.fork().unwrap();
        let room = sender.room(LARGE).await.unwrap();
        let block = Together(Part(file.clone(), LARGE), barrier.clone());
        sender.send_block(id, Box::new(block), room).await
    };
    std::assert_matches!(tokio::join!(send(1), send(2)), (Ok(Sent::Done), Ok(Sent::Done)));
    // Of two grants with the same request id, exactly one fails, however their copies interleave.
    let (first, second) = tokio::join!(send(3), send(3));
    assert_ne!(first.is_ok(), second.is_ok());
}
