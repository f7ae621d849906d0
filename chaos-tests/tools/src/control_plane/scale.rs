//! Times user-facing operations on a cluster of the usual size, and on clusters with ten times as many nodes, versions,
//! pins, jobs or files.

mod site;

use crate::report::{right, table};
use anyhow::Result;
use serde_json::{Value, json};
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

    /// Each timing with the name of its size, and its ratio to the same operation at the usual size.
    fn timings(&self) -> impl Iterator<Item = (&str, &Timing, f64)> {
        self.0.iter().flat_map(|(size, timings)| {
            let pairs = timings.iter().zip(&self.0[0].1);
            pairs.map(move |(timing, usual)| (size.as_str(), timing, timing.ms / usual.ms))
        })
    }

    pub(super) fn broken(&self) -> impl Iterator<Item = String> {
        self.timings().filter_map(|(size, timing, ratio)| {
            let Timing { operation, is_listing, ms } = timing;
            match size {
                LARGE_FLEET => (*is_listing && *ms > MAX_LISTING_MS)
                    .then(|| format!("{operation} takes {ms:.0} ms in the large fleet (limit {MAX_LISTING_MS})")),
                _ => (ratio > MAX_RATIO)
                    .then(|| format!("{operation} costs {ratio:.1} times as much with ten times the {size} (limit {MAX_RATIO})")),
            }
        })
    }

    pub(super) fn json_lines(&self) -> impl Iterator<Item = Value> {
        self.timings().map(|(size, Timing { operation, ms, .. }, ratio)| {
            json!({"kind": "scale", "tool": "mooncake", "size": size, "operation": operation, "ms": ms, "ratio": ratio})
        })
    }

    pub(super) fn text(&self) -> String {
        let Some((_, usual)) = self.0.first() else {
            return String::new();
        };
        let sizes = self.0.iter().map(|(size, _)| size.as_str());
        let mut rows = table(&Vec::from_iter(["milliseconds"].into_iter().chain(sizes)));
        for (at, Timing { operation, .. }) in usual.iter().enumerate() {
            let cells = self
                .0
                .iter()
                .map(|(_, timings)| right(format!("{:.1}", timings[at].ms)));
            rows.add_row(
                [format!("{operation:.70}").into()]
                    .into_iter()
                    .chain(cells)
                    .collect::<Vec<_>>(),
            );
        }
        format!(
            "\nThe usual size is {USUAL:?}. The other columns have ten times as much of what they name.\n{rows}\n"
        )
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
            Measured(vec![of("usual", 10.0), of(size, ms)]).broken().count()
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
