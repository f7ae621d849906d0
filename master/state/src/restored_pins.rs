//! Pins after a restore. A backup may name versions that have been withdrawn since.
//!
//! A restore marks every version of every pin as **unconfirmed**, and no node is told to link an unconfirmed version.
//! A caller can confirm any version, and the leader confirms the one that all of the backup's nodes still link.

use crate::{Pin, State, bytes::Shared, pin::PinRecord};
use mooncake_proto::ids::{ModelRef, NodeId};
use std::collections::BTreeSet;

impl State {
    /// Marks the versions of all pins as unconfirmed. Only a restore calls this, before the state has a log, and after it
    /// has raised the state to [`crate::MIN_CLUSTER_VERSION`].
    pub fn distrust_pins(&mut self) {
        for name in Vec::from_iter(self.pins().map(|(name, _)| name.clone())) {
            let mut record = PinRecord::clone(&self.data.pins[&name]);
            let linking = self
                .nodes()
                .filter(|(id, node)| record.rollout.links(&record.pin, id, &node.about.labels));
            record.witnesses = Shared::new(linking.map(|(id, _)| id.clone()).collect());
            for version in record.pin.versions() {
                let model = version.content.model.clone();
                record.versions.entry(model).or_default().is_unconfirmed = true;
            }
            self.data.pins.insert(name, Shared::new(record));
        }
    }

    /// The pin's versions that no node may link yet.
    pub fn unconfirmed_versions(&self, name: &str) -> impl Iterator<Item = &ModelRef> + use<'_> {
        let versions = self.data.pins.get(name).into_iter().flat_map(|it| &it.versions);
        versions.filter_map(|(model, version)| version.is_unconfirmed.then_some(model))
    }

    /// Whether the pin has this version only from a backup.
    pub fn is_unconfirmed_version(&self, name: &str, model: &ModelRef) -> bool {
        self.unconfirmed_versions(name).any(|other| other == model)
    }

    /// Whether the pin's links stay as they are, because the version that they should point to is unconfirmed.
    pub fn is_frozen(&self, name: &str, pin: &Pin) -> bool {
        self.is_unconfirmed_version(name, &self.linked_version(name, pin).content.model)
    }

    /// Whether the version that the pin should end up with is unconfirmed. That is its update, unless the update is
    /// held, or else the version to link.
    pub fn awaits_confirmation(&self, name: &str, pin: &Pin) -> bool {
        match pin.pending.is_some() && !self.rollout(name).terms.hold {
            true => self.is_unconfirmed_version(name, &pin.latest().content.model),
            false => self.is_frozen(name, pin),
        }
    }

    /// The nodes that linked the pin according to the backup.
    pub fn witnesses(&self, name: &str) -> Option<&BTreeSet<NodeId>> {
        self.data.pins.get(name).map(|record| &*record.witnesses)
    }
}
