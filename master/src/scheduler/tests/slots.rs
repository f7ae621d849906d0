//! Nodes with `--max-transfers`, and the order in which transfers get their slots.

use super::*;
use mooncake_state::{Live, Transfers};
use std::num::NonZeroU32;

/// The part of the reported state that a job's status needs.
struct Leader<'a>(&'a Observed);

impl Live for Leader<'_> {
    fn transfers(&self, state: &State, node: &NodeId) -> Option<Transfers> {
        self.0.transfers(state, node)
    }
}

impl Sim {
    /// Registers the node again, with this `--max-transfers`. 0 means no limit.
    pub(super) fn limit(&mut self, i: usize, most: u32) {
        self.fake(i).max_transfers = NonZeroU32::new(most);
        self.connect(i);
    }

    /// Creates a job with this priority, a millisecond after the last one.
    pub(super) fn create_with(&mut self, job: usize, m: usize, seed: usize, targets: &[usize], priority: i8) {
        self.now += 1;
        let create = self.create_command(job, m, seed, targets);
        let reply = self.submit(create, priority);
        assert_eq!(reply, Reply::Job { created: true });
    }

    /// Models whose tasks run on the node.
    pub(super) fn running(&self, i: usize) -> Vec<ModelRef> {
        self.fakes[&node(i)].tasks.keys().cloned().collect()
    }

    fn waits_for(&self, job: usize) -> Option<String> {
        let id = JobId(format!("job-{job}"));
        let snapshot = self.state.job_snapshot(&id, &Leader(&self.observed));
        snapshot.unwrap().waiting_for
    }

    /// The order in which models began on the node.
    fn began(&self, i: usize) -> Vec<ModelRef> {
        self.fakes[&node(i)].began.clone()
    }

    /// Lets the paused node do one step of work.
    fn step(&mut self, i: usize) {
        self.fake(i).paused = false;
        self.work();
        self.fake(i).paused = true;
        self.settle();
    }
}

fn models(numbers: &[usize]) -> Vec<ModelRef> {
    numbers.iter().map(|m| model(*m)).collect()
}

#[test]
fn transfers_beyond_the_limit_queue_by_age() {
    let mut sim = Sim::new(3);
    sim.limit(1, 1);
    sim.fake(1).paused = true;
    for job in 0..3 {
        sim.now += 1;
        // The newest job's model sorts first by name, so that ordering by name would fail the test.
        sim.create(job, 2 - job, 0, &[0, 1, 2]);
    }
    sim.settle();
    assert_eq!(sim.running(1), models(&[2]));
    assert_eq!(sim.waits_for(0), None);
    for job in [1, 2] {
        let views = sim.views(job);
        assert_eq!(views[1], PlacementState::Planned);
        assert_eq!(
            (views[0], views[2]),
            (PlacementState::Staged, PlacementState::Staged)
        );
        let why = sim.waits_for(job).unwrap();
        assert!(
            why.contains(node(1).as_str()) && why.contains("--max-transfers is 1"),
            "{why}"
        );
    }
    // A Raft follower has no reported state, so it does not know the limit.
    let id = JobId("job-1".into());
    assert_eq!(sim.state.job_snapshot(&id, &()).unwrap().waiting_for, None);
    // A queued transfer does not stall, however long it waits.
    let fence = sim.observed.sessions[&node(1)].sent[&model(2)].fence;
    for bytes in 1..=5 {
        sim.now += sim.observed.config.no_progress_ms - 1;
        let now = sim.now;
        let session = sim.observed.sessions.get_mut(&node(1)).unwrap();
        session.moved(&model(2), fence, verified(bytes), now);
        sim.settle();
        assert_eq!(sim.running(1), models(&[2]));
    }
    sim.fake(1).paused = false;
    sim.settle();
    assert_eq!(sim.began(1), models(&[2, 1, 0]));
    for job in 0..3 {
        assert_eq!(sim.status(job), JobStatus::Completed);
        assert_eq!((sim.job(job).views[1].failures, sim.waits_for(job)), (0, None));
    }
}

