//! Connections between nodes whose devices are in this process.

use super::*;
use crate::transport::NO_PROGRESS_TIMEOUT;
use mooncake_rdma::{fake::FakeDevice, pool::MAX_SLAB_BYTES};

/// More than what a connection is tried out with: a slab for it has yet to be registered.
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

    /// The end that serves, and the other one, which has to stay.
    async fn serving(&self) -> (Connection, Connection) {
        let (dialled, accepted) = self.connect().await;
        let (mut dialled, mut accepted) = (dialled.unwrap(), accepted.unwrap());
        // After it comes what says that the connection was tried out.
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
async fn blocks_go_by_rdma_where_both_can() {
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

/// The set-up does not need the network that blocks take.
#[tokio::test]
async fn a_connection_by_which_nothing_can_be_read_is_never_used() {
    let nodes = Pair::new();
    nodes.dialling.0.deafen(true);
    let (dialled, _accepted) = nodes.connect().await;
    let error = dialled.unwrap_err().to_string();
    for word in ["transport retry counter exceeded", "UDP port 4791"] {
        assert!(error.contains(word), "{error}");
    }
    // A longer rest than this test takes on a slow machine.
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
async fn a_node_that_cannot_register_memory_says_so_before_anybody_relies_on_it() {
    let nodes = Pair::new();
    nodes.accepting.0.refuse_memory(libc::ENOMEM);
    let (dialled, accepted) = nodes.connect().await;
    let (dialled, accepted) = (dialled.unwrap(), accepted.unwrap());
    assert_eq!((dialled.transport, accepted.transport), (TCP, TCP));
    works(dialled, accepted).await;
}

/// A block is only asked for room once it is at the head of its queue, and an upload slot only once it has room: others wait
/// for those.
#[tokio::test]
async fn memory_is_registered_before_a_slot_is_taken_and_a_failure_ends_the_connection() {
    let nodes = Pair::new();
    let (serves, _other) = nodes.serving().await;
    nodes.accepting.0.refuse_memory(libc::ENOMEM);
    let error = serves.sender.room(LARGE).await.unwrap_err().to_string();
    assert!(error.contains("LimitMEMLOCK"), "{error}");
    assert_eq!(nodes.accepting.1.fallbacks(), 1);
    let (dialled, _accepted) = nodes.connect().await;
    assert_eq!(dialled.unwrap().transport, TCP);
}

/// Whoever waits for room gives up sooner than the driver is given up, and tells the peer `busy`: not for ever.
#[tokio::test]
async fn a_driver_that_hangs_is_noticed_though_nobody_waits_for_it() {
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
    assert!(error.contains("did not answer within 4 s"), "{error}");
}

#[tokio::test]
async fn a_peer_that_gets_no_memory_for_long_is_sent_to_tcp() {
    let nodes = Pair::new();
    let (serves, _other) = nodes.serving().await;
    let pool = nodes.accepting.1.rdma().serving().clone();
    let mut held = Vec::new();
    while held.len() < pool.max_bytes() / MAX_SLAB_BYTES {
        held.push(pool.room(MAX_SLAB_BYTES).await);
    }
    tokio::time::pause();
    // As the swarm does it: `busy` after two seconds, and asked again.
    let busy = Duration::from_secs(2);
    let ask = async || timeout(busy, serves.sender.room(5000)).await;
    for _ in 0..5 {
        assert!(ask().await.is_err(), "it is still waited for");
    }
    // Some comes: that counts anew.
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
async fn a_receiver_that_gets_no_memory_for_long_goes_to_tcp() {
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
async fn nothing_is_left_of_a_thousand_connections() {
    let nodes = Pair::new();
    let objects = || [&nodes.dialling, &nodes.accepting].map(|(device, _)| device.objects());
    // Each end keeps the slab that connections are tried out with.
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

/// Opens only when another block is being opened too.
struct Together(Part, Arc<std::sync::Barrier>);

impl BlockSource for Together {
    fn open(&self) -> io::Result<(Arc<File>, u64, u32)> {
        self.1.wait();
        self.0.open()
    }
}

#[tokio::test]
async fn one_peers_blocks_are_filled_concurrently() {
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
    // A peer that reuses an id ends its connection, however the fills interleave.
    let (first, second) = tokio::join!(send(3), send(3));
    assert_ne!(first.is_ok(), second.is_ok());
}
