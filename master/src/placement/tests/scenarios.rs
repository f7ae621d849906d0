//! One meeting of features per test, each under many orders of events.

use super::{
    cluster::{Fault, HOUR_MS, MINUTE_MS, Sim, model, on_pool},
    node::Access,
};
use mooncake_proto::{
    api::JobStatus,
    digest::Digest,
    ids::{ModelRef, NodeId},
};
use mooncake_state::{DeleteScope, Operation, PinSettings, PolicyChange, invariants};

/// Runs the test on `N` nodes of the pool `gpu`, whose disks hold `capacity` models each.
fn on_fleet<const N: usize>(capacity: usize, test: impl Fn(&mut Sim, &[NodeId; N])) {
    for seed in 0..20 {
        let (mut sim, nodes) = (
            Sim::new(seed, None),
            std::array::from_fn(|i| NodeId(format!("n{i}"))),
        );
        nodes
            .iter()
            .for_each(|id| sim.join(id, "gpu", capacity, Access::Real));
        sim.run(MINUTE_MS);
        test(&mut sim, &nodes);
        assert_eq!(sim.violation, None, "seed {seed}");
        invariants::check(&sim.state).unwrap();
    }
}

/// Returns how the job ended.
fn put(sim: &mut Sim, model: &ModelRef, targets: &[NodeId]) -> JobStatus {
    let job = sim.distribute(model, &targets[0], targets);
    sim.run(5 * MINUTE_MS);
    sim.state.job(&job).unwrap().status
}

fn rot(sim: &mut Sim, id: &NodeId, model: &ModelRef) {
    sim.node(id).disk.get_mut(model).unwrap().rotten = true;
}

fn update(sim: &mut Sim, revision: usize) {
    sim.pin("chat", &model("chat", revision), on_pool("gpu"), false);
    sim.run(5 * MINUTE_MS);
}

fn link(sim: &mut Sim, id: &NodeId) -> Option<String> {
    sim.update_links(id);
    sim.nodes[id]
        .links
        .get("chat")
        .map(|model| model.revision.clone())
}

#[test]
fn simultaneous_evictions_leave_exactly_one_copy() {
    on_fleet::<8>(1, |sim, nodes| {
        let (old, new) = (model("m", 1), model("m", 2));
        put(sim, &old, nodes);
        let jobs = nodes
            .each_ref()
            .map(|id| sim.distribute(&new, id, std::slice::from_ref(id)));
        sim.run(5 * MINUTE_MS);
        let completed = jobs
            .iter()
            .filter(|id| sim.state.job(id).unwrap().status == JobStatus::Completed);
        assert_eq!((completed.count(), sim.intact_copies(&old).len()), (7, 1));
    });
}

#[test]
fn an_eviction_does_not_rely_on_a_rotten_copy() {
    on_fleet::<3>(1, |sim, nodes| {
        let old = model("m", 1);
        put(sim, &old, nodes);
        nodes[1..].iter().for_each(|id| rot(sim, id, &old));
        put(sim, &model("m", 2), &nodes[..1]);
        assert!(sim.rereads > 0 && !sim.intact_copies(&old).is_empty());
    });
}

#[test]
fn an_eviction_does_not_rely_on_a_draining_node() {
    on_fleet::<2>(1, |sim, nodes| {
        put(sim, &model("m", 1), nodes);
        sim.set_draining(&nodes[1], true);
        assert_eq!(put(sim, &model("m", 2), &nodes[..1]), JobStatus::Failed);
        assert_eq!(sim.evictions, 0);
    });
}

#[test]
fn a_keeper_is_reread_only_when_copies_are_few_and_only_once_an_hour() {
    on_fleet::<5>(1, |sim, nodes| {
        put(sim, &model("m", 0), nodes);
        for (i, rereads) in [0, 0, 1, 1].into_iter().enumerate() {
            // The keeper's own job would fail.
            let is_keeper = |id: &NodeId| sim.nodes[id].disk.get(&model("m", 0)).map(|copy| copy.reread_ms);
            let oldest = nodes
                .iter()
                .filter_map(|id| Some((is_keeper(id)?, id)))
                .min()
                .unwrap()
                .1;
            assert_eq!(
                put(sim, &model("m", i + 1), std::slice::from_ref(oldest)),
                JobStatus::Completed
            );
            assert_eq!(sim.rereads, rereads, "eviction {i}");
        }
    });
}