#[test]
fn higher_priority_goes_first_then_the_older_job() {
    let mut sim = Sim::new(2);
    sim.limit(1, 1);
    sim.fake(1).paused = true;
    sim.create_with(0, 0, 0, &[1], -10);
    sim.settle();
    for (job, priority) in [(1, 1), (2, -3), (3, 5), (4, 5), (5, 10)] {
        sim.create_with(job, job, 0, &[1], priority);
    }
    sim.settle();
    for _ in 0..20 {
        sim.step(1);
    }
    assert_eq!(sim.began(1), models(&[0, 5, 3, 4, 1, 2, 0]));
    assert!((0..6).all(|job| sim.status(job) == JobStatus::Completed));
}

#[test]
fn higher_priority_asks_for_space_first_if_both_do_not_fit() {
    let mut sim = Sim::new(3);
    for job in 0..2 {
        sim.create_with(job, job, 0, &[0], 0);
    }
    sim.settle();
    let largest = (0..2).map(|m| manifest(m).total_size_bytes).max().unwrap();
    let free = Mutation::SetNodeFree {
        node: node(1),
        incarnation: 1,
        capacity_bytes: 1 << 30,
        free_bytes: largest + 1,
        measured_ms: sim.now,
    };
    sim.commit(free);
    // The lower priority's model sorts first by name, so that ordering by name would fail the test.
    sim.create_with(2, 0, 0, &[1], 0);
    sim.create_with(3, 1, 0, &[1], 1);
    sim.settle();
    assert_eq!(sim.began(1), models(&[1, 0]));
    assert_eq!(sim.status(3), JobStatus::Completed);
}

#[test]
fn transfer_priority_on_a_node_is_the_highest_of_the_models_jobs_targeting_that_node() {
    let mut sim = Sim::new(3);
    sim.limit(1, 1);
    sim.limit(2, 1);
    for i in [1, 2] {
        sim.fake(i).paused = true;
    }
    sim.create_with(0, 0, 0, &[1, 2], 0);
    sim.settle();
    // Model 1 is urgent on node 1 only, for a job that came later.
    sim.create_with(1, 1, 0, &[1, 2], 0);
    sim.create_with(2, 2, 0, &[1, 2], 1);
    sim.create_with(3, 1, 0, &[1], 2);
    sim.settle();
    for _ in 0..9 {
        sim.step(1);
        sim.step(2);
    }
    assert_eq!(sim.began(1), models(&[0, 1, 2, 0]));
    assert_eq!(sim.began(2), models(&[0, 2, 0, 1]));
}

#[test]
fn downloads_and_replications_share_the_slots() {
    let mut sim = Sim::new(3);
    sim.limit(0, 1);
    sim.fake(0).paused = true;
    sim.create_with(0, 0, 0, &[0], 0);
    sim.create_with(1, 1, 0, &[1], 0);
    sim.create_with(2, 2, 2, &[0], 1);
    sim.create_with(3, 3, 0, &[1], 2);
    sim.settle();
    assert_eq!(sim.running(0), models(&[3]), "the highest priority goes first");
    assert_eq!(
        sim.status(1),
        JobStatus::Planned,
        "no copy begins before its download"
    );
    let why = sim.waits_for(1).unwrap();
    assert!(why.contains("the download there begins"), "{why}");
    for _ in 0..12 {
        sim.step(0);
    }
    assert_eq!(sim.began(0), models(&[3, 2, 0, 1]));
    assert!((0..4).all(|job| sim.status(job) == JobStatus::Completed));
}

#[test]
fn higher_priority_takes_the_download_slot_of_the_lowest_rank() {
    const MOST: usize = mooncake_proto::MAX_ACQUISITIONS;
    let mut sim = Sim::new(1);
    sim.fake(0).paused = true;
    for job in 0..MOST + 2 {
        sim.create_with(job, job, 0, &[0], i8::from(job == MOST + 1));
        sim.settle();
    }
    let running = |sim: &Sim| [MOST - 1, MOST, MOST + 1].map(|m| sim.running(0).contains(&model(m)));
    assert_eq!(running(&sim), [false, false, true]);
    sim.cancel(0);
    sim.settle();
    assert_eq!(running(&sim), [true, false, true]);
}

