//! Nodes that die, restart, come back empty, or are many.

use super::*;

#[test]
fn dead_target_fails_after_the_grace_period() {
    let mut sim = Sim::new(3);
    sim.fake(1).paused = true;
    sim.create(0, 0, 0, &[0, 1, 2]);
    sim.settle();
    sim.kill(1);
    sim.settle();
    assert_eq!(sim.state.node(&node(1)).unwrap().status, NodeStatus::Suspected);
    sim.pass(29_000);
    assert_eq!(sim.status(0), JobStatus::Replicating);
    sim.pass(1_000);
    assert_eq!(
        sim.views(0),
        [
            PlacementState::Staged,
            PlacementState::Failed,
            PlacementState::Staged
        ]
    );
    assert!(sim.job(0).last_error.as_ref().unwrap().contains("grace of 30 s"));
}

#[test]
fn job_of_a_node_that_cannot_reach_the_leader_does_not_fail_while_leadership_may_move() {
    let mut sim = Sim::new(2);
    sim.fake(1).paused = true;
    sim.create(0, 0, 0, &[0, 1]);
    sim.settle();
    sim.kill(1);
    (sim.observed.cut_off, sim.observed.is_bypassed) = ([(node(1), 3)].into(), true);
    sim.pass(60_000);
    assert_eq!(sim.status(0), JobStatus::Replicating);
    sim.observed.is_bypassed = false;
    sim.pass(1_000);
    assert!(
        sim.job(0)
            .last_error
            .as_ref()
            .unwrap()
            .contains("reaches master 3")
    );
}

#[test]
fn restarted_target_completes_its_replication_in_the_same_attempt() {
    let mut sim = Sim::new(3);
    sim.fake(1).paused = true;
    sim.create(0, 0, 0, &[0, 1, 2]);
    sim.settle();
    let attempt = sim.job(0).views[1].attempt;
    sim.kill(1);
    sim.pass(10_000);
    sim.fake(1).paused = false;
    sim.restart(1);
    sim.settle();
    assert_eq!(
        (sim.status(0), sim.job(0).views[1].attempt),
        (JobStatus::Completed, attempt),
        "the same attempt"
    );
    assert_eq!(
        sim.fake(1).orders.iter().filter(|o| **o == "replicate").count(),
        2,
        "ordered again"
    );
}

#[test]
fn restarted_seed_resumes() {
    let mut sim = Sim::new(2);
    sim.fake(0).paused = true;
    sim.create(0, 0, 0, &[0, 1]);
    sim.settle();
    sim.kill(0);
    sim.pass(10_000);
    sim.fake(0).paused = false;
    sim.restart(0);
    sim.settle();
    assert_eq!(
        (sim.status(0), sim.job(0).views[0].attempt),
        (JobStatus::Completed, 1)
    );
}

#[test]
fn wiped_node_replicates_again() {
    let mut sim = Sim::new(2);
    sim.create(0, 0, 0, &[0, 1]);
    sim.settle();
    sim.kill(1);
    let fake = sim.fake(1);
    (fake.disk, fake.highest, fake.store) = (BTreeMap::new(), BTreeMap::new(), "another disk".into());
    sim.restart(1);
    assert_eq!(sim.state.node(&node(1)).unwrap().incarnation, 2);
    sim.create(1, 0, 0, &[0, 1]);
    sim.settle();
    assert_eq!(
        (sim.status(0), sim.status(1), sim.downloads()),
        (JobStatus::Completed, JobStatus::Completed, 1)
    );
}