#[test]
fn two_nodes_that_drain_together_do_not_rely_on_each_other() {
    on_fleet::<3>(2, |sim, nodes| {
        put(sim, &model("m", 1), &nodes[..2]);
        nodes[..2].iter().for_each(|id| sim.set_draining(id, true));
        sim.run(1_000);
        sim.fail_over();
        sim.run(5 * MINUTE_MS);
        assert_eq!(sim.intact_copies(&model("m", 1)), nodes, "without any poll");
        assert_eq!(sim.can_leave(&nodes[..2]), nodes[..2]);
    });
}

#[test]
fn a_drain_repairs_a_rotten_keeper_and_replaces_a_vanished_one() {
    on_fleet::<2>(2, |sim, nodes| {
        let models = [model("m", 1), model("m", 2)];
        models
            .iter()
            .for_each(|model| assert_eq!(put(sim, model, nodes), JobStatus::Completed));
        rot(sim, &nodes[1], &models[0]);
        sim.node(&nodes[1]).disk.remove(&models[1]);
        sim.set_draining(&nodes[0], true);
        sim.run(5 * MINUTE_MS);
        assert_eq!(sim.can_leave(&nodes[..1]), nodes[..1]);
        models
            .iter()
            .for_each(|model| assert_eq!(sim.intact_copies(model), nodes));
    });
}

#[test]
fn a_drain_is_blocked_until_some_node_has_room() {
    on_fleet::<2>(1, |sim, nodes| {
        put(sim, &model("m", 1), &nodes[..1]);
        put(sim, &model("m", 2), &nodes[1..]);
        sim.set_draining(&nodes[0], true);
        sim.run(10 * MINUTE_MS);
        assert_eq!(sim.can_leave(&nodes[..1]), []);
        sim.join(&NodeId("new".into()), "gpu", 1, Access::None);
        sim.run(5 * MINUTE_MS);
        assert_eq!(sim.can_leave(&nodes[..1]), nodes[..1]);
        sim.retire(&nodes[0]);
    });
}

#[test]
fn a_stopped_node_cannot_leave_while_the_other_copy_is_rotten() {
    on_fleet::<2>(1, |sim, nodes| {
        put(sim, &model("m", 1), nodes);
        rot(sim, &nodes[1], &model("m", 1));
        nodes.iter().for_each(|id| sim.node(id).access = Access::None);
        sim.disconnect(&nodes[0]);
        sim.run(5 * MINUTE_MS);
        assert_eq!(sim.can_leave(&nodes[..1]), []);
    });
}

#[test]
fn old_versions_of_a_pin_make_room_and_are_forgotten() {
    on_fleet::<2>(3, |sim, nodes| {
        (1..=10).for_each(|revision| update(sim, revision));
        assert_eq!(link(sim, &nodes[1]).as_deref(), Some("r10"));
        assert_eq!(
            (sim.state.artifacts().count(), sim.downloads, sim.rereads),
            (3, 10, 0)
        );
    });
}

#[test]
fn an_old_version_stays_protected_if_the_pin_opts_out_or_a_job_asked_for_it() {
    for by_job in [false, true] {
        on_fleet::<1>(3, |sim, nodes| {
            for revision in 1..=4 {
                sim.pin("chat", &model("chat", revision), on_pool("gpu"), !by_job);
                sim.run(MINUTE_MS);
                if by_job && revision == 1 {
                    put(sim, &model("chat", 1), nodes);
                }
            }
            assert_eq!(sim.intact_copies(&model("chat", 1)), nodes);
            assert_eq!(link(sim, &nodes[0]).as_deref(), Some("r3"));
        });
    }
}

#[test]
fn the_versions_of_a_deleted_pin_stay_protected() {
    on_fleet::<1>(1, |sim, nodes| {
        update(sim, 1);
        assert!(sim.commit(PolicyChange::DeletePin { name: "chat".into() }.at(sim.now_ms)));
        assert_eq!(put(sim, &model("m", 1), nodes), JobStatus::Failed);
    });
}

