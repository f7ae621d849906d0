//! Handles nodes' requests for disk space: decides which copies a node may remove, and responds once they are gone or
//! nothing can be removed.

use super::{
    Round,
    action::{Action, ActionLane},
    has_fault, is_path, job_on,
    keepers::{CHECK_VALID_MS, Cover, Recency},
};
use crate::scheduler::{SpaceRequest, holds_other_content};
use mooncake_proto::{
    api::PlacementState,
    failure::Code,
    ids::{ModelRef, NodeId},
};
use mooncake_state::{
    DeleteScope, Failure, State,
    log::{Entry, Mutation},
};
use std::collections::BTreeMap;

/// The maximum number of last copies that a refusal lists.
const MAX_NAMED: usize = 3;
/// The time that a node is given to withdraw the request of a download that was stopped.
const WITHDRAWAL_MS: u64 = 2_000;

/// A request whose evictions have been decided.
pub(super) struct Evicting {
    id: u64,
    models: Vec<ModelRef>,
    staging: Vec<ModelRef>,
}

/// Whether and how one eviction candidate can be removed.
enum Removal<'a> {
    Staging,
    Expendable(u64),
    /// The copy needs a keeper. Holds the model's generation and the keeper's status.
    Covered(u64, Cover<'a>),
    /// The copy may become removable later, without anyone's intervention.
    Later,
    /// The copy stays until someone deletes the model or puts it on another node.
    LastCopy,
}

/// Whether the request for space still matters. A request can outlast its transfer, until the node learns that the
/// transfer was stopped.
fn is_wanted(state: &State, node: &NodeId, request: &SpaceRequest) -> bool {
    let mut placements = state
        .models_on(node)
        .filter_map(|model| state.model_version(model)?.placements.get(node));
    request.best_effort || placements.any(|placement| placement.state == PlacementState::Acquiring)
}

impl<'a> Round<'a> {
    pub(super) fn evict(&mut self) {
        let (state, reports) = (self.state, self.reports);
        let request_of = |node: &NodeId| {
            reports
                .ready(node)
                .and_then(|report| report.space_request.as_deref())
        };
        let is_current =
            |node: &NodeId, evicting: &mut Evicting| request_of(node).is_some_and(|r| r.id == evicting.id);
        self.memory.evicting.retain(is_current);
        self.memory.full.retain(|node| reports.nodes.contains_key(node));
        let requests: Vec<_> = reports
            .nodes
            .keys()
            .filter_map(|node| Some((node, request_of(node)?)))
            .collect();
        if requests.is_empty() {
            return;
        }
        let mut deleting: Vec<_> = state
            .tombstones()
            .filter(|(node, model, _)| {
                reports
                    .ready(node)
                    .is_some_and(|r| !r.deletion_errors.contains_key(*model))
            })
            .map(|(node, ..)| node)
            .collect();
        deleting.dedup();
        let mut commands = BTreeMap::new();
        for (node, request) in requests {
            if deleting.binary_search(&node).is_ok() {
                // The node's pending deletions may free enough space. If they do not, the node asks again.
                self.memory.evicting.entry(node.clone()).or_insert(Evicting {
                    id: request.id,
                    models: Vec::new(),
                    staging: Vec::new(),
                });
            } else if let Some(evicting) = self.memory.evicting.get(node) {
                let is_committing = |model: &ModelRef| {
                    self.memory
                        .running
                        .contains_key(&ActionLane::Model(model.clone()))
                };
                if !evicting.models.iter().any(is_committing) {
                    self.respond(node, request, evicting.staging.clone());
                }
            } else if is_wanted(state, node, request)
                && !self.is_busy(&ActionLane::Space(node.clone()))
                && !self.stop_doomed_download(node, request)
            {
                self.free_space(node, request, &mut commands);
            }
        }
        for (model, commands) in commands {
            self.start(ActionLane::Model(model.clone()), Action::Commit(commands));
        }
    }

    /// Fails a download for which the node should not evict anything: the node is only a substitute seed, and the
    /// source has already failed on another node. Returns whether the node had such a download.
    fn stop_doomed_download(&mut self, node: &NodeId, request: &SpaceRequest) -> bool {
        let state = self.state;
        let doomed = state.live_jobs_on(node).find_map(|(id, job)| {
            let (model, fault) = (&job.model, state.source_fault(&job.model, &job.sources)?);
            let mut contents = state
                .pins_of(model)
                .filter_map(|(_, pin)| Some((pin, &pin.version(model)?.content)));
            let is_asked = contents.any(|(pin, content)| {
                [&pin.settings.seed, &content.listed_by].contains(&&Some(node.clone()))
            }) || state
                .job_intent(id)
                .is_some_and(|intent| !intent.any_seed || intent.preferred_seed.as_ref() == Some(node));
            let stands_in = state.model_version(model)?.acquiring.as_ref() == Some(node)
                && fault.node != *node
                && !is_asked
                && state.live_jobs_of(model).all(|(_, job)| !job.is_target(node))
                && !is_path(&state.first_source(&job.sources)?);
            Some((state.report_id(model, node).filter(|_| stands_in)?, fault))
        });
        let Some((report, fault)) =
            doomed.filter(|_| !request.best_effort && !has_fault!(self, SpareSeedsEvict))
        else {
            return false;
        };
        let failure = Failure {
            code: Code::NotEnoughSpace.name().into(),
            message: format!(
                "it has no free space, and evicts nothing for a download that failed on {}: {}",
                fault.node, fault.message
            ),
            retryable: false,
        };
        let (lane, now_ms) = (ActionLane::Space(node.clone()), self.now_ms);
        self.start(
            lane.clone(),
            Action::Commit(vec![Mutation::failed(report, failure, 0).at(now_ms)]),
        );
        self.memory.paused.insert(lane, now_ms + WITHDRAWAL_MS);
        true
    }

