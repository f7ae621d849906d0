//! Tests of connections over fake in-process devices.

use crate::{
    Offer, Rdma, Reader, Remote, Server,
    choice::GidKind,
    device::DeviceError,
    fake::FakeDevice,
    pool::{MAX_SLAB_BYTES, MIN_SLAB_BYTES},
    reader::ReaderError,
};
use mooncake_testing::eventually;
use std::{
    net::{Ipv4Addr, Ipv6Addr},
    sync::Arc,
    time::Duration,
};

mod cards;

const LEN: u32 = 300_000;
const PATIENCE: Duration = Duration::from_secs(30);

fn connect(from: &Rdma, to: &Rdma) -> (Reader, Server) {
    let offer: Offer = from.offer(0).unwrap();
    let (server, endpoint) = to.answer(&offer.endpoint()).unwrap();
    (offer.connect(&endpoint).unwrap(), server)
}

/// Grants a block filled with `byte` in response to request `id`.
async fn grant(node: &Arc<Rdma>, server: &Server, id: u64, byte: u8) -> Remote {
    let room = node.serving().room(LEN as usize).await;
    let mut lease = room.take(server.device()).unwrap();
    lease.bytes_mut(LEN as usize).fill(byte);
    server.grant(id, lease, PATIENCE, Box::new(()))
}

async fn begin(node: &Arc<Rdma>, reader: &mut Reader, from: Remote) {
    let room = node.receiving().room(LEN as usize).await;
    let lease = room.take(reader.device()).unwrap();
    reader.begin(lease, LEN, from, PATIENCE).unwrap();
}

#[tokio::test]
async fn blocks_are_read_and_closed_connections_leak_no_objects() {
    let device = FakeDevice::new();
    let node = device.start();
    let before = device.objects();
    for _ in 0..3 {
        let (mut reader, server) = connect(&node, &node);
        for id in 1..=2 {
            let at = grant(&node, &server, id, id as u8).await;
            begin(&node, &mut reader, at).await;
        }
        for id in 1..=2 {
            let lease = reader.next().await.unwrap();
            assert_eq!(lease.bytes(LEN as usize), vec![id as u8; LEN as usize]);
            server.done(id).unwrap();
        }
    }
    // Only two serving and two receiving slabs remain, which the pools keep for reuse.
    eventually("the objects are released", async || {
        Ok(device.objects() == before + 4)
    })
    .await
    .unwrap();
    assert_eq!(node.serving().bytes(), 4 * MIN_SLAB_BYTES);
}

/// Simulates rebinding a driver: every scan finds a device with the same names.
#[tokio::test]
async fn device_that_is_replugged_between_two_scans_is_reopened() {
    let device = FakeDevice::new();
    let node = device.start();
    let (mut reader, server) = connect(&node, &node);
    let at = grant(&node, &server, 1, 1).await;
    device.swallow_reads(true);
    begin(&node, &mut reader, at).await;
    device.plug(true);
    device.swallow_reads(false);
    let ended = tokio::time::timeout(PATIENCE, reader.next()).await.unwrap();
    std::assert_matches!(ended, Err(ReaderError::Gone { .. }));
    drop((reader, server));
    // The old device's memory must be freed, not leaked as if the card could still access it.
    eventually("its memory is released", async || {
        Ok(node.serving().bytes() + node.receiving().bytes() == 0)
    })
    .await
    .unwrap();
    eventually("it is used again", async || Ok(node.offer(0).is_ok()))
        .await
        .unwrap();
    let (mut reader, server) = connect(&node, &node);
    let at = grant(&node, &server, 1, 7).await;
    begin(&node, &mut reader, at).await;
    assert_eq!(reader.next().await.unwrap().bytes(1), [7]);
}

#[tokio::test]
async fn device_that_returns_only_errors_is_closed_and_reopened() {
    let device = FakeDevice::new();
    let node = device.start();
    let (mut reader, _server) = connect(&node, &node);
    device.fail(true);
    let ended = tokio::time::timeout(PATIENCE, reader.next()).await.unwrap();
    std::assert_matches!(ended, Err(ReaderError::Gone { .. }));
    eventually("it is reported as unusable", async || {
        Ok(!node.report().is_usable())
    })
    .await
    .unwrap();
    let said = node.report().problems().join(". ");
    assert!(said.contains("cannot be used"), "{said}");
    device.fail(false);
    eventually("it is used again", async || Ok(node.offer(0).is_ok()))
        .await
        .unwrap();
}