#[test]
fn seed_of_the_higher_priority_job_does_the_download() {
    let mut sim = Sim::new(2);
    sim.create_with(0, 0, 0, &[0, 1], 0);
    sim.create_with(1, 0, 1, &[0, 1], 1);
    sim.settle();
    assert_eq!((sim.fake(0).downloads, sim.fake(1).downloads), (0, 1));
}

#[test]
fn copy_that_only_needs_publishing_takes_no_slot() {
    let mut sim = Sim::new(3);
    sim.create(0, 0, 0, &[0]);
    sim.create(1, 1, 0, &[0]);
    sim.settle();
    // Node 1 has every byte of model 0, from a job that was canceled before it could publish.
    let held = Held {
        state: HeldState::Whole,
        ..sim.fakes[&node(0)].disk[&model(0)].clone()
    };
    sim.fake(1).disk.insert(model(0), held);
    sim.limit(1, 1);
    sim.fake(1).paused = true;
    sim.create(2, 1, 0, &[1]);
    sim.settle();
    assert_eq!(sim.running(1), models(&[1]));
    sim.create(3, 0, 0, &[1]);
    sim.settle();
    assert_eq!(
        sim.running(1),
        models(&[0, 1]),
        "it starts although the node is full"
    );
    // The copy that only needs publishing keeps no other transfer waiting.
    sim.cancel(2);
    sim.settle();
    sim.create(4, 1, 0, &[1]);
    sim.settle();
    assert_eq!(sim.running(1), models(&[0, 1]));
    sim.fake(1).paused = false;
    sim.settle();
    assert!([3, 4].iter().all(|job| sim.status(*job) == JobStatus::Completed));
}

#[test]
fn changed_limit_applies_from_the_next_registration() {
    let mut sim = Sim::new(2);
    sim.fake(1).paused = true;
    for job in 0..6 {
        sim.now += 1;
        sim.create(job, job, 0, &[1]);
    }
    sim.limit(1, 3);
    sim.settle();
    assert_eq!(sim.running(1), models(&[0, 1, 2]));
    // A lower limit stops the lowest ranks.
    sim.limit(1, 1);
    sim.pass(6_000);
    assert_eq!(sim.running(1), models(&[0]));
    (0..3).for_each(|job| sim.cancel(job));
    sim.settle();
    assert_eq!(sim.running(1), models(&[3]));
    // The limit is raised, and then removed.
    sim.limit(1, 2);
    sim.settle();
    assert_eq!(sim.running(1), models(&[3, 4]));
    sim.limit(1, 0);
    sim.settle();
    assert_eq!(sim.running(1), models(&[3, 4, 5]));
    // A new leader learns the limit from the session.
    sim.limit(1, 1);
    sim.new_leader();
    sim.connect(0);
    sim.connect(1);
    sim.create(6, 6, 0, &[1]);
    sim.pass(6_000);
    assert_eq!(sim.running(1), models(&[3]));
    sim.fake(1).paused = false;
    sim.settle();
    assert!((3..=6).all(|job| sim.status(job) == JobStatus::Completed));
}

#[test]
fn failed_transfer_frees_its_slot_during_the_retry_delay_and_then_takes_it_back() {
    let mut sim = Sim::new(1);
    sim.limit(0, 1);
    sim.fake(0).fails = Some(failure(true));
    sim.create_with(0, 0, 0, &[0], 5);
    sim.settle();
    sim.fake(0).paused = true;
    sim.create_with(1, 1, 0, &[0], 0);
    sim.settle();
    assert_eq!(sim.running(0), models(&[1]));
    sim.pass(1_000);
    assert_eq!(sim.running(0), models(&[0]));
}

#[test]
fn seed_keeps_no_slot_after_its_download_has_moved() {
    let mut sim = Sim::new(3);
    sim.limit(0, 1);
    sim.fake(0).fails = Some(failure(true));
    sim.create_with(0, 0, 0, &[2], 0);
    sim.settle();
    assert_eq!(sim.began(0), models(&[0]));
    sim.fake(1).paused = true;
    sim.create_with(1, 0, 1, &[2], 5);
    sim.settle();
    assert_eq!(sim.running(1), models(&[0]));
    sim.create_with(2, 2, 0, &[0], -5);
    sim.settle();
    assert_eq!(sim.began(0), models(&[0, 2]), "the slot is free");
    assert_eq!(sim.status(2), JobStatus::Completed);
    sim.fake(1).paused = false;
    sim.settle();
    assert!((0..2).all(|job| sim.status(job) == JobStatus::Completed));
}

