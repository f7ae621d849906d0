//! Address selection: which GID (the 128-bit address of an RDMA port) a port uses, and how well a local GID matches a
//! peer's. This module does no I/O.

use std::{collections::BTreeSet, fmt};

/// The link layer of a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Layer {
    /// InfiniBand: addressed by LID, within one subnet.
    Infiniband,
    /// RoCE: addressed by GID.
    Ethernet,
}

impl Layer {
    /// The layer's name, for messages.
    pub fn name(self) -> &'static str {
        match self {
            Self::Infiniband => "InfiniBand",
            Self::Ethernet => "Ethernet",
        }
    }
}

/// The protocol of a GID table entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum GidKind {
    /// InfiniBand.
    Infiniband,
    /// RoCE v1, which uses its own Ethernet frame type and cannot be routed.
    RoceV1,
    /// RoCE v2: UDP port 4791.
    RoceV2,
}

impl GidKind {
    /// The number that represents this kind on the wire. The numbers must never change.
    pub fn number(self) -> u32 {
        match self {
            Self::Infiniband => 1,
            Self::RoceV1 => 2,
            Self::RoceV2 => 3,
        }
    }

    /// The kind with this wire number, or `None` if the number is unknown.
    pub fn from_number(number: u32) -> Option<Self> {
        [Self::Infiniband, Self::RoceV1, Self::RoceV2]
            .into_iter()
            .find(|k| k.number() == number)
    }

    /// The link layer that this kind of GID is used on.
    pub fn layer(self) -> Layer {
        match self {
            Self::Infiniband => Layer::Infiniband,
            Self::RoceV1 | Self::RoceV2 => Layer::Ethernet,
        }
    }
}

impl fmt::Display for GidKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Infiniband => "InfiniBand",
            Self::RoceV1 => "RoCE v1",
            Self::RoceV2 => "RoCE v2",
        })
    }
}

/// An entry of a port's GID table.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Gid {
    /// The entry's index in the table.
    pub index: u32,
    /// The entry's protocol.
    pub kind: GidKind,
    /// The 128-bit address.
    pub raw: [u8; 16],
}

const MAPPED: [u8; 12] = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff];

impl Gid {
    pub(crate) fn is_link_local(&self) -> bool {
        self.raw[0] == 0xfe && self.raw[1] & 0xc0 == 0x80
    }

    pub(crate) fn is_ipv4(&self) -> bool {
        self.raw[..12] == MAPPED
    }

    /// Ranks this GID for the case that the operator has not chosen one. Lower is better, and `None` means that the
    /// entry is empty. RoCE v2 ranks before v1. Within a version, IPv4 ranks first because nearly every interface is
    /// known by it, then routable IPv6, then link-local addresses.
    pub fn rank(&self) -> Option<u32> {
        if self.raw == [0; 16] {
            return None;
        }
        Some(match self.kind {
            GidKind::Infiniband => 0,
            GidKind::RoceV2 if self.is_ipv4() => 0,
            GidKind::RoceV2 if !self.is_link_local() => 1,
            GidKind::RoceV2 => 2,
            GidKind::RoceV1 if self.is_ipv4() => 3,
            GidKind::RoceV1 if !self.is_link_local() => 4,
            GidKind::RoceV1 => 5,
        })
    }

    /// The length in bits of the prefix that the two addresses share, or `None` if they cannot communicate. The longer
    /// the prefix, the more likely they are on the same network.
    pub fn fits(&self, other: &Gid) -> Option<u32> {
        let comparable = self.kind == other.kind
            && self.is_ipv4() == other.is_ipv4()
            && self.is_link_local() == other.is_link_local();
        if !comparable {
            return None;
        }
        // Reaching another InfiniBand subnet would need an InfiniBand router, which is not supported.
        if self.kind == GidKind::Infiniband && self.raw[..8] != other.raw[..8] {
            return None;
        }
        let same = u128::from_be_bytes(self.raw) ^ u128::from_be_bytes(other.raw);
        Some(same.leading_zeros())
    }
}

impl fmt::Debug for Gid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} ({}, index {})",
            std::net::Ipv6Addr::from(self.raw),
            self.kind,
            self.index
        )
    }
}

/// Chooses a port's GID: the entry at `index` if the operator gave one, and otherwise the best-ranked entry.
pub(crate) fn choose_gid(gids: &[Gid], index: Option<u32>) -> Option<Gid> {
    match index {
        Some(index) => gids.iter().find(|g| g.index == index).copied(),
        None => gids
            .iter()
            .filter_map(|g| Some((g.rank()?, g.index, *g)))
            .min_by_key(|(rank, index, _)| (*rank, *index))
            .map(|(_, _, gid)| gid),
    }
}

