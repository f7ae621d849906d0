//! Deletes copies and models.

use super::{Apply, stale};
use crate::{DeleteScope, Deletion, Reply, Tombstone};
use mooncake_proto::ids::{ModelRef, NodeId};

impl Apply<'_> {
    pub(super) fn delete_model(
        &mut self,
        model: &ModelRef,
        generation: u64,
        scope: &DeleteScope,
    ) -> Result<(), Reply> {
        let deletion = self.state.plan_deletion(model, generation, scope)?;
        self.delete_copies(model, deletion, matches!(scope, DeleteScope::Evict { .. }));
        Ok(())
    }

    pub(super) fn evict_expendable(
        &mut self,
        model: &ModelRef,
        generation: u64,
        node: &NodeId,
    ) -> Result<(), Reply> {
        let deletion = self.state.plan_expendable_eviction(model, generation, node)?;
        self.delete_copies(model, deletion, true);
        Ok(())
    }

    /// Evicts every copy of the models. A model's record stays until its nodes have responded, so that a copy which a
    /// node decides to keep does not lose its history.
    pub(super) fn prune_models(
        &mut self,
        models: &[(ModelRef, u64)],
        unused_since_ms: u64,
    ) -> Result<(), Reply> {
        let mut deletions = std::collections::BTreeMap::new();
        for (model, generation) in models {
            deletions.insert(
                model,
                self.state.plan_deletion(model, *generation, &DeleteScope::All)?,
            );
            if self.state.requested_ms(model) > Some(unused_since_ms) {
                let detail = format!("{model} has just been requested");
                return Err(Reply::ModelInUse { detail });
            }
        }
        for (model, deletion) in deletions {
            self.delete_copies(
                model,
                Deletion {
                    frees_name: false,
                    ..deletion
                },
                true,
            );
            let record = self.model_record(model);
            record.prune = Some(crate::deletion::Prune {
                attempt: record.version.attempts,
                unused_since_ms,
            });
            if self.state.can_forget(model) {
                self.forget_model(model);
            }
        }
        Ok(())
    }

    fn delete_copies(&mut self, model: &ModelRef, mut deletion: Deletion, eviction: bool) {
        if deletion.frees_name {
            // Include the nodes with a pending eviction, which could otherwise keep their copy.
            let pending = self.state.index.deleting_nodes.get(model);
            deletion.nodes.extend(pending.into_iter().flatten().cloned());
        }
        let attempt = self.state.data.models[model].version.attempts + 1;
        for node in deletion.nodes {
            let key = (node.clone(), model.clone());
            let tombstones = &mut self.state.data.tombstones;
            if tombstones
                .get(&key)
                .is_some_and(|pending| eviction || !pending.eviction)
            {
                continue;
            }
            tombstones.insert(key, Tombstone { attempt, eviction });
            let version = self.model_version_mut(model);
            version.attempts = attempt;
            version.placements.remove(&node);
            self.state.index.remove_placement(model, &node);
            self.state.index.add_tombstone(model, &node);
        }
        if deletion.frees_name {
            self.forget_model(model);
            self.release_version(model, true);
        }
    }

    pub(super) fn confirm_deletion(&mut self, node: &NodeId, model: &ModelRef, attempt: u64) -> Reply {
        let (tombstones, key) = (&mut self.state.data.tombstones, (node.clone(), model.clone()));
        if tombstones
            .get(&key)
            .is_none_or(|tombstone| tombstone.attempt != attempt)
        {
            return stale("no such deletion is pending");
        }
        tombstones.remove(&key);
        self.state.index.remove_tombstone(model, node);
        Reply::Done
    }
}
