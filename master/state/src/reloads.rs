//! The state of the rollout of a pin's current version to its engines. The leader makes the decisions
//! (`master/src/reloads/`), and this module stores what must survive a change of leader.

use crate::{
    Pin, PinVersion, State,
    history::versions::BUDGET_CLUSTER_VERSION,
    history::versions::GOOD_VERSIONS_CLUSTER_VERSION,
    log::{EngineId, EngineOutcome},
    version::SAFE_DEFAULTS_CLUSTER_VERSION,
};
use mooncake_proto::{
    api::MaxReloading,
    ids::{ModelRef, NodeId},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::LazyLock,
};

record! {
    /// The state of one pin's engine reloads.
    #[derive(Default)]
    pub struct Reloads {
        default {
            /// The pin's `max_reloading`.
            1 => limit: MaxReloading,
            /// Increases with every change that invalidates a pending decision of the leader.
            2 => revision: u64,
            /// The slots of the engines that currently have permission to reload.
            3 => slots: Vec<crate::log::ReloadSlot>,
            /// The failure that has stopped the rollout.
            4 => failure: Option<String>,
            /// The nodes that lacked the current version at the switch, and had an earlier one.
            5 => lagging: BTreeSet<NodeId>,
            /// The versions that an engine failed with, and that none served while they were current.
            6 => rejected: BTreeSet<ModelRef>,
            /// The last version with which most engines were healthy. The pin keeps it even beyond `keep`.
            7 => good: Option<ModelRef>,
            /// The engines that have failed with the current version.
            8 => engines: BTreeMap<EngineId, EngineOutcome>,
            /// Whether most engines serve the current version and none wants to reload. The version becomes the good
            /// one if that lasts, or when the pin moves on.
            9 => is_finished: bool,
            /// The longest duration of recent reloads. Only masters up to 0.5.0 use it.
            10 => load_ms: u64,
            /// The engines that have finished their reload in the running rollout. They count against the limit again
            /// while they are down.
            11 => reloaded: BTreeSet<EngineId>,
            /// Rollout state that only masters of 0.6.0 use. Later leaders clear it.
            12 => members: BTreeSet<u32>,
            /// The version that can become the good one next. The pin keeps it even beyond `keep`. `None` before cluster version 22.
            13 => candidate: Option<ModelRef>,
        }
    }
}

impl Reloads {
    /// Whether an engine needs a slot before it reloads. That is so under a limit, and in a stopped rollout even after
    /// its limit was removed.
    pub fn has_turns(&self) -> bool {
        self.limit.is_limited() || self.failure.is_some()
    }

    /// Whether the pin keeps this version even beyond `keep`.
    pub fn keeps(&self, model: &ModelRef) -> bool {
        [&self.good, &self.candidate]
            .into_iter()
            .any(|kept| kept.as_ref() == Some(model))
    }

    /// Resumes a stopped rollout, and forgets which engines have failed. Their slots stay open.
    pub fn resume(&mut self, cluster_version: u32) {
        if self.failure.take().is_some() || !self.slots.is_empty() || !self.engines.is_empty() {
            self.revision += 1;
        }
        for slot in &mut self.slots {
            slot.is_started &= cluster_version >= SAFE_DEFAULTS_CLUSTER_VERSION;
            slot.is_inherited = cluster_version >= GOOD_VERSIONS_CLUSTER_VERSION;
        }
        self.engines.clear();
    }

    /// Like [`Self::resume`], but from cluster version 21 also releases the slots that count against the limit.
    pub(crate) fn forgive(&mut self, cluster_version: u32) {
        self.resume(cluster_version);
        if cluster_version >= BUDGET_CLUSTER_VERSION {
            self.revision += 1;
            self.slots.retain(|slot| slot.is_foreign);
            self.reloaded.clear();
        }
    }
}

impl State {
    /// The pin's reloads, or the default if there is no such pin.
    pub fn reloads(&self, pin: &str) -> &Reloads {
        static DEFAULT: LazyLock<Reloads> = LazyLock::new(Reloads::default);
        self.data.pins.get(pin).map_or(&DEFAULT, |record| &record.reloads)
    }

    /// The good version, while nodes link it because the rollout has stopped on a version that no engine serves.
    pub fn linked_good_version<'a>(&self, name: &str, pin: &'a Pin) -> Option<&'a PinVersion> {
        let reloads = self.reloads(name);
        let is_rejected = reloads.failure.is_some() && reloads.rejected.contains(&pin.current.content.model);
        pin.version(reloads.good.as_ref().filter(|_| is_rejected)?)
    }

    /// The version that the pin's nodes should link.
    pub fn linked_version<'a>(&self, name: &str, pin: &'a Pin) -> &'a PinVersion {
        self.linked_good_version(name, pin).unwrap_or(&pin.current)
    }

    /// The pin's good version. `pin` is either the stored pin, or what the pin is about to become. If it switches to a
    /// new version after a finished rollout, the outgoing version becomes the good one.
    pub(crate) fn good_version(&self, name: &str, pin: &Pin) -> Option<&ModelRef> {
        let (reloads, before) = (self.reloads(name), self.pin(name)?);
        match reloads.is_finished && !before.has_had(&pin.current.content.model) {
            true => Some(&before.current.content.model),
            false => reloads.good.as_ref(),
        }
    }

    /// The candidate for the good version. `pin` is as in [`Self::good_version`]. `None` if `pin` is a rollback.
    pub(crate) fn candidate_version(&self, name: &str, pin: &Pin) -> Option<&ModelRef> {
        let (before, current) = (self.pin(name)?, &pin.current.content.model);
        let is_rollback = before.current.content.model != *current && before.has_had(current);
        self.reloads(name).candidate.as_ref().filter(|_| !is_rollback)
    }

    /// The good version and the candidate, if `pin` keeps them for no other reason.
    pub(crate) fn spare_versions(&self, name: &str, pin: &Pin) -> Vec<ModelRef> {
        let kept = [self.good_version(name, pin), self.candidate_version(name, pin)];
        let beyond_keep = pin.previous.iter().skip(self.kept_previous(pin));
        let is_spare = |model: &&ModelRef| {
            kept.contains(&Some(model))
                && pin.latest().content.model != **model
                && !self.rollout(name).in_use.contains_key(model)
        };
        beyond_keep
            .map(|old| &old.content.model)
            .filter(is_spare)
            .cloned()
            .collect()
    }

    /// How many previous versions the pin's settings keep. A current version that was never downloaded may never arrive,
    /// so nodes then need one to fall back to.
    pub(crate) fn kept_previous(&self, pin: &Pin) -> usize {
        let is_unproven = self.has_placement() && !self.is_sealed(&pin.current.content.model);
        pin.settings.keep.saturating_sub(1).max(is_unproven.into()) as usize
    }

    /// Whether a lagging node is expected to get the current version. A node that is down, draining or cordoned is not.
    pub fn will_catch_up(&self, node: &NodeId) -> bool {
        !(self.is_down(node) || self.is_draining(node) || self.is_cordoned(node))
    }

    /// The pin's nodes that still have only an earlier version. An engine that runs on one of them cannot reload yet.
    pub fn lagging_nodes<'a>(
        &'a self,
        name: &str,
        pin: &'a Pin,
    ) -> impl Iterator<Item = &'a NodeId> + use<'a> {
        let lagging = self.reloads(name).lagging.iter();
        lagging
            .filter(|node| self.is_selected(pin, node) && !self.is_staged(&pin.current.content.model, node))
    }
}
