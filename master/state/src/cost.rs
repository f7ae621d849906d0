//! The cost of jobs: their duration and the traffic that they caused.

use crate::{State, TaskKind};
use mooncake_proto::{
    api::{JobCost, PlacementState},
    ids::JobId,
};
use serde::{Deserialize, Serialize};

/// The bytes that one node has received, including any that it received twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Traffic {
    /// Bytes from the source, or from a push.
    pub source_bytes: u64,
    /// Bytes from other nodes.
    pub peer_bytes: u64,
    /// The part of `peer_bytes` that came from other zones. `None` if the node has no zone.
    pub cross_zone_bytes: Option<u64>,
}

impl Traffic {
    const NONE: Self = Self {
        source_bytes: 0,
        peer_bytes: 0,
        cross_zone_bytes: Some(0),
    };

    fn plus(self, other: Self) -> Self {
        let cross_zone = self.cross_zone_bytes.zip(other.cross_zone_bytes);
        Self {
            source_bytes: self.source_bytes.saturating_add(other.source_bytes),
            peer_bytes: self.peer_bytes.saturating_add(other.peer_bytes),
            cross_zone_bytes: cross_zone.map(|(own, other)| own.saturating_add(other)),
        }
    }
}

/// The total traffic that one node has reported for one job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tally {
    /// The latest attempt that the total includes.
    pub(crate) attempt: u64,
    /// The total, or `None` if any report lacked its traffic.
    traffic: Option<Traffic>,
}

impl Tally {
    pub(crate) fn after(earlier: Option<Self>, attempt: u64, traffic: Option<Traffic>) -> Self {
        let earlier = earlier.map_or(Some(Traffic::NONE), |tally| tally.traffic);
        let traffic = earlier.zip(traffic).map(|(earlier, new)| earlier.plus(new));
        Self { attempt, traffic }
    }
}

impl State {
    /// The job's duration and traffic. `None` until the job has ended.
    pub(crate) fn job_cost(&self, id: &JobId) -> Option<JobCost> {
        let record = self.data.jobs.get(id)?;
        let job = &record.job;
        let since_start = |ms: u64| ms.saturating_sub(job.created_ms());
        let duration_ms = since_start(job.finished_ms()?);
        let has_extra_seeds = record.options.as_ref().is_some_and(|it| it.extra_seeds > 0);
        let (mut sum, mut knows_source, mut knows_peers) = (Traffic::NONE, true, true);
        for (at, view) in (0..).zip(&job.views).filter(|(_, view)| view.kind.is_some()) {
            let tally = record
                .tallies
                .get(&at)
                .filter(|tally| tally.attempt == view.attempt);
            match tally.and_then(|tally| tally.traffic) {
                Some(traffic) => sum = sum.plus(traffic),
                None if has_extra_seeds || record.failed_downloads > 0 => {
                    (knows_source, knows_peers) = (false, false)
                }
                None if view.kind == Some(TaskKind::Acquire) => knows_source = false,
                None => knows_peers = false,
            }
        }
        let staged = job
            .nodes()
            .zip(&job.views)
            .filter(|(_, view)| view.state == PlacementState::Staged);
        let slowest = staged
            .filter_map(|(node, view)| Some((view.finished_ms?, node)))
            .max();
        Some(JobCost {
            duration_ms,
            source_bytes: knows_source.then_some(sum.source_bytes),
            peer_bytes: knows_peers.then_some(sum.peer_bytes),
            cross_zone_bytes: sum.cross_zone_bytes.filter(|_| knows_peers),
            slowest_node: slowest.map(|(_, node)| node.clone()),
            slowest_node_ms: slowest.map(|(ms, _)| since_start(ms)),
        })
    }
}
