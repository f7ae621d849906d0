//! The scenarios and their targets.

use crate::simulation::{NodeSpec, Report, Scenario};

/// A scenario with a name.
pub struct Named {
    /// For the command line.
    pub name: &'static str,
    /// For a person.
    pub about: &'static str,
    /// What is run.
    pub scenario: Scenario,
    /// The zones that its racks are dealt out to.
    pub zones: u32,
    /// What must hold.
    pub limits: Limits,
}

/// The most that a scenario may take of each; `None`: whatever comes out.
#[derive(Clone, Copy, Debug, Default)]
pub struct Limits {
    /// Makespan by bound.
    pub ratio: Option<f64>,
    /// Out of the seed.
    pub seed_copies: Option<f64>,
    /// Into any node.
    pub received_copies: Option<f64>,
    /// From rack to rack, by rack that has to get its content from another.
    pub cross_copies: Option<f64>,
    /// From one that sends wrong bytes to each of its neighbours.
    pub wrong_blocks: Option<f64>,
}

impl Named {
    /// What does not hold. Whatever the limits are, all that live get everything.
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

/// Changes `count` followers of which nothing is special yet, spread evenly over all such.
pub fn spread(s: &mut Scenario, count: usize, mut change: impl FnMut(&mut NodeSpec)) {
    let is_plain = |n: &NodeSpec| {
        n.counts && !n.corrupts && n.joins_us == 0 && n.dies_us.is_none() && n.frozen_us.is_none()
    };
    let mut plain: Vec<usize> = (1..s.nodes.len()).filter(|i| is_plain(&s.nodes[*i])).collect();
    // Rack by rack, so that each gets its part.
    plain.sort_by_key(|i| s.nodes[*i].rack);
    let count = count.min(plain.len());
    for i in 0..count {
        change(&mut s.nodes[plain[i * plain.len() / count]]);
    }
}

/// Lets `count` followers die, one after the other, within `span_us`.
pub fn die(s: &mut Scenario, count: usize, span_us: f64) {
    let mut died = 0;
    spread(s, count, |n| {
        died += 1;
        n.dies_us = Some((span_us * died as f64 / (count + 1) as f64) as u64);
    });
}

/// 200 Mbit/s, as in the measurements with real nodes.
const SHAPED: f64 = 25e6;
/// 10 Gbit/s.
const FAST: f64 = 1.25e9;
const KIB_256: u32 = 256 << 10;
const MIB_4: u32 = 4 << 20;

/// All of them.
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
    // Who waits for it notices after three seconds.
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
    // A block comes in by one gateway and goes on from there: that is a way more for each of them.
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
    // A liar takes what comes to it and passes nothing on; each of its neighbours finds that out for itself.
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
    // What slow ones brought in comes to the others at their rate, along graphs of which each knows a part only.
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
    // The way through four thousand nodes is long, and 4,096 blocks are few to hide it behind.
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
