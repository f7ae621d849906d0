//! A simulated cluster in virtual time: the real state machine and both planners, with a driver that delays and
//! reorders actions at random.

use super::node::{Access, Node};
use crate::{
    leader::{Departure, Fallbacks, Inquiry, MAX_SEED_CANDIDATES, NodeReport, Reports},
    placement::{
        Config, Planner,
        action::{Action, ActionLane, NewJob, Outcome, Owner},
        networks::Supply,
    },
    scheduler::{self, Inbound, Observed, Obstacle, SchedulerConfig},
};
use mooncake_model_files::awaited::{Key, Waiter};
use mooncake_proto::{
    catalog::{MAIN, Version},
    digest::{Algorithm, Digest},
    ids::{JobId, ModelRef, NodeId},
    manifest::{Checksum, Manifest, ManifestFile, ObjectIds, Seal, Sources, block_size_for},
    names::{Entry, NodeCatalog},
};
use mooncake_state::{
    BlobRef, CreateJob, Naming, NodeAbout, PinContent, PinSettings, PinTerms, Purpose, Reply,
    SUPPORTED_CLUSTER_VERSION, State,
    log::{self, JobRequest, Mutation, PinChange},
};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use std::collections::{BTreeMap, BTreeSet};

pub const MODEL_BYTES: u64 = 1 << 20;
pub const MINUTE_MS: u64 = 60_000;
pub const HOUR_MS: u64 = 60 * MINUTE_MS;
/// The virtual time that one step takes while the cluster is busy.
const STEP_MS: u64 = 500;

/// A bug that can be injected into the cluster, and that the simulation must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    KeepersAreNotReread,
    OldVersionsStayProtected,
    DrainsStartNoJobs,
    DeadNodesNeverExpire,
    UnknownCopiesAreIgnored,
    FirstTargetSeeds,
    UpdatesWaitForJoiners,
    NodesGuessNames,
    LinksGoFirst,
    FailingChoicesStay,
    UpdatesAlwaysReplace,
    RestartsPromote,
    SpareSeedsEvict,
    JobsIgnoreIntent,
    NetworksShareOneDownload,
    NodesReportNoUse,
    NodesCannotRefuseAPrune,
}

pub struct Sim {
    pub rng: StdRng,
    pub fault: Option<Fault>,
    pub now_ms: u64,
    pub state: State,
    pub observed: Observed,
    /// The nodes whose disks exist.
    pub nodes: BTreeMap<NodeId, Node>,
    pub fallbacks: Fallbacks,
    /// Models that are protected even though no pin lists them.
    pub protected: BTreeSet<ModelRef>,
    /// Models that their source no longer has.
    pub missing: BTreeSet<ModelRef>,
    /// Models whose downloads fail partway, with this code.
    pub broken: BTreeMap<ModelRef, &'static str>,
    /// The node on which each `broken` model last failed.
    pub broken_on: BTreeMap<ModelRef, NodeId>,
    /// The terms that the next pin updates use.
    pub terms: PinTerms,
    /// The directory under which the sources of the next jobs lie.
    pub source_dir: &'static str,
    /// The node that lists the sources of pins. If it is `None`, pins are created from manifests.
    pub lister: Option<NodeId>,
    /// When each model last lost a copy together with its node.
    accidents: BTreeMap<ModelRef, u64>,
    /// The first violated invariant.
    pub violation: Option<String>,
    /// The model of each download from a source.
    pub downloads: Vec<ModelRef>,
    /// The number of downloads by a node that could have reached an intact copy.
    pub redundant_downloads: usize,
    pub evictions: usize,
    pub rereads: usize,
    pub steps: usize,
    leader: Leader,
    /// The counter from which log indexes, session numbers and ids are taken.
    counter: u64,
}

