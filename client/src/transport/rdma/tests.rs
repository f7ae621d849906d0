use super::{
    super::{
        BlockGate, BlockSource, ConnectError, Frame, NoBlocks, PeerAddress, RDMA, Room, Sent, TCP, Transport,
        tcp::Tcp,
    },
    *,
};
use mooncake_proto::hello::{FEATURE_RDMA, HelloConfig, HelloError};
use prost::bytes::Bytes;
use std::{fs::File, io::Write};
use tokio::net::{TcpListener, TcpStream};

mod devices;
mod rails;

fn hello(node: &str, features: u64) -> Arc<HelloConfig> {
    Arc::new(HelloConfig {
        cluster_id: "test".into(),
        secret: None,
        node_id: node.into(),
        instance_id: format!("disk of {node}"),
        software: "test".into(),
        features,
    })
}

fn peer(listener: &TcpListener) -> PeerAddress {
    PeerAddress {
        node_id: "b:1".into(),
        data_address: listener.local_addr().unwrap().to_string(),
        labels: Default::default(),
        seed: false,
    }
}

/// Opens a connection and returns both ends. `None` stands for an end without RDMA support.
async fn connect(
    dialling: Option<Arc<Fabric>>,
    accepting: Option<Arc<Fabric>>,
) -> (Result<Connection, ConnectError>, Result<Connection, HelloError>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let feature = |f: &Option<Arc<Fabric>>| if f.is_some() { FEATURE_RDMA } else { 0 };
    let tcp = Tcp::with_rdma(hello("a:1", feature(&dialling)), dialling);
    let peer = peer(&listener);
    let accept = async {
        let (stream, _) = listener.accept().await.unwrap();
        let hello = hello("b:1", feature(&accepting));
        tcp::accept(stream, &hello, Default::default(), accepting.as_ref()).await
    };
    tokio::join!(tcp.connect(&peer, Default::default()), accept)
}

struct Part(Arc<File>, u32);

impl BlockSource for Part {
    fn open(&self) -> io::Result<(Arc<File>, u64, u32)> {
        Ok((self.0.clone(), 0, self.1))
    }
}

struct Due(u64, u32);

impl BlockGate for Due {
    fn due(&self, id: u64) -> Option<u32> {
        (id == self.0).then_some(self.1)
    }
}

/// Asserts that a connection carries a control message in one direction and a block in the other.
async fn works(dialled: Connection, accepted: Connection) {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(&[7; 5000]).unwrap();
    let (mut asks, mut gets) = (dialled.sender, dialled.receiver);
    let (mut sends, mut hears) = (accepted.sender, accepted.receiver);
    asks.send_control(Bytes::from_static(b"please")).await.unwrap();
    std::assert_matches!(hears.receive(&NoBlocks).await.unwrap(), Frame::Control(c) if c == "please");
    let room = sends.room(5000).await.unwrap();
    let block = Box::new(Part(Arc::new(file), 5000));
    let (sent, got) = tokio::join!(sends.send_block(9, block, room), async {
        gets.receive(&Due(9, 5000)).await
    });
    std::assert_matches!(sent.unwrap(), Sent::Done);
    std::assert_matches!(got.unwrap(), Frame::Block { id: 9, bytes } if *bytes == [7; 5000]);
}

#[tokio::test]
async fn blocks_use_tcp_if_either_end_lacks_a_device_or_rdma_support() {
    for (dialling, accepting, negotiated) in [(true, true, true), (true, false, false), (false, true, false)]
    {
        let end = |wanted: bool| wanted.then(without_device);
        let (dialled, accepted) = connect(end(dialling), end(accepting)).await;
        let (dialled, accepted) = (dialled.unwrap(), accepted.unwrap());
        assert_eq!((dialled.transport, accepted.transport), (TCP, TCP));
        // A retry of RDMA is scheduled only if both ends advertised the feature.
        assert_eq!(dialled.better_from.is_some(), negotiated);
        works(dialled, accepted).await;
    }
}

/// Performs the handshake as a fetching node that supports RDMA. Returns the raw frame reader and writer for the test
/// to drive, and the task that accepts the connection.
async fn stranger() -> (
    Frames,
    Writer,
    tokio::task::JoinHandle<Result<Connection, HelloError>>,
) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let accepting = tokio::spawn(async move {
        let (stream, _) = listener.accept().await.unwrap();
        tcp::accept(
            stream,
            &hello("b:1", FEATURE_RDMA),
            Default::default(),
            Some(&without_device()),
        )
        .await
    });
    let purpose = mooncake_proto::hello::Purpose::Data;
    let own = hello("a:1", FEATURE_RDMA);
    let info = mooncake_proto::hello::connect(&mut stream, &own, purpose)
        .await
        .unwrap();
    assert_eq!(info.features, FEATURE_RDMA);
    let (read, write) = tcp::split(stream.into());
    (Frames::new(read), Writer::new(write), accepting)
}

