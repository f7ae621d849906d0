//! The state machine and the scheduler with simulated nodes. There is no clock or network, so each test chooses the order of events.

use super::*;
use mooncake_proto::{
    api::{JobStatus, NodeStatus, PlacementState, WaitReason},
    digest::{Algorithm, Digest},
    ids::{JobId, ModelRef, NodeId},
    manifest::{Checksum, Manifest, ManifestFile, ObjectIds, Seal, Sources},
    mesh,
};
use mooncake_state::{
    BlobRef, CreateJob, Failure, Fence, Job, NodeAbout, Reply, ReportId, SUPPORTED_CLUSTER_VERSION, State,
    TaskKind, invariants, log::JobRequest,
};
use std::collections::BTreeMap;

mod downloads;
mod leaders;
mod nodes;
mod peers;
mod ranks;
mod slots;
mod sources;
mod stalls;

/// The most peers that the mesh gives one node.
pub(crate) const MAX_PEERS: usize = if mesh::MAX_NEIGHBOURS > mesh::EVERYBODY {
    mesh::MAX_NEIGHBOURS
} else {
    mesh::EVERYBODY
};
const MIB: u64 = 1 << 20;
const BLOCK: u32 = 256 << 10;

/// The decisions of a new scheduler.
fn plan(state: &State, observed: &Observed, now_ms: u64) -> Schedule {
    Scheduler::default().schedule(state, observed, now_ms)
}

impl Schedule {
    fn is_empty(&self) -> bool {
        self.mutations.is_empty() && self.assignments.is_empty()
    }
}

fn node(i: usize) -> NodeId {
    NodeId(format!("10.0.{:03}.{:03}:25001", i / 256, i % 256))
}

fn model(m: usize) -> ModelRef {
    ModelRef {
        model_id: format!("m{m}"),
        revision: "r1".into(),
        format: "bin".into(),
        provider: "local".into(),
    }
}

fn manifest(m: usize) -> Manifest {
    Manifest {
        model: model(m),
        file_manifest_version: "v1".into(),
        total_size_bytes: MIB,
        files: vec![ManifestFile {
            path: "model.bin".into(),
            size_bytes: MIB,
            checksum: Checksum::Opaque("dummy".into()),
            artifact_key: "key".into(),
            chunk_size_bytes: MIB,
            chunk_count: 1,
            object_prefix: "p".into(),
            objects: ObjectIds::derived("p", 1),
        }],
    }
}

fn seal() -> Seal {
    Seal {
        block_size_bytes: BLOCK,
        algorithm: Algorithm::Blake3,
        root: Digest::sha256(b"root"),
    }
}

/// A simulated node, whose disk outlives its sessions.
#[derive(Default)]
struct Fake {
    alive: bool,
    store: String,
    disk: BTreeMap<ModelRef, Held>,
    /// The running tasks.
    tasks: BTreeMap<ModelRef, (Fence, TaskKind)>,
    /// The peers that the node was sent, by model.
    peers: BTreeMap<ModelRef, Vec<NodeId>>,
    sealed: BTreeMap<ModelRef, Seal>,
    highest: BTreeMap<ModelRef, Fence>,
    /// The failure with which the next download ends.
    fails: Option<Failure>,
    /// The wait that the node reports for a model's task. That task makes no progress meanwhile.
    waits: BTreeMap<ModelRef, ReportedWait>,
    /// Whether the node's tasks make no progress, like very slow ones.
    paused: bool,
    downloads: u32,
    orders: Vec<&'static str>,
    /// The model of each task that the node was assigned, in order.
    began: Vec<ModelRef>,
    /// The node's `--max-transfers`. It takes effect when the node registers.
    max_transfers: Option<std::num::NonZeroU32>,
    rack: Option<String>,
}

struct Sim {
    state: State,
    observed: Observed,
    scheduler: Scheduler,
    levels: Levels,
    index: u64,
    now: u64,
    fakes: BTreeMap<NodeId, Fake>,
}

impl Sim {
    fn new(nodes: usize) -> Self {
        let now = 1_800_000_000_000;
        let mut sim = Self {
            state: State::new(),
            scheduler: Scheduler::default(),
            levels: Levels::new(),
            observed: Observed::new(now, SchedulerConfig::default()),
            index: 0,
            now,
            fakes: BTreeMap::new(),
        };
        let version = SUPPORTED_CLUSTER_VERSION;
        sim.commit(Mutation::SetClusterVersion { version });
        for i in 0..nodes {
            let fake = Fake {
                alive: true,
                store: "disk".into(),
                ..Fake::default()
            };
            sim.fakes.insert(node(i), fake);
            sim.connect(i);
        }
        // Advance past the first reconnect window.
        sim.now += 10_000;
        sim
    }