/// The leader's memory, which is lost in a failover.
#[derive(Default)]
struct Leader {
    jobs: scheduler::Scheduler,
    placement: Planner,
    /// The actions that have not been performed yet, each with the session number of the called node.
    queue: Vec<(ActionLane, Action, Option<u64>)>,
    asked: BTreeMap<NodeId, Inquiry>,
    departures: BTreeMap<NodeId, Departure>,
    /// The time at which the latest plan asked to be woken.
    wake_ms: u64,
    /// The value of `Sim::counter` at the last plan, or `None` if anything else has changed since.
    planned_at: Option<u64>,
}

pub fn model(name: &str, revision: usize) -> ModelRef {
    ModelRef {
        model_id: name.into(),
        revision: format!("r{revision}"),
        format: "bin".into(),
        provider: "local".into(),
    }
}

pub fn seal() -> Seal {
    Seal {
        block_size_bytes: block_size_for(MODEL_BYTES),
        algorithm: Algorithm::default(),
        root: Digest::sha256(b"root"),
    }
}

fn manifest(model: &ModelRef) -> Vec<u8> {
    let file = ManifestFile {
        path: "model.bin".into(),
        size_bytes: MODEL_BYTES,
        checksum: Checksum::Opaque("dummy".into()),
        artifact_key: "key".into(),
        chunk_size_bytes: MODEL_BYTES,
        chunk_count: 1,
        object_prefix: "p".into(),
        objects: ObjectIds::derived("p", 1),
    };
    let manifest = Manifest {
        model: model.clone(),
        file_manifest_version: "v1".into(),
        total_size_bytes: MODEL_BYTES,
        files: vec![file],
    };
    manifest.encode()
}

/// The settings of a pin that selects every node of the pool and keeps one earlier version.
pub fn on_pool(pool: &str) -> PinSettings {
    PinSettings {
        selector: [("pool".into(), pool.into())].into(),
        keep: 2,
        max_attempts: 2,
        ..PinSettings::default()
    }
}

impl Sim {
    pub fn new(seed: u64, fault: Option<Fault>) -> Self {
        let now_ms = 1_800_000_000_000;
        let mut sim = Self {
            rng: StdRng::seed_from_u64(seed),
            fault,
            now_ms,
            state: State::new(),
            observed: Observed::new(now_ms, SchedulerConfig::default()),
            nodes: BTreeMap::new(),
            fallbacks: Fallbacks::new(),
            protected: BTreeSet::new(),
            missing: BTreeSet::new(),
            broken: BTreeMap::new(),
            broken_on: BTreeMap::new(),
            terms: PinTerms::default(),
            source_dir: "/source",
            lister: None,
            accidents: BTreeMap::new(),
            violation: None,
            downloads: Vec::new(),
            redundant_downloads: 0,
            evictions: 0,
            rereads: 0,
            steps: 0,
            leader: Leader::default(),
            counter: 0,
        };
        let version = SUPPORTED_CLUSTER_VERSION;
        assert!(sim.commit(Mutation::SetClusterVersion { version }));
        if fault == Some(Fault::DeadNodesNeverExpire) {
            let mut limits = *sim.state.limits();
            limits.down_node_ttl_ms = u64::MAX;
            assert!(sim.commit(Mutation::SetLimits { limits }));
        }
        sim.fail_over();
        sim
    }

