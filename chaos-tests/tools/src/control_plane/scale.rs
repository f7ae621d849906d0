//! Times user-facing operations on a cluster of the usual size, and on clusters with ten times as many nodes, versions,
//! pins, jobs or files.

mod site;

use crate::report::{Measurement, Row, Summary, Target::AtMost};
use anyhow::Result;
use site::Site;

/// The most that ten times the size may cost, as a multiple of the usual cost.
const MAX_RATIO: f64 = 12.0;
/// The longest that a listing command may take in the [`LARGE_FLEET`].
const MAX_LISTING_MS: f64 = 1000.0;

/// The size of a cluster.
#[derive(Clone, Copy, Debug)]
struct Size {
    /// The number of simulated nodes, in addition to two real ones.
    nodes: usize,
    /// The number of small model versions on the first real node.
    versions: usize,
    /// The number of pins, each of which selects all simulated nodes.
    pins: usize,
    /// The number of finished jobs, in addition to those for the versions and pins.
    jobs: usize,
    /// The number of files in each large model on the first real node.
    files: usize,
}

const USUAL: Size = Size {
    nodes: 100,
    versions: 200,
    pins: 10,
    jobs: 500,
    files: 1000,
};
const LARGE_FLEET: &str = "nodes+pins";

/// The clusters that are measured. Each but the first is named after what it has ten times as much of.
pub const SIZES: [&str; 7] = ["usual", "nodes", "versions", "pins", "jobs", "files", LARGE_FLEET];

impl Size {
    fn named(name: &str) -> Self {
        let scale = |what, usual| if name.contains(what) { 10 * usual } else { usual };
        Self {
            nodes: scale("nodes", USUAL.nodes),
            versions: scale("versions", USUAL.versions),
            pins: scale("pins", USUAL.pins),
            jobs: scale("jobs", USUAL.jobs),
            files: scale("files", USUAL.files),
        }
    }
}

#[derive(Clone, Debug)]
struct Timing {
    operation: String,
    is_listing: bool,
    ms: f64,
}

/// The timings of each size so far, the usual one first. All sizes have the same operations in the same order.
#[derive(Default)]
pub struct Measured(Vec<(String, Vec<Timing>)>);

impl Measured {
    /// Measures one of the [`SIZES`].
    pub async fn of(size: &str) -> Result<Self> {
        Ok(Self(vec![(size.into(), Site::measure(Size::named(size)).await?)]))
    }

    /// Adds the timings of other sizes.
    pub fn extend(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    /// Adds one row for each operation to the summary.
    pub(super) fn add_to(&self, summary: &mut Summary) {
        let Some((_, usual)) = self.0.first() else {
            return;
        };
        summary.rows.extend((0..usual.len()).map(|index| self.row(index)));
        summary.notes.push(format!(
            "The usual size is {USUAL:?}. The other columns have ten times as much of what they name."
        ));
    }

    /// Returns one operation's time at each size, and the ratios to its time at the usual size.
    fn row(&self, index: usize) -> Row {
        let usual = &self.0[0].1[index];
        let mut row = Row::new("scale").label("operation", usual.operation.as_str());
        for (position, (size, timings)) in self.0.iter().enumerate() {
            let timing = &timings[index];
            let is_large_fleet = size == LARGE_FLEET;
            let max_ms = (is_large_fleet && timing.is_listing).then_some(AtMost(MAX_LISTING_MS));
            let max_ratio = (!is_large_fleet).then_some(AtMost(MAX_RATIO));
            row = row.with([Measurement::new(format!("{size}_ms"), timing.ms).target(max_ms)]);
            if position > 0 {
                row = row.with([
                    Measurement::new(format!("{size}_ratio"), timing.ms / usual.ms).target(max_ratio)
                ]);
            }
        }
        row
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratio_limit_applies_to_scaled_sizes_and_listing_limit_to_large_fleet() {
        let broken = |size: &str, is_listing, ms| {
            let of = |size: &str, ms| {
                (
                    size.into(),
                    vec![Timing {
                        operation: "x".into(),
                        is_listing,
                        ms,
                    }],
                )
            };
            Measured(vec![of("usual", 10.0), of(size, ms)])
                .row(0)
                .missed()
                .len()
        };
        assert_eq!(
            [broken("jobs", false, 120.0), broken("jobs", false, 121.0)],
            [0, 1]
        );
        assert_eq!(
            [
                broken(LARGE_FLEET, true, 1000.0),
                broken(LARGE_FLEET, true, 1001.0)
            ],
            [0, 1]
        );
        assert_eq!(broken(LARGE_FLEET, false, 5000.0), 0);
    }
}
