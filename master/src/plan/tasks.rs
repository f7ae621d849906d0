//! Which attempts are authorised, and what the nodes are told.

use super::{
    Plan,
    observed::{HeldState, Session},
    order::{Intent, Order, OrderBody},
    peers::{Candidates, Graph, holds_sealed},
    ranks::{Level, Rank},
};
use mooncake_proto::{
    MAX_ACQUISITIONS,
    api::{NodeStatus, PlacementState},
    ids::{JobId, ModelRef, NodeId},
};
use mooncake_state::{
    Artifact, Command, Fence, Job, MAX_AUTHORISE_NODES, Placement, ReplicateTo, TaskKind,
    rules::download_payload,
};
use std::collections::{BTreeMap, BTreeSet};

/// What waits to start, by rank: a model, or its replication on one node. A model comes before its replications.
type Queue<'a> = BTreeSet<(Rank, &'a ModelRef, Option<&'a NodeId>)>;

/// The copies of one model that begin now.
struct Copies {
    first_attempt: u64,
    nodes: Vec<ReplicateTo>,
}

impl<'a> Plan<'a> {
    /// Starts downloads and replications in the order of their ranks, as far as slots and space allow.
    pub(super) fn authorise(&mut self) {
        let mut copies: BTreeMap<&'a ModelRef, Copies> = BTreeMap::new();
        let mut queue: Queue<'a> = BTreeSet::new();
        for model in self.state.wanted_models() {
            let first = self
                .state
                .live_jobs_of(model)
                .map(|(_, job)| self.ranks.of_download(job))
                .min();
            queue.extend(first.map(|rank| (rank, model, None)));
        }
        while let Some((rank, model, node)) = queue.pop_first() {
            let Some(artifact) = self.state.artifact(model) else {
                continue;
            };
            match node {
                None => {
                    let Some((first_attempt, acquirer)) = self.download(model, artifact) else {
                        continue;
                    };
                    let nodes = Vec::new();
                    copies.insert(model, Copies { first_attempt, nodes });
                    // None of them ranks before its model.
                    let wanted = self.wanted_copies(model, artifact, acquirer);
                    queue.extend(wanted.map(|(node, rank)| (rank, model, Some(node))));
                }
                Some(node) => {
                    let to = self.copy(model, artifact, node, rank);
                    if let Some(copies) = copies.get_mut(model) {
                        copies.nodes.extend(to);
                    }
                }
            }
        }
        for (model, copies) in copies {
            self.replicate(model, copies);
        }
    }

    /// The download of an artifact that nobody holds, and with it the copies: receivers pull from the first block. Gives
    /// the attempt that comes next and where the download runs; `None`: there is nothing to copy yet.
    fn download(&mut self, model: &'a ModelRef, artifact: &'a Artifact) -> Option<(u64, Option<&'a NodeId>)> {
        let attempt = artifact.attempts + 1;
        let acquirer = artifact.acquiring.as_ref();
        if acquirer.is_some() || self.has_holder(model, artifact) {
            return Some((attempt, acquirer));
        }
        if artifact.seal.is_some() && self.may_turn_up() {
            return None;
        }
        let room = self.set_in_motion(model, artifact);
        let (id, job) = self.next_seed(model, artifact)?;
        self.take_for_download(model, &job.seed);
        let command = room
            .then(|| self.acquire(model, artifact, attempt, id, job))
            .flatten();
        // An urgent download keeps the slot while it waits, or the one that it has interrupted would start again.
        *self.downloads_on(&job.seed) +=
            usize::from(command.is_some() || self.ranks.of_download(job).is_urgent());
        self.propose(command?);
        Some((attempt + 1, Some(&job.seed)))
    }

    /// Some live node has every byte of what is sealed.
    pub(super) fn has_holder(&self, model: &ModelRef, artifact: &Artifact) -> bool {
        self.state.is_available(artifact) || self.is_held_by_someone(model, artifact)
    }