    pub fn next_number(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    /// Returns whether the change took effect.
    pub fn commit(&mut self, mutation: Mutation) -> bool {
        self.commit_entry(mutation.at(self.now_ms))
    }

    pub fn commit_entry(&mut self, entry: log::Entry) -> bool {
        let placed = match &entry.mutation {
            Mutation::PlacePin { name, .. } => Some(name.clone()),
            _ => None,
        };
        // Clone the state only when needed: while a clone is alive, each change copies what it touches.
        let (index, before) = (self.next_number(), placed.map(|name| (self.state.clone(), name)));
        let reply = self.state.apply_entry(index, entry).reply;
        if let Some((before, name)) = before {
            self.expect_links(&before, &name);
        }
        matches!(reply, Reply::Done | Reply::Registered { .. } | Reply::Job { .. })
    }

    pub fn require(&mut self, holds: bool, what: impl FnOnce() -> String) {
        if !holds {
            self.violation.get_or_insert_with(what);
        }
    }

    /// Starts a node with an empty disk.
    pub fn join(&mut self, id: &NodeId, pool: &str, capacity: usize, access: Access) {
        let store_id = format!("disk-{}", self.next_number());
        let node = Node {
            store_id,
            pool: pool.into(),
            capacity,
            access,
            ..Node::default()
        };
        self.nodes.insert(id.clone(), node);
        self.connect(id);
    }

    pub fn connect(&mut self, id: &NodeId) {
        self.node(id).session = self.next_number();
        let node = &self.nodes[id];
        let about = NodeAbout {
            data_address: id.0.clone(),
            capacity_bytes: node.capacity as u64 * MODEL_BYTES,
            free_bytes: (node.capacity - node.disk.len()) as u64 * MODEL_BYTES,
            labels: [
                ("pool".into(), node.pool.clone()),
                ("zone".into(), node.zone.to_string()),
            ]
            .into(),
            ..NodeAbout::default()
        };
        let mut models = Vec::from_iter(node.disk.keys().cloned());
        assert!(self.commit(Mutation::RegisterNode {
            node: id.clone(),
            store_id: node.store_id.clone(),
            expected_incarnation: self.state.node(id).map_or(0, |node| node.incarnation),
            about,
        }));
        let incarnation = self.state.node(id).unwrap().incarnation;
        let session = self.observed.open(id.clone(), incarnation, self.now_ms);
        session.summary.waiters.extend(
            self.nodes[id]
                .awaited_pin
                .iter()
                .map(|pin| Waiter::new(Key::of_pin(pin), false)),
        );
        // Announce at least one model, so that a node with an empty disk still reports its space.
        models.push(model("absent", 0));
        models.iter().for_each(|model| self.announce(id, model));
        self.observed.sessions.get_mut(id).unwrap().inventory_complete = true;
    }

    /// Stops the node's process. Its disk stays.
    pub fn disconnect(&mut self, id: &NodeId) {
        self.observed.close(id);
        let node = self.node(id);
        node.tasks.clear();
        node.space = None;
    }

    /// Stops the node's process gracefully, so that it is marked down without a grace period.
    pub fn stop_cleanly(&mut self, id: &NodeId) {
        self.disconnect(id);
        let node = self.state.node(id).unwrap();
        self.commit(Mutation::SetNodeStatus {
            node: id.clone(),
            incarnation: node.incarnation,
            seen_since_ms: node.since_ms,
            status: mooncake_proto::api::NodeStatus::Down,
            reason: "it was stopped".into(),
        });
    }

    /// Loses the node and its disk without warning.
    pub fn destroy(&mut self, id: &NodeId) {
        self.disconnect(id);
        let now_ms = self.now_ms;
        self.accidents.retain(|_, at_ms| *at_ms + MINUTE_MS > now_ms);
        let lost = self.nodes.remove(id).unwrap().disk.into_keys();
        self.accidents.extend(lost.map(|model| (model, now_ms)));
    }

    /// Elects a leader that knows only the replicated state. The connected nodes reconnect to it immediately.
    pub fn fail_over(&mut self) {
        let config = self.observed.config;
        let earlier = std::mem::replace(&mut self.observed, Observed::new(self.now_ms, config));
        self.leader = Leader::default();
        self.leader.placement.config = Config {
            grace_ms: config.grace_ms,
            reconnect_window_ms: config.reconnect_window_ms,
            isolation_ms: config.grace_ms,
            ..Config::default()
        };
        self.leader.placement.fault = self.fault;
        for id in earlier.sessions.keys() {
            self.disconnect(id);
            self.connect(id);
        }
    }

    pub fn restore(&mut self, backup: &[u8]) {
        let epoch = self.state.recovery_epoch() + 1;
        self.state = State::decode_snapshot(backup).unwrap();
        assert!(self.commit(Mutation::RaiseRecoveryEpoch { epoch }));
        self.fail_over();
    }

    /// Creates or updates a pin.
    pub fn pin(&mut self, name: &str, model: &ModelRef, settings: PinSettings, keep_last_copy: bool) {
        let content = PinContent {
            model: model.clone(),
            manifest: self.put_blob(&manifest(model)),
            sources: self.put_blob(&Sources(vec![format!("s3://source/{model}")]).encode()),
            total_size_bytes: MODEL_BYTES,
            listed_by: self.lister.clone(),
        };
        let generation = self.state.pin(name).map_or(0, |pin| pin.generation);
        let change = Box::new(PinChange {
            terms: Some(self.terms),
            content: Some(content),
            keep_last_copy: Some(keep_last_copy || self.fault == Some(Fault::OldVersionsStayProtected)),
            naming: Some(Naming::default()),
            ..PinChange::new(name.into(), generation, settings)
        });
        assert!(self.commit(Mutation::PutPin { change }), "pin {name} to {model}");
    }

    /// Creates a caller's job, which protects the model.
    pub fn distribute(&mut self, model: &ModelRef, seed: &NodeId, targets: &[NodeId]) -> JobId {
        let job = JobId(format!("job-{}", self.next_number()));
        let sources = Sources(vec![format!("{}/{model}", self.source_dir)]);
        let create = Box::new(CreateJob {
            job: job.clone(),
            request_digest: Digest::sha256(job.0.as_bytes()),
            model: model.clone(),
            manifest: BlobRef::Inline(manifest(model).into()),
            sources: BlobRef::Inline(sources.encode().into()),
            block_size_bytes: seal().block_size_bytes,
            algorithm: seal().algorithm,
            seed: seed.clone(),
            targets: targets.to_vec(),
            target_replica_count: targets.len() as u64,
            max_attempts: 2,
            deadline_ms: None,
            warnings: Vec::new(),
            now_ms: self.now_ms,
        });
        let request = Box::new(JobRequest {
            naming: Some(Naming::default()),
            ..JobRequest::new(create)
        });
        assert!(self.commit(Mutation::CreateJob { request }));
        self.protected.insert(model.clone());
        job
    }

    /// Returns the revision that the node serves as `main`, and whether that is a fallback. The node's catalog lists
    /// its copies in order of last use.
    pub fn main_on(&self, id: &NodeId, model_id: &str) -> Option<(String, bool)> {
        let (node, mut catalog) = (&self.nodes[id], NodeCatalog::default());
        let mut copies = Vec::from_iter(
            node.disk
                .iter()
                .filter(|(model, copy)| copy.published && model.model_id == model_id),
        );
        copies.sort_by_key(|(_, copy)| std::cmp::Reverse(copy.used_ms));
        for (model, _) in copies {
            let links = node.links.iter().filter(|(_, linked)| *linked == model);
            let version = Version {
                model: model.clone(),
                path: Default::default(),
                intact: true,
                commit: model.revision.clone(),
                pins: links.map(|(name, _)| name.clone()).collect(),
                pulled_as: Vec::new(),
            };
            catalog.versions.push(Entry::new(version, false));
        }
        if self.fault != Some(Fault::NodesGuessNames) {
            catalog.repositories = self.state.repositories_on(id);
        }
        let main = catalog.names(model_id).resolve(MAIN)?;
        Some((main.id.to_owned(), main.is_fallback))
    }

    pub fn set_draining(&mut self, node: &NodeId, draining: bool) {
        let node = node.clone();
        assert!(self.commit(Mutation::SetDraining { node, draining }));
    }

    /// Asks, as a caller does, which of the nodes can leave.
    pub fn can_leave(&mut self, nodes: &[NodeId]) -> Vec<NodeId> {
        self.leader.asked = nodes
            .iter()
            .map(|id| (id.clone(), Inquiry::poll(None, self.now_ms)))
            .collect();
        self.run(MINUTE_MS);
        self.leader.asked.clear();
        let is_done = |id: &&NodeId| {
            let departure = self.leader.departures.get(*id);
            departure.is_some_and(|d| d.checking.is_empty() && d.moving.is_empty() && d.blocked.is_empty())
        };
        nodes.iter().filter(is_done).cloned().collect()
    }

    /// Whether the latest plan says that something keeps the node from draining.
    pub fn is_blocked(&self, id: &NodeId) -> bool {
        let departure = self.leader.departures.get(id);
        departure.is_some_and(|departure| !departure.blocked.is_empty())
    }

    /// Terminates a node that the planner said can leave.
    pub fn retire(&mut self, id: &NodeId) {
        for model in Vec::from_iter(self.nodes[id].disk.keys().cloned()) {
            self.expect_survivor(id, &model, "a drain");
        }
        self.disconnect(id);
        self.nodes.remove(id);
    }

    /// The nodes whose disks have the right bytes.
    pub fn intact_copies(&self, model: &ModelRef) -> Vec<NodeId> {
        let has_it = |node: &Node| node.disk.get(model).is_some_and(|copy| copy.is_intact());
        self.nodes
            .iter()
            .filter(|(_, node)| has_it(node))
            .map(|(id, _)| id.clone())
            .collect()
    }

    /// Checks the main invariant: removing this copy must not remove the last intact copy of a protected model. It
    /// looks at the disks, not at what the planner believes. A model that has just lost a node is exempt, because no
    /// planner can foresee that a keeper dies right after its check.
    pub fn expect_survivor(&mut self, id: &NodeId, model: &ModelRef, cause: &str) {
        let is_protected = self.protected.contains(model) || self.state.pins_of(model).next().is_some();
        let just_lost_one = self
            .accidents
            .get(model)
            .is_some_and(|ms| ms + MINUTE_MS > self.now_ms);
        if is_protected && !just_lost_one {
            let is_last = self.intact_copies(model) == [id.clone()];
            self.require(!is_last, || {
                format!("{cause} on {id} removed the last intact copy of {model}")
            });
        }
    }

    /// Checks that a change of the pin's nodes by the planner did not remove a link while the pin has too few.
    fn expect_links(&mut self, before: &State, name: &str) {
        let linked = |state: &State| {
            let pin = state.pin(name)?;
            let nodes = self.observed.sessions.keys().filter(|id| {
                let has = |version: &mooncake_state::PinVersion| {
                    self.nodes[*id]
                        .disk
                        .get(&version.content.model)
                        .is_some_and(|copy| copy.published)
                };
                state
                    .rollout(name)
                    .links(pin, id, &state.node(id).unwrap().about.labels)
                    && (has(&pin.current)
                        || (self.nodes[*id].links.contains_key(name) && pin.versions().any(has)))
            });
            let wanted = pin.settings.count.map_or_else(
                || {
                    self.observed
                        .sessions
                        .keys()
                        .filter(|id| state.is_selected(pin, id) && state.is_in_service(id))
                        .count()
                },
                |count| count as usize,
            );
            Some((nodes.count(), wanted))
        };
        if let Some(((had, _), (has, wanted))) = linked(before).zip(linked(&self.state)) {
            self.require(has >= had.min(wanted), || {
                format!("pin {name} wants {wanted} links, and went from {had} to {has}")
            });
        }
    }

    /// Lets time pass, in ever longer steps while nothing happens, but never beyond the planner's wake-up time.
    pub fn run(&mut self, duration_ms: u64) {
        let (end_ms, mut step_ms) = (self.now_ms + duration_ms, STEP_MS);
        self.leader.planned_at = None;
        while self.now_ms < end_ms && self.violation.is_none() {
            step_ms = if self.step() {
                STEP_MS
            } else {
                duration_ms.min(step_ms * 4)
            };
            self.now_ms = end_ms.min(self.now_ms + step_ms).min(self.leader.wake_ms);
        }
    }

    /// Returns whether anything happened.
    fn step(&mut self) -> bool {
        self.steps += 1;
        let now_ms = self.now_ms;
        let schedule = self.leader.jobs.schedule(&self.state, &self.observed, now_ms);
        let reports = self.reports();
        let mut is_busy = !schedule.assignments.is_empty();
        for mutation in schedule.mutations {
            is_busy |= mutation != Mutation::Prune {};
            self.commit(mutation);
        }
        for (node, order) in schedule.assignments {
            self.obey(&node, &order);
            self.observed
                .sessions
                .get_mut(&node)
                .unwrap()
                .sent(&order, now_ms);
        }

        let plan = self.leader.placement.plan(&self.state, &reports, now_ms);
        // Work that appears while the real driver would be asleep is a missed wake-up. Only the sweep is exempt.
        let is_asleep =
            !is_busy && self.leader.planned_at == Some(self.counter) && now_ms < self.leader.wake_ms;
        let is_sweep = |action: &Action| matches!(action, Action::Commit(all) if all[0].mutation.name() == "forget_model");
        let early = plan
            .actions
            .iter()
            .find(|(_, action)| is_asleep && !is_sweep(action));
        self.require(early.is_none(), || {
            format!("the planner asked for no wake-up, but has work: {early:?}")
        });
        let is_idle = !is_busy && plan.actions.is_empty() && self.leader.queue.is_empty();
        (self.leader.wake_ms, self.leader.planned_at) =
            (plan.valid_until_ms, is_idle.then_some(self.counter));
        (self.leader.departures, self.fallbacks) = (plan.departures, plan.fallbacks);
        for (lane, action) in plan.actions {
            let session = self.session_of(&lane);
            self.leader.queue.push((lane, action, session));
        }
        for (lane, action, session) in std::mem::take(&mut self.leader.queue) {
            let outcome = if plan.cancel.contains(&lane) || session != self.session_of(&lane) {
                Outcome::Interrupted
            } else if self.rng.random_bool(0.3) {
                self.leader.queue.push((lane, action, session));
                continue;
            } else {
                self.perform(action)
            };
            is_busy |= matches!(outcome, Outcome::Done | Outcome::Downloads(_));
            self.leader.placement.finish(lane, outcome, now_ms);
        }

        for id in reports.nodes.keys() {
            is_busy |= self.work(id);
        }
        self.leader.planned_at.take_if(|_| is_busy);
        is_busy || !is_idle
    }

    fn session_of(&self, lane: &ActionLane) -> Option<u64> {
        match lane {
            ActionLane::Call(id, ..) | ActionLane::Space(id) if self.observed.sessions.contains_key(id) => {
                Some(self.nodes[id].session)
            }
            _ => None,
        }
    }

    fn reports(&self) -> Reports {
        let unrecorded = self.leader.jobs.unrecorded(&self.observed);
        let nodes = self.observed.sessions.iter().map(|(id, session)| {
            let mut report = NodeReport::new(session, unrecorded.get(id), self.state.policy_revision());
            let (node, summary) = (&self.nodes[id], &mut report.summary);
            summary.session_number = node.session;
            summary.is_ready = session.inventory_complete;
            summary.capabilities.compresses = true;
            summary.inbound = if node.is_behind_nat {
                Inbound::Closed
            } else {
                Inbound::Open
            };
            summary.space_request = node.space.as_ref().map(|(request, _)| request.clone());
            (id.clone(), report)
        });
        Reports {
            nodes: nodes.collect(),
            leader_since_ms: self.observed.leader_since_ms,
            departures: self.leader.asked.clone(),
            isolated: self.observed.isolated_targets(),
        }
    }

    fn perform(&mut self, action: Action) -> Outcome {
        let (mut outcome, now_ms) = (Outcome::Done, self.now_ms);
        let mut conclude = |(operations, concluded): (Vec<Mutation>, Outcome)| {
            outcome = concluded;
            Vec::from_iter(operations.into_iter().map(|operation| operation.at(now_ms)))
        };
        let commands = match action {
            Action::Check(mut check) => {
                check.reread &= self.fault != Some(Fault::KeepersAreNotReread);
                let result = self.check(&check);
                conclude(check.conclude(result))
            }
            Action::Purge(purge) => {
                self.purge(&purge.node, &purge.model, purge.tombstone.eviction);
                conclude(purge.conclude(&self.state, Ok(())))
            }
            Action::Reach { holder, receivers } => {
                return Outcome::Reached(
                    receivers
                        .iter()
                        .map(|id| (id.clone(), self.reaches(id, &holder)))
                        .collect(),
                );
            }
            Action::Supply(supply) => return self.supply(&supply),
            Action::Adopt { .. } if self.fault == Some(Fault::UnknownCopiesAreIgnored) => {
                return Outcome::Failed("ignored".into());
            }
            Action::Adopt { node, model } => {
                let (manifest, seal) = (self.put_blob(&manifest(&model)), seal());
                vec![
                    Mutation::AdoptModel {
                        model,
                        node,
                        manifest,
                        seal,
                    }
                    .at(now_ms),
                ]
            }
            Action::Commit(commands) if commands.iter().any(|command| self.withholds(command)) => {
                return Outcome::Interrupted;
            }
            Action::Commit(commands) => commands,
            Action::Start(jobs) => match jobs.into_iter().map(|job| self.command(job)).collect() {
                Some(commands) => commands,
                None => return Outcome::Interrupted,
            },
            Action::Respond {
                node,
                id,
                staging,
                progress,
                ..
            } => {
                self.on_space(&node, id, &staging, progress);
                Vec::new()
            }
        };
        for command in commands {
            if !self.commit_entry(command) && outcome == Outcome::Done {
                outcome = Outcome::Interrupted;
            }
        }
        outcome
    }

    fn supply(&mut self, supply: &Supply) -> Outcome {
        let target = &supply.target;
        if !self.observed.sessions.contains_key(target) {
            return Outcome::Interrupted;
        }
        let supplier = supply.suppliers.iter().find(|node| self.reaches(target, node));
        let readers = supply.readers.iter().flat_map(|(source, readers)| {
            readers
                .iter()
                .filter(|node| source.starts_with(self.nodes[*node].allowed_dir))
        });
        let mut readers = readers.filter(|node| *node == target || self.reaches(target, node));
        let reader = readers
            .find(|node| self.nodes[*node].access != Access::None)
            .filter(|_| supplier.is_none());
        if let Some(reader) = reader
            && !supply
                .authorization(&self.state, reader, self.now_ms)
                .is_some_and(|entry| self.commit_entry(entry))
        {
            return Outcome::Interrupted;
        }
        let (peer, session) = (
            supplier.or(reader),
            self.observed.sessions.get_mut(target).unwrap(),
        );
        if let Some(route) = session.route(&supply.model, supply.fence) {
            route.extra_peer = peer.filter(|peer| *peer != target).cloned();
            route.obstacle = peer
                .is_none()
                .then(|| supply.readers.clone().err().unwrap_or(Obstacle::NoReader));
        }
        reader.cloned().map_or(Outcome::Done, Outcome::Downloads)
    }

    fn command(&self, job: NewJob) -> Option<log::Entry> {
        if self.fault == Some(Fault::DrainsStartNoJobs) && matches!(job.owner, Owner::Planner(Purpose::Drain))
        {
            return None;
        }
        let claims_access = |id: &&NodeId| {
            self.fault != Some(Fault::FirstTargetSeeds)
                && self.observed.sessions.contains_key(*id)
                && self.nodes[*id].access != Access::None
        };
        let seeds = job
            .candidates
            .nodes
            .iter()
            .filter(claims_access)
            .take(MAX_SEED_CANDIDATES)
            .cloned()
            .collect();
        Some(job.command(seeds))
    }

    /// Whether the injected bug keeps this switch of a pin from happening.
    fn withholds(&self, entry: &log::Entry) -> bool {
        let Mutation::SwitchPin { name, model, .. } = &entry.mutation else {
            return false;
        };
        let (state, pin) = (&self.state, self.state.pin(name).unwrap());
        let mut targets = self
            .nodes
            .keys()
            .filter(|id| state.is_selected(pin, id) && state.is_in_service(id));
        self.fault == Some(Fault::UpdatesWaitForJoiners) && targets.any(|id| !state.is_staged(model, id))
    }

    fn put_blob(&mut self, bytes: &[u8]) -> Digest {
        for part in Mutation::put_blob(bytes) {
            self.commit(part);
        }
        Digest::sha256(bytes)
    }
}