#[test]
fn an_update_waits_for_old_nodes_but_not_for_joiners() {
    on_fleet::<2>(3, |sim, nodes| {
        update(sim, 1);
        sim.node(&nodes[1]).is_stuck = true;
        update(sim, 2);
        let (stuck, quick) = (NodeId("stuck".into()), NodeId("quick".into()));
        for id in [&stuck, &quick] {
            sim.join(id, "gpu", 3, Access::None);
            sim.node(id).is_stuck = *id == stuck;
        }
        sim.run(MINUTE_MS);
        assert_eq!(link(sim, &nodes[0]).as_deref(), Some("r1"));
        assert!(
            sim.nodes[&stuck].tasks.keys().eq([&model("chat", 2)]),
            "the new version comes first"
        );
        assert_eq!(
            link(sim, &quick).as_deref(),
            Some("r1"),
            "and then the one that is still current"
        );
        sim.node(&nodes[1]).is_stuck = false;
        sim.run(MINUTE_MS);
        assert_eq!(link(sim, &nodes[0]).as_deref(), Some("r2"));
    });
}

#[test]
fn a_pool_that_returns_from_zero_falls_back_if_the_update_cannot_be_downloaded() {
    on_fleet::<1>(3, |sim, nodes| {
        update(sim, 1);
        sim.disconnect(&nodes[0]);
        sim.run(5 * MINUTE_MS);
        update(sim, 2);
        assert_eq!(
            sim.state.pin("chat").unwrap().current.content.model,
            model("chat", 2)
        );
        let joiner = NodeId("joiner".into());
        sim.node(&nodes[0]).access = Access::Claimed;
        sim.connect(&nodes[0]);
        sim.join(&joiner, "gpu", 3, Access::Claimed);
        sim.run(5 * MINUTE_MS);
        assert_eq!(link(sim, &joiner).as_deref(), Some("r1"));
        sim.node(&nodes[0]).access = Access::Real;
        sim.run(HOUR_MS);
        assert_eq!(link(sim, &joiner).as_deref(), Some("r2"));
    });
}

#[test]
fn the_one_node_with_real_access_seeds_even_outside_a_large_pool() {
    on_fleet::<50>(3, |sim, nodes| {
        nodes.iter().for_each(|id| sim.node(id).access = Access::Claimed);
        sim.join(&NodeId("z-gateway".into()), "cpu", 3, Access::Real);
        let settings = PinSettings {
            seed: Some(nodes[0].clone()),
            ..on_pool("gpu")
        };
        sim.destroy(&nodes[0]);
        sim.run(MINUTE_MS);
        sim.pin("chat", &model("chat", 1), settings, false);
        sim.run(10 * MINUTE_MS);
        assert_eq!((link(sim, &nodes[49]).as_deref(), sim.downloads), (Some("r1"), 1));
    });
}

#[test]
fn a_node_that_downloaded_once_is_among_the_seeds_of_the_next_version() {
    on_fleet::<2>(3, |sim, nodes| {
        nodes.iter().for_each(|id| sim.node(id).access = Access::Claimed);
        for i in 0..50 {
            sim.join(&NodeId(format!("other-{i}")), "cpu", 3, Access::Claimed);
        }
        sim.join(&NodeId("z-gateway".into()), "cpu", 3, Access::Real);
        let failed_jobs = |sim: &Sim| {
            let jobs = sim.state.jobs();
            jobs.filter(|(_, job)| job.status == JobStatus::Failed).count()
        };
        update(sim, 1);
        let searches = failed_jobs(sim);
        sim.fail_over();
        update(sim, 2);
        assert_eq!(link(sim, &nodes[1]).as_deref(), Some("r2"));
        assert!(searches > 0 && failed_jobs(sim) == searches);
    });
}

#[test]
fn the_node_that_listed_the_source_is_tried_again_after_an_outage() {
    on_fleet::<40>(3, |sim, nodes| {
        nodes
            .iter()
            .for_each(|id| sim.node(id).access = Access::Unreachable);
        sim.lister = Some(nodes[39].clone());
        update(sim, 1);
        sim.node(&nodes[39]).access = Access::Real;
        sim.run(6 * MINUTE_MS);
        assert_eq!(link(sim, &nodes[0]).as_deref(), Some("r1"));
    });
}

