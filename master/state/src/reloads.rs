//! The order in which a pin's engines reload. The leader decides it (`master/src/reloads/`); this is what must outlive it.

use crate::{Pin, State};
use mooncake_proto::{
    api::MaxReloading,
    ids::{ModelRef, NodeId},
};
use std::{collections::BTreeSet, sync::LazyLock};

record! {
    /// The reloads of one pin.
    #[derive(Default)]
    #[non_exhaustive]
    pub struct Reloads {
        default {
            /// The pin's `max_reloading`.
            1 => limit: MaxReloading,
            /// Grows with every change of `slots` or `failure`.
            2 => revision: u64,
            /// The reloads that may run.
            3 => slots: Vec<crate::log::Slot>,
            /// The failed load that stops the others.
            4 => failure: Option<String>,
            /// The nodes that lacked the current version at the switch, and had an earlier one.
            5 => lagging: BTreeSet<NodeId>,
            /// The versions that an engine could not load, and that none loaded while they were current.
            6 => rejected: BTreeSet<ModelRef>,
        }
    }
}

impl Reloads {
    /// Forgets the failures, including the engines that disappeared while they were loading.
    pub(crate) fn resume(&mut self) {
        if self.failure.take().is_some() || !self.slots.is_empty() {
            self.revision += 1;
        }
        self.slots.iter_mut().for_each(|slot| slot.is_started = false);
    }
}

impl State {
    /// The pin's reloads, or the default if there is no such pin.
    pub fn reloads(&self, pin: &str) -> &Reloads {
        static DEFAULT: LazyLock<Reloads> = LazyLock::new(Reloads::default);
        self.data.pins.get(pin).map_or(&DEFAULT, |record| &record.reloads)
    }

    /// Whether a lagging node is expected to get the version. One that is out of service gets none.
    pub fn will_catch_up(&self, node: &NodeId) -> bool {
        !(self.is_down(node) || self.is_draining(node) || self.is_cordoned(node))
    }

    /// The pin's nodes that still have only an earlier version. An engine that spans one cannot reload yet.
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