/// Each of two nodes has one slot, and uses it to replicate the model that the other node would have to download once
/// the only holder is lost.
#[test]
fn nodes_do_not_deadlock_after_losing_the_holder() {
    let mut sim = Sim::new(3);
    sim.create(0, 0, 2, &[2]);
    sim.create(1, 1, 2, &[2]);
    sim.settle();
    for i in 0..2 {
        sim.limit(i, 1);
        sim.fake(i).paused = true;
    }
    sim.now += 1;
    sim.create(2, 0, 0, &[1]);
    sim.now += 1;
    sim.create(3, 1, 1, &[0]);
    sim.settle();
    assert_eq!((sim.running(0), sim.running(1)), (models(&[1]), models(&[0])));
    sim.now += 1;
    sim.create(4, 4, 0, &[0]);
    // Their stores are full of models that they would have to evict.
    for i in 0..2 {
        let session = sim.observed.sessions.get_mut(&node(i)).unwrap();
        session.summary.space = Some(Space {
            capacity_bytes: 1 << 30,
            free_bytes: 0,
            measured_ms: 0,
        });
    }
    sim.kill(2);
    sim.settle();
    sim.pass(30_000);
    assert_eq!(sim.state.node(&node(2)).unwrap().status, NodeStatus::Down);
    assert_eq!(
        [sim.running(0), sim.running(1)],
        [models(&[0]), models(&[0])],
        "the older job goes first"
    );
    for _ in 0..20 {
        for i in 0..2 {
            sim.step(i);
        }
    }
    for job in [2, 3, 4] {
        assert_eq!(sim.status(job), JobStatus::Completed, "{job}");
    }
}

/// A pseudo-random number generator that gives the same numbers in every run.
struct Dice(u64);

impl Dice {
    fn roll(&mut self, sides: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.0 >> 33) as usize % sides
    }
}

