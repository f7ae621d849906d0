//! Tests both ends of a connection in one process, over loopback.

use super::*;
use crate::transport::{BlockGate, BlockSource, Frame, FrameReceiver, FrameSender, Room, Sent, frame::Kind};
use mooncake_tls::{
    Files, Identity, Mode, Tls,
    authority::{Authority, generate_key},
};
use prost::bytes::Bytes;
use std::io::Write;
use tokio::io::AsyncReadExt;

fn hello(node: &str) -> HelloConfig {
    HelloConfig {
        cluster_id: "test".into(),
        secret: None,
        node_id: node.into(),
        instance_id: format!("disk of {node}"),
        software: "test".into(),
        features: 0,
    }
}

async fn pair() -> (Connection, Connection) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let peer = PeerAddress {
        node_id: "b:1".into(),
        data_address: listener.local_addr().unwrap().to_string(),
        labels: Default::default(),
        seed: false,
    };
    let tcp = Tcp::new(Arc::new(hello("a:1")));
    let accepting = async {
        let (stream, _) = listener.accept().await.unwrap();
        accept(stream, &hello("b:1"), Default::default(), None)
            .await
            .unwrap()
    };
    let (dialled, accepted) = tokio::join!(tcp.connect(&peer, Default::default()), accepting);
    (dialled.unwrap(), accepted)
}

struct Part(Arc<std::fs::File>, u64, u32);

impl BlockSource for Part {
    fn open(&self) -> io::Result<(Arc<std::fs::File>, u64, u32)> {
        Ok((self.0.clone(), self.1, self.2))
    }
}

struct Missing;

impl BlockSource for Missing {
    fn open(&self) -> io::Result<(Arc<std::fs::File>, u64, u32)> {
        Err(io::ErrorKind::NotFound.into())
    }
}

struct Due(u64, u32);

impl BlockGate for Due {
    fn due(&self, id: u64) -> Option<u32> {
        (id == self.0).then_some(self.1)
    }
}

fn file(bytes: &[u8]) -> Arc<std::fs::File> {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(bytes).unwrap();
    Arc::new(file)
}

#[tokio::test]
async fn largest_block_arrives_in_order_between_control_messages() {
    const LEN: usize = 4 << 20;
    let bytes = mooncake_testing::data::pattern(LEN + 100);
    let source = file(&bytes);
    let (a, b) = pair().await;
    let (mut sender, mut receiver) = (a.sender, b.receiver);
    let sending = async {
        sender.send_control(Bytes::from_static(b"before")).await.unwrap();
        let missing = sender
            .send_block(1, Box::new(Missing), Room::default())
            .await
            .unwrap();
        assert!(
            matches!(missing, Sent::Unreadable(_)),
            "nothing went out, the connection is fine"
        );
        // Larger than the socket's buffers, so that it is sent in pieces.
        let sent = sender
            .send_block(7, Box::new(Part(source, 50, LEN as u32)), Room::default())
            .await
            .unwrap();
        std::assert_matches!(sent, Sent::Done);
        sender.send_control(Bytes::from_static(b"after")).await.unwrap();
    };
    let receiving = async {
        let gate = Due(7, LEN as u32);
        std::assert_matches!(receiver.receive(&gate).await.unwrap(), Frame::Control(c) if c == "before");
        let Frame::Block { id: 7, bytes: got } = receiver.receive(&gate).await.unwrap() else {
            panic!("no block")
        };
        assert!(*got == bytes[50..50 + LEN]);
        std::assert_matches!(receiver.receive(&gate).await.unwrap(), Frame::Control(c) if c == "after");
    };
    tokio::join!(sending, receiving);
}