/// The first of several reads fails, and the others fail with it. So all have completed before the reader is dropped.
#[tokio::test]
async fn dropped_reader_does_not_poll_for_reads_that_already_completed() {
    let device = FakeDevice::new();
    let node = device.start();
    let before = device.objects();
    let (mut reader, server) = connect(&node, &node);
    let at = grant(&node, &server, 1, 1).await;
    let wrong = Remote { key: !at.key, ..at };
    for from in [wrong, at, at] {
        begin(&node, &mut reader, from).await;
    }
    let error = reader.next().await.unwrap_err();
    assert!(error.to_string().contains("remote access error"), "{error}");
    let polls = device.polls();
    drop((reader, server));
    // Only one serving slab and three receiving slabs remain.
    eventually("the objects are released", async || {
        Ok(device.objects() == before + 4)
    })
    .await
    .unwrap();
    assert_eq!(device.polls(), polls);
}

#[tokio::test]
async fn memory_that_a_card_may_still_write_is_never_lent_again() {
    for is_destroyed in [true, false] {
        let (device, other) = (FakeDevice::new(), FakeDevice::new());
        let (node, peer) = (device.start(), other.start());
        let (mut reader, server) = connect(&node, &peer);
        let at = grant(&peer, &server, 1, 1).await;
        device.swallow_reads(true);
        begin(&node, &mut reader, at).await;
        device.keep_pairs(!is_destroyed);
        let polls = device.polls();
        drop(reader);
        eventually("the queue is polled", async || Ok(device.polls() > polls))
            .await
            .unwrap();
        // The keeper thread both cleans up readers and scans devices. Once it reports the removal, it has finished
        // cleaning up the reader.
        device.plug(false);
        eventually("it is reported as unusable", async || {
            Ok(!node.report().is_usable())
        })
        .await
        .unwrap();
        let (_, is_back) = node.receiving().lent();
        assert_eq!(is_back, is_destroyed);
    }
}

/// Deregistering memory hangs here. That must block the keeper thread, not the thread that drops the lease.
#[tokio::test]
async fn connections_are_refused_while_a_driver_call_blocks_the_device_scan_thread() {
    let device = FakeDevice::new();
    let node = device.start();
    let (_reader, server) = connect(&node, &node);
    let lease = node.serving().room(1).await.take(server.device()).unwrap();
    device.plug(true);
    server.device().gone().cancelled().await;
    eventually("it is reopened", async || Ok(node.offer(0).is_ok()))
        .await
        .unwrap();
    device.stall_memory(true);
    drop(lease);
    eventually("connections are refused", async || Ok(node.check().is_err()))
        .await
        .unwrap();
    assert_eq!(node.report().hindrance(), Some("driver"));
    device.stall_memory(false);
    eventually("it is used again", async || Ok(node.offer(0).is_ok()))
        .await
        .unwrap();
}

#[tokio::test]
async fn registration_beyond_the_locked_memory_limit_says_how_to_raise_it() {
    let device = FakeDevice::new();
    let node = device.start();
    let (_reader, server) = connect(&node, &node);
    let refused = async |errno| {
        device.refuse_memory(errno);
        let room = node.serving().room(MAX_SLAB_BYTES).await;
        room.take(server.device()).unwrap_err()
    };
    let error = refused(libc::ENOMEM).await;
    std::assert_matches!(error, DeviceError::Memlock { .. });
    let text = error.to_string();
    for word in ["4096 KiB", "LimitMEMLOCK=infinity", "--rdma-memory"] {
        assert!(text.contains(word), "{text}");
    }
    let error = refused(libc::EINVAL).await.to_string();
    assert!(!error.contains("LimitMEMLOCK"), "{error}");
}

#[tokio::test]
async fn offers_alternate_between_routable_ports_and_skip_a_link_local_one() {
    let octets = |text: &str| text.parse::<Ipv6Addr>().unwrap().octets();
    let reachable = [[10, 0, 0, 5], [10, 1, 0, 5]].map(|ip| Ipv4Addr::from(ip).to_ipv6_mapped().octets());
    let device = FakeDevice::with_ports(&[octets("fe80::5"), reachable[0], reachable[1]]);
    let node = device.start();
    let offered: Vec<_> = (0..6).map(|_| node.offer(0).unwrap().endpoint().gid).collect();
    assert!(offered.iter().all(|gid| gid.kind == GidKind::RoceV2));
    for address in reachable {
        assert_eq!(
            offered.iter().filter(|gid| gid.raw == address).count(),
            3,
            "{offered:?}"
        );
    }
}