/// Runs random histories of jobs, blocked transfers, failures and node deaths.
#[test]
#[ignore = "a simulation"]
fn slots_follow_ranks_and_every_job_ends() {
    const NODES: usize = 5;
    let (mut completed, mut failed, mut waited) = (0, 0, 0);
    for seed in 0..60 {
        // With downloads that cannot resume, the scheduler must still converge.
        let (mut dice, all_resume) = (Dice(seed), seed % 2 == 0);
        let mut sim = Sim::new(NODES);
        sim.observed.config.no_progress_ms = 0;
        for i in 0..NODES {
            sim.limit(i, dice.roll(4) as u32);
        }
        let mut dead: BTreeMap<usize, u64> = BTreeMap::new();
        let mut jobs = 0;
        for round in 0..120 {
            sim.now += 1 + dice.roll(3_000) as u64;
            let i = dice.roll(NODES);
            match dice.roll(14) {
                0..4 if round < 80 => {
                    let targets: Vec<_> = (0..NODES).filter(|_| dice.roll(2) == 0).chain([i]).collect();
                    let targets: std::collections::BTreeSet<_> = targets.into_iter().collect();
                    let targets: Vec<_> = targets.into_iter().collect();
                    let (m, at, priority) = (dice.roll(6), dice.roll(NODES), dice.roll(3) as i8 - 1);
                    sim.create_with(jobs, m, at, &targets, priority);
                    jobs += 1;
                }
                4 => sim.fake(i).fails = Some(failure(dice.roll(3) > 0)),
                5..8 => sim.fake(i).paused ^= true,
                8 if jobs > 0 => {
                    let job = dice.roll(jobs);
                    if !sim.status(job).is_terminal() {
                        sim.cancel(job);
                    }
                }
                9 if dead.is_empty() && dice.roll(2) == 0 => {
                    sim.kill(i);
                    dead.insert(i, sim.now);
                }
                // A node that is down returns with an empty disk.
                10 if dead
                    .first_key_value()
                    .is_some_and(|(_, at)| sim.now > at + 40_000) =>
                {
                    let (i, _) = dead.pop_first().unwrap();
                    let fake = sim.fake(i);
                    (fake.disk, fake.highest) = (BTreeMap::new(), BTreeMap::new());
                    fake.store.push('x');
                    sim.restart(i);
                }
                11..14 => {
                    let (waits, model) = (&mut sim.fake(i).waits, model(dice.roll(6)));
                    if waits.remove(&model).is_none() {
                        let streaming = ReportedWait {
                            can_resume: false,
                            ..wait(WaitReason::Source)
                        };
                        let is_blocked = all_resume || dice.roll(2) == 0;
                        waits.insert(
                            model,
                            if is_blocked {
                                wait(WaitReason::PeerConnection)
                            } else {
                                streaming
                            },
                        );
                    }
                }
                _ => {}
            }
            // No transfer advances until the scheduler has converged.
            let paused = Vec::from_iter(
                sim.fakes
                    .values_mut()
                    .map(|fake| std::mem::replace(&mut fake.paused, true)),
            );
            sim.settle();
            sim.fakes
                .values_mut()
                .zip(paused)
                .for_each(|(fake, paused)| fake.paused = paused);
            waited += (0..jobs).filter(|job| sim.waits_for(*job).is_some()).count();
            if all_resume {
                check_slots(&sim, seed, round);
            }
            sim.work();
        }
        for i in 0..NODES {
            (sim.fake(i).paused, sim.fake(i).fails) = (false, None);
            sim.fake(i).waits.clear();
        }
        // This outlasts all retry delays and grace periods.
        for _ in 0..200 {
            sim.now += 1_000;
            sim.reconcile();
            sim.work();
        }
        for job in 0..jobs {
            match sim.status(job) {
                JobStatus::Completed => completed += 1,
                JobStatus::Failed => failed += 1,
                JobStatus::Canceled => {}
                other => panic!("seed {seed}: job {job} is {other:?}: {:#?}", sim.job(job)),
            }
        }
    }
    // The histories must exercise every outcome.
    assert!(
        completed > 400 && failed > 30 && waited > 400,
        "{completed} {failed} {waited}"
    );
}

/// Checks that the transfers that can proceed are within each node's limit, and that no replication waits while a slot
/// is free or held by a lower priority.
fn check_slots(sim: &Sim, seed: u64, round: usize) {
    for (id, fake) in sim.fakes.iter().filter(|(_, fake)| fake.alive) {
        let limit = fake
            .max_transfers
            .map_or(usize::MAX, |limit| limit.get() as usize);
        let priority = |model: &ModelRef| {
            let is_download = fake
                .tasks
                .get(model)
                .is_some_and(|(_, kind)| *kind == TaskKind::Acquire);
            let jobs = sim.state.live_jobs_of(model).map(|(_, job)| job);
            let jobs = jobs.filter(|job| is_download || (job.is_target(id) && job.is_open(id)));
            jobs.map(|job| job.priority).max()
        };
        let can_proceed = |model: &&ModelRef| {
            fake.disk[*model].state == HeldState::Partial && !fake.waits.contains_key(model)
        };
        let running = Vec::from_iter(fake.tasks.keys().filter(can_proceed).filter_map(priority));
        assert!(
            running.len() <= limit,
            "seed {seed}, round {round}: {id} runs {:?}",
            fake.tasks
        );
        for (model, version) in sim
            .state
            .model_versions()
            .filter(|(model, _)| !fake.tasks.contains_key(model))
        {
            let placement = version.placements.get(id);
            let is_due =
                placement.is_none_or(|p| p.not_before_ms <= sim.now && p.state != PlacementState::Staged);
            if let Some(queued) = priority(model).filter(|_| is_due && sim.state.is_available(version)) {
                let ahead = running.iter().filter(|priority| **priority >= queued).count();
                assert_eq!(ahead, limit, "seed {seed}, round {round}: {model} waits on {id}");
            }
        }
    }
}