#[tokio::test]
async fn unrequested_block_fails_the_connection() {
    let (a, b) = pair().await;
    let (mut sender, mut receiver) = (a.sender, b.receiver);
    let source = file(&[1; 100]);
    sender
        .send_block(7, Box::new(Part(source, 0, 100)), Room::default())
        .await
        .unwrap();
    let e = receiver.receive(&Due(8, 100)).await.expect_err("another request");
    assert_eq!(e.kind(), io::ErrorKind::InvalidData);
    let (a, b) = pair().await;
    let (mut sender, mut receiver) = (a.sender, b.receiver);
    sender
        .send_block(7, Box::new(Part(file(&[1; 100]), 0, 100)), Room::default())
        .await
        .unwrap();
    let e = receiver.receive(&Due(7, 99)).await.expect_err("another length");
    assert_eq!(e.kind(), io::ErrorKind::InvalidData);
}

#[tokio::test]
async fn send_times_out_when_receiver_is_too_slow() {
    const LEN: u32 = 16 << 20;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let dialled = TcpStream::connect(listener.local_addr().unwrap());
    let (dialled, accepted) = tokio::join!(dialled, listener.accept());
    let (mut slow, stream) = (dialled.unwrap(), accepted.unwrap().0);
    // Time out as soon as the socket is full. The real limit is at least 15 s.
    let mut sender = TcpSender {
        half: Some(split(stream.into()).1),
        block_time: |_| Duration::ZERO,
    };
    let source = file(&vec![1; LEN as usize]);
    let trickle = async {
        // The receiver never stalls, but reads too slowly to keep the socket's buffers from filling.
        while slow.read_u8().await.is_ok() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let sent = tokio::select! {
        sent = sender.send_block(1, Box::new(Part(source, 0, LEN)), Room::default()) => sent,
        () = trickle => panic!("the connection ended without an error"),
    };
    assert_eq!(sent.expect_err("too slow").kind(), io::ErrorKind::TimedOut);
    assert_eq!(block_time(4 << 20), Duration::from_secs(271));
}

#[tokio::test]
async fn receive_times_out_when_sender_is_too_slow() {
    const LEN: u32 = 1 << 20;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let dialled = TcpStream::connect(listener.local_addr().unwrap());
    let (dialled, accepted) = tokio::join!(dialled, listener.accept());
    let (mut slow, stream) = (dialled.unwrap(), accepted.unwrap().0);
    let mut receiver = TcpReceiver {
        reader: split(stream.into()).0,
        buffers: Pool::default(),
        // The real limit is at least 15 s.
        block_time: |_| Duration::from_millis(50),
    };
    let trickle = async {
        let header = Header {
            kind: Kind::Block,
            len: LEN,
            id: 7,
        };
        slow.write_all(&header.encode()).await.unwrap();
        // The sender is slow but never stalls.
        while slow.write_all(&[1]).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let receiving = async {
        let e = receiver.receive(&Due(7, LEN)).await.expect_err("too slow");
        assert_eq!(e.kind(), io::ErrorKind::TimedOut, "{e}");
        drop(receiver);
    };
    tokio::join!(receiving, trickle);
}

#[tokio::test]
async fn one_byte_control_message_wakes_a_waiting_reader_after_a_large_block() {
    const LEN: u32 = 4 << 20;
    let (a, b) = pair().await;
    let (mut sender, mut receiver) = (a.sender, b.receiver);
    let source = file(&vec![9; LEN as usize]);
    let gate = Due(7, LEN);
    // The socket's buffer grows with each round, until it holds enough for a full-size read, which raises the
    // watermark.
    for _ in 0..4 {
        let block = Box::new(Part(source.clone(), 0, LEN));
        let receiving = async {
            // Sleep, because there is no signal for when the sender has filled the socket.
            tokio::time::sleep(Duration::from_millis(20)).await;
            receiver.receive(&gate).await
        };
        tokio::try_join!(sender.send_block(7, block, Room::default()), receiving).unwrap();

        let mut receiving = receiver.receive(&gate);
        assert!(futures_util::FutureExt::now_or_never(&mut receiving).is_none());
        sender.send_control(Bytes::from_static(b"x")).await.unwrap();
        let frame = receiving.await.unwrap();
        std::assert_matches!(frame, Frame::Control(bytes) if bytes == "x");
    }
}

#[tokio::test]
async fn truncated_file_fails_the_connection() {
    let (a, _b) = pair().await;
    let mut sender = a.sender;
    let source = file(&[1; 100]);
    assert!(
        sender
            .send_block(7, Box::new(Part(source, 50, 100)), Room::default())
            .await
            .is_err()
    );
    let e = sender
        .send_control(Bytes::from_static(b"x"))
        .await
        .expect_err("half a frame is out");
    assert_eq!(e.kind(), io::ErrorKind::NotConnected);
}

/// The dialing and the accepting end of a connection, which is encrypted unless `mode` is `Accept`.
async fn streams(mode: Mode) -> (Stream, Stream) {
    let (dir, [ca_key, key]) = (
        tempfile::tempdir().unwrap(),
        [(); 2].map(|()| generate_key().unwrap()),
    );
    let (ca, node) = (Authority::create(&ca_key).unwrap(), Identity::Node("a:1".into()));
    let cert = Authority::open(&ca, &ca_key)
        .unwrap()
        .issue("a", Some(&node), [], Duration::from_secs(3600), &key)
        .unwrap();
    let [cert, key, ca] = [("cert", cert), ("key", key), ("ca", ca)].map(|(name, pem)| {
        std::fs::write(dir.path().join(name), pem).unwrap();
        dir.path().join(name)
    });
    let tls = Tls::load(Files { cert, key, ca }, mode).unwrap();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let dialed = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let accepted = listener.accept().await.unwrap().0;
    match mode {
        Mode::Accept => (dialed.into(), accepted.into()),
        _ => tokio::try_join!(tls.connect(dialed), tls.accept_member(accepted)).unwrap(),
    }
}

fn receiver(reader: Reader) -> TcpReceiver {
    TcpReceiver {
        reader,
        buffers: Default::default(),
        block_time,
    }
}

#[tokio::test]
async fn blocks_arrive_intact_at_tls_record_and_send_buffer_size_boundaries() {
    let bytes = Vec::from_iter((0..4 << 20).map(|i| (i % 251) as u8));
    let (source, (dialed, accepted)) = (file(&bytes), streams(Mode::Require).await);
    let ((reader, _write), (_read, write)) = (split(dialed), split(accepted));
    let (mut receiver, mut sender) = (
        receiver(reader),
        TcpSender {
            half: Some(write),
            block_time,
        },
    );
    for size in [16 << 10, TLS_PIECE_BYTES, bytes.len()] {
        for len in [1, size - HEADER_BYTES, size - HEADER_BYTES + 1, size] {
            let (block, gate) = (Box::new(Part(source.clone(), 0, len as u32)), Due(7, len as u32));
            let (_, frame) = tokio::try_join!(
                sender.send_block(7, block, Room::default()),
                receiver.receive(&gate)
            )
            .unwrap();
            assert!(
                matches!(frame, Frame::Block { bytes: got, .. } if *got == bytes[..len]),
                "{len}"
            );
        }
    }
}

#[tokio::test]
async fn bytes_below_the_wake_threshold_count_as_progress() {
    const LEN: u32 = 4 << 20;
    struct Arrivals(tokio::sync::Notify);
    impl BlockGate for Arrivals {
        fn due(&self, _: u64) -> Option<u32> {
            Some(LEN)
        }
        fn arrived(&self, _: u64, _: usize) {
            self.0.notify_one();
        }
    }
    for mode in [Mode::Accept, Mode::Require] {
        let ((dialed, accepted), gate) = (streams(mode).await, Arrivals(Default::default()));
        let ((reader, _write), (_read, mut write)) = (split(dialed), split(accepted));
        let mut receiver = receiver(reader);
        let trickle = async {
            let header = Header {
                kind: Kind::Block,
                len: LEN,
                id: 7,
            };
            write_frame(&mut write, &header, &[1]).await.unwrap();
            gate.0.notified().await;
            write_all(&mut write, &[2]).await.unwrap();
            gate.0.notified().await;
        };
        tokio::select! {
            result = receiver.receive(&gate) => panic!("{mode:?}: {result:?}"),
            () = trickle => {}
        }
    }
}
