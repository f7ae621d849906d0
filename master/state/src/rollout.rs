//! How a pin's update proceeds, and which nodes the pin is leaving.

use crate::{Pin, State};
use mooncake_proto::{
    api::{Labels, MinReady},
    ids::{ModelRef, NodeId},
};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::LazyLock,
};

/// Before cluster version 22, the most nodes per pin that wait for their replacements.
pub(crate) const MAX_LEAVING: usize = 512;

/// When a pin's update becomes current.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinTerms {
    /// How many of the nodes that had the pin before the update must stage it first.
    pub min_ready: MinReady,
    /// The update does not become current until this is cleared. It is set only while an update is pending.
    pub hold: bool,
}

impl PinTerms {
    /// Whether the pin's pending update is held. A hold applies to the latest update, which may be the queued one.
    pub fn holds(self, pin: &Pin) -> bool {
        self.hold && pin.queued().is_none()
    }
}

/// The progress of a pin's update, and of its moves between nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollout {
    /// The terms as the caller set them.
    pub terms: PinTerms,
    /// Since when an update has been pending without a switch or a promotion. `None` if it predates cluster version 10.
    pub pending_since_ms: Option<u64>,
    /// Whether the version being staged was promoted from the queue or replaced an unfinished update. If so, later
    /// updates queue behind it.
    pub(crate) has_overtaken: bool,
    /// Nodes that are no longer selected, and keep their link until the planner releases them.
    pub leaving: BTreeSet<NodeId>,
    /// The policy revision of the pin's latest change of nodes.
    pub placed_revision: u64,
    /// The nodes on which engines use each version.
    pub in_use: BTreeMap<ModelRef, BTreeSet<NodeId>>,
}

impl Rollout {
    /// Whether the node has a link for this rollout's pin, or gets one with the model.
    pub fn links(&self, pin: &Pin, node: &NodeId, labels: &Labels) -> bool {
        // A chosen node whose labels no longer match still counts, because it is about to move to `leaving`.
        pin.selects(node, labels) || pin.chosen.contains(node) || self.leaving.contains(node)
    }

    /// Whether an engine on the node uses the version.
    pub fn is_used(&self, model: &ModelRef, node: &NodeId) -> bool {
        self.in_use.get(model).is_some_and(|nodes| nodes.contains(node))
    }
}

impl State {
    /// The pin's rollout, or the default if there is no such pin.
    pub fn rollout(&self, pin: &str) -> &Rollout {
        static DEFAULT: LazyLock<Rollout> = LazyLock::new(Rollout::default);
        self.data.pins.get(pin).map_or(&DEFAULT, |record| &record.rollout)
    }

    /// The pin's terms after a request that sets only some of them. A request for a version ends a hold, unless it sets
    /// one itself.
    pub fn changed_terms(
        &self,
        pin: &str,
        min_ready: Option<MinReady>,
        hold: Option<bool>,
        has_content: bool,
    ) -> PinTerms {
        let terms = self.rollout(pin).terms;
        PinTerms {
            min_ready: min_ready.unwrap_or(terms.min_ready),
            hold: hold.unwrap_or(terms.hold && !has_content),
        }
    }

    /// Whether the pin's versions must stay on the node: it is selected, or its replacement is not ready.
    pub fn keeps_on(&self, name: &str, pin: &Pin, node: &NodeId) -> bool {
        self.is_selected(pin, node) || self.rollout(name).leaving.contains(node)
    }
}
