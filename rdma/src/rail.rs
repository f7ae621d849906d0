//! Rails: the pairs of ports, one on each node, that a connection stripes its blocks over. No I/O.

use crate::choice::{Endpoint, Gid, GidKind};
use std::cmp::Reverse;

/// Maximum rails per connection.
pub const MAX_RAILS: usize = 16;

/// What a peer needs to know about a port, besides its address. The default describes a peer that does not say.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PortInfo {
    /// Link speed in Mbit/s; 0 if unknown.
    pub mbps: u32,
    /// Index among the node's ports, by device name and port number. Inactive and removed ports count, so it is stable.
    pub position: u32,
    /// InfiniBand packets need a global route header, as on SR-IOV virtual functions that share a LID.
    pub grh_required: bool,
}

/// One end of a rail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RailEnd {
    /// The queue pair and its address.
    pub endpoint: Endpoint,
    /// Its port.
    pub port: PortInfo,
}

/// Mbit/s from the `active_width` and `active_speed` codes of a port; 0 if either is unknown.
pub(crate) fn link_mbps(width: u8, speed: u8) -> u32 {
    let lanes = match width {
        1 => 1,
        2 => 4,
        4 => 8,
        8 => 12,
        16 => 2,
        _ => 0,
    };
    let per_lane = match speed {
        1 => 2_500,
        2 => 5_000,
        4 | 8 => 10_000,
        16 => 14_000,
        32 => 25_000,
        64 => 50_000,
        128 => 100_000,
        _ => 0,
    };
    lanes * per_lane
}

/// The length of the network prefix that two addresses share; `None` if they cannot communicate.
///
/// GUIDs and MAC addresses say nothing about cabling. Netmasks are not known, so host bits are guessed to start at /24 or
/// /64; they count only if `exact`.
fn shared_network(ours: &Gid, theirs: &Gid, exact: bool) -> Option<u32> {
    ours.rank()?;
    let bits = ours.fits(theirs)?;
    let limit = if ours.kind == GidKind::Infiniband || ours.is_link_local() {
        0
    } else if exact {
        128
    } else if ours.is_ipv4() {
        96 + 24
    } else {
        64
    };
    Some(bits.min(limit))
}

/// Pairs offered ports with local ones, one to one: by network, then speed, then position, then order in `local`.
/// Returns the offer's index, the local index and the local GID of each pair, best first.
pub(crate) fn pair(offered: &[(Gid, PortInfo)], local: &[(&[Gid], PortInfo)]) -> Vec<(usize, usize, Gid)> {
    let single = offered.len() == 1;
    let mut candidates = Vec::new();
    for (offer, (their_gid, theirs)) in offered.iter().enumerate() {
        for (port, (gids, ours)) in local.iter().enumerate() {
            for gid in *gids {
                let Some(network) = shared_network(gid, their_gid, single) else {
                    continue;
                };
                let speed = (ours.mbps.min(theirs.mbps), ours.mbps == theirs.mbps);
                // A lone port without a speed is from an older peer, or from one that wants a different pairing.
                let aligned = (!single || theirs.mbps != 0) && ours.position == theirs.position;
                candidates.push((Reverse((network, speed, aligned)), (offer, port, *gid)));
            }
        }
    }
    candidates.sort_by_key(|(score, _)| *score);
    let mut pairs: Vec<(usize, usize, Gid)> = Vec::new();
    for (_, (offer, port, gid)) in candidates {
        if pairs.iter().all(|(o, p, _)| *o != offer && *p != port) {
            pairs.push((offer, port, gid));
        }
    }
    pairs
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ports are (address, Gbit/s, position). Returns (offer, local) indices in the order of the offers.
    fn paired(
        kind: GidKind,
        offered: &[(&str, u32, u32)],
        local: &[(&str, u32, u32)],
    ) -> Vec<(usize, usize)> {
        let port = |&(address, gbps, position): &(&str, u32, u32)| {
            let raw = address.parse::<std::net::Ipv6Addr>().unwrap().octets();
            let info = PortInfo {
                mbps: gbps * 1000,
                position,
                grh_required: false,
            };
            (Gid { index: 0, kind, raw }, info)
        };
        let [offered, local] = [offered, local].map(|ports| ports.iter().map(port).collect::<Vec<_>>());
        let local: Vec<_> = local
            .iter()
            .map(|(gid, info)| (std::slice::from_ref(gid), *info))
            .collect();
        let mut pairs: Vec<_> = pair(&offered, &local).iter().map(|p| (p.0, p.1)).collect();
        pairs.sort_unstable();
        pairs
    }

    #[test]
    fn infiniband_pairs_by_position_whatever_the_guids() {
        let offered = [("fe80::a:1", 400, 0), ("fe80::b:1", 400, 1)];
        let local = [("fe80::b:2", 400, 0), ("fe80::a:2", 400, 1)];
        assert_eq!(paired(GidKind::Infiniband, &offered, &local), [(0, 0), (1, 1)]);
        assert_eq!(
            paired(GidKind::Infiniband, &offered, &local[1..]),
            [(1, 0)],
            "the first port is down"
        );
    }

    #[test]
    fn speed_outranks_position_and_host_bits() {
        let offered = [("::ffff:10.0.0.2", 25, 0), ("::ffff:10.0.0.130", 400, 1)];
        let local = [("::ffff:10.0.0.3", 400, 0), ("::ffff:10.0.0.131", 25, 1)];
        assert_eq!(paired(GidKind::RoceV2, &offered, &local), [(0, 1), (1, 0)]);
    }

    #[test]
    fn subnet_outranks_speed() {
        let offered = [
            ("::ffff:10.0.1.1", 25, 0),
            ("::ffff:10.0.2.1", 400, 1),
            ("fd00::1", 400, 2),
        ];
        let local = [
            ("::ffff:10.0.2.2", 25, 0),
            ("::ffff:10.0.1.2", 400, 1),
            ("fe80::2", 400, 2),
        ];
        assert_eq!(paired(GidKind::RoceV2, &offered, &local), [(0, 1), (1, 0)]);
    }

    #[test]
    fn link_speeds() {
        let speeds = [(1, 32), (16, 64), (2, 128), (3, 1), (2, 0)].map(|(w, s)| link_mbps(w, s));
        assert_eq!(speeds, [25_000, 100_000, 400_000, 0, 0]);
    }
}