    fn commit(&mut self, mutation: Mutation) -> Reply {
        let (before, entry) = (self.state.clone(), mutation.at(self.now));
        self.index += 1;
        let applied = self.state.apply_entry(self.index, entry.clone());
        invariants::check(&self.state).unwrap();
        invariants::check_command(&before, &entry, &applied.reply, &self.state).unwrap();
        applied.reply
    }

    fn connect(&mut self, i: usize) {
        let id = node(i);
        let fake = &self.fakes[&id];
        let expected_incarnation = self.state.node(&id).map_or(0, |n| n.incarnation);
        let about = NodeAbout {
            data_address: id.0.clone(),
            capacity_bytes: 1 << 40,
            free_bytes: 1 << 39,
            labels: fake.rack.iter().map(|r| ("rack".to_owned(), r.clone())).collect(),
            ..NodeAbout::default()
        };
        let store_id = fake.store.clone();
        let reply = self.commit(Mutation::RegisterNode {
            node: id.clone(),
            store_id,
            expected_incarnation,
            about,
        });
        let Reply::Registered { incarnation } = reply else {
            panic!("{reply:?}")
        };
        let session = self.observed.open(id.clone(), incarnation, self.now);
        for (model, held) in &self.fakes[&id].disk {
            session.hold(model.clone(), Some(held.clone()));
        }
        session.inventory_complete = true;
        session.summary.capabilities.max_transfers = self.fakes[&id].max_transfers;
    }

    /// The process dies: tasks are gone, the disk stays.
    fn kill(&mut self, i: usize) {
        self.observed.close(&node(i));
        let fake = self.fakes.get_mut(&node(i)).unwrap();
        fake.alive = false;
        fake.tasks.clear();
        fake.sealed.clear();
    }

    fn restart(&mut self, i: usize) {
        self.fakes.get_mut(&node(i)).unwrap().alive = true;
        self.connect(i);
    }

    /// Another master takes over, and has no sessions yet.
    fn new_leader(&mut self) {
        self.observed = Observed::new(self.now, self.observed.config);
    }

    fn create_command(&self, job: usize, m: usize, seed: usize, targets: &[usize]) -> CreateJob {
        CreateJob {
            job: JobId(format!("job-{job}")),
            request_digest: Digest::sha256(&[job as u8]),
            model: model(m),
            manifest: BlobRef::Inline(manifest(m).encode().into()),
            sources: BlobRef::Inline(Sources(vec![format!("/models/{job}")]).encode().into()),
            block_size_bytes: BLOCK,
            algorithm: Algorithm::Blake3,
            seed: node(seed),
            targets: targets.iter().map(|i| node(*i)).collect(),
            target_replica_count: 1,
            max_attempts: 2,
            deadline_ms: None,
            warnings: vec![],
            now_ms: self.now,
        }
    }

    fn submit(&mut self, create: CreateJob, priority: i8) -> Reply {
        let request = Box::new(JobRequest {
            priority,
            ..JobRequest::new(Box::new(create))
        });
        self.commit(Mutation::CreateJob { request })
    }

    fn create(&mut self, job: usize, m: usize, seed: usize, targets: &[usize]) {
        let create = self.create_command(job, m, seed, targets);
        assert_eq!(self.submit(create, 0), Reply::Job { created: true });
    }

    fn cancel(&mut self, job: usize) {
        let command = Mutation::CancelJob {
            job: JobId(format!("job-{job}")),
            progress: vec![],
        };
        assert_eq!(self.commit(command), Reply::Done);
    }

    fn job(&self, job: usize) -> &Job {
        self.state.job(&JobId(format!("job-{job}"))).unwrap()
    }

    fn status(&self, job: usize) -> JobStatus {
        self.job(job).status
    }

    fn fake(&mut self, i: usize) -> &mut Fake {
        self.fakes.get_mut(&node(i)).unwrap()
    }

    fn downloads(&self) -> u32 {
        self.fakes.values().map(|f| f.downloads).sum()
    }

