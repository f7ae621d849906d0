//! Starts downloads and replications in the order of their ranks, as far as slots and space allow.

use super::{Round, observed::HeldState, peers::holds_sealed, ranks::Rank, slots::Transfer};
use mooncake_proto::{
    api::{NodeStatus, PlacementState},
    ids::{JobId, ModelRef, NodeId},
};
use mooncake_state::{Job, MAX_AUTHORISE_NODES, ModelVersion, ReplicateTo, log::Mutation};
use std::collections::{BTreeMap, BTreeSet};

impl<'a> Round<'a> {
    pub(super) fn authorize_transfers(&mut self) {
        let state = self.state;
        // By model: the next attempt number, and the replications that start.
        let mut replications = BTreeMap::new();
        // A queue entry without a node stands for the model's download, which never ranks behind its replications.
        let firsts = self
            .backlog
            .queues()
            .filter_map(|queue| self.first_unawaited(queue));
        let models = self.backlog.unqueued().chain(self.ranks.awaited()).chain(firsts);
        let mut queue = BTreeSet::from_iter(models.filter_map(|model| self.download(model)));
        while let Some((rank, model, node)) = queue.pop_first() {
            let Some(version) = state.model_version(model) else {
                continue;
            };
            if let Some(node) = node {
                let (_, started): &mut (u64, Vec<_>) = replications.entry(model).or_default();
                started.extend(self.start(node, self.queued(model, version, node, rank, false), version));
                continue;
            }
            let next = self.next_in_backlog(model, version, rank);
            queue.extend(next.and_then(|model| self.download(model)));
            let (mut attempt, mut seed) = (version.attempts + 1, version.acquiring.as_ref());
            if seed.is_none() && !self.has_holder(model, version) {
                seed = self.start_download(model, version, rank);
                if seed.is_none() {
                    continue;
                }
                attempt += 1;
            }
            // Targets start together with the download, and replicate from its first block on.
            replications.insert(model, (attempt, Vec::new()));
            let targets = self.ranks.of_targets(state, model).into_iter();
            let due =
                targets.filter(|(node, _)| seed != Some(node) && self.may_replicate(model, version, node));
            queue.extend(due.map(|(node, rank)| (rank, model, Some(node))));
        }
        for (model, (attempt, nodes)) in replications {
            let generation = state.model_version(model).map_or(0, |version| version.generation);
            let attempts = (attempt..).step_by(MAX_AUTHORISE_NODES);
            for (nodes, first_attempt) in nodes.chunks(MAX_AUTHORISE_NODES).zip(attempts) {
                self.propose(Mutation::AuthoriseReplicate {
                    model: model.clone(),
                    generation,
                    first_attempt,
                    nodes: nodes.to_vec(),
                });
            }
        }
    }

    /// The queue entry for the model's download, if the model has a live job.
    fn download(&self, model: &'a ModelRef) -> Option<(Rank, &'a ModelRef, Option<&'a NodeId>)> {
        Some((self.ranks.of_model(self.state, model)?, model, None))
    }

    /// Returns the first of `models` that no engine waits for. An awaited model may rank above its position in the
    /// backlog, so it is examined separately.
    fn first_unawaited(&self, mut models: impl Iterator<Item = &'a ModelRef>) -> Option<&'a ModelRef> {
        models.find(|model| self.ranks.waiting_node(model).is_none())
    }

    /// Returns the model behind this one in its seed's backlog, or `None` if the seed has no slot even for this one.
    fn next_in_backlog(
        &self,
        model: &'a ModelRef,
        version: &ModelVersion,
        rank: Rank,
    ) -> Option<&'a ModelRef> {
        let (seed, behind) = self.backlog.behind(self.state, model)?;
        self.ready(seed)?;
        let download = self.queued(model, version, seed, rank, true);
        let has_slot = self.slots.has_slot(seed, &download);
        has_slot.then(|| self.first_unawaited(behind))?
    }

    /// Whether a live node has every byte of the sealed model, even if the state does not know that yet.
    pub(super) fn has_holder(&self, model: &ModelRef, version: &ModelVersion) -> bool {
        let mut sessions = self.observed.sessions.iter();
        self.state.is_available(version)
            || (version.seal.is_some()
                && sessions.any(|(id, session)| {
                    session.has_every_byte(model, version)
                        && self.ready(id).is_some()
                        && !self.state.is_deleting(model, id)
                }))
    }