fn offer() -> pb::RdmaEndpoint {
    let endpoint = Endpoint {
        queue_pair: 17,
        first_packet: 5,
        gid: Gid {
            index: 0,
            kind: GidKind::RoceV2,
            raw: std::net::Ipv4Addr::LOCALHOST.to_ipv6_mapped().octets(),
        },
        lid: 0,
        mtu: Mtu::from_bytes(1024).unwrap(),
        reads: 16,
    };
    to_wire(&RailEnd {
        endpoint,
        port: PortInfo {
            mbps: 25_000,
            position: 3,
            grh_required: true,
        },
    })
}

#[tokio::test]
async fn unusable_offer_is_refused_with_a_reason_and_the_connection_uses_tcp() {
    let bad = pb::RdmaEndpoint {
        gid: vec![1; 15].into(),
        ..offer()
    };
    for (endpoint, reason) in [(offer(), "no RDMA device is usable"), (bad, "a GID of 15 bytes")] {
        let (mut frames, writer, accepting) = stranger().await;
        let said = pb::RdmaSetUp {
            endpoint: Some(endpoint),
            depth: 3,
            ..Default::default()
        };
        writer.write(Kind::SetUp, 0, &said.encode_to_vec()).await.unwrap();
        let answer = set_up(&mut frames).await.unwrap();
        assert!(answer.endpoint.is_none());
        assert!(answer.why_not.contains(reason), "{}", answer.why_not);
        let mut accepted = accepting.await.unwrap().unwrap();
        assert_eq!(accepted.transport, TCP);
        writer.write(Kind::Control, 0, b"and now").await.unwrap();
        let heard = accepted.receiver.receive(&NoBlocks).await.unwrap();
        std::assert_matches!(heard, Frame::Control(c) if c == "and now");
        // RDMA frames are invalid on a connection that fell back to TCP.
        writer.write(Kind::Done, 1, &[]).await.unwrap();
        let error = accepted.receiver.receive(&NoBlocks).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    }
}

#[tokio::test]
async fn unexpected_or_malformed_first_frame_fails_the_connection() {
    let (_frames, writer, accepting) = stranger().await;
    writer.write(Kind::Control, 0, b"hello").await.unwrap();
    let error = accepting.await.unwrap().unwrap_err().to_string();
    assert!(error.contains("before its RDMA set-up message"), "{error}");
    let (_frames, writer, accepting) = stranger().await;
    writer.write(Kind::SetUp, 0, &[0xff; 9]).await.unwrap();
    let error = accepting.await.unwrap().unwrap_err().to_string();
    assert!(error.contains("cannot decode"), "{error}");
}

#[test]
fn endpoints_round_trip_and_invalid_fields_are_rejected() {
    let good = offer();
    let read = from_wire(&good).unwrap();
    assert_eq!(to_wire(&read), good);
    let set = |change: &dyn Fn(&mut pb::RdmaEndpoint)| {
        let mut e = offer();
        change(&mut e);
        from_wire(&e)
    };
    assert!(set(&|e| e.queue_pair = 1 << 24).is_err());
    assert!(set(&|e| e.gid_kind = 9).is_err());
    assert!(set(&|e| e.lid = 1 << 16).is_err());
    assert!(set(&|e| e.mtu = 0).is_err());
    assert!(set(&|e| e.gid = vec![0; 16].into()).is_err(), "no address");
    assert_eq!(set(&|e| e.reads = 1000).unwrap().endpoint.reads, 255);
    assert_eq!(shown("a\nb\u{7}c"), "a b c");
    assert_eq!(shown(&"x".repeat(1000)).len(), MAX_SHOWN_CHARS);
}

#[test]
fn rdma_failure_while_fetching_pauses_rdma_for_fetching_but_not_for_serving() {
    let fabric = without_device();
    let until = fabric.failed("b:1", "no reply", Duration::ZERO, true);
    assert!(until > Instant::now());
    assert_eq!(fabric.fallbacks(), 1);
    assert!(fabric.rests.lock().resting("b:1", Instant::now()).is_some());
    assert!(fabric.own_rests.lock().resting("b:1", Instant::now()).is_none());
    assert!(!fabric.is_usable());
}