/// Both nodes get the model, and the first crashes before it hears of its eviction. The source is gone.
fn delay_eviction(sim: &mut Sim, nodes: &[NodeId; 2]) -> ModelRef {
    let (old, [node, keeper]) = (model("m", 1), nodes.clone());
    put(sim, &old, nodes);
    sim.missing.insert(old.clone());
    sim.disconnect(&node);
    let eviction = Operation::DeleteModel {
        model: old.clone(),
        generation: sim.state.artifact(&old).unwrap().generation,
        scope: DeleteScope::Evict { node, keeper },
    };
    assert!(sim.commit(eviction.at(sim.now_ms)));
    sim.run(2 * HOUR_MS);
    old
}

#[test]
fn a_delayed_eviction_is_withdrawn_if_the_keeper_is_gone_or_rotten() {
    for is_gone in [true, false] {
        on_fleet::<2>(1, |sim, nodes| {
            let old = delay_eviction(sim, nodes);
            match is_gone {
                true => sim.destroy(&nodes[1]),
                false => rot(sim, &nodes[1], &old),
            }
            sim.run(5 * MINUTE_MS);
            sim.connect(&nodes[0]);
            sim.run(5 * MINUTE_MS);
            assert!(sim.state.is_staged(&old, &nodes[0]) && sim.evictions == 0);
        });
    }
}

#[test]
fn a_node_cannot_leave_with_an_evicted_copy_that_became_the_last() {
    on_fleet::<2>(1, |sim, nodes| {
        let old = delay_eviction(sim, nodes);
        assert_eq!(sim.can_leave(&nodes[..1]), nodes[..1]);
        sim.run(2 * HOUR_MS);
        rot(sim, &nodes[1], &old);
        assert_eq!(sim.can_leave(&nodes[..1]), []);
    });
}

#[test]
fn an_abandoned_update_to_a_kept_version_leaves_it_kept() {
    on_fleet::<2>(3, |sim, nodes| {
        (1..=2).for_each(|revision| update(sim, revision));
        let revisions = |sim: &Sim| {
            let versions = sim.state.pin("chat").unwrap().versions();
            Vec::from_iter(versions.map(|version| version.content.model.revision.clone()))
        };
        for (next, expected) in [(2, ["r2", "r1"].as_slice()), (3, &["r2", "r3", "r1"])] {
            sim.pin("chat", &model("chat", 1), on_pool("gpu"), false);
            assert_eq!(revisions(sim), ["r2", "r1"]);
            sim.pin("chat", &model("chat", next), on_pool("gpu"), false);
            assert_eq!(revisions(sim), expected);
            assert!(!sim.state.is_expendable(&model("chat", 1)));
        }
        update(sim, 1);
        assert_eq!(revisions(sim), ["r1", "r2"]);
        assert_eq!(link(sim, &nodes[0]).as_deref(), Some("r1"));
    });
}

#[test]
fn a_drain_reaches_the_only_node_that_can_make_room() {
    on_fleet::<70>(1, |sim, nodes| {
        for (i, id) in nodes.iter().enumerate() {
            sim.distribute(&model("own", i), id, std::slice::from_ref(id));
        }
        // The last in the ranking, and its copy is not the only one.
        let (leaving, last) = (&nodes[0], NodeId("z".into()));
        sim.join(&last, "gpu", 1, Access::Real);
        put(sim, &model("own", 1), std::slice::from_ref(&last));
        // Keeps the other holder from making room instead.
        sim.observed.sessions.get_mut(&nodes[1]).unwrap().reclaims_space = false;
        sim.set_draining(leaving, true);
        sim.run(3 * HOUR_MS);
        assert!(sim.state.is_staged(&model("own", 0), &last));
    });
}

#[test]
fn a_drain_sends_no_copies_to_clients_that_cannot_check_them() {
    on_fleet::<3>(2, |sim, nodes| {
        put(sim, &model("m", 1), &nodes[..1]);
        for id in &nodes[1..] {
            sim.observed.sessions.get_mut(id).unwrap().reclaims_space = false;
        }
        sim.set_draining(&nodes[0], true);
        assert_eq!(sim.can_leave(&nodes[..1]), []);
        assert_eq!(sim.intact_copies(&model("m", 1)), nodes[..1]);
    });
}

