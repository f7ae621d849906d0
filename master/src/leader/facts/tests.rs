use super::{
    reports::{MAX_HOLDINGS, MAX_TASKS},
    *,
};
use crate::metrics::Metrics;
use mooncake_proto::pb::session as pb;
use mooncake_state::{SUPPORTED_CLUSTER_VERSION, log::JobRequest};

fn node() -> NodeId {
    NodeId::parse("127.0.0.1:25001").unwrap()
}

fn new_state() -> State {
    let (mut state, version) = (State::new(), SUPPORTED_CLUSTER_VERSION);
    state.apply_entry(1, Mutation::SetClusterVersion { version }.at(0));
    state
}

fn led() -> Facts {
    let mut facts = Facts::default();
    facts.begin(3, 1000, SchedulerConfig::default());
    facts
}

fn claim(facts: &mut Facts, store: &str) -> (Claim, CancellationToken, mpsc::Receiver<Order>) {
    let (tx, rx) = mpsc::channel(1);
    let cancel = CancellationToken::new();
    (facts.claim(3, &node(), store, tx, cancel.clone()), cancel, rx)
}

fn summary(session_number: u64) -> Summary {
    Summary {
        session_number,
        ..Summary::default()
    }
}

#[test]
fn node_id_is_refused_to_a_second_process_but_not_to_a_reconnection() {
    let mut facts = led();
    let (first, cancel, _rx) = claim(&mut facts, "a");
    let Claim::Granted { number } = first else {
        panic!("{first:?}")
    };
    assert_eq!(claim(&mut facts, "b").0, Claim::Taken);
    assert!(!cancel.is_cancelled());
    let (again, _, _rx) = claim(&mut facts, "a");
    assert_eq!(again, Claim::Granted { number: number + 1 });
    assert!(cancel.is_cancelled(), "the old session ends");
    assert!(
        !facts.open(&node(), 1, summary(number), 0),
        "and can no longer open"
    );
    assert!(facts.open(&node(), 1, summary(number + 1), 0));
    facts.lost(&node(), number, Instant::now());
    assert_eq!(
        facts.count(),
        1,
        "the end of the old stream does not end the new session"
    );
    facts.lost(&node(), number + 1, Instant::now());
    assert_eq!(facts.count(), 0);
    assert!(
        matches!(claim(&mut facts, "b").0, Claim::Granted { .. }),
        "a lost one does not keep the id"
    );
}

#[test]
fn a_node_is_not_suspected_between_its_registration_and_its_session() {
    let (mut facts, mut state) = (led(), new_state());
    let (Claim::Granted { number }, ..) = claim(&mut facts, "a") else {
        panic!("the id is free")
    };
    let register = Mutation::RegisterNode {
        node: node(),
        store_id: "a".into(),
        expected_incarnation: 0,
        about: Default::default(),
    };
    state.apply_entry(2, register.at(1_000_000));
    let plan = |facts: &Facts| {
        crate::scheduler::Scheduler::default()
            .schedule(&state, &facts.observed, 1_000_000)
            .mutations
    };
    assert_eq!(plan(&facts), []);
    facts.release(&node(), number);
    assert_eq!(plan(&facts).len(), 1, "it is suspected once it gives up");
}

#[test]
fn end_of_a_term_ends_its_sessions_and_refuses_claims() {
    let mut facts = led();
    let (_, cancel, _rx) = claim(&mut facts, "a");
    facts.begin(3, 2000, SchedulerConfig::default());
    assert!(!cancel.is_cancelled(), "the same term begins once");
    facts.end(2);
    assert!(!cancel.is_cancelled());
    facts.end(3);
    assert!(cancel.is_cancelled());
    assert_eq!(claim(&mut facts, "a").0, Claim::NotLeader);
    facts.begin(3, 3000, SchedulerConfig::default());
    assert_eq!(
        claim(&mut facts, "a").0,
        Claim::NotLeader,
        "a term that ended does not begin again"
    );
}

