//! Rails: the pairs of ports, one on each node, that a connection stripes its blocks over. No I/O.
//!
//! The connecting node offers up to [`MAX_RAILS`] ports at a time, and the serving node pairs them one to one with its
//! own. It prefers pairs that have worked or share a subnet, and then matches link speeds. Each block takes the rail with
//! the fewest outstanding blocks relative to its speed. A connection needs one queue pair per rail, because there are no
//! shared receive queues or dynamically connected transports.
//!
//! Striping has run only on soft-RoCE under kernel 6.1, and its effect on throughput is unmeasured.

use crate::choice::{Endpoint, Gid, GidKind};
use std::cmp::Reverse;

/// Maximum rails per connection.
pub(crate) const MAX_RAILS: usize = 16;

/// What a peer needs to know about a port, besides its address. The default stands for a peer that does not send this.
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
    /// The properties of the queue pair's port.
    pub port: PortInfo,
}

/// The two ports of a rail, each by its [`PortInfo::position`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct PortPair {
    dialling: u32,
    serving: u32,
}

impl PortPair {
    /// Creates a pair from the positions of the connecting node's port and the serving node's port.
    pub fn new(dialling: u32, serving: u32) -> Self {
        Self { dialling, serving }
    }
}

/// What earlier connections showed about a [`PortPair`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PairState {
    /// No recent result.
    Untried,
    /// The pair has worked, so it is preferred to other pairs of the same speed.
    Working,
    /// The pair has failed, so it is not chosen.
    Failed,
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

/// Chooses up to [`MAX_RAILS`] of `ports`, which are sorted best first. After `failures` failed connections the first half
/// stays and the second half moves through the other ports, because the peer may be reachable only by one of those.
pub(crate) fn ports_to_offer<T>(mut ports: Vec<T>, failures: u32) -> Vec<T> {
    const KEPT: usize = MAX_RAILS / 2;
    if ports.len() > MAX_RAILS {
        let others = &mut ports[KEPT..];
        others.rotate_left(failures as usize * (MAX_RAILS - KEPT) % others.len());
        ports.truncate(MAX_RAILS);
    }
    ports
}

/// The number of leading address bits that are assumed to name the subnet, since netmasks are not known. GUIDs and MAC
/// addresses say nothing about cabling.
fn subnet_bits(gid: &Gid) -> u32 {
    if gid.kind == GidKind::Infiniband || gid.is_link_local() {
        0
    } else if gid.is_ipv4() {
        96 + 24
    } else {
        64
    }
}

/// How promising a pair of ports is. Greater is better, and earlier fields outrank later ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Score {
    /// The pair has worked, or its ports share a subnet.
    reachable: bool,
    /// Speed of the slower port.
    mbps: u32,
    working: bool,
    same_speed: bool,
    common_prefix_bits: u32,
    same_position: bool,
}