#[test]
fn target_is_refused_for_lack_of_space_only_by_its_latest_disk_measurement() {
    let mut sim = Sim::new(2);
    // A node gets any task that its disk could hold, because it may be able to evict.
    let shrink_disk = |sim: &mut Sim| {
        sim.commit(Mutation::SetNodeFree {
            node: node(1),
            incarnation: 1,
            capacity_bytes: MIB / 2,
            free_bytes: 10,
            measured_ms: sim.now,
        })
    };
    shrink_disk(&mut sim);
    sim.now += 1;
    let measured = Space {
        capacity_bytes: 1 << 30,
        free_bytes: 2 * MIB,
        measured_ms: sim.now,
    };
    sim.observed.sessions.get_mut(&node(1)).unwrap().summary.space = Some(measured);
    sim.create(0, 0, 0, &[0, 1]);
    sim.settle();
    assert_eq!(sim.status(0), JobStatus::Completed);
    shrink_disk(&mut sim);
    sim.create(1, 1, 0, &[0, 1]);
    sim.settle();
    assert_eq!(sim.views(1), [PlacementState::Staged, PlacementState::Failed]);
    assert!(
        sim.job(1)
            .last_error
            .as_ref()
            .unwrap()
            .contains("not enough space")
    );
}

#[test]
fn peer_lists_stay_short_with_a_thousand_nodes() {
    const NODES: usize = 1000;
    let mut sim = Sim::new(0);
    for i in 0..NODES {
        let about = NodeAbout {
            data_address: node(i).0,
            ..NodeAbout::default()
        };
        let command = Mutation::RegisterNode {
            node: node(i),
            store_id: "disk".into(),
            expected_incarnation: 0,
            about,
        };
        sim.index += 1;
        sim.state.apply_entry(sim.index, command.at(sim.now));
        sim.observed.open(node(i), 1, sim.now).inventory_complete = true;
    }
    sim.create(0, 0, 0, &(0..NODES).collect::<Vec<_>>());
    let propose = |sim: &mut Sim| {
        for mutation in plan(&sim.state, &sim.observed, sim.now).mutations {
            let entry = mutation.at(sim.now);
            entry.encode().expect("within one log entry");
            sim.index += 1;
            sim.state.apply_entry(sim.index, entry);
        }
    };
    propose(&mut sim);
    let schedule = plan(&sim.state, &sim.observed, sim.now);
    assert_eq!(schedule.mutations, []);
    let mut lists = BTreeMap::new();
    for (id, order) in &schedule.assignments {
        if let OrderBody::Replicate { peers, .. } = &order.body {
            assert!((12..=MAX_PEERS).contains(&peers.len()), "{}", peers.len());
            assert!(peers.iter().all(|p| p.seed == (p.node == node(0))));
            assert!(peers.iter().all(|p| p.node != *id));
            lists.insert(
                id.clone(),
                peers.iter().map(|p| p.node.clone()).collect::<Vec<_>>(),
            );
        }
        sim.observed.sessions.get_mut(id).unwrap().sent(order, sim.now);
    }
    assert_eq!(lists.len(), NODES - 1);
    let pullers = lists.values().filter(|l| l.contains(&node(0))).count();
    assert!((12..=MAX_PEERS).contains(&pullers), "{pullers} ask the seed");
    // The graph is connected even without the seed.
    let mut reached = std::collections::BTreeSet::from([node(1)]);
    loop {
        let before = reached.len();
        for (id, peers) in &lists {
            if peers.iter().any(|p| reached.contains(p)) {
                reached.insert(id.clone());
            }
        }
        if reached.len() == before {
            break;
        }
    }
    assert_eq!(
        reached.len(),
        NODES - 1,
        "the swarm is connected without the seed"
    );
    // When another node stages its copy, no peer list changes.
    let report = |i: usize, sim: &Sim| ReportId {
        model: model(0),
        generation: 1,
        node: node(i),
        incarnation: 1,
        fence: sim.state.model_version(&model(0)).unwrap().placements[&node(i)].fence,
    };
    let id = report(0, &sim);
    sim.commit(Mutation::Seal {
        report: id,
        seal: seal(),
        bucket_location: None,
        extra_digests: None,
    });
    let schedule = plan(&sim.state, &sim.observed, sim.now);
    assert_eq!(schedule.mutations, []);
    for (id, order) in &schedule.assignments {
        assert!(matches!(order.body, OrderBody::Sealed { .. }), "{order:?}");
        sim.observed.sessions.get_mut(id).unwrap().sent(order, sim.now);
    }
    let id = report(500, &sim);
    let local_path = "/m".to_owned();
    sim.commit(Mutation::ReportStaged {
        report: id,
        seal: seal(),
        local_path,
        checksum_verified: true,
    });
    let held = StagedReport {
        generation: 1,
        manifest: manifest(0).digest(),
        total_size_bytes: MIB,
        seal: seal(),
        local_path: "/m".into(),
    };
    let fence = report(500, &sim).fence;
    sim.observed
        .sessions
        .get_mut(&node(500))
        .unwrap()
        .task_ended(&model(0), fence, Some(held));
    assert!(plan(&sim.state, &sim.observed, sim.now).is_empty());
    // Only the neighbors of a node that is down get new lists.
    let knew: Vec<NodeId> = lists
        .iter()
        .filter(|(id, peers)| peers.contains(&node(700)) && **id != node(500))
        .map(|(id, _)| id.clone())
        .collect();
    sim.observed.close(&node(700));
    for status in [NodeStatus::Suspected, NodeStatus::Down] {
        sim.commit(Mutation::SetNodeStatus {
            node: node(700),
            incarnation: 1,
            seen_since_ms: sim.state.node(&node(700)).unwrap().since_ms,
            status,
            reason: "gone".into(),
        });
    }
    let mut told = Vec::new();
    for (id, order) in &plan(&sim.state, &sim.observed, sim.now).assignments {
        let OrderBody::PeersChanged { peers } = &order.body else {
            panic!("{order:?}")
        };
        assert!(peers.iter().all(|p| p.node != node(700)));
        told.push(id.clone());
    }
    told.sort();
    assert_eq!(told, knew);
}