#[test]
fn session_outlives_its_stream_until_the_timeout() {
    let mut facts = led();
    let (claimed, _, _rx) = claim(&mut facts, "a");
    let Claim::Granted { number } = claimed else {
        panic!()
    };
    facts.open(&node(), 1, summary(number), 0);
    let at = Instant::now();
    facts.lost(&node(), number, at);
    let second = Duration::from_secs(1);
    assert!(facts.close_lost(&State::new(), at, second).is_empty());
    assert!(facts.observed.sessions.contains_key(&node()));
    assert_eq!(facts.close_lost(&State::new(), at + second, second), [node()]);
    assert!(!facts.observed.sessions.contains_key(&node()));
}

/// A registered node with an open session, and one job that it seeds.
fn with_job() -> (Facts, State, u64) {
    use mooncake_proto::{digest::Digest, manifest::*};
    let mut facts = led();
    let (Claim::Granted { number }, ..) = claim(&mut facts, "a") else {
        panic!()
    };
    facts.open(&node(), 1, summary(number), 0);
    let mut state = new_state();
    let about = mooncake_state::NodeAbout::default();
    let register = Mutation::RegisterNode {
        node: node(),
        store_id: "a".into(),
        expected_incarnation: 0,
        about,
    };
    state.apply_entry(2, register.at(1));
    let model = ModelRef {
        model_id: "m".into(),
        revision: "r".into(),
        format: "f".into(),
        provider: "p".into(),
    };
    let manifest = Manifest {
        model: model.clone(),
        file_manifest_version: "v1".into(),
        total_size_bytes: 0,
        files: vec![],
    };
    let create = mooncake_state::CreateJob {
        job: mooncake_proto::ids::JobId("j".into()),
        request_digest: Digest::sha256(b"j"),
        model,
        manifest: mooncake_state::BlobRef::Inline(manifest.encode().into()),
        sources: mooncake_state::BlobRef::Inline(Sources(vec![]).encode().into()),
        block_size_bytes: 1 << 18,
        algorithm: Default::default(),
        seed: node(),
        targets: vec![node()],
        target_replica_count: 1,
        max_attempts: 1,
        deadline_ms: None,
        warnings: vec![],
        now_ms: 2,
    };
    let reply = state
        .apply_entry(3, JobRequest::new(Box::new(create)).into())
        .reply;
    assert_eq!(reply, mooncake_state::Reply::Job { created: true });
    (facts, state, number)
}

#[test]
fn goodbye_marks_a_node_down_only_if_no_job_needs_it() {
    let status = |entry: &Entry| match &entry.mutation {
        Mutation::SetNodeStatus { status, reason, .. } => {
            assert!(reason.contains("it left: restarted"), "{reason}");
            *status
        }
        other => panic!("{other:?}"),
    };
    let (mut facts, mut state, number) = with_job();
    facts.goodbye(&state, &node(), number, "restarted", 3);
    let said = facts.take_pending();
    assert_eq!(
        said.iter().map(status).collect::<Vec<_>>(),
        [NodeStatus::Suspected]
    );
    // The node is back before its change of status is committed, so it must commit a registration.
    assert!(facts.has_left(&node()));
    let (Claim::Granted { number }, ..) = claim(&mut facts, "a") else {
        panic!()
    };
    facts.open(&node(), 1, summary(number), 4);
    assert!(!facts.has_left(&node()));

    let cancel = Mutation::CancelJob {
        job: mooncake_proto::ids::JobId("j".into()),
        progress: vec![],
    };
    state.apply_entry(4, cancel.at(5));
    facts.goodbye(&state, &node(), number, "restarted", 6);
    let said = facts.take_pending();
    assert_eq!(said.iter().map(status).collect::<Vec<_>>(), [NodeStatus::Down]);
}