#[test]
fn updates_of_several_pins_share_space_for_one_more_version() {
    for keep in [1, 2] {
        on_fleet::<3>(3 * keep + 1, |sim, _| {
            let settings = PinSettings {
                keep: keep as u32,
                ..on_pool("gpu")
            };
            for night in 0..5 {
                for name in ["x", "y", "z"] {
                    sim.pin(name, &model(name, night), settings.clone(), false);
                }
                sim.run(5 * MINUTE_MS);
                assert!(
                    sim.state.pins().all(|(_, pin)| pin.pending.is_none()),
                    "night {night}"
                );
            }
            assert!(
                sim.state
                    .jobs()
                    .all(|(_, job)| job.status == JobStatus::Completed)
            );
        });
    }
}

#[test]
fn a_slow_update_delays_no_other_that_fits_beside_it() {
    on_fleet::<1>(4, |sim, [node]| {
        sim.pin("slow", &model("slow", 0), on_pool("gpu"), false);
        update(sim, 0);
        sim.pin("slow", &model("slow", 1), on_pool("gpu"), false);
        while sim.nodes[node].disk.len() < 3 {
            sim.run(500);
        }
        sim.node(node).is_stuck = true;
        update(sim, 1);
        assert!(sim.nodes[node].tasks.contains_key(&model("chat", 1)));
    });
}

#[test]
fn a_joiner_gets_the_current_version_while_its_update_waits_for_space() {
    on_fleet::<2>(9, |sim, nodes| {
        sim.pin("slow", &model("slow", 0), on_pool("gpu"), false);
        update(sim, 0);
        sim.node(&nodes[1]).is_stuck = true;
        sim.pin("slow", &model("slow", 1), on_pool("gpu"), false);
        update(sim, 1);
        let joiner = NodeId("joiner".into());
        sim.join(&joiner, "gpu", 1, Access::None);
        sim.node(&joiner).is_stuck = true;
        sim.run(MINUTE_MS);
        assert!(sim.nodes[&joiner].tasks.contains_key(&model("chat", 0)));
    });
}

#[test]
fn a_failing_update_does_not_keep_the_space_from_later_ones() {
    on_fleet::<2>(3, |sim, nodes| {
        sim.pin("broken", &model("broken", 0), on_pool("gpu"), false);
        update(sim, 0);
        sim.missing.insert(model("broken", 1));
        sim.pin("broken", &model("broken", 1), on_pool("gpu"), false);
        update(sim, 1);
        assert_eq!(link(sim, &nodes[0]).as_deref(), Some("r1"));
    });
}

#[test]
fn keep_one_retains_its_version_until_an_update_without_nodes_has_arrived() {
    on_fleet::<1>(3, |sim, [holder]| {
        let settings = PinSettings {
            keep: 1,
            ..on_pool("gpu")
        };
        sim.pin("chat", &model("chat", 0), settings.clone(), false);
        sim.run(MINUTE_MS);
        sim.disconnect(holder);
        sim.run(5 * MINUTE_MS);
        for revision in 1..=2 {
            sim.missing.insert(model("chat", revision));
            sim.pin("chat", &model("chat", revision), settings.clone(), false);
        }
        let joiner = NodeId("joiner".into());
        sim.connect(holder);
        sim.join(&joiner, "gpu", 3, Access::Real);
        sim.run(5 * MINUTE_MS);
        assert_eq!(link(sim, &joiner).as_deref(), Some("r0"));

        sim.pin("chat", &model("chat", 3), settings, false);
        sim.run(5 * MINUTE_MS);
        assert!(sim.state.is_expendable(&model("chat", 0)));
    });
}

#[test]
fn a_count_prefers_a_node_that_can_evict_to_one_that_is_too_small() {
    on_fleet::<2>(1, |sim, nodes| {
        put(sim, &model("m", 1), nodes);
        sim.join(&NodeId("a-tiny".into()), "gpu", 0, Access::Real);
        let settings = PinSettings {
            count: Some(1),
            ..on_pool("gpu")
        };
        sim.pin("chat", &model("chat", 1), settings, false);
        sim.run(5 * MINUTE_MS);
        assert_eq!(link(sim, &nodes[0]).as_deref(), Some("r1"));
    });
}

