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

    fn delete_copies(&mut self, model: &ModelRef, mut deletion: Deletion, eviction: bool) {
        if deletion.frees_name {
            // A pending eviction could otherwise leave a copy behind.
            let pending = self.state.tombstones().filter(|(_, other, _)| *other == model);
            deletion.nodes.extend(pending.map(|(node, ..)| node.clone()));
        }
        let attempt = self.state.data.models[model].artifact.attempts + 1;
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
            let artifact = self.artifact_mut(model);
            artifact.attempts = attempt;
            artifact.placements.remove(&node);
            self.state.index.remove_placement(model, &node);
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
        Reply::Done
    }
}