#[test]
fn goodbye_just_before_a_plan_still_marks_the_node_down() {
    let (mut facts, mut state, number) = with_job();
    let cancel = Mutation::CancelJob {
        job: mooncake_proto::ids::JobId("j".into()),
        progress: vec![],
    };
    state.apply_entry(4, cancel.at(5));
    let plan = |state: &State, facts: &Facts| {
        let schedule = crate::scheduler::Scheduler::default().schedule(state, &facts.observed, 2000);
        Vec::from_iter(schedule.mutations.into_iter().map(|mutation| mutation.at(2000)))
    };
    let status_after = |mut state: State, entries: Vec<Entry>| {
        for (index, entry) in (5..).zip(entries) {
            state.apply_entry(index, entry);
        }
        state.node(&node()).unwrap().status
    };

    facts.goodbye(&state, &node(), number, "stopped", 2000);
    let mut entries = plan(&state, &facts);
    entries.extend(facts.take_pending());
    assert_eq!(status_after(state.clone(), entries), NodeStatus::Down);

    // If the goodbye's entry has no effect, the node counts as lost.
    let entries = plan(&state, &facts);
    assert_eq!(status_after(state, entries), NodeStatus::Suspected);
}

/// An RDMA device may fail long after the node has registered, and may later be repaired.
#[test]
fn node_view_shows_the_latest_transports() {
    let (mut facts, state, number) = with_job();
    let told = |names: &[&str], problems: &[&str]| pb::Transports {
        names: names.iter().map(ToString::to_string).collect(),
        problems: problems.iter().map(ToString::to_string).collect(),
    };
    let off = told(&["tcp", "rdma-off:link"], &["it is down; pull it up"]);
    facts.transports_changed(&node(), number, off).unwrap();
    let view = state.node_view(&node(), &facts).unwrap();
    assert_eq!(view.transports, ["tcp", "rdma-off:link"]);
    assert_eq!(view.transport_problems, ["it is down; pull it up"]);
    facts
        .transports_changed(&node(), number, told(&["tcp", "rdma"], &[]))
        .unwrap();
    facts
        .transports_changed(&node(), number + 1, told(&[], &[]))
        .unwrap();
    let view = state.node_view(&node(), &facts).unwrap();
    assert_eq!(view.transports, ["tcp", "rdma"]);
    assert!(view.transport_problems.is_empty());
    assert!(
        facts
            .transports_changed(&node(), number, told(&["t"; 9], &[]))
            .is_err()
    );
}

#[test]
fn inventory_tasks_and_model_names_are_bounded() {
    let mut facts = led();
    let (Claim::Granted { number }, ..) = claim(&mut facts, "a") else {
        panic!()
    };
    facts.open(&node(), 1, summary(number), 0);
    let named = |i: usize| pb::ModelRef {
        model_id: format!("m{i}"),
        ..Default::default()
    };
    let now = (Instant::now(), 5);
    let absent = (0..=MAX_HOLDINGS).map(|i| pb::Holding {
        model: Some(named(i)),
        state: pb::HoldingState::Absent as i32,
        ..Default::default()
    });
    assert!(
        facts
            .holdings(&node(), number, absent.collect(), false, now)
            .is_err()
    );

    let (metrics, state) = (Metrics::register(Default::default()), State::new());
    let mut report = |model: pb::ModelRef| {
        let report = pb::TaskReport {
            model: Some(model),
            fence: Some(pb::Fence::default()),
            outcome: pb::TaskOutcome::Running as i32,
            ..Default::default()
        };
        facts.report(&state, &metrics, &node(), number, report, now)
    };
    for i in 0..MAX_TASKS {
        report(named(i)).unwrap();
    }
    assert!(report(named(MAX_TASKS)).is_err());
    report(named(0)).unwrap();
    let mut long = named(0);
    long.revision = "r".repeat(257);
    assert!(report(long).is_err());
}