    /// A node says that it holds all of what is sealed although the state does not know it.
    fn is_held_by_someone(&self, model: &ModelRef, artifact: &Artifact) -> bool {
        // Many may wait that nobody had yet: none of them is worth a look at every session.
        artifact.seal.is_some()
            && self.observed.sessions.iter().any(|(id, session)| {
                self.ready(id).is_some()
                    && !self.state.is_deleting(model, id)
                    && session
                        .holdings
                        .get(model)
                        .is_some_and(|h| holds_sealed(artifact, h))
            })
    }

    /// A holder may not have been heard of yet: during the reconnect window any node that is not down, and any
    /// connected node until its inventory is complete, though not for longer than such a window either.
    fn may_turn_up(&self) -> bool {
        let now_ms = self.now_ms;
        self.state
            .nodes()
            .filter(|(_, n)| n.status != NodeStatus::Down)
            .any(|(id, node)| match self.session(id, node) {
                None => now_ms < self.observed.window_end_ms(),
                Some(session) if session.inventory_complete => false,
                Some(session) => {
                    now_ms
                        < session
                            .opened_ms
                            .saturating_add(self.observed.config.reconnect_window_ms)
                }
            })
    }

    /// The first queued job whose seed has a free slot. A source that has failed goes behind the others. If the seed is between
    /// two attempts, the download waits for it.
    fn next_seed(&mut self, model: &ModelRef, artifact: &Artifact) -> Option<(&'a JobId, &'a Job)> {
        let state = self.state;
        let jobs = state.live_jobs_of(model);
        let candidates = jobs
            .filter(|(_, job)| job.may_download() && self.ready(&job.seed).is_some())
            .filter(|(_, job)| !self.state.is_deleting(model, &job.seed));
        let candidates = Vec::from_iter(candidates.map(|(id, job)| (id, job, self.ranks.of_download(job))));
        let (roomy, full): (Vec<_>, Vec<_>) = candidates.into_iter().partition(|(_, job, _)| {
            *self.downloads_on(&job.seed) < MAX_ACQUISITIONS && self.has_place_for_download(model, &job.seed)
        });
        let order = |&(id, _, rank): &(&'a JobId, &Job, Rank)| (state.download_order(id), rank, id);
        let Some((id, job, _)) = roomy.into_iter().min_by_key(order) else {
            let (_, job, rank) = full.into_iter().min_by_key(order)?;
            let needs_download_slot = *self.downloads_on(&job.seed) >= MAX_ACQUISITIONS;
            self.free_slot(model, artifact, &job.seed, rank, needs_download_slot);
            return None;
        };
        let waits = artifact
            .placements
            .get(&job.seed)
            .is_some_and(|p| p.not_before_ms > self.now_ms);
        (!waits).then_some((id, job))
    }

    /// How many downloads the node has or is about to have. One more than it works at would wait there, and be taken
    /// for one that stands still.
    fn downloads_on(&mut self, node: &'a NodeId) -> &mut usize {
        let state = self.state;
        self.downloads
            .entry(node)
            .or_insert_with(|| state.downloads_on(node))
    }

    fn acquire(
        &mut self,
        model: &ModelRef,
        artifact: &Artifact,
        attempt: u64,
        id: &JobId,
        job: &'a Job,
    ) -> Option<Command> {
        let (node, session) = self.ready(&job.seed)?;
        let reserve_bytes = self.reserve(
            model,
            artifact,
            &job.seed,
            session,
            self.ranks.of_download(job).level(),
        )?;

        Some(Command::AuthoriseAcquire {
            model: model.clone(),
            generation: artifact.generation,
            attempt,
            node: job.seed.clone(),
            incarnation: node.incarnation,
            job: id.clone(),
            reserve_bytes,
            now_ms: self.now_ms,
        })
    }

    /// Where live jobs want a copy that could begin now.
    fn wanted_copies(
        &self,
        model: &ModelRef,
        artifact: &'a Artifact,
        acquirer: Option<&NodeId>,
    ) -> impl Iterator<Item = (&'a NodeId, Rank)> {
        let mut wanted = self.ranks.of_targets(self.state, model);
        wanted.retain(|id, _| {
            let idle = !self.state.is_deleting(model, id)
                && artifact.placements.get(*id).is_none_or(|p| {
                    !matches!(p.state, PlacementState::Acquiring | PlacementState::Staged)
                        && p.not_before_ms <= self.now_ms
                });
            let Some((_, session)) = self.ready(id).filter(|_| idle && acquirer != Some(*id)) else {
                return false;
            };
            // An older client would copy files from any model and pass them on, so it waits for the seal.
            if !session.obeys_scopes && self.state.download_scope(model).is_some() {
                return false;
            }
            // What is staged `compare_holdings` reports: there is nothing to copy.
            session
                .holdings
                .get(model)
                .is_none_or(|h| h.state != HeldState::Staged || !holds_sealed(artifact, h))
        });
        wanted.into_iter()
    }

    /// One copy's turn has come.
    fn copy(
        &mut self,
        model: &ModelRef,
        artifact: &Artifact,
        id: &'a NodeId,
        rank: Rank,
    ) -> Option<ReplicateTo> {
        let (node, session) = self.ready(id)?;
        let all_there = session
            .holdings
            .get(model)
            .is_some_and(|h| holds_sealed(artifact, h));
        if !all_there && !self.take_for_copy(model, id) {
            self.free_slot(model, artifact, id, rank, false);
            return None;
        }
        let reserve_bytes = self.reserve(model, artifact, id, session, rank.level())?;
        Some(ReplicateTo {
            node: id.clone(),
            incarnation: node.incarnation,
            reserve_bytes,
        })
    }

    fn replicate(&mut self, model: &ModelRef, copies: Copies) {
        let Some(artifact) = self.state.artifact(model) else {
            return;
        };
        let mut attempt = copies.first_attempt;
        for nodes in copies.nodes.chunks(MAX_AUTHORISE_NODES) {
            self.propose(Command::AuthoriseReplicate {
                model: model.clone(),
                generation: artifact.generation,
                first_attempt: attempt,
                nodes: nodes.to_vec(),
                now_ms: self.now_ms,
            });
            attempt += nodes.len() as u64;
        }
    }

    /// The space that an attempt on the node may still take. `None` if a better rank must take its own first, or a newer
    /// measurement must be committed.
    fn reserve(
        &mut self,
        model: &ModelRef,
        artifact: &Artifact,
        id: &'a NodeId,
        session: &Session,
        level: Level,
    ) -> Option<u64> {
        // Staging is preallocated: what was begun has its space.
        let begun = session
            .holdings
            .get(model)
            .is_some_and(|h| h.generation == artifact.generation && h.manifest == artifact.manifest);
        let reserve_bytes = if begun { 0 } else { artifact.total_size_bytes };
        if !begun {
            if self.running.must_leave_space(self.state, id, session, level) {
                return None;
            }
            self.running.claim_space(id, level);
        }
        let node = self.state.node(id)?;
        let free = self.state.unreserved_bytes(id);
        let given = self.given_bytes.entry(id).or_default();
        if free.is_some_and(|free| free >= reserve_bytes && free - reserve_bytes < *given) {
            return None;
        }
        *given += reserve_bytes;
        if session.reclaims_space
            && reserve_bytes <= node.about.capacity_bytes
            && free.is_some_and(|free| free < reserve_bytes)
        {
            // Only the node knows how much it can free. It refuses the task if that is too little.
            return Some(0);
        }
        if free.is_some_and(|free| free < reserve_bytes)
            && let Some(space) = session.space
            && space.measured_ms > node.free_at_ms
        {
            self.propose(Command::SetNodeFree {
                node: id.clone(),
                incarnation: node.incarnation,
                capacity_bytes: space.capacity_bytes,
                free_bytes: space.free_bytes,
                measured_ms: space.measured_ms,
                now_ms: self.now_ms,
            });
            return None;
        }
        Some(reserve_bytes)
    }

    /// Every running attempt has its order, its peers and its seal. Of `graphs` those are left that are in use.
    pub(super) fn order(&mut self, graphs: &mut BTreeMap<ModelRef, Graph>) {
        let mut earlier = std::mem::take(graphs);
        for model in self.running_models() {
            let Some(artifact) = self.state.artifact(model) else {
                continue;
            };
            // Most wanted models wait for something: who has them is of no interest until they are copied.
            let acquiring = |p: &Placement| p.state == PlacementState::Acquiring;
            if !artifact.placements.values().any(acquiring) {
                continue;
            }
            let graph = earlier.remove(model).unwrap_or_default();
            let graph = graphs.entry(model.clone()).or_insert(graph);
            let mut candidates = Candidates::new(self.state, self.observed, model, artifact, graph);
            candidates.bypass_yielding_relays(
                |node| {
                    self.running
                        .on(node)
                        .iter()
                        .any(|(rank, other)| rank.is_urgent() && *other == model)
                },
                |node| self.observed.yielded_ms(model, node, self.now_ms).is_some(),
            );
            for (id, placement) in &artifact.placements {
                if !acquiring(placement) {
                    continue;
                }
                let Some((_, session)) = self.ready(id) else {
                    continue;
                };
                for body in self.bodies(model, artifact, id, placement, session, &candidates) {
                    let order = Order {
                        model: model.clone(),
                        generation: artifact.generation,
                        fence: placement.fence,
                        body,
                    };
                    self.intents.push(Intent::Send {
                        node: id.clone(),
                        order,
                    });
                }
            }
        }
    }

    /// Artifacts that live jobs want, and those that a seed is still publishing.
    fn running_models(&self) -> BTreeSet<&'a ModelRef> {
        let mut models: BTreeSet<_> = self.state.wanted_models().collect();
        for (id, unsettled) in self.unsettled.iter() {
            models.extend(unsettled.iter().filter(|m| {
                let placement = self.state.artifact(m).and_then(|a| a.placements.get(id));
                placement.is_some_and(|p| p.state == PlacementState::Acquiring)
            }));
        }
        models
    }

