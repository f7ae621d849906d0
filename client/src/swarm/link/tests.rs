use super::*;
use crate::transport::{BlockSource, Room, Sent, buffer::BlockBuffer};
use futures_util::{FutureExt, future::BoxFuture};
use mooncake_proto::hello::{PeerInfo, Purpose};
use tokio::sync::Semaphore;

/// A sender that discards every control message.
struct Sink;

impl FrameSender for Sink {
    fn send_control(&mut self, _: Bytes) -> BoxFuture<'_, io::Result<()>> {
        std::future::ready(Ok(())).boxed()
    }

    fn send_block(&mut self, _: u64, _: Box<dyn BlockSource>, _: Room) -> BoxFuture<'_, io::Result<Sent>> {
        unreachable!("a link sends no blocks")
    }
}

impl FrameReceiver for mpsc::Receiver<Frame> {
    fn receive<'a>(&'a mut self, _: &'a dyn BlockGate) -> BoxFuture<'a, io::Result<Frame>> {
        async { self.recv().await.ok_or(io::ErrorKind::UnexpectedEof.into()) }.boxed()
    }
}

#[tokio::test]
async fn block_is_delivered_even_if_its_connection_closes_while_the_event_queue_is_full() {
    let permit = || Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
    let (frames, receiver) = mpsc::channel(1);
    let connection = Connection {
        peer: PeerInfo {
            node_id: "peer".into(),
            instance_id: String::new(),
            software: String::new(),
            purpose: Purpose::Data,
            features: 0,
            certificate: None,
        },
        transport: "test",
        better_from: None,
        sender: Box::new(Sink),
        receiver: Box::new(receiver),
    };
    let lane = Link::start(connection, Role::Lane, permit(), Arc::default());
    let (events, mut inbox) = mpsc::channel(1);
    let occupied = events.clone().try_reserve_owned().unwrap();
    let subscription = Subscription {
        peer: 0,
        blocks: 8,
        algorithm: Algorithm::default(),
        events,
        arrived: Arc::default(),
    };
    lane.shared.state.lock().subscriptions.insert(1, subscription);
    let (block, raw) = ((7, &Digest::sha256(b"")), (pb::Encoding::Raw, false));
    let id = lane.request(1, block, 1, false, raw, permit()).unwrap();
    let bytes = BlockBuffer::received(crate::memory::Pool::default().take(1).into(), Duration::ZERO);
    frames.send(Frame::Block { id, bytes }).await.unwrap();
    while lane.outstanding() > 0 {
        tokio::task::yield_now().await;
    }

    drop(lane);
    tokio::task::yield_now().await;
    drop(occupied);
    std::assert_matches!(inbox.recv().await, Some(Event::Block { block: 7, .. }));
}