#[test]
fn a_damaged_last_copy_is_repaired_through_another_node() {
    on_fleet::<2>(1, |sim, nodes| {
        let only = model("m", 1);
        put(sim, &only, &nodes[..1]);
        sim.node(&nodes[0]).access = Access::None;
        rot(sim, &nodes[0], &only);
        sim.reread(&nodes[0], &only);
        sim.run(5 * MINUTE_MS);
        assert_eq!(sim.intact_copies(&only), nodes);
    });
}

#[test]
fn a_new_disk_under_a_drained_id_is_in_service() {
    on_fleet::<2>(3, |sim, nodes| {
        update(sim, 1);
        sim.set_draining(&nodes[0], true);
        assert_eq!(sim.can_leave(&nodes[..1]), nodes[..1]);
        sim.retire(&nodes[0]);
        sim.join(&nodes[0], "gpu", 3, Access::None);
        sim.run(MINUTE_MS);
        assert_eq!(link(sim, &nodes[0]).as_deref(), Some("r1"));
    });
}

#[test]
fn copies_that_a_backup_does_not_know_are_evictable_except_the_last() {
    on_fleet::<2>(1, |sim, nodes| {
        let backup = sim.state.encode_snapshot();
        put(sim, &model("m", 1), nodes);
        sim.restore(&backup);
        assert_eq!(put(sim, &model("m", 2), &nodes[..1]), JobStatus::Completed);
        assert_eq!(put(sim, &model("m", 2), &nodes[1..]), JobStatus::Failed);
        assert!(sim.state.is_staged(&model("m", 1), &nodes[1]));
    });
}

#[test]
fn a_pin_with_a_count_finds_nodes_that_reconnect_without_a_log_entry() {
    on_fleet::<2>(3, |sim, nodes| {
        let sessions = std::mem::take(&mut sim.observed.sessions);
        sim.fail_over();
        let settings = PinSettings {
            count: Some(2),
            ..on_pool("gpu")
        };
        sim.pin("chat", &model("chat", 1), settings, false);
        sim.run(2_000);
        sim.observed.sessions = sessions;
        sim.run(MINUTE_MS);
        assert_eq!(sim.intact_copies(&model("chat", 1)), nodes);
    });
}

#[test]
fn a_repair_finds_the_one_node_with_real_access_in_a_large_fleet() {
    on_fleet::<100>(1, |sim, nodes| {
        let only = model("m", 1);
        put(sim, &only, &nodes[..1]);
        nodes[..99]
            .iter()
            .for_each(|id| sim.node(id).access = Access::Claimed);
        rot(sim, &nodes[0], &only);
        sim.reread(&nodes[0], &only);
        sim.run(HOUR_MS);
        assert!(sim.intact_copies(&only).contains(&nodes[0]));
    });
}

#[test]
fn a_drain_waits_for_copies_that_a_backup_does_not_know() {
    on_fleet::<2>(1, |sim, nodes| {
        sim.set_draining(&nodes[0], true);
        let backup = sim.state.encode_snapshot();
        sim.set_draining(&nodes[0], false);
        put(sim, &model("m", 1), &nodes[..1]);
        sim.fault = Some(Fault::UnknownCopiesAreIgnored);
        sim.restore(&backup);
        sim.run(MINUTE_MS);
        assert_eq!(sim.can_leave(&nodes[..1]), []);
        sim.fault = None;
        sim.run(5 * MINUTE_MS);
        assert_eq!(sim.can_leave(&nodes[..1]), nodes[..1]);
        sim.retire(&nodes[0]);
    });
}

#[test]
fn a_restore_does_not_repeat_a_deletion() {
    on_fleet::<1>(1, |sim, nodes| {
        let only = model("m", 1);
        put(sim, &only, nodes);
        let deletion = Operation::DeleteModel {
            model: only.clone(),
            generation: 1,
            scope: DeleteScope::All,
        };
        assert!(sim.commit(deletion.at(sim.now_ms)));
        let backup = sim.state.encode_snapshot();
        put(sim, &only, nodes);
        sim.restore(&backup);
        sim.run(MINUTE_MS);
        assert!(sim.state.is_staged(&only, &nodes[0]));
    });
}