    fn bodies(
        &self,
        model: &ModelRef,
        artifact: &Artifact,
        id: &NodeId,
        placement: &Placement,
        session: &Session,
        candidates: &Candidates<'_>,
    ) -> Vec<OrderBody> {
        let sent = session.sent.get(model).filter(|s| s.fence == placement.fence);
        let mut bodies = Vec::new();
        match (placement.kind, sent) {
            (TaskKind::Acquire, None) => {
                // The state keeps the sources for as long as they are read. Once sealed it only publishes and needs
                // none: they may be gone with its job.
                let sources = placement.sources.or_else(|| {
                    let job = self.state.job(placement.job.as_ref()?)?;
                    Some(job.sources)
                });
                match sources.filter(|sources| self.state.blob(sources).is_some()) {
                    Some(sources) => bodies.push(OrderBody::Acquire(download_payload(
                        artifact,
                        sources,
                        placement.fence,
                    ))),
                    None if placement.whole => bodies.push(self.copy_order(artifact, id, candidates)),
                    None => {}
                }
            }
            (TaskKind::Replicate, None) => bodies.push(self.copy_order(artifact, id, candidates)),
            (TaskKind::Replicate, Some(sent)) if sent.running.is_some() => {
                let extra = session
                    .routes
                    .get(model)
                    .and_then(|route| route.extra_peer.as_ref());
                bodies.extend(
                    candidates
                        .list(id, extra, Some(&sent.peers))
                        .map(|peers| OrderBody::PeersChanged { peers }),
                );
            }
            (_, Some(_)) => {}
        }
        // A copy may be published once there is a seal; a download once its own seal is committed.
        let told = match bodies.first() {
            Some(OrderBody::Replicate { seal, .. }) => *seal,
            Some(OrderBody::Acquire(_)) => None,
            _ => sent.and_then(|s| s.seal),
        };
        let may_publish = placement.kind == TaskKind::Replicate || placement.whole;
        if let Some(seal) = artifact.seal.filter(|s| may_publish && told != Some(*s)) {
            bodies.push(OrderBody::Sealed { seal });
        }
        bodies
    }