    /// One round of the reconciler, without any work on the nodes. Returns what was planned.
    fn reconcile(&mut self) -> Schedule {
        let (state, observed) = (&self.state, &self.observed);
        let schedule = self.scheduler.schedule(state, observed, self.now);
        assert_eq!(
            schedule,
            plan(state, observed, self.now),
            "what it remembers changes nothing"
        );
        for mutation in &schedule.mutations {
            self.commit(mutation.clone());
        }
        for (node, order) in &schedule.assignments {
            assert!(order.blobs().iter().all(|blob| self.state.blob(blob).is_some()));
            self.obey(node, order);
            self.observed
                .sessions
                .get_mut(node)
                .unwrap()
                .sent(order, self.now);
        }
        self.levels = schedule.levels.clone();
        schedule
    }

    fn obey(&mut self, id: &NodeId, order: &Order) {
        let fake = self.fakes.get_mut(id).unwrap();
        assert!(fake.alive, "an order to a dead node");
        let highest = fake.highest.entry(order.model.clone()).or_default();
        assert!(
            order.fence >= *highest,
            "{id} refuses {:?} after {highest:?}",
            order.fence
        );
        *highest = order.fence;
        let hold = |fake: &mut Fake, manifest: Digest| {
            fake.disk.entry(order.model.clone()).or_insert(Held {
                generation: order.generation,
                manifest,
                state: HeldState::Partial,
                verified_bytes: 0,
                seal: None,
                local_path: String::new(),
                fence: order.fence,
                rehashing: false,
                from_inventory: false,
                usage: None,
            });
        };
        match &order.body {
            OrderBody::Acquire(payload) => {
                fake.orders.push("acquire");
                fake.began.push(order.model.clone());
                let running = fake
                    .tasks
                    .insert(order.model.clone(), (order.fence, TaskKind::Acquire));
                if running != Some((order.fence, TaskKind::Acquire)) {
                    fake.downloads += 1;
                }
                hold(fake, payload.manifest);
            }
            OrderBody::Replicate {
                manifest,
                peers,
                seal,
                ..
            } => {
                fake.orders.push("replicate");
                fake.began.push(order.model.clone());
                fake.tasks
                    .insert(order.model.clone(), (order.fence, TaskKind::Replicate));
                fake.peers.insert(
                    order.model.clone(),
                    peers.iter().map(|p| p.node.clone()).collect(),
                );
                if let Some(seal) = seal {
                    fake.sealed.insert(order.model.clone(), *seal);
                }
                hold(fake, *manifest);
            }
            OrderBody::PeersChanged { peers } => {
                fake.orders.push("peers");
                fake.peers.insert(
                    order.model.clone(),
                    peers.iter().map(|p| p.node.clone()).collect(),
                );
            }
            OrderBody::Sealed { seal } => {
                fake.orders.push("sealed");
                fake.sealed.insert(order.model.clone(), *seal);
            }
            OrderBody::Revoke { .. } => {
                fake.orders.push("revoke");
                fake.tasks.remove(&order.model);
            }
            OrderBody::Delete { .. } => {
                fake.orders.push("delete");
                fake.disk.remove(&order.model);
                let session = self.observed.sessions.get_mut(id).unwrap();
                session.hold(order.model.clone(), None);
            }
        }
    }

    /// Does one step of work on every connected node, and commits its reports as a real session would.
    fn work(&mut self) {
        let ids: Vec<NodeId> = self.fakes.keys().cloned().collect();
        for id in ids {
            let Some(incarnation) = self.observed.sessions.get(&id).map(|s| s.incarnation) else {
                continue;
            };
            let fake = &self.fakes[&id];
            let (tasks, is_working) = (fake.tasks.clone(), fake.alive && !fake.paused);
            for (model, (fence, kind)) in tasks {
                let reported = self.fakes[&id].waits.get(&model).cloned();
                if is_working && reported.is_none() {
                    self.work_on(&id, incarnation, &model, fence, kind);
                }
                let reported = reported.or((kind == TaskKind::Acquire).then(|| wait(WaitReason::Source)));
                let session = self.observed.sessions.get_mut(&id).unwrap();
                session.set_wait(&model, fence, reported, self.now);
            }
            // Confirm the node's existing copies, as the placement planner's checks would.
            let jobs = self.state.live_jobs_on(&id);
            let checks = jobs.filter(|(_, job)| self.state.pending_checks(job).any(|(node, _)| *node == id));
            for (job, model) in Vec::from_iter(checks.map(|(id, job)| (id.clone(), job.model.clone()))) {
                let report = self.state.report_id(&model, &id).unwrap();
                self.commit(Mutation::ConfirmCopy {
                    report,
                    jobs: vec![job],
                    checked: true,
                });
            }
        }
    }

