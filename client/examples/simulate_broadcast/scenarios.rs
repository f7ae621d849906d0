//! The built-in scenarios, and the limits that their results must stay within.

use crate::simulation::{NodeSpec, Report, Scenario};

/// A scenario with a name.
pub struct Named {
    /// The name to select it by on the command line.
    pub name: &'static str,
    /// A short human-readable description.
    pub about: &'static str,
    /// The scenario to simulate.
    pub scenario: Scenario,
    /// The number of zones that the racks are distributed over.
    pub zones: u32,
    /// The limits that the result must stay within.
    pub limits: Limits,
}

/// Upper limits on a scenario's results. `None` means no limit.
#[derive(Clone, Copy, Debug, Default)]
pub struct Limits {
    /// The time until the last node finishes, divided by the theoretical minimum.
    pub ratio: Option<f64>,
    /// The bytes that the seed sends, as a multiple of the model's size.
    pub seed_copies: Option<f64>,
    /// The bytes that any one node receives, as a multiple of the model's size.
    pub received_copies: Option<f64>,
    /// The bytes that cross racks, as a multiple of the model's size, per rack that has to import the model.
    pub cross_copies: Option<f64>,
    /// The number of corrupt blocks that a corrupt node sends to each of its neighbours.
    pub wrong_blocks: Option<f64>,
}

impl Named {
    /// Describes each limit that the result exceeds. Regardless of the limits, every surviving node must get the whole
    /// model.
    pub fn broken(&self, report: &Report, zone_copies: f64) -> Vec<String> {
        let (s, limits) = (&self.scenario, &self.limits);
        let mut broken = Vec::new();
        let living = |i: &usize| s.nodes[*i].dies_us.is_none();
        let without = (1..s.nodes.len())
            .filter(living)
            .filter(|i| report.done_s[*i].is_none())
            .count();
        if without > 0 {
            broken.push(format!("{}: {without} nodes never got everything", self.name));
        }
        let imports = s.racks().saturating_sub(1).max(1) as f64;
        let cross = report.cross_rack_bytes / s.size_bytes() / imports;
        for (what, value, limit) in [
            ("the ratio", report.ratio(), limits.ratio),
            (
                "the number of copies out of the seed",
                report.seed_copies,
                limits.seed_copies,
            ),
            (
                "the number of copies into a node",
                report.received_max,
                limits.received_copies,
            ),
            (
                "the number of copies between zones",
                zone_copies,
                Some(1.1 * f64::from(self.zones - 1)),
            ),
            ("the number of copies into a rack", cross, limits.cross_copies),
            (
                "the number of wrong blocks per neighbour",
                report.corrupt as f64 / report.corrupt_pairs.max(1) as f64,
                limits.wrong_blocks,
            ),
        ] {
            if let Some(limit) = limit
                && value > limit
            {
                broken.push(format!(
                    "{}: {what} is {value:.3}, at most {limit} is wanted",
                    self.name
                ));
            }
        }
        broken
    }
}

/// Applies `change` to `count` target nodes, chosen evenly among those that have no special behavior yet.
pub fn spread(s: &mut Scenario, count: usize, mut change: impl FnMut(&mut NodeSpec)) {
    let is_plain = |n: &NodeSpec| {
        n.counts && !n.corrupts && n.joins_us == 0 && n.dies_us.is_none() && n.frozen_us.is_none()
    };
    let mut plain: Vec<usize> = (1..s.nodes.len()).filter(|i| is_plain(&s.nodes[*i])).collect();
    // Sort by rack, so that each rack gets its share of the changed nodes.
    plain.sort_by_key(|i| s.nodes[*i].rack);
    let count = count.min(plain.len());
    for i in 0..count {
        change(&mut s.nodes[plain[i * plain.len() / count]]);
    }
}

/// Makes `count` target nodes die at even intervals within `span_us`.
pub fn die(s: &mut Scenario, count: usize, span_us: f64) {
    let mut died = 0;
    spread(s, count, |n| {
        died += 1;
        n.dies_us = Some((span_us * died as f64 / (count + 1) as f64) as u64);
    });
}

/// A link of 200 Mbit/s in bytes per second, as in the measurements with real nodes.
const SHAPED: f64 = 25e6;
/// A link of 10 Gbit/s in bytes per second.
const FAST: f64 = 1.25e9;
const KIB_256: u32 = 256 << 10;
const MIB_4: u32 = 4 << 20;

