//! Features of real cards: shared registrations, partitions, ordering and events.

use super::*;
use crate::{
    fake::{self, Card},
    host::Host,
    memlock::Memlock,
    sys,
};
use std::io::Write;

/// Takes the whole serving pool on each device in turn, three times. Returns the registrations per device.
async fn alternate(node: &Rdma, devices: &[FakeDevice; 2]) -> [usize; 2] {
    let readers = [connect(node, node).0, connect(node, node).0];
    for reader in readers.iter().cycle().take(6) {
        let take = async || {
            node.serving()
                .room(MAX_SLAB_BYTES)
                .await
                .take(reader.device())
                .unwrap()
        };
        for lease in [take().await, take().await] {
            assert!(Arc::ptr_eq(lease.device(), reader.device()));
        }
    }
    devices.each_ref().map(|d| d.usage().registrations)
}

#[tokio::test]
async fn slabs_are_registered_once_per_device_and_freed_when_a_device_is_removed() {
    let devices = [FakeDevice::new(), FakeDevice::new()];
    let node = fake::start(&devices, |_| {});
    assert_eq!(alternate(&node, &devices).await, [2, 2]);
    devices[0].plug(false);
    eventually("the device is closed", async || Ok(devices[0].objects() == 0))
        .await
        .unwrap();
}

#[tokio::test]
async fn devices_do_not_share_buffers_if_that_would_exceed_the_locked_memory_limit() {
    static LIMITED: Host = Host {
        memlock: || Memlock::Bytes(20 << 20),
        ..fake::UNLIMITED
    };
    let devices = [FakeDevice::new(), FakeDevice::new()];
    let config = fake::start(&devices, |c| c.memory_bytes = 16 << 20)
        .config()
        .clone();
    let node = Rdma::start_on(&LIMITED, config).unwrap();
    assert_eq!(alternate(&node, &devices).await, [6, 6]);
}

#[tokio::test]
async fn relaxed_ordering_is_used_unless_disabled_or_rejected() {
    for (strict, rejects_relaxed_ordering, relaxed) in [(false, false, 1), (true, false, 0), (false, true, 0)]
    {
        let device = [FakeDevice::with_card(Card {
            rejects_relaxed_ordering,
            ..Card::default()
        })];
        let node = fake::start(&device, |c| c.strict_ordering = strict);
        grant(&node, &connect(&node, &node).1, 1, 1).await;
        let usage = device[0].usage();
        assert_eq!((usage.registrations, usage.relaxed_registrations), (1, relaxed));
    }
}

#[tokio::test]
async fn a_port_is_used_once_it_joins_the_partition() {
    const EVENT_PKEY_CHANGE: i32 = 12;
    let device = [FakeDevice::with_card(Card {
        lid: Some(3),
        pkeys: vec![0xffff],
        ..Card::default()
    })];
    let node = fake::start(&device, |c| (c.pkey, c.service_level) = (Some(0x12), 5));
    assert_eq!(node.report().hindrance(), Some("link"));
    assert!(node.report().problems()[0].contains("not in partition 0x0012"));
    device[0].raise(EVENT_PKEY_CHANGE, |card| {
        card.pkeys.extend([0x12, 0x8012, 0x8013])
    });
    eventually("the port is used", async || Ok(node.check().is_ok()))
        .await
        .unwrap();
    connect(&node, &node);
    let usage = device[0].usage();
    assert_eq!((usage.pkey_index, usage.service_level), (2, 5));
}

#[tokio::test]
async fn a_fatal_event_ends_connections_and_reopens_the_device() {
    let device = FakeDevice::new();
    let node = device.start();
    let (_reader, server) = connect(&node, &node);
    device.raise(sys::EVENT_DEVICE_FATAL, |_| {});
    eventually("the event is handled", async || {
        Ok(server.device().gone().is_cancelled())
    })
    .await
    .unwrap();
    eventually("the device is reopened", async || Ok(node.offer(0).is_ok()))
        .await
        .unwrap();
}

#[tokio::test]
async fn a_parallel_fill_reads_the_exact_range_or_fails() {
    let device = FakeDevice::new();
    let node = device.start();
    let (_reader, server) = connect(&node, &node);
    let bytes: Vec<_> = (0..100_003_u32).map(|i| (i % 251) as u8).collect();
    let mut file = Arc::new(tempfile::tempfile().unwrap());
    file.write_all(&bytes).unwrap();
    let fill = async |offset: usize, len, threads| {
        let lease = node.serving().room(len).await.take(server.device()).unwrap();
        lease.fill(file.clone(), offset as u64, len, threads, ()).await
    };
    for (offset, len, threads) in [
        (0, 100_003, 1),
        (2, 100_001, 3),
        (7, 8192, 8),
        (9, 1, 8),
        (0, 0, 2),
    ] {
        let lease = fill(offset, len, threads).await.unwrap();
        assert!(
            lease.bytes(len) == &bytes[offset..offset + len],
            "{len} at {offset}"
        );
    }
    assert!(fill(1, bytes.len(), 4).await.is_err());
    assert!(node.serving().lent().1, "the slab is returned");
}