    fn work_on(&mut self, id: &NodeId, incarnation: u64, model: &ModelRef, fence: Fence, kind: TaskKind) {
        // A replication completes if one of its peers has every byte.
        let peers = self.fakes[id].peers.get(model).cloned().unwrap_or_default();
        let has_source = peers.iter().any(|p| {
            self.fakes[p].alive
                && self.fakes[p]
                    .disk
                    .get(model)
                    .is_some_and(|h| h.state >= HeldState::Whole)
        });
        let fake = self.fakes.get_mut(id).unwrap();
        let held = fake.disk.get_mut(model).expect("a task has staging");
        let report = ReportId {
            model: model.clone(),
            generation: held.generation,
            node: id.clone(),
            incarnation,
            fence,
        };
        held.fence = fence;
        if kind == TaskKind::Acquire
            && let Some(failure) = fake.fails.take()
        {
            fake.tasks.remove(model);
            let session = self.observed.sessions.get_mut(id).unwrap();
            session.hold(model.clone(), Some(fake.disk[model].clone()));
            session.task_ended(model, fence, None);
            self.commit(Mutation::ReportFailed {
                report,
                failure,
                verified_bytes: 0,
                source_pause_ms: 0,
            });
            return;
        }
        if held.state == HeldState::Partial && (kind == TaskKind::Acquire || has_source) {
            held.state = HeldState::Whole;
            held.verified_bytes = MIB;
            held.seal = Some(seal());
        }
        let sealed = fake.sealed.get(model).copied();
        let (held, session) = (held.clone(), self.observed.sessions.get_mut(id).unwrap());
        session.hold(model.clone(), Some(held.clone()));
        if held.state == HeldState::Partial {
            return;
        }
        match sealed {
            Some(seal) => {
                let fake = self.fakes.get_mut(id).unwrap();
                fake.tasks.remove(model);
                let local_path = format!("/models/{id}");
                let held = Held {
                    state: HeldState::Staged,
                    local_path: local_path.clone(),
                    ..held
                };
                fake.disk.insert(model.clone(), held.clone());
                let staged = StagedReport {
                    generation: held.generation,
                    manifest: held.manifest,
                    total_size_bytes: MIB,
                    seal,
                    local_path: local_path.clone(),
                };
                self.observed
                    .sessions
                    .get_mut(id)
                    .unwrap()
                    .task_ended(model, fence, Some(staged));
                self.commit(Mutation::ReportStaged {
                    report,
                    seal,
                    local_path,
                    checksum_verified: true,
                });
            }
            None if kind == TaskKind::Acquire => {
                self.commit(Mutation::Seal {
                    report,
                    seal: seal(),
                    bucket_location: None,
                    extra_digests: None,
                });
            }
            None => {}
        }
    }

    /// Reconciles and works until nothing is left to do.
    fn settle(&mut self) {
        for _ in 0..50 {
            let planned = self.reconcile();
            let before = (self.state.digest(), self.observed.sessions.clone());
            self.work();
            let timers = |sessions: &BTreeMap<NodeId, Session>| {
                let sent = sessions.values().flat_map(|session| session.sent.values());
                Vec::from_iter(sent.map(|sent| sent.standstill.wait.clone()))
            };
            if planned.is_empty()
                && self.state.digest() == before.0
                && timers(&before.1) == timers(&self.observed.sessions)
            {
                return;
            }
        }
        panic!(
            "the scheduler does not converge: {:#?}",
            plan(&self.state, &self.observed, self.now)
        );
    }

    /// Lets time pass in steps, as the reconciler's tick does.
    fn pass(&mut self, ms: u64) {
        let end = self.now + ms;
        while self.now < end {
            self.now = (self.now + 1_000).min(end);
            self.settle();
        }
    }

    /// The states of the job's placements on its nodes.
    fn views(&self, job: usize) -> Vec<PlacementState> {
        self.job(job).views.iter().map(|v| v.state).collect()
    }
}

fn failure(retryable: bool) -> Failure {
    Failure {
        code: "source_not_found".into(),
        message: "404 from the source".into(),
        retryable,
    }
}

fn wait(reason: WaitReason) -> ReportedWait {
    ReportedWait {
        reason,
        detail: String::new(),
        peer: None,
        pause_end_ms: 0,
        can_resume: true,
    }
}

fn verified(bytes: u64) -> Reported {
    Reported {
        verified_bytes: bytes,
        ..Reported::default()
    }
}