#[test]
fn a_copy_with_other_content_is_listed_and_never_evicted() {
    on_fleet::<2>(1, |sim, nodes| {
        let (name, id) = (model("m", 1), &nodes[0]);
        put(sim, &name, nodes);
        sim.node(id).disk.get_mut(&name).unwrap().held.manifest = Digest::sha256(b"other");
        sim.fail_over();
        assert_eq!(put(sim, &model("m", 2), &nodes[..1]), JobStatus::Failed);
        let error = &sim.state.artifact(&name).unwrap().placements[id].last_error;
        assert!(error.as_ref().unwrap().contains("other content"), "{error:?}");
    });
}

#[test]
fn a_node_falls_back_past_versions_whose_source_is_gone() {
    on_fleet::<1>(4, |sim, nodes| {
        let pin = |sim: &mut Sim, revision| {
            sim.pin(
                "chat",
                &model("chat", revision),
                PinSettings {
                    keep: 3,
                    ..on_pool("gpu")
                },
                false,
            );
            sim.run(5 * MINUTE_MS);
        };
        pin(sim, 1);
        sim.destroy(&nodes[0]);
        sim.run(5 * MINUTE_MS);
        for revision in [2, 3] {
            sim.missing.insert(model("chat", revision));
            pin(sim, revision);
        }
        sim.join(&nodes[0], "gpu", 4, Access::Real);
        sim.run(5 * MINUTE_MS);
        assert_eq!(link(sim, &nodes[0]).as_deref(), Some("r1"));
    });
}

#[test]
fn a_large_update_starts_in_portions_and_a_stalled_portion_blocks_nothing() {
    let mut sim = Sim::new(0, None);
    for id in (0..100).map(|i| NodeId(format!("n{i}"))) {
        sim.join(&id, "gpu", 30, Access::Real);
        sim.node(&id).is_stuck = true;
    }
    for name in (0..25).map(|i| format!("pin{i}")) {
        sim.pin(&name, &model(&name, 1), on_pool("gpu"), false);
    }
    for jobs in [20, 25] {
        sim.run(20_000);
        assert_eq!(sim.state.live_job_count(), jobs);
    }
}

#[test]
fn a_new_leader_drains_to_the_emptiest_node_even_if_another_reconnects_first() {
    on_fleet::<3>(3, |sim, nodes| {
        put(sim, &model("m", 1), &nodes[..1]);
        put(sim, &model("m", 2), &nodes[1..2]);
        sim.set_draining(&nodes[0], true);
        sim.disconnect(&nodes[2]);
        sim.fail_over();
        sim.run(2_000);
        sim.connect(&nodes[2]);
        sim.run(MINUTE_MS);
        assert_eq!(
            sim.intact_copies(&model("m", 1)),
            [nodes[0].clone(), nodes[2].clone()]
        );
    });
}

#[test]
fn a_drain_waits_for_the_repair_of_an_only_copy() {
    on_fleet::<2>(1, |sim, nodes| {
        let only = model("m", 1);
        put(sim, &only, &nodes[..1]);
        sim.missing.insert(only.clone());
        rot(sim, &nodes[0], &only);
        sim.set_draining(&nodes[0], true);
        sim.run(20 * MINUTE_MS);
        assert_eq!(sim.can_leave(&nodes[..1]), []);
        sim.missing.clear();
        sim.run(2 * HOUR_MS);
        assert_eq!(sim.can_leave(&nodes[..1]), nodes[..1]);
        assert_eq!(sim.intact_copies(&only), nodes);
    });
}

#[test]
fn old_versions_are_released_by_opting_in_again_but_not_by_deleting_the_pin() {
    on_fleet::<1>(3, |sim, _| {
        for revision in 1..=3 {
            sim.pin("chat", &model("chat", revision), on_pool("gpu"), true);
            sim.run(MINUTE_MS);
        }
        let mut deleted = sim.state.clone();
        deleted.apply(
            sim.next_number(),
            &PolicyChange::DeletePin { name: "chat".into() }.at(sim.now_ms),
        );
        assert!(!(1..=3).any(|revision| deleted.is_expendable(&model("chat", revision))));
        update(sim, 4);
        assert_eq!(
            sim.state.pin("chat").unwrap().current.content.model,
            model("chat", 4)
        );
    });
}
