//! Makes the updates of different pins take turns on a node that cannot hold them together.
//!
//! A pending version is never evicted, and a pin switches only when all its nodes have it. Updates that took the last
//! space on different nodes would therefore wait for each other forever.

use super::{Round, pin_status::selected, pins::Standing, rank::REPORT_LAG_MS};
use mooncake_proto::{api::PlacementState, ids::NodeId};
use mooncake_state::{Pin, PinVersion, State};
use std::cell::OnceCell;

/// An update stops going ahead of later ones once this many consecutive jobs have failed on one of its nodes.
const YIELD_AFTER_FAILURES: u32 = 3;

/// The pins that have a pending version.
pub(super) struct Updates<'a> {
    oldest_first: Vec<Update<'a>>,
    total_bytes: u64,
}

struct Update<'a> {
    pin: &'a Pin,
    version: &'a PinVersion,
    is_failing: OnceCell<bool>,
}

impl<'a> Updates<'a> {
    fn of(state: &'a State) -> Self {
        let updates = state.pins().filter_map(|(_, pin)| {
            Some(Update {
                pin,
                version: pin.pending.as_ref()?,
                is_failing: OnceCell::new(),
            })
        });
        let mut oldest_first = Vec::from_iter(updates);
        oldest_first.sort_by_key(|update| update.pin.generation);
        let sizes = oldest_first
            .iter()
            .map(|update| update.version.content.total_size_bytes);
        Self {
            total_bytes: sizes.fold(0, u64::saturating_add),
            oldest_first,
        }
    }
}

impl Update<'_> {
    /// Whether the update has its files on the node, or began to transfer them before `before_ms`.
    fn has_begun(&self, state: &State, node: &NodeId, before_ms: Option<u64>) -> bool {
        let job = self.version.job_on(node);
        let view = job.and_then(|job| state.job(&job.id)?.views.get(job.view as usize));
        let running_since_ms = view.and_then(|view| {
            view.acquiring_ms
                .filter(|_| view.state == PlacementState::Acquiring)
        });
        state.is_staged(&self.version.content.model, node)
            || running_since_ms.is_some_and(|ms| Some(ms) < before_ms)
    }

    fn is_failing(&self, state: &State) -> bool {
        *self.is_failing.get_or_init(|| {
            let mut nodes = selected(state, self.pin).0.into_iter();
            nodes.any(|node| {
                Standing::of(state, self.pin, self.version, node, false).failures() >= YIELD_AFTER_FAILURES
            })
        })
    }
}

impl Round<'_> {
    /// Whether the node has no space for this pin's update beside older ones. One that keeps failing delays no other.
    pub(super) fn awaits_earlier_update(&mut self, pin: &Pin, node: &NodeId) -> bool {
        let state = self.state;
        let updates = self.updates.get_or_insert_with(|| Updates::of(state));
        let free_bytes = self.ranking.reported_free_bytes(node);
        let Some((own, record)) = pin.pending.as_ref().zip(state.node(node)) else {
            return false;
        };
        if free_bytes >= updates.total_bytes {
            return false;
        }
        // The free space accounts for transfers that began before this time, unless one is still asking for space.
        let report = self.reports.ready(node).filter(|report| report.space.is_none());
        let reported_ms = report.map(|_| self.now_ms.saturating_sub(REPORT_LAG_MS));
        let mut needed_bytes = own.content.total_size_bytes;
        let earlier = updates
            .oldest_first
            .iter()
            .take_while(|update| update.pin.generation < pin.generation);
        earlier
            .filter(|update| update.pin.selects(node, &record.about.labels))
            .any(|update| {
                let content = &update.version.content;
                if content.model == own.content.model || update.is_failing(state) {
                    return false;
                }
                if !update.has_begun(state, node, reported_ms) {
                    needed_bytes = needed_bytes.saturating_add(content.total_size_bytes);
                }
                !self.ranking.can_free(node, free_bytes, needed_bytes)
            })
    }
}