/// Pairs offered ports with local ones, one to one, by [`Score`] and then by their order. Skips failed pairs.
/// Returns the offer's index, the local index and the local GID of each pair, best first.
pub(crate) fn pair(
    offered: &[(Gid, PortInfo)],
    local: &[(&[Gid], PortInfo)],
    state: impl Fn(PortPair) -> PairState,
) -> Vec<(usize, usize, Gid)> {
    let single = offered.len() == 1;
    let mut candidates = Vec::new();
    for (offer, (their_gid, theirs)) in offered.iter().enumerate() {
        for (port, (gids, ours)) in local.iter().enumerate() {
            let state = state(PortPair::new(theirs.position, ours.position));
            if state == PairState::Failed {
                continue;
            }
            for gid in gids.iter().filter(|gid| gid.rank().is_some()) {
                let Some(common) = gid.fits(their_gid) else {
                    continue;
                };
                let (subnet, working) = (subnet_bits(gid), state == PairState::Working);
                let score = Score {
                    reachable: working || common >= subnet,
                    mbps: ours.mbps.min(theirs.mbps),
                    working,
                    same_speed: ours.mbps == theirs.mbps,
                    // With several offers, count only the subnet bits. Otherwise matching host bits would outrank the
                    // position, which is the better hint.
                    common_prefix_bits: if single && subnet > 0 {
                        common
                    } else {
                        common.min(subnet)
                    },
                    same_position: ours.position == theirs.position,
                };
                candidates.push((score, (offer, port, *gid)));
            }
        }
    }
    candidates.sort_by_key(|(score, _)| Reverse(*score));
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
        known: &[(u32, u32, PairState)],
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
        let state = |ports| {
            let found = known.iter().find(|k| PortPair::new(k.0, k.1) == ports);
            found.map_or(PairState::Untried, |k| k.2)
        };
        let mut pairs: Vec<_> = pair(&offered, &local, state).iter().map(|p| (p.0, p.1)).collect();
        pairs.sort_unstable();
        pairs
    }

    #[test]
    fn infiniband_ports_are_paired_by_position_regardless_of_guids() {
        let offered = [("fe80::a:1", 400, 0), ("fe80::b:1", 400, 1)];
        let local = [("fe80::b:2", 400, 0), ("fe80::a:2", 400, 1)];
        assert_eq!(
            paired(GidKind::Infiniband, &offered, &local, &[]),
            [(0, 0), (1, 1)]
        );
        assert_eq!(
            paired(GidKind::Infiniband, &offered, &local[1..], &[]),
            [(1, 0)],
            "the first port is down"
        );
    }

    #[test]
    fn pairing_prefers_equal_speed_to_matching_position_and_host_bits() {
        let offered = [("::ffff:10.0.0.2", 25, 0), ("::ffff:10.0.0.130", 400, 1)];
        let local = [("::ffff:10.0.0.3", 400, 0), ("::ffff:10.0.0.131", 25, 1)];
        assert_eq!(paired(GidKind::RoceV2, &offered, &local, &[]), [(0, 1), (1, 0)]);
    }

    #[test]
    fn pairing_prefers_a_shared_subnet_to_speed() {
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
        assert_eq!(paired(GidKind::RoceV2, &offered, &local, &[]), [(0, 1), (1, 0)]);
    }

    #[test]
    fn pairing_across_subnets_prefers_speed_to_a_longer_common_prefix() {
        let offered = [("::ffff:10.1.0.1", 400, 0)];
        let local = [("::ffff:10.0.0.2", 25, 0), ("::ffff:10.200.0.2", 400, 1)];
        assert_eq!(paired(GidKind::RoceV2, &offered, &local, &[]), [(0, 1)]);
    }

    #[test]
    fn pairing_skips_failed_pairs_and_prefers_working_ones_of_equal_speed() {
        use PairState::{Failed, Working};
        let ports = [("fe80::1", 400, 0), ("fe80::2", 400, 1), ("fe80::3", 25, 2)];
        let with = |known: &[_]| paired(GidKind::Infiniband, &ports, &ports, known);
        assert_eq!(with(&[(0, 1, Working)]), [(0, 1), (1, 0), (2, 2)]);
        assert_eq!(with(&[(0, 0, Failed), (1, 1, Failed)]), [(0, 1), (1, 0), (2, 2)]);
        assert_eq!(with(&[(0, 0, Failed), (2, 2, Working)]), [(1, 1), (2, 2)]);
        assert_eq!(with(&[(0, 2, Working)]), [(0, 0), (1, 1), (2, 2)]);
    }

    #[test]
    fn offered_ports_rotate_after_failures_if_there_are_more_than_max_rails() {
        let offered = |count, failures| ports_to_offer(Vec::from_iter(0..count), failures);
        assert_eq!(offered(16, 3), Vec::from_iter(0..16));
        assert_eq!(offered(30, 0), Vec::from_iter(0..16));
        assert_eq!(offered(30, 1), Vec::from_iter((0..8).chain(16..24)));
        assert_eq!(offered(30, 2), Vec::from_iter((0..8).chain(24..30).chain(8..10)));
    }

    #[test]
    fn link_speed_is_computed_from_width_and_speed_codes() {
        let speeds = [(1, 32), (16, 64), (2, 128), (3, 1), (2, 0)].map(|(w, s)| link_mbps(w, s));
        assert_eq!(speeds, [25_000, 100_000, 400_000, 0, 0]);
    }
}
