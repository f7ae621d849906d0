//! Applies [`MetadataChange`]s.

use super::Apply;
use crate::{MetadataChange, NameChange, PlacementChange, Reply, bytes::Shared};
use mooncake_proto::{api::Labels, ids::NodeId};
use std::collections::BTreeMap;

impl Apply<'_> {
    pub(super) fn metadata_change(&mut self, change: &MetadataChange) -> Result<(), Reply> {
        match change {
            MetadataChange::LabelNode {
                node,
                assigned,
                managed,
            } => self.label_node(node, assigned, managed.as_ref()),
            MetadataChange::PutOwnedPin {
                owner,
                change,
                naming,
            } => {
                let (PlacementChange::PutPin { name, .. } | PlacementChange::PutPinWithTerms { name, .. }) =
                    change
                else {
                    return Err(Reply::Invalid {
                        detail: "only a pin has an owner".into(),
                    });
                };
                self.check_owner(name, owner)?;
                match naming.clone() {
                    Some(naming) => self.name_change(&NameChange::Request {
                        change: change.clone(),
                        naming,
                    })?,
                    None => self.placement_change(change)?,
                };
                let owners = &mut self.state.data.metadata.owners;
                owners.insert(name.clone(), owner.clone());
                Ok(())
            }
            MetadataChange::DeleteOwnedPin {
                owner,
                name,
                generation,
            } => {
                self.check_owner(name, owner)?;
                self.state.pin(name).ok_or(Reply::NotFound)?;
                self.state.pin_at(name, *generation)?;
                // The owner's users cannot delete models, so theirs would fill the disks. `keep_last_copy` prevents this.
                self.delete_pin(name, true)
            }
        }
    }

    fn check_owner(&self, name: &str, owner: &str) -> Result<(), Reply> {
        let conflict = self.state.owner_conflict(name, Some(owner));
        conflict.map_or(Ok(()), |detail| Err(Reply::Conflict { detail }))
    }

    fn label_node(
        &mut self,
        id: &NodeId,
        assigned: &BTreeMap<String, Option<String>>,
        managed: Option<&Labels>,
    ) -> Result<(), Reply> {
        let before = self.state.layers(id);
        let before = before.ok_or_else(|| Reply::UnknownNodes(vec![id.clone()]))?;
        let mut layers = before.clone();
        for (key, value) in assigned {
            match value {
                Some(value) => layers.assigned.insert(key.clone(), value.clone()),
                None => layers.assigned.remove(key),
            };
        }
        if let Some(managed) = managed {
            layers.managed.clone_from(managed);
        }
        layers.check_size().map_err(|detail| Reply::Conflict { detail })?;
        if layers == before {
            return Ok(());
        }
        layers.version = self.index;
        let (old, new) = (before.merged(), layers.merged());
        // An update that is pending does not wait for a node that enters its pin, but must for one that was in it.
        let pins = || self.state.pins().map(|(_, pin)| pin);
        if pins().any(|pin| pin.settings.matches(id, &new) && !pin.settings.matches(id, &old))
            && !pins().any(|pin| pin.pending.is_some() && pin.selects(id, &old))
        {
            self.note_join(id);
        }
        let data = &mut self.state.data;
        data.nodes[id].about.labels = new;
        data.metadata.labels.insert(id.clone(), Shared::new(layers));
        Ok(())
    }

    /// Records the labels that a node registers with, and returns all of its labels.
    pub(super) fn configure_labels(&mut self, id: &NodeId, configured: &Labels) -> Labels {
        let Some(layers) = self.state.data.metadata.labels.get_mut(id) else {
            return configured.clone();
        };
        if layers.configured != *configured {
            let layers = layers.make_mut();
            (layers.configured, layers.version) = (configured.clone(), self.index);
        }
        layers.merged()
    }
}
