//! `models prune --all` in the simulated cluster.

use super::cluster::{Fault, Sim};
use crate::{
    caller::Access,
    retention::{
        Retention,
        prune::{Terms, Verdict, plan},
    },
};
use mooncake_proto::{
    ids::{ModelRef, NodeId},
    pb::session::Usage,
};
use mooncake_state::{DeleteScope, log::Mutation};

impl Sim {
    /// Commits the deletions, and returns their versions. The nodes carry them out later.
    pub fn prune(&mut self, keep: usize) -> Vec<ModelRef> {
        let connected = Vec::from_iter(self.observed.sessions.keys().cloned());
        connected.iter().for_each(|id| self.update_links(id));
        let (state, now_ms) = (self.state.clone(), self.now_ms);
        let versions = Vec::from_iter(state.models_after(None).filter(|model| !state.is_pruned(model)));
        let reported = |model: &ModelRef, id: &NodeId| {
            let usage = self.usage(model, id)?;
            Some(Usage {
                in_use: Some(usage.in_use() && self.fault != Some(Fault::NodesReportNoUse)),
                ..usage
            })
        };
        let (access, passed_over) = (Access::default(), Default::default());
        let retention = Retention::new(&state, &access, &reported, now_ms);
        let terms = Terms {
            keep,
            unused_since_ms: None,
        };
        let judged = versions
            .chunk_by(|a, b| a.model_id == b.model_id)
            .flat_map(|own| plan(&retention, own, &passed_over, terms));
        let doomed = Vec::from_iter(
            judged
                .filter(|(_, verdict)| *verdict == Verdict::Delete)
                .flat_map(|(models, _)| models)
                .cloned(),
        );
        for model in &doomed {
            let user = connected.iter().find(|id| {
                self.usage(model, id)
                    .is_some_and(|it| it.in_use() || it.is_linked)
            });
            self.require(user.is_none(), || {
                format!("a prune took {model}, which {user:?} uses")
            });
            let has_successor = versions
                .iter()
                .any(|other| other.model_id == model.model_id && !doomed.contains(other));
            self.require(has_successor, || {
                format!("a prune took the latest version, {model}")
            });
            let (model, generation) = (model.clone(), state.model_version(model).unwrap().generation);
            self.protected.remove(&model);
            let what = format!("a prune tried to take {model}, which a pin or job keeps");
            let is_committed = self.commit(match self.fault {
                Some(Fault::NodesCannotRefuseAPrune) => Mutation::DeleteModel {
                    model,
                    generation,
                    scope: DeleteScope::All,
                },
                _ => Mutation::PruneModels {
                    models: vec![(model, generation)],
                    unused_since_ms: now_ms,
                },
            });
            self.require(is_committed, || what);
        }
        doomed
    }

    /// The usage of its copy that the node would report. `None` if it is disconnected or has no published copy.
    fn usage(&self, model: &ModelRef, id: &NodeId) -> Option<Usage> {
        let node = self
            .nodes
            .get(id)
            .filter(|_| self.observed.sessions.contains_key(id))?;
        let copy = node.disk.get(model).filter(|copy| copy.published)?;
        Some(Usage {
            in_use: Some(copy.open_until_ms > self.now_ms),
            last_use_ms: copy.used_ms,
            is_linked: node.links.values().any(|linked| linked == model),
        })
    }

    /// The nodes that have published the version.
    pub fn nodes_with(&self, model: &ModelRef) -> Vec<NodeId> {
        let having = self
            .nodes
            .iter()
            .filter(|(_, node)| node.disk.get(model).is_some_and(|copy| copy.published));
        having.map(|(id, _)| id.clone()).collect()
    }

    /// Starts an engine that keeps the node's copy open for this long.
    pub fn open(&mut self, id: &NodeId, model: &ModelRef, duration_ms: u64) {
        let until_ms = self.now_ms + duration_ms;
        self.node(id).disk.get_mut(model).unwrap().open_until_ms = until_ms;
    }
}
