//! The transfer slots of nodes with `--max-transfers`.
//!
//! A transfer keeps its slot from its first attempt to its last, unless it yields it to another level. A copy that only
//! needs publishing takes none. A node whose limit was lowered starts nothing until enough transfers have ended.
//!
//! A replication is *stalled* if no node has or downloads its model. It then keeps its slot against other replications,
//! but not against a download: two nodes could otherwise each wait for the other's download. A download in turn waits
//! until the replications that it would resume have slots, and reserves those against the downloads behind it.
//!
//! Guaranteed: no plan takes a connected node's moving transfers beyond its limit. Not guaranteed: that a stalled
//! replication stays stalled beside the download that took its slot, because the lost holder may return.

use super::{
    Plan,
    observed::{Observed, REPORT_LAG_MS},
    peers::holds_sealed,
    ranks::Rank,
};
use mooncake_proto::{
    api::WarningCode,
    ids::{ModelRef, NodeId},
};
use mooncake_state::{Artifact, Command, DEFERRED, Failure, Job, PREEMPTED, State, TaskKind, Transfers};
use std::cmp::Ordering::{Equal, Greater, Less};

/// What a node with a limit has under way, with what this plan has given it.
#[derive(Debug)]
pub(super) struct Places {
    limit: usize,
    /// Of models that can be had.
    moving: usize,
    /// Of models that cannot be had.
    stalled: usize,
}

impl Observed {
    /// Whether the model takes a place on the node.
    pub(super) fn takes_place(&self, state: &State, model: &ModelRef, node: &NodeId) -> bool {
        let all_there = || {
            let held = self.sessions.get(node).and_then(|s| s.holdings.get(model));
            held.zip(state.artifact(model))
                .is_some_and(|(held, artifact)| holds_sealed(artifact, held))
        };
        state.is_under_way(model, node) && !all_there()
    }

    fn under_way<'a>(
        &'a self,
        state: &'a State,
        node: &'a NodeId,
    ) -> impl Iterator<Item = (&'a ModelRef, &'a Artifact)> {
        let models = state
            .models_on(node)
            .filter(|model| self.takes_place(state, model, node));
        models.filter_map(|model| Some((model, state.artifact(model)?)))
    }

    /// How many model versions the node wants to fetch at once at most.
    fn max_transfers(&self, state: &State, node: &NodeId) -> Option<usize> {
        let incarnation = state.node(node)?.incarnation;
        let session = self.sessions.get(node)?;
        let most = session
            .max_transfers
            .filter(|_| session.incarnation == incarnation)?;
        Some(most.get() as usize)
    }

    /// What a node with a limit fetches.
    pub fn transfers(&self, state: &State, node: &NodeId) -> Option<Transfers> {
        Some(Transfers {
            most: self.max_transfers(state, node)?,
            running: self.under_way(state, node).count(),
        })
    }
}

impl<'a> Plan<'a> {
    /// Those of a node with a limit.
    fn places(&mut self, node: &'a NodeId) -> Option<&mut Places> {
        if !self.places.contains_key(node) {
            let (state, observed) = (self.state, self.observed);
            let mut places = Places {
                limit: observed.max_transfers(state, node)?,
                moving: 0,
                stalled: 0,
            };
            for (model, artifact) in observed.under_way(state, node) {
                match self.can_be_had(model, artifact) {
                    true => places.moving += 1,
                    false => places.stalled += 1,
                }
            }
            self.places.insert(node, places);
        }
        self.places.get_mut(node)
    }

    /// Whether somebody has bytes of the model to give, or gets them: holds it, downloads it, or will again after a pause.
    pub(super) fn can_be_had(&mut self, model: &'a ModelRef, artifact: &'a Artifact) -> bool {
        if let Some(known) = self.can_be_had.get(model) {
            return *known;
        }
        let state = self.state;
        let downloads_again = |seed: &NodeId| {
            let placement = artifact.placements.get(seed);
            placement.is_some_and(|p| p.kind == TaskKind::Acquire) && state.is_under_way(model, seed)
        };
        let can = artifact.acquiring.is_some()
            || self.has_holder(model, artifact)
            || state
                .live_jobs_of(model)
                .any(|(_, job)| downloads_again(&job.seed));
        self.can_be_had.insert(model, can);
        can
    }

    /// A place for a copy, if there is one. The model can be had.
    pub(super) fn take_for_copy(&mut self, model: &ModelRef, node: &'a NodeId) -> bool {
        let (state, observed) = (self.state, self.observed);
        let Some(places) = self.places(node) else {
            return true;
        };
        if observed.takes_place(state, model, node) {
            return true;
        }
        let free = places.moving + places.stalled < places.limit;
        places.moving += usize::from(free);
        free
    }