    /// Evicts candidates, in the node's order, until they free the requested space. Evicts none if all of them together
    /// would not free enough, unless the request is best-effort.
    fn free_space(
        &mut self,
        node: &'a NodeId,
        request: &'a SpaceRequest,
        commands: &mut BTreeMap<&'a ModelRef, Vec<Entry>>,
    ) {
        let (mut removals, mut missing_bytes, mut uncertain_bytes) = (Vec::new(), request.needed_bytes, 0u64);
        let mut last_copies = Vec::new();
        for (model, size_bytes, published) in &request.candidates {
            match self.removal(node, request, model, *published) {
                None => {}
                Some(Removal::LastCopy) => last_copies.push(model),
                Some(Removal::Later) => uncertain_bytes = uncertain_bytes.saturating_add(*size_bytes),
                Some(removal) => {
                    removals.push((model, removal));
                    missing_bytes = missing_bytes.saturating_sub(*size_bytes);
                }
            }
            if missing_bytes <= uncertain_bytes {
                break;
            }
        }
        if missing_bytes > 0 && missing_bytes <= uncertain_bytes {
            return;
        }
        if removals.is_empty() || (missing_bytes > 0 && !request.best_effort) {
            return self.refuse(node, request, &last_copies);
        }
        let mut verified = true;
        for (model, removal) in &removals {
            let Removal::Covered(_, cover) = removal else {
                continue;
            };
            self.give_up(model, node);
            if let Cover::Verified(keeper) | Cover::Unverified { keeper, .. } = cover {
                self.rely_on(model, keeper);
            }
            if let Cover::Unverified { keeper, reread } = cover {
                self.verify(model, keeper, *reread);
                verified = false;
            }
        }
        if !verified {
            return;
        }
        let (mut models, mut staging) = (Vec::new(), Vec::new());
        for (name, removal) in removals {
            let (model, node) = (name.clone(), node.clone());
            let command = match removal {
                Removal::Expendable(generation) => Mutation::EvictExpendable {
                    model,
                    generation,
                    node,
                }
                .at(self.now_ms),
                Removal::Covered(generation, Cover::Verified(keeper)) => {
                    let keeper = keeper.clone();
                    let scope = DeleteScope::Evict { node, keeper };
                    Mutation::DeleteModel {
                        model,
                        generation,
                        scope,
                    }
                    .at(self.now_ms)
                }
                _ => {
                    staging.push(model);
                    continue;
                }
            };
            commands.entry(name).or_default().push(command);
            models.push(name.clone());
        }
        if models.is_empty() {
            return self.respond(node, request, staging);
        }
        let id = request.id;
        self.memory
            .evicting
            .insert(node.clone(), Evicting { id, models, staging });
    }

    /// Decides how the candidate can be removed. Returns `None` if it must stay.
    fn removal(
        &mut self,
        node: &NodeId,
        request: &SpaceRequest,
        model: &'a ModelRef,
        published: bool,
    ) -> Option<Removal<'a>> {
        let state = self.state;
        if job_on(state, model, node).is_some() {
            return None;
        }
        if !published {
            return Some(Removal::Staging);
        }
        let held = self.reports.nodes.get(node)?.unsettled.get(model);
        let Some(version) = state
            .model_version(model)
            .filter(|version| version.seal.is_some())
        else {
            let adoptable = held.is_some_and(|held| state.can_adopt(model, held.manifest));
            return (adoptable && !self.failed_to_adopt(node, model)).then_some(Removal::Later);
        };
        // A copy whose content differs from the sealed version has no keeper, because no other copy has the same bytes.
        if held.is_some_and(|held| holds_other_content(version, held)) {
            return None;
        }
        let generation = version.generation;
        if state.is_expendable(model) {
            state.plan_expendable_eviction(model, generation, node).ok()?;
            return Some(match self.is_busy(&ActionLane::Model(model.clone())) {
                true => Removal::Later,
                false => Removal::Expendable(generation),
            });
        }
        let scope = DeleteScope::Nodes(vec![node.clone()]);
        if self.is_relied_on(model, node) || state.plan_deletion(model, generation, &scope).is_err() {
            return None;
        }
        let recency = Recency {
            first_asked_ms: request.received_ms,
            started_ms: request.received_ms,
            finished_ms: self.now_ms.saturating_sub(CHECK_VALID_MS),
        };
        match self.cover(model, node, recency) {
            // Some node has an intact copy that is about to be recorded, and may then serve as the keeper.
            Cover::Missing(_) if self.awaits_record(model) => Some(Removal::Later),
            Cover::Missing(_) => Some(Removal::LastCopy),
            Cover::Unknown => Some(Removal::Later),
            _ if self.is_second_copy(model, node) => Some(Removal::LastCopy),
            cover => Some(Removal::Covered(generation, cover)),
        }
    }

    fn respond(&mut self, node: &NodeId, request: &SpaceRequest, staging: Vec<ModelRef>) {
        self.memory.full.remove(node);
        let action = Action::Respond {
            node: node.clone(),
            id: request.id,
            staging,
            progress: true,
            last_copies: Vec::new(),
        };
        self.start(ActionLane::Space(node.clone()), action);
    }

    fn refuse(&mut self, node: &NodeId, request: &SpaceRequest, last_copies: &[&ModelRef]) {
        self.memory.full.insert(node.clone());
        let action = Action::Respond {
            node: node.clone(),
            id: request.id,
            staging: Vec::new(),
            progress: false,
            last_copies: last_copies.iter().copied().take(MAX_NAMED).cloned().collect(),
        };
        self.start(ActionLane::Space(node.clone()), action);
    }
}