/// A path MTU, stored as its `ibv_mtu` code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Mtu(u32);

impl Mtu {
    /// The MTU with this `ibv_mtu` code, from 1 (256 bytes) to 5 (4096 bytes).
    pub fn from_number(number: u32) -> Option<Self> {
        (1..=5).contains(&number).then_some(Self(number))
    }

    /// The MTU of this many bytes, or `None` if the verbs API has no such MTU.
    pub fn from_bytes(bytes: u32) -> Option<Self> {
        (1..=5).map(Self).find(|m| m.bytes() == bytes)
    }

    /// The `ibv_mtu` code.
    pub fn number(self) -> u32 {
        self.0
    }

    /// The MTU in bytes.
    pub fn bytes(self) -> u32 {
        128 << self.0
    }
}

/// The parameters that a peer needs to connect to a queue pair. They are sent only over the authenticated connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// The queue pair number (24 bits).
    pub queue_pair: u32,
    /// The initial packet sequence number (24 bits).
    pub first_packet: u32,
    /// The GID that addresses the port.
    pub gid: Gid,
    /// The port's InfiniBand address (local identifier).
    pub lid: u16,
    /// The largest path MTU that this end can use.
    pub mtu: Mtu,
    /// The number of concurrent RDMA reads that this end can serve.
    pub reads: u8,
}

impl Endpoint {
    /// Validates an endpoint that was received from a peer. The error says which value is invalid.
    pub fn check(&self) -> Result<(), String> {
        if self.queue_pair == 0 || self.queue_pair > 0xff_ffff || self.first_packet > 0xff_ffff {
            return Err(format!(
                "a queue pair {:#x} with first packet {:#x}: both must fit in 24 bits",
                self.queue_pair, self.first_packet
            ));
        }
        if self.gid.kind.layer() == Layer::Infiniband && self.lid == 0 {
            return Err("an InfiniBand port without a LID: is a subnet manager running?".into());
        }
        if self.gid.kind.layer() == Layer::Ethernet && self.gid.raw == [0; 16] {
            return Err("a RoCE port without a GID".into());
        }
        Ok(())
    }
}

