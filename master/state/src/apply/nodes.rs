//! Nodes: registration, status, free space, labels, draining and removal.

use super::{Apply, stale};
use crate::{Cause, Failure, Node, NodeAbout, Reply, bytes::Shared, job::NODE_DOWN, node::NodeRecord};
use mooncake_proto::{
    api::{Labels, NodeStatus, PlacementState, WarningCode},
    ids::{ModelRef, NodeId},
};
use std::collections::BTreeMap;

impl Apply<'_> {
    pub(super) fn register_node(
        &mut self,
        id: &NodeId,
        store: &str,
        expected: u64,
        about: &NodeAbout,
    ) -> Reply {
        let now = self.now;
        let floor = self.state.data.floor_incarnation;
        let incarnation = match self.state.node(id) {
            Some(node) if node.store_id == store => node.incarnation,
            Some(node) if node.incarnation != expected => {
                return Reply::NodeIdTaken {
                    incarnation: node.incarnation,
                };
            }
            Some(node) => node.incarnation + 1,
            None => floor + 1,
        };
        let is_new_disk = self.state.node(id).is_none_or(|n| n.incarnation != incarnation);
        if is_new_disk && self.state.node(id).is_some() {
            let layers = self.node_record(id).labels.clone();
            self.forget_incarnation(id);
            if self.state.has_safe_defaults() {
                let kept = layers.map(|layers| layers.for_new_disk(&about.labels, self.index));
                self.node_record(id).labels = kept;
            }
        }
        let about = NodeAbout {
            labels: self.configure_labels(id, &about.labels),
            ..about.clone()
        };
        let stayed = self.state.node(id).is_some_and(|node| {
            node.incarnation == incarnation
                && node.status != NodeStatus::Down
                && node.about.labels == about.labels
        });
        let node = Node {
            store_id: store.to_owned(),
            incarnation,
            about,
            status: NodeStatus::Up,
            since_ms: now,
            free_at_ms: now,
            reason: None,
        };
        match self.state.data.nodes.get_mut(id) {
            Some(record) => record.make_mut().node = node,
            None => drop(
                self.state
                    .data
                    .nodes
                    .insert(id.clone(), Shared::new(NodeRecord::new(node))),
            ),
        }
        if is_new_disk {
            for job in Vec::from_iter(self.state.live_jobs_on(id).map(|(job, _)| job.clone())) {
                self.reopen_view(
                    &job,
                    id,
                    "the node returned with another disk, or after its removal",
                );
            }
        }
        if !stayed {
            self.note_join(id);
        }
        self.mark_models_on(id);
        Reply::Registered { incarnation }
    }

    /// Takes a node whose key is revoked out of service, and counts its copies as lost. It keeps its labels and its pending
    /// deletions, and reports its copies again if it is ever let back in.
    pub(super) fn lock_out(&mut self, id: &NodeId) {
        const REASON: &str = "its key was revoked";
        let now = self.now;
        let node = &mut self.node_record(id).node;
        (node.status, node.reason) = (NodeStatus::Down, Some(REASON.into()));
        node.since_ms = now.max(node.since_ms.saturating_add(1));
        self.node_went_down(id, REASON);
        self.mark_models_on(id);
        self.leave_pins(id);
        // A new incarnation makes any reports that are still in flight stale.
        self.node_record(id).node.incarnation += 1;
        for model in Vec::from_iter(self.state.models_on(id).cloned()) {
            self.lose_copy(&model, id, REASON);
            self.placement_mut(&model, id).incarnation += 1;
        }
    }

    /// Drops the copies and attempts of a node that returned with another disk.
    fn forget_incarnation(&mut self, id: &NodeId) {
        self.forget_roles(id);
        let models: Vec<ModelRef> = self.state.models_on(id).cloned().collect();
        let failure = Failure {
            code: "node_replaced".into(),
            message: format!("node {id} came back with another data folder, what it held is gone"),
            retryable: true,
        };
        for model in models {
            self.end_attempt(&model, id, &failure, Some(0));
            let version = self.model_version_mut(&model);
            version.placements.remove(id);
            self.state.index.remove_placement(&model, id);
            self.mark(&model);
        }
    }

    pub(super) fn set_node_status(
        &mut self,
        id: &NodeId,
        incarnation: u64,
        seen_since_ms: u64,
        status: NodeStatus,
        reason: &str,
    ) -> Reply {
        let now = self.now;
        let Some(node) = self.state.node(id) else {
            return stale("the node is not registered");
        };
        if node.incarnation != incarnation {
            return stale(format!(
                "the node's incarnation is {}, not {incarnation}",
                node.incarnation
            ));
        }
        if node.status == status {
            return Reply::Done;
        }
        if node.since_ms != seen_since_ms {
            return stale(format!(
                "the node is {:?} since {}, not since {seen_since_ms}",
                node.status, node.since_ms
            ));
        }
        if node.status == NodeStatus::Down {
            return stale("a node that is down comes back by registering");
        }
        // A node that is up goes straight to down when it announces its shutdown. But if a job has come to need it
        // since the proposal, the grace period applies, as after a crash.
        let left = node.status == NodeStatus::Up && status == NodeStatus::Down;
        let status = match left && self.state.is_needed(id) {
            true => NodeStatus::Suspected,
            false => status,
        };
        let node = &mut self.node_record(id).node;
        node.status = status;
        // Make the time differ from the one that the proposer saw, so that a duplicate of this entry is stale.
        node.since_ms = now.max(seen_since_ms.saturating_add(1));
        node.reason = (status != NodeStatus::Up).then(|| reason.to_owned());
        if status == NodeStatus::Down {
            self.node_went_down(id, reason);
        }
        self.mark_models_on(id);
        Reply::Done
    }

    /// Fails the node's running attempts, and the placements that were planned on it.
    fn node_went_down(&mut self, id: &NodeId, reason: &str) {
        self.replace_seed(id);
        let message = format!("node {id} is down: {reason}");
        let failure = Failure {
            code: NODE_DOWN.into(),
            message: message.clone(),
            retryable: false,
        };
        let models: Vec<ModelRef> = self.state.models_on(id).cloned().collect();
        for model in models {
            self.end_attempt(
                &model,
                id,
                &failure,
                crate::history::attempts::bytes_of_down_node(self.state),
            );
        }
        let jobs: Vec<_> = self.state.live_jobs_on(id).map(|(job, _)| job.clone()).collect();
        let cause = self.state.has_rollouts().then(|| Cause::new(NODE_DOWN, ""));
        for job in jobs {
            self.fail_view(&job, id, &message, cause.as_ref());
            let record = &self.state.data.jobs[&job].job;
            let mut targets = record.targets.iter().zip(&record.views);
            if self.state.has_outcomes()
                && targets.any(|(node, view)| node == id && view.state == PlacementState::Staged)
            {
                self.warn(
                    &job,
                    WarningCode::CopyOffline,
                    format!("node {id} went down after it staged its copy: {reason}"),
                );
            }
        }
    }

    pub(super) fn set_node_free(
        &mut self,
        id: &NodeId,
        incarnation: u64,
        capacity_bytes: u64,
        free_bytes: u64,
        measured_ms: u64,
    ) -> Reply {
        let now = self.now;
        match self.state.node(id) {
            Some(node) if node.incarnation == incarnation => {
                let node = &mut self.node_record(id).node;
                // Cap the time, because a measurement dated in the future would hide later space reservations.
                node.free_at_ms = measured_ms.min(now);
                node.about.capacity_bytes = capacity_bytes;
                node.about.free_bytes = free_bytes;
                Reply::Done
            }
            _ => stale("no such node or incarnation"),
        }
    }

    /// Marks the node's models and jobs for evaluation, because its status decides whether its copies are available.
    fn mark_models_on(&mut self, id: &NodeId) {
        let models: Vec<ModelRef> = self.state.models_on(id).cloned().collect();
        let wanted: Vec<ModelRef> = self
            .state
            .live_jobs_on(id)
            .map(|(_, job)| job.model.clone())
            .collect();
        for model in models.iter().chain(&wanted) {
            self.mark(model);
        }
    }

    pub(super) fn label_node(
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
        // If the labels make the node match another pin, treat it as newly joined, so that pending updates do not wait
        // for it. That affects all pins, so skip it if a pin with a pending update already selected the node.
        let pins = || self.state.pins().map(|(_, pin)| pin);
        if pins().any(|pin| pin.settings.matches(id, &new) && !pin.settings.matches(id, &old))
            && !pins().any(|pin| pin.pending.is_some() && pin.selects(id, &old))
        {
            self.note_join(id);
        }
        let record = self.node_record(id);
        (record.node.about.labels, record.labels) = (new, Some(layers));
        Ok(())
    }

    /// Records the labels that a node registers with, and returns all of its labels.
    fn configure_labels(&mut self, id: &NodeId, configured: &Labels) -> Labels {
        let record = self.state.data.nodes.get_mut(id);
        let Some(layers) = record.and_then(|record| record.make_mut().labels.as_mut()) else {
            return configured.clone();
        };
        if layers.configured != *configured {
            (layers.configured, layers.version) = (configured.clone(), self.index);
        }
        layers.merged()
    }

    pub(super) fn set_draining(&mut self, id: &NodeId, draining: bool) -> Reply {
        if std::mem::replace(&mut self.node_record(id).is_draining, draining) && !draining {
            self.note_join(id);
        }
        Reply::Done
    }

    pub(super) fn drain_nodes(&mut self, ids: &[NodeId]) -> Reply {
        let unknown = Vec::from_iter(ids.iter().filter(|id| self.state.node(id).is_none()).cloned());
        if !unknown.is_empty() {
            return Reply::UnknownNodes(unknown);
        }
        for id in ids {
            self.set_draining(id, true);
        }
        Reply::Done
    }

    /// Records that the node has entered service. Pin updates that are already pending do not wait for it.
    fn note_join(&mut self, id: &NodeId) {
        if self.state.has_placement() {
            self.node_record(id).joined_revision = Some(self.state.policy_revision());
        }
    }

    pub(super) fn remove_node(&mut self, id: &NodeId, force: bool) -> Reply {
        let status = self.state.data.nodes[id].node.status;
        let mut jobs = self.state.live_jobs_on(id);
        let job = jobs
            .find(|(_, job)| !self.state.has_rollouts() || job.waits_for(id))
            .map(|(job, _)| job.clone());
        drop(jobs);
        let detail = if status == NodeStatus::Up {
            format!("node {id} is up and would register again. Drain it and stop its client first")
        } else if let Some(job) = job {
            format!("job {job} involves node {id}. Wait for the job to end, or cancel it")
        } else if let Some(model) = self.state.only_copies(id).next().filter(|_| !force) {
            let has_it = |other: &&NodeId| *other != id && self.state.is_staged(model, other);
            match self.state.data.models[model]
                .version
                .placements
                .keys()
                .find(has_it)
            {
                Some(other) => format!(
                    "node {id} has a copy of {model}, and no node in service has one. Return {other} to service, or force the removal"
                ),
                None => format!(
                    "node {id} has the only copy of {model}. Start and drain the node, or force the removal"
                ),
            }
        } else {
            self.node_went_down(id, "it was removed");
            self.mark_models_on(id);
            self.forget_node(id);
            return Reply::Done;
        };
        Reply::NodeInUse { detail }
    }

    pub(super) fn forget_node(&mut self, id: &NodeId) {
        self.forget_roles(id);
        for model in Vec::from_iter(self.state.models_on(id).cloned()) {
            self.model_version_mut(&model).placements.remove(id);
            self.state.index.remove_placement(&model, id);
        }
        let data = &mut self.state.data;
        let record = data.nodes.remove(id).expect("the caller found the node");
        data.floor_incarnation = data.floor_incarnation.max(record.node.incarnation);
    }

    /// Removes the tombstones, settings and pin assignments that the next disk under this node id must not inherit.
    fn forget_roles(&mut self, id: &NodeId) {
        let tombstones = &mut self.state.data.tombstones;
        for key in Vec::from_iter(tombstones.keys().filter(|(node, _)| node == id).cloned()) {
            tombstones.remove(&key);
            self.state.index.remove_tombstone(&key.1, id);
        }
        if self.state.has_placement() {
            let record = self.node_record(id);
            *record = NodeRecord::new(record.node.clone());
            self.leave_pins(id);
        }
    }
}
