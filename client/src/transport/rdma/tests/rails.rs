//! Tests of connections between nodes with several cards. A *rail* is a connected pair of ports.

use super::*;
use mooncake_rdma::fake::{self, Card, FakeDevice};

const LEN: u32 = 1 << 20;

struct Host {
    devices: Vec<FakeDevice>,
    fabric: Arc<Fabric>,
}

impl Host {
    fn new(cards: impl IntoIterator<Item = Card>) -> Self {
        Self::of(cards.into_iter().map(FakeDevice::with_card).collect())
    }

    fn of(devices: Vec<FakeDevice>) -> Self {
        let rdma = fake::start(&devices, |c| (c.depth, c.memory_bytes) = (16, 128 << 20));
        Self {
            devices,
            fabric: Fabric::new(rdma),
        }
    }

    /// An InfiniBand card on each of these networks, which are not connected to each other.
    fn on(networks: &[u32]) -> Self {
        Self::new(networks.iter().copied().map(infiniband))
    }

    /// A slow RoCE card with an IPv4 address, followed by the cards of [`Host::on`].
    fn with_front_end(networks: &[u32]) -> Self {
        Self::new(
            [front_end()]
                .into_iter()
                .chain(networks.iter().copied().map(infiniband)),
        )
    }

    /// Dials `server`, and returns the fetching and the serving end, or `None` if the set-up failed. Clears any
    /// back-off from earlier failures first.
    async fn dial(&self, server: &Self) -> Option<(Connection, Connection)> {
        *self.fabric.rests.lock() = Rests::default();
        let (dialled, accepted) = connect(Some(self.fabric.clone()), Some(server.fabric.clone())).await;
        let mut accepted = accepted.unwrap();
        let Ok(mut dialled) = dialled else {
            // The server reads the list of failed rails, and then the end of the stream.
            accepted.receiver.receive(&NoBlocks).await.unwrap_err();
            return None;
        };
        assert_eq!(dialled.transport, RDMA);
        dialled.sender.send_control(Bytes::new()).await.unwrap();
        accepted.receiver.receive(&NoBlocks).await.unwrap();
        Some((dialled, accepted))
    }

    /// Dials until a connection does not ask for an early retry. Returns the number of dials.
    async fn settle(&self, server: &Self) -> usize {
        for dials in 1..=32 {
            let soon = Instant::now() + Duration::from_secs(60);
            let dialled = self.dial(server).await;
            if dialled.is_some_and(|(fetches, _)| fetches.better_from.is_none_or(|from| from > soon)) {
                return dials;
            }
        }
        panic!("the search for rails does not settle");
    }

    /// Fetches `count` blocks that are all granted first. Returns how many each card has read.
    async fn fetch(&self, server: &Self, count: u8) -> Option<Vec<u64>> {
        let (mut fetches, mut serves) = self.dial(server).await?;
        grant(&mut serves, count).await;
        for _ in 0..count {
            receive(&mut fetches).await;
        }
        Some(
            self.devices
                .iter()
                .map(|d| d.usage().bytes_read / u64::from(LEN))
                .collect(),
        )
    }
}

fn infiniband(network: u32) -> Card {
    Card {
        lid: Some(1),
        network,
        ..Card::default()
    }
}

fn front_end() -> Card {
    Card {
        slow: true,
        network: 99,
        ..Card::default()
    }
}

struct AnyBlock;

impl BlockGate for AnyBlock {
    fn due(&self, _id: u64) -> Option<u32> {
        Some(LEN)
    }
}

async fn grant(serves: &mut Connection, count: u8) {
    for id in 1..=count {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&vec![id; LEN as usize]).unwrap();
        let room = serves.sender.room(LEN).await.unwrap();
        let block = Box::new(Part(Arc::new(file), LEN));
        std::assert_matches!(
            serves.sender.send_block(id.into(), block, room).await,
            Ok(Sent::Done)
        );
    }
}

async fn receive(fetches: &mut Connection) -> u64 {
    let Frame::Block { id, bytes } = fetches.receiver.receive(&AnyBlock).await.unwrap() else {
        panic!("expected a block")
    };
    assert!(*bytes == vec![id as u8; LEN as usize], "block {id}");
    id
}

#[tokio::test]
async fn blocks_are_striped_over_up_to_sixteen_rails() {
    let networks: Vec<_> = (0..17).collect();
    let read = Host::on(&networks).fetch(&Host::on(&networks), 16).await.unwrap();
    assert_eq!(read.split_at(16), (&[1; 16][..], &[0][..]));
}

#[tokio::test]
async fn rails_are_paired_and_loaded_by_speed() {
    let host = |slow: [bool; 2]| {
        Host::new(slow.map(|slow| Card {
            slow,
            ..Card::default()
        }))
    };
    assert_eq!(
        host([true, false]).fetch(&host([false, true]), 15).await.unwrap(),
        [3, 12]
    );
}

#[tokio::test]
async fn rails_that_fail_during_set_up_are_left_out() {
    let (a, b) = (Host::on(&[0, 1, 2, 3]), Host::on(&[9, 1, 2, 3]));
    b.devices[1].refuse_memory(libc::EINVAL);
    a.devices[3].swallow_reads(true);
    assert_eq!(a.fetch(&b, 4).await.unwrap(), [0, 0, 4, 0]);
    assert_eq!(a.fabric.fallbacks() + b.fabric.fallbacks(), 0);
}