/// Returns the ports in `ways`, which must not be empty, whose GIDs have the best rank. Each of the `failures` with a
/// peer moves on to the next rank, and wraps around after the last. The connecting node does not know the peer's ports
/// yet, so it first offers those that are most likely to be reachable. A port with only a link-local address is offered
/// only after the better ones have failed.
pub(crate) fn best_ranked<T>(ways: &[T], gid: impl Fn(&T) -> Gid, failures: u32) -> Vec<&T> {
    let rank = |way: &T| gid(way).rank().unwrap_or(u32::MAX);
    let ranks: Vec<u32> = ways
        .iter()
        .map(rank)
        .collect::<BTreeSet<_>>()
        .into_iter()
        .collect();
    let due = ranks[failures as usize % ranks.len()];
    ways.iter().filter(|way| rank(way) == due).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn v4(index: u32, kind: GidKind, ip: [u8; 4]) -> Gid {
        let mut raw = [0; 16];
        raw[..12].copy_from_slice(&MAPPED);
        raw[12..].copy_from_slice(&ip);
        Gid { index, kind, raw }
    }

    fn v6(index: u32, kind: GidKind, text: &str) -> Gid {
        let ip: std::net::Ipv6Addr = text.parse().unwrap();
        Gid {
            index,
            kind,
            raw: ip.octets(),
        }
    }

    #[test]
    fn routable_roce_v2_gid_is_preferred_to_link_local_and_v1_gids() {
        // The GID table of a network card that has an IPv4 and an IPv6 address.
        let table = [
            v6(0, GidKind::RoceV1, "fe80::1"),
            v6(1, GidKind::RoceV2, "fe80::1"),
            v4(2, GidKind::RoceV1, [10, 0, 0, 1]),
            v4(3, GidKind::RoceV2, [10, 0, 0, 1]),
            v6(4, GidKind::RoceV2, "fd00::1"),
        ];
        let chosen = |gids: &[Gid]| choose_gid(gids, None).map(|g| g.index);
        assert_eq!(chosen(&table), Some(3));
        assert_eq!(chosen(&[table[0], table[1], table[2], table[4]]), Some(4));
        assert_eq!(chosen(&table[..3]), Some(1), "v2, though link-local, before v1");
        assert_eq!(chosen(&table[..1]), Some(0));
        assert_eq!(
            choose_gid(&table, Some(2)),
            Some(table[2]),
            "a person's word counts"
        );
        assert_eq!(choose_gid(&table, Some(9)), None);
        assert_eq!(chosen(&[v6(0, GidKind::RoceV2, "::")]), None, "an empty entry");
        let two = [
            v4(5, GidKind::RoceV2, [10, 0, 0, 1]),
            v4(3, GidKind::RoceV2, [10, 1, 0, 1]),
        ];
        assert_eq!(chosen(&two), Some(3), "the lower index of equals");
    }

    #[test]
    fn best_ranked_ports_are_offered_first_and_the_others_after_failures() {
        let ways = [
            v6(0, GidKind::RoceV2, "fe80::1"),
            v4(1, GidKind::RoceV2, [10, 0, 0, 1]),
            v4(2, GidKind::RoceV1, [10, 0, 0, 1]),
            v4(3, GidKind::RoceV2, [10, 1, 0, 1]),
        ];
        let offered = |ways: &[Gid], failures| {
            let best = best_ranked(ways, |gid| *gid, failures);
            best.iter().map(|gid| gid.index).collect::<Vec<_>>()
        };
        assert_eq!(offered(&ways, 0), [1, 3]);
        assert_eq!(offered(&ways[..1], 0), [0], "better than none");
        // An empty entry is still offered, because only the operator can have chosen it.
        assert_eq!(offered(&[v6(7, GidKind::RoceV2, "::")], 1), [7]);
        // Repeated failures cycle through all ports, because the peer may be reachable only by a lower-ranked one.
        let mut all: Vec<u32> = (0..3).flat_map(|failures| offered(&ways, failures)).collect();
        all.sort_unstable();
        assert_eq!(all, [0, 1, 2, 3]);
        assert_eq!(offered(&ways, 3), [1, 3]);
    }

    #[test]
    fn gid_on_the_peers_network_matches_best_and_incompatible_gids_do_not_match() {
        let ours = v4(1, GidKind::RoceV2, [10, 1, 0, 5]);
        let [near, far] = [1, 2].map(|net| ours.fits(&v4(7, GidKind::RoceV2, [10, net, 0, 9])).unwrap());
        assert!(near > far);
        assert_eq!(
            ours.fits(&v4(7, GidKind::RoceV1, [10, 1, 0, 9])),
            None,
            "another protocol"
        );
        let routed = v6(2, GidKind::RoceV2, "fd00:1::5");
        assert!(routed.fits(&v6(7, GidKind::RoceV2, "fd00:1::9")).is_some());
        assert_eq!(
            routed.fits(&v6(7, GidKind::RoceV2, "fe80::9")),
            None,
            "link-local"
        );
        let ib = v6(0, GidKind::Infiniband, "fe80::2c9:3");
        assert!(ib.fits(&v6(0, GidKind::Infiniband, "fe80::2c9:4")).is_some());
        assert_eq!(
            ib.fits(&v6(0, GidKind::Infiniband, "fec0::2c9:4")),
            None,
            "another subnet"
        );
    }

    #[test]
    fn mtus_and_gid_kinds_convert_to_and_from_their_numbers() {
        let all: Vec<_> = (0..8).filter_map(Mtu::from_number).map(Mtu::bytes).collect();
        assert_eq!(all, [256, 512, 1024, 2048, 4096]);
        assert_eq!(Mtu::from_bytes(1024), Mtu::from_number(3));
        assert_eq!(Mtu::from_bytes(1500), None);
        assert!(Mtu::from_number(3) < Mtu::from_number(5));
        for kind in [GidKind::Infiniband, GidKind::RoceV1, GidKind::RoceV2] {
            assert_eq!(GidKind::from_number(kind.number()), Some(kind));
        }
        assert_eq!(GidKind::from_number(0), None);
    }

    #[test]
    fn endpoint_with_invalid_numbers_or_no_address_is_rejected() {
        let good = Endpoint {
            queue_pair: 17,
            first_packet: 0,
            gid: v4(1, GidKind::RoceV2, [10, 0, 0, 1]),
            lid: 0,
            mtu: Mtu::from_number(3).unwrap(),
            reads: 16,
        };
        good.check().unwrap();
        let bad = [
            Endpoint {
                queue_pair: 0,
                ..good
            },
            Endpoint {
                queue_pair: 1 << 24,
                ..good
            },
            Endpoint {
                first_packet: 1 << 24,
                ..good
            },
            Endpoint {
                gid: v6(0, GidKind::RoceV2, "::"),
                ..good
            },
            Endpoint {
                gid: v6(0, GidKind::Infiniband, "fe80::1"),
                ..good
            },
        ];
        for endpoint in bad {
            assert!(endpoint.check().is_err(), "{endpoint:?}");
        }
    }
}