/// The node refuses an assignment from a former leader while it runs a task for the current one.
#[test]
fn refusal_of_an_outdated_assignment_keeps_the_running_task() {
    let (mut facts, state, number) = with_job();
    let metrics = Metrics::register(Default::default());
    let model = state.wanted_models().next().unwrap().clone();
    let mut report = |attempt: u64, outcome: pb::TaskOutcome, verified_bytes: u64| {
        let report = pb::TaskReport {
            model: Some(model.clone().into()),
            generation: 1,
            fence: Some(pb::Fence {
                recovery_epoch: 0,
                attempt,
            }),
            outcome: outcome as i32,
            verified_bytes,
            objects_done: 3,
            failure: Some(pb::Failure::default()),
            ..Default::default()
        };
        let heard = (Instant::now(), 5);
        facts
            .report(&state, &metrics, &node(), number, report, heard)
            .unwrap();
        facts.progress(&model, &node())
    };
    // The model is empty, so the reported 100 verified bytes are capped at 0.
    let running = report(4, pb::TaskOutcome::Running, 100).unwrap();
    assert_eq!(
        (running.verified_bytes, running.objects_done, running.running),
        (0, 3, true)
    );
    assert_eq!(report(3, pb::TaskOutcome::Failed, 0), Some(running));
    assert_eq!(report(4, pb::TaskOutcome::Failed, 0), None, "its own end ends it");
    assert_eq!(facts.take_pending().len(), 2, "the state decides on both");
}

#[test]
fn task_reports_are_validated_and_their_results_are_queued_in_order() {
    let mut facts = led();
    let metrics = Metrics::register(Default::default());
    let state = State::new();
    let (claimed, _, _rx) = claim(&mut facts, "a");
    let Claim::Granted { number } = claimed else {
        panic!()
    };
    facts.open(&node(), 7, summary(number), 0);
    let model = pb::ModelRef {
        model_id: "m".into(),
        revision: "r".into(),
        format: "f".into(),
        provider: "p".into(),
    };
    let base = pb::TaskReport {
        model: Some(model.clone()),
        generation: 1,
        fence: Some(pb::Fence {
            recovery_epoch: 0,
            attempt: 4,
        }),
        kind: pb::TaskKind::Acquire as i32,
        outcome: pb::TaskOutcome::Running as i32,
        verified_bytes: 100,
        objects_done: 2,
        ..Default::default()
    };
    let now = (Instant::now(), 5);
    let mut report = |r: pb::TaskReport| facts.report(&state, &metrics, &node(), number, r, now);
    report(base.clone()).unwrap();
    let seal = pb::Seal {
        block_size_bytes: 1 << 18,
        algorithm: 1,
        root: vec![1; 32].into(),
    };
    let with = |outcome: pb::TaskOutcome| pb::TaskReport {
        outcome: outcome as i32,
        ..base.clone()
    };
    assert!(report(with(pb::TaskOutcome::Acquired)).is_err(), "no seal");
    assert!(report(with(pb::TaskOutcome::Failed)).is_err(), "no reason");
    assert!(
        report(pb::TaskReport {
            model: None,
            ..base.clone()
        })
        .is_err()
    );
    report(pb::TaskReport {
        seal: Some(seal.clone()),
        ..with(pb::TaskOutcome::Acquired)
    })
    .unwrap();
    report(pb::TaskReport {
        seal: Some(seal),
        local_path: "/x".into(),
        ..with(pb::TaskOutcome::Staged)
    })
    .unwrap();
    let names: Vec<_> = facts
        .take_pending()
        .iter()
        .map(|entry| entry.mutation.name())
        .collect();
    assert_eq!(names, ["seal", "report_staged"]);
    assert!(facts.take_pending().is_empty());
    // Reports from another session are ignored.
    facts
        .report(&state, &metrics, &node(), number + 1, base, now)
        .unwrap();
    assert!(facts.progress(&model.into(), &node()).is_none());
}