    /// Frees a slot for a queued transfer: that of a lower level, or of a higher one that is blocked. Only an urgent transfer
    /// takes one without a holder, or interrupts a download. With `needs_download_slot`, only a download's slot helps.
    pub(super) fn free_slot(
        &mut self,
        model: &ModelRef,
        artifact: &Artifact,
        node: &'a NodeId,
        rank: Rank,
        needs_download_slot: bool,
    ) {
        let (state, observed) = (self.state, self.observed);
        let one_suffices = self
            .places(node)
            .is_none_or(|slots| slots.moving + slots.stalled <= slots.limit);
        let placement = artifact.placements.get(node);
        let is_due = placement.is_none_or(|p| p.not_before_ms <= self.now_ms);
        let is_promising = placement.is_none_or(|p| p.last_error.is_none()) && state.is_available(artifact);
        let session = &observed.sessions[node];
        // An interrupted transfer keeps its space, which only its completion can make evictable.
        let fits = || {
            let running = self
                .running
                .on(node)
                .iter()
                .filter_map(|(_, other)| state.artifact(other));
            let unreported =
                running.filter(|other| other.placements[node].authorised_ms + REPORT_LAG_MS > self.now_ms);
            let needed_bytes = unreported
                .map(|other| other.total_size_bytes)
                .fold(artifact.total_size_bytes, u64::saturating_add);
            session.holdings.contains_key(model)
                || session.space.is_none_or(|space| space.free_bytes >= needed_bytes)
        };
        if !(state.has_ranks()
            && one_suffices
            && is_due
            && (rank.is_urgent() || is_promising)
            && fits()
            && self.running.contest(node))
        {
            return;
        }

        let reason_to_yield = |&(other_rank, other): &(Rank, &'a ModelRef)| {
            let task = state.artifact(other)?.placements.get(node)?;
            let is_download = task.kind == TaskKind::Acquire;
            let is_resumable = |job: &Job| {
                state.has_readable_sources(job)
                    && !job.warnings.iter().any(|w| w.is(WarningCode::ChecksumNotChecked))
            };
            let is_for_network = is_download && state.is_available(state.artifact(other)?);
            let can_resume = task
                .job
                .as_ref()
                .and_then(|id| state.job(id))
                .is_none_or(is_resumable)
                && !is_for_network
                && !session.damaged.contains_key(other);
            if other == model
                || !can_resume
                || !observed.takes_place(state, other, node)
                || (needs_download_slot && !is_download)
            {
                return None;
            }
            let sent = session.sent.get(other).filter(|sent| sent.fence == task.fence);
            let obstacle =
                sent.and_then(|sent| sent.standstill.obstacle(observed.leader_since_ms, self.now_ms));
            let must_yield = match other_rank.level().cmp(&rank.level()) {
                Less => rank.is_urgent() || !is_download,
                Equal => false,
                Greater => is_promising && obstacle.is_some(),
            };
            // A deferred transfer is not promising, so two blocked ones do not alternate.
            let (code, message) = obstacle
                .map_or((PREEMPTED, "a model of higher rank needs the slot"), |why| {
                    (DEFERRED, why)
                });
            must_yield.then_some((other_rank, other, code, message))
        };
        if let Some((_, other, code, message)) =
            self.running.on(node).iter().filter_map(reason_to_yield).max()
            && let Some(report) = state.report_id(other, node)
        {
            let failure = Failure {
                code: code.into(),
                message: message.into(),
                retryable: true,
            };
            self.propose(Command::ReportFailed {
                report,
                failure,
                verified_bytes: 0,
                now_ms: self.now_ms,
            });
        }
    }

    /// Whether a download finds a place on its seed.
    pub(super) fn has_place_for_download(&mut self, model: &ModelRef, seed: &'a NodeId) -> bool {
        let (state, observed) = (self.state, self.observed);
        self.places(seed)
            .is_none_or(|places| places.moving < places.limit || observed.takes_place(state, model, seed))
    }

    /// The download takes its place; or keeps what it waits for against those behind it in the line. Comes after
    /// [`Plan::set_in_motion`].
    pub(super) fn take_for_download(&mut self, model: &ModelRef, seed: &'a NodeId) {
        let (state, observed) = (self.state, self.observed);
        if let Some(places) = self.places(seed)
            && !observed.takes_place(state, model, seed)
        {
            places.moving += 1;
        }
    }

    /// The model is about to be downloaded: its copies move again. Whether there is room for all of them.
    pub(super) fn set_in_motion(&mut self, model: &'a ModelRef, artifact: &'a Artifact) -> bool {
        let (state, observed) = (self.state, self.observed);
        let mut room = true;
        for node in artifact.placements.keys() {
            if self.places(node).is_none()
                || !observed.takes_place(state, model, node)
                || self.can_be_had(model, artifact)
            {
                continue;
            }
            if let Some(places) = self.places(node) {
                room &= places.moving < places.limit;
                places.moving += 1;
                places.stalled -= 1;
            }
        }
        self.can_be_had.insert(model, true);
        room
    }
}