#[tokio::test]
async fn blocks_keep_arriving_on_one_rail_while_reads_on_another_hang() {
    let (a, b) = (Host::on(&[0, 1]), Host::on(&[0, 1]));
    let (mut fetches, mut serves) = a.dial(&b).await.unwrap();
    a.devices[0].swallow_reads(true);
    grant(&mut serves, 4).await;
    assert_eq!([receive(&mut fetches).await, receive(&mut fetches).await], [2, 4]);
    a.devices[0].plug(false);
    let error = fetches.receiver.receive(&AnyBlock).await.unwrap_err();
    assert!(error.to_string().contains("was removed"), "{error}");
    drop((fetches, serves));
    assert_eq!(a.fetch(&b, 4).await.unwrap(), [0, 6]);
}

#[tokio::test]
async fn fast_cards_are_used_whatever_their_address_type() {
    for address in ["fd00::1", "fe80::1"] {
        let address = address.parse::<std::net::Ipv6Addr>().unwrap().octets();
        let host = || {
            let fast = || FakeDevice::with_ports(&[address]);
            Host::of(vec![FakeDevice::with_card(front_end()), fast(), fast()])
        };
        assert_eq!(host().fetch(&host(), 6).await.unwrap(), [0, 3, 3]);
    }
}

#[tokio::test]
async fn the_fastest_ports_are_offered_when_there_are_too_many() {
    let host = || Host::with_front_end(&Vec::from_iter(0..16));
    let read = host().fetch(&host(), 16).await.unwrap();
    assert_eq!(read.split_at(1), (&[0][..], &[1; 16][..]));
}

#[tokio::test]
async fn slowest_of_seventeen_ports_is_offered_after_a_failed_connection() {
    let (a, b) = (
        Host::with_front_end(&Vec::from_iter(0..16)),
        Host::new([front_end()]),
    );
    let offers = a.fabric.rdma().offer_rails(1).unwrap();
    let ends: Vec<_> = offers.iter().map(|offer| offer.rail_end()).collect();
    assert_eq!(
        b.fabric
            .rdma()
            .choose_rails(&ends, |_| mooncake_rdma::rail::PairState::Untried)
            .unwrap()
            .len(),
        1
    );
}

#[tokio::test]
async fn ports_cabled_in_different_order_are_paired_correctly_and_remembered() {
    let (a, b) = (Host::on(&[0, 1, 2, 3]), Host::on(&[1, 2, 3, 0]));
    assert!(a.dial(&b).await.is_none());
    assert!(a.settle(&b).await <= 7);
    assert_eq!(a.settle(&b).await, 1);
    assert_eq!(a.fetch(&b, 4).await.unwrap(), [1; 4]);
}

#[tokio::test]
async fn ports_cabled_in_different_order_are_paired_although_a_slow_card_works() {
    let (a, b) = (Host::with_front_end(&[0, 1, 2]), Host::with_front_end(&[2, 0, 1]));
    assert!(a.settle(&b).await > 1);
    assert_eq!(a.fetch(&b, 6).await.unwrap(), [0, 2, 2, 2]);
}

#[tokio::test]
async fn a_port_that_the_server_cannot_connect_is_replaced() {
    let (a, b) = (Host::with_front_end(&[0]), Host::with_front_end(&[0, 0]));
    b.devices[1].refuse_memory(libc::EINVAL);
    assert_eq!(a.settle(&b).await, 2);
    assert_eq!(a.fetch(&b, 2).await.unwrap(), [0, 2]);
}

#[tokio::test]
async fn failed_port_is_skipped_on_the_next_dial_and_retried_later() {
    let (a, b) = (Host::on(&[0, 1]), Host::on(&[0, 1]));
    a.devices[1].deafen(true);
    a.dial(&b).await.unwrap();
    a.devices[1].deafen(false);
    let (fetches, _serves) = a.dial(&b).await.unwrap();
    assert_eq!(a.devices[1].usage().bytes_read, 0, "it had a second trial");
    assert!(fetches.better_from.is_some(), "it is never tried again");
}

#[tokio::test]
async fn port_pairs_are_tried_again_once_all_of_them_have_failed() {
    let (a, b) = (Host::on(&[0]), Host::on(&[0]));
    a.devices[0].deafen(true);
    assert!(a.dial(&b).await.is_none());
    a.devices[0].deafen(false);
    assert_eq!(a.fetch(&b, 1).await.unwrap(), [1]);
}

/// A server that restarts has no history, and chooses the same pairs every time.
#[tokio::test]
async fn port_pairing_converges_even_if_the_server_forgets_which_pairs_failed() {
    let a = Host::on(&[0, 1]);
    assert!(a.settle(&Host::on(&[0, 9])).await > 1);
    assert_eq!(a.settle(&Host::on(&[0, 9])).await, 1);
}

#[tokio::test]
async fn either_end_can_require_a_global_route_header() {
    for required in [[true, true], [true, false], [false, true]] {
        let [a, b] = required.map(|grh_required| {
            Host::new([Card {
                lid: Some(7),
                grh_required,
                ..Card::default()
            }])
        });
        assert_eq!(a.fetch(&b, 1).await, Some(vec![1]), "{required:?}");
    }
}

#[tokio::test]
async fn server_accepts_an_offer_of_one_port_and_refuses_an_offer_of_seventeen() {
    let host = Host::new([Card::default(), Card::default()]);
    let mut offered = pb::RdmaSetUp {
        endpoint: Some(offer()),
        ..Default::default()
    };
    let (rails, said) = host.fabric.answer("a:1", &offered).await;
    assert!(rails.len() == 1 && said.trial.is_some() && said.more_endpoints.is_empty());
    offered.more_endpoints = vec![offer(); 16];
    let (rails, said) = host.fabric.answer("a:1", &offered).await;
    assert!(rails.is_empty() && said.why_not.contains("17 ports"), "{said:?}");
}