    fn copy_order(&self, artifact: &Artifact, id: &NodeId, candidates: &Candidates<'_>) -> OrderBody {
        OrderBody::Replicate {
            manifest: artifact.manifest,
            block_size_bytes: artifact.block_size_bytes,
            algorithm: artifact.algorithm,
            peers: candidates.list(id, None, None).unwrap_or_default(),
            seal: artifact.seal,
        }
    }

    /// Tasks that the state does not know as running are revoked; staging that nobody has wanted for long goes.
    pub(super) fn stop_unwanted(&mut self) {
        for (id, models) in self.unsettled.iter() {
            let session = &self.observed.sessions[id];
            for model in models {
                if let Some((fence, body)) = self.stop(id, session, model) {
                    let generation = match (session.holdings.get(model), self.state.artifact(model)) {
                        (Some(held), _) => held.generation,
                        (None, Some(artifact)) => artifact.generation,
                        (None, None) => 0,
                    };
                    let order = Order {
                        model: model.clone(),
                        generation,
                        fence,
                        body,
                    };
                    self.intents.push(Intent::Send {
                        node: id.clone(),
                        order,
                    });
                }
            }
        }
    }

    fn stop(&self, id: &NodeId, session: &Session, model: &ModelRef) -> Option<(Fence, OrderBody)> {
        let artifact = self.state.artifact(model);
        let placement = artifact
            .and_then(|a| a.placements.get(id))
            .filter(|p| p.incarnation == session.incarnation);
        if placement.is_some_and(|p| matches!(p.state, PlacementState::Acquiring | PlacementState::Staged)) {
            return None;
        }
        let sent = session.sent.get(model);
        let held = session
            .holdings
            .get(model)
            .filter(|h| h.state != HeldState::Staged);
        let known = placement.map(|p| p.fence);
        if let Some(held) = held
            && !sent.is_some_and(|s| s.deleted)
            && self.is_expired(session, model, artifact, held.generation)
        {
            let reason = "no job has wanted it for the time that staging is kept".to_owned();
            let fence = [Some(held.fence), known, sent.map(|s| s.fence)]
                .into_iter()
                .flatten()
                .max()?;
            return Some((fence, OrderBody::Delete { reason }));
        }
        let reason = "no job wants it on this node any more".to_owned();
        match sent {
            Some(sent) if sent.running.is_some() => Some((sent.fence, OrderBody::Revoke { reason })),
            Some(_) => None,
            // Ordered by an earlier leader: whether it still runs is not known here.
            None => {
                let fence = held?.fence.max(known.unwrap_or_default());
                (fence != Fence::default()).then_some((fence, OrderBody::Revoke { reason }))
            }
        }
    }

    fn is_expired(
        &self,
        session: &Session,
        model: &ModelRef,
        artifact: Option<&Artifact>,
        generation: u64,
    ) -> bool {
        let since_ms = match artifact.filter(|a| a.generation == generation) {
            Some(_) if self.state.live_jobs_of(model).next().is_some() => return false,
            Some(artifact) => artifact.unwanted_since_ms,
            // Forgotten or replaced: by when nobody can tell.
            None => None,
        };
        let since_ms = since_ms.unwrap_or(session.opened_ms);
        since_ms.saturating_add(self.state.limits().unsealed_ttl_ms) <= self.now_ms
    }
}