/// All built-in scenarios.
pub fn named() -> Vec<Named> {
    let shaped = |followers| Scenario::uniform(followers, 2048, KIB_256, SHAPED);
    let thousand = || Scenario::uniform(1000, 16_384, MIB_4, FAST);
    let mut all = Vec::new();
    let mut add = |name, about, scenario, limits| {
        all.push(Named {
            name,
            about,
            scenario,
            zones: 1,
            limits,
        })
    };
    let fast = Limits {
        ratio: Some(1.10),
        received_copies: Some(1.02),
        wrong_blocks: Some(1.0),
        ..Limits::default()
    };
    let once = Limits {
        seed_copies: Some(1.15),
        ..fast
    };
    add("followers-1", "512 MiB, 200 Mbit/s", shaped(1), once);
    add("followers-4", "512 MiB, 200 Mbit/s", shaped(4), once);
    add("followers-8", "512 MiB, 200 Mbit/s", shaped(8), once);
    let mut s = shaped(8);
    s.source_bytes_per_s = Some(SHAPED / 2.0);
    add("source-half", "the source at half the link", s, once);
    let mut s = shaped(8);
    for n in &mut s.nodes[3..5] {
        n.up_bytes_per_s /= 4.0;
        n.down_bytes_per_s /= 4.0;
        n.counts = false;
    }
    let beside_slow = Limits {
        ratio: Some(1.15),
        ..fast
    };
    add("slow-2", "two of eight at a quarter of the rate", s, beside_slow);
    let mut s = shaped(8);
    s.nodes[0].up_bytes_per_s *= 4.0;
    add("seed-4x", "the seed's link at four times the rate", s, once);
    let mut s = shaped(8);
    s.nodes[3].dies_us = Some(10_000_000);
    s.nodes[5].joins_us = 10_000_000;
    add("die-join", "one of eight dies, one joins, in the middle", s, fast);
    let mut s = shaped(8);
    s.nodes[4].frozen_us = Some((5_000_000, 60_000_000));
    s.nodes[4].counts = false;
    // Allow extra time, because peers that wait for the frozen node take three seconds to detect the stall.
    let beside_frozen = Limits {
        ratio: Some(1.26),
        ..fast
    };
    add("freeze", "one of eight stands still for 55 s", s, beside_frozen);
    add(
        "nodes-100",
        "8 GiB, 10 Gbit/s",
        Scenario::uniform(100, 2048, MIB_4, FAST),
        once,
    );
    add("nodes-1000", "64 GiB, 10 Gbit/s", thousand(), once);
    let mut s = thousand().in_racks(4);
    s.spine = Some(0.25);
    // Allow extra time, because each block enters a rack through one gateway, which adds a hop.
    let into_racks = Limits {
        ratio: Some(1.30),
        cross_copies: Some(1.3),
        ..once
    };
    add("racks-4", "four racks, a spine of 4:1", s, into_racks);
    let mut s = thousand();
    let span_us = s.bound_s() * 1e6;
    die(&mut s, 50, span_us);
    let beside_dead = Limits {
        seed_copies: Some(1.05),
        ..fast
    };
    add("die-5-percent", "one in twenty dies, silently", s, beside_dead);
    let mut s = thousand();
    spread(&mut s, 10, |n| n.corrupts = true);
    // Allow extra time, because a corrupt node receives blocks but forwards none that are usable, and each of its
    // neighbours has to detect that separately.
    let beside_liars = Limits {
        ratio: Some(1.35),
        seed_copies: Some(1.05),
        ..fast
    };
    add("corrupt-10", "ten send wrong bytes", s, beside_liars);
    let mut s = thousand();
    spread(&mut s, 100, |n| {
        n.up_bytes_per_s /= 4.0;
        n.down_bytes_per_s /= 4.0;
        n.counts = false;
    });
    // Allow extra time, because blocks that slow nodes fetched first spread only at their rate, and each node knows
    // only a part of the mesh.
    let beside_many_slow = Limits {
        ratio: Some(1.20),
        ..fast
    };
    add(
        "slow-100",
        "a hundred at a quarter of the rate",
        s,
        beside_many_slow,
    );
    // Allow extra time, because paths through 4,000 nodes are long, and 4,096 blocks are too few to amortize that
    // delay.
    let few_blocks = Limits {
        ratio: Some(1.25),
        ..once
    };
    add(
        "nodes-4000",
        "16 GiB, 10 Gbit/s",
        Scenario::uniform(4000, 4096, MIB_4, FAST),
        few_blocks,
    );
    all.push(Named {
        name: "zones-3",
        about: "three zones of eight racks",
        scenario: Scenario::uniform(999, 2048, MIB_4, FAST).in_racks(24),
        zones: 3,
        limits: Limits { ratio: None, ..once },
    });
    all
}