    /// Whether some node may still report a copy, because it has not reconnected to this leader or is still sending its
    /// inventory. Each of the two is awaited for at most one reconnect window.
    fn awaits_inventories(&self) -> bool {
        let window_ms = self.observed.config.reconnect_window_ms;
        let mut nodes = self
            .state
            .nodes()
            .filter(|(_, node)| node.status != NodeStatus::Down);
        nodes.any(|(id, node)| match self.session(id, node) {
            None => self.now_ms < self.observed.window_end_ms(),
            Some(session) => {
                !session.inventory_complete && self.now_ms < session.opened_ms.saturating_add(window_ms)
            }
        })
    }

    /// The jobs whose seed could start to download the model now.
    pub(super) fn possible_downloads(
        &self,
        model: &'a ModelRef,
        version: &ModelVersion,
        rank: Rank,
    ) -> impl Iterator<Item = (&'a JobId, &'a Job)> {
        self.state.live_jobs_of(model).filter(move |(id, job)| {
            let seed = &job.seed;
            job.may_download()
                && self.ready(seed).is_some()
                && !self.state.is_deleting(model, seed)
                && self.state.source_paused_until_ms(id) <= self.now_ms
                && self
                    .slots
                    .admits(seed, &self.queued(model, version, seed, rank, true))
        })
    }

    /// Starts the download of the model's next job, and returns its seed. If that seed is waiting out a retry delay, no
    /// other job's download starts either.
    fn start_download(
        &mut self,
        model: &'a ModelRef,
        version: &ModelVersion,
        rank: Rank,
    ) -> Option<&'a NodeId> {
        if version.seal.is_some() && self.awaits_inventories() {
            return None;
        }
        let (id, job) = self
            .possible_downloads(model, version, rank)
            .min_by_key(|&(id, job)| (self.state.download_order(id), self.ranks.of_download(job), id))?;
        let placement = version.placements.get(&job.seed);
        if placement.is_some_and(|placement| placement.not_before_ms > self.now_ms) {
            return None;
        }
        let seed = self.start(
            &job.seed,
            self.queued(model, version, &job.seed, rank, true),
            version,
        )?;
        self.propose(Mutation::AuthoriseAcquire {
            model: model.clone(),
            generation: version.generation,
            attempt: version.attempts + 1,
            node: seed.node,
            incarnation: seed.incarnation,
            job: id.clone(),
            reserve_bytes: seed.reserve_bytes,
        });
        Some(&job.seed)
    }

    /// Whether a replication on the target is due, if it gets a slot and space.
    fn may_replicate(&self, model: &ModelRef, version: &ModelVersion, node: &NodeId) -> bool {
        let is_due = version.placements.get(node).is_none_or(|placement| {
            !matches!(
                placement.state,
                PlacementState::Acquiring | PlacementState::Staged
            ) && placement.not_before_ms <= self.now_ms
        });
        is_due
            && !self.state.is_deleting(model, node)
            && self.ready(node).is_some_and(|(_, session)| {
                let held = session.holdings.get(model);
                // A published copy needs no replication: `reconcile_inventories` records it as staged.
                !held.is_some_and(|held| held.state == HeldState::Staged && holds_sealed(version, held))
            })
    }

    fn queued(
        &self,
        model: &'a ModelRef,
        version: &ModelVersion,
        node: &NodeId,
        rank: Rank,
        is_download: bool,
    ) -> Transfer<'a> {
        Transfer {
            model,
            rank,
            needs_slot: !self.observed.sessions[node].has_every_byte(model, version),
            is_download,
            can_yield: false,
            is_new: true,
            is_paused: false,
            is_supplied: true,
            needs_space: false,
            unreported_bytes: version.total_size_bytes,
        }
    }

    /// Gives the transfer a slot and space, if it can have both.
    fn start(
        &mut self,
        node: &'a NodeId,
        transfer: Transfer<'a>,
        version: &ModelVersion,
    ) -> Option<ReplicateTo> {
        if !self.slots.admits(node, &transfer) {
            return None;
        }
        let reserve_bytes = self.reserve(node, &transfer, version)?;
        self.slots.add(node, transfer);
        Some(ReplicateTo {
            node: node.clone(),
            incarnation: self.observed.sessions[node].incarnation,
            reserve_bytes,
        })
    }
}
