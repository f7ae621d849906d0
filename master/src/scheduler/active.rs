//! Tracks the placements that the scheduler has to examine, so that its cost does not grow with nodes times models.
//!
//! A placement is active unless the state and the node's inventory agree that it is staged, or that it does not exist.
//! That can change only when the model version or the node's session changes, so only those placements are examined
//! again.

use super::{
    observed::{HeldState, Observed, Session},
    peers::holds_sealed,
};
use mooncake_proto::{
    api::PlacementState,
    ids::{ModelRef, NodeId},
};
use mooncake_state::{ModelVersion, State};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
pub(super) struct ActivePlacements {
    /// Per connected node: the session revision that was examined, and the models of its active placements.
    nodes: BTreeMap<NodeId, (u64, BTreeSet<ModelRef>)>,
}

impl ActivePlacements {
    /// Examines the placements that may have changed since `previous`, the state of the last update.
    pub(super) fn update(&mut self, state: &State, previous: &State, observed: &Observed) {
        let changed = Vec::from_iter(state.changed_models(previous));
        if !self.nodes.keys().eq(observed.sessions.keys()) {
            let mut known = std::mem::take(&mut self.nodes);
            self.nodes = observed
                .sessions
                .keys()
                .map(|id| (id.clone(), known.remove(id).unwrap_or_default()))
                .collect();
        }
        for ((id, session), (revision, models)) in observed.sessions.iter().zip(self.nodes.values_mut()) {
            let is_active = |model: &&ModelRef| !is_idle(state.model_version(model), id, session, model);
            if let Some(reported) = session.changes_since(std::mem::replace(revision, session.revision)) {
                for model in reported.chain(changed.iter().copied()) {
                    match is_active(&model) {
                        true if !models.contains(model) => drop(models.insert(model.clone())),
                        true => {}
                        false => drop(models.remove(model)),
                    }
                }
            } else {
                let not_held = state
                    .models_on(id)
                    .chain(session.sent.keys())
                    .filter(|model| !session.holdings.contains_key(model));
                *models = session
                    .holdings
                    .keys()
                    .chain(not_held)
                    .filter(is_active)
                    .cloned()
                    .collect();
            }
        }
    }

    /// The connected nodes that have active placements, each with the models of those placements.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&NodeId, &BTreeSet<ModelRef>)> {
        self.nodes
            .iter()
            .map(|(id, (_, models))| (id, models))
            .filter(|(_, models)| !models.is_empty())
    }
}

fn is_idle(version: Option<&ModelVersion>, id: &NodeId, session: &Session, model: &ModelRef) -> bool {
    match (
        version.and_then(|a| a.placements.get(id)),
        session.holdings.get(model),
    ) {
        (Some(placement), Some(held)) => {
            (placement.state, placement.incarnation) == (PlacementState::Staged, session.incarnation)
                && held.state == HeldState::Staged
                && placement
                    .local_path
                    .as_ref()
                    .is_none_or(|path| *path == held.local_path)
                && version.is_some_and(|a| holds_sealed(a, held))
        }
        (None, None) => session.sent.get(model).is_none_or(|sent| sent.running.is_none()),
        _ => false,
    }
}