#[test]
fn late_inventory_does_not_override_a_sealed_or_staged_report() {
    for sealed_only in [false, true] {
        let mut sim = Sim::new(2);
        sim.create(0, 0, 0, &[0, 1]);
        sim.fake(0).paused = true;
        sim.fake(1).paused = true;
        sim.settle();
        let late = sim.fakes[&node(0)].disk[&model(0)].clone();
        // In a new session, the download ends while the first inventory is still in transit.
        let session = sim.observed.open(node(0), 1, sim.now);
        let report = |sim: &Sim| ReportId {
            model: model(0),
            generation: 1,
            node: node(0),
            incarnation: 1,
            fence: sim.state.model_version(&model(0)).unwrap().placements[&node(0)].fence,
        };
        session.acquired(&model(0), seal());
        sim.commit(Mutation::Seal {
            report: report(&sim),
            seal: seal(),
            bucket_location: None,
            extra_digests: None,
        });
        if !sealed_only {
            let version = sim.state.model_version(&model(0)).unwrap();
            let staged = StagedReport {
                generation: 1,
                manifest: version.manifest,
                total_size_bytes: MIB,
                seal: seal(),
                local_path: "/m".into(),
            };
            let fence = version.placements[&node(0)].fence;
            let session = sim.observed.sessions.get_mut(&node(0)).unwrap();
            session.task_ended(&model(0), fence, Some(staged));
            sim.commit(Mutation::ReportStaged {
                report: report(&sim),
                seal: seal(),
                local_path: "/m".into(),
                checksum_verified: true,
            });
        }
        let session = sim.observed.sessions.get_mut(&node(0)).unwrap();
        session.hold(model(0), Some(late));
        session.inventory_complete = true;
        let is_loss = |it: &Mutation| matches!(it, Mutation::ReportLost { .. });
        let mutations = plan(&sim.state, &sim.observed, sim.now).mutations;
        assert!(!mutations.iter().any(is_loss), "{mutations:?}");
    }
}
