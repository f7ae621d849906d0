//! Updates, rollbacks and old versions of pins.

use super::*;

#[test]
#[ignore = "a simulation"]
fn old_pin_versions_are_evicted_and_then_forgotten() {
    on_fleet::<2>(3, |sim, nodes| {
        (1..=10).for_each(|revision| update(sim, revision));
        assert_eq!(link(sim, &nodes[1]).as_deref(), Some("r10"));
        assert_eq!(
            (
                sim.state.model_versions().count(),
                sim.downloads.len(),
                sim.rereads
            ),
            (3, 10, 0)
        );
    });
}

#[test]
#[ignore = "a simulation"]
fn old_version_stays_protected_by_keep_last_copy_or_by_a_callers_job() {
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
#[ignore = "a simulation"]
fn the_versions_of_a_deleted_pin_stay_protected() {
    on_fleet::<1>(1, |sim, nodes| {
        update(sim, 1);
        assert!(sim.commit(Mutation::DeletePin {
            name: "chat".into(),
            owned: None,
            generation: None
        }));
        assert_eq!(put(sim, &model("m", 1), nodes), JobStatus::Failed);
    });
}

#[test]
#[ignore = "a simulation"]
fn update_waits_for_existing_nodes_but_not_for_newly_joined_ones() {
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
#[ignore = "a simulation"]
fn new_node_uses_the_previous_version_until_an_update_made_without_nodes_is_downloaded() {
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
#[ignore = "a simulation"]
fn previous_version_stays_protected_after_an_update_to_it_is_abandoned() {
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
#[ignore = "a simulation"]
fn updates_of_three_pins_all_finish_with_disk_space_for_only_one_extra_version() {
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
#[ignore = "a simulation"]
fn two_pin_updates_finish_although_each_took_the_last_free_space_on_a_different_node() {
    for keep in [1, 2] {
        on_fleet::<2>(2 * keep + 1, |sim, nodes| {
            let settings = PinSettings {
                keep: keep as u32,
                ..on_pool("gpu")
            };
            for (night, name) in [(0, "x"), (0, "y"), (1, "x"), (1, "y")] {
                sim.pin(name, &model(name, night), settings.clone(), false);
                sim.run(5 * MINUTE_MS);
            }
            // Each update fails on one node, and so gives up its turn there.
            for (name, node) in [("x", &nodes[0]), ("y", &nodes[1])] {
                sim.node(node).rejects = Some(model(name, 2));
                sim.pin(name, &model(name, 2), settings.clone(), false);
                sim.run(10 * MINUTE_MS);
            }
            nodes.iter().for_each(|id| sim.node(id).rejects = None);
            sim.run(HOUR_MS);
            for id in nodes {
                sim.update_links(id);
                assert!(sim.nodes[id].links.values().eq(&[model("x", 2), model("y", 2)]));
            }
        });
    }
}

#[test]
#[ignore = "a simulation"]
fn slow_update_does_not_delay_another_pins_update_if_both_fit() {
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
#[ignore = "a simulation"]
fn new_node_gets_the_current_version_while_the_update_waits_for_space() {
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
#[ignore = "a simulation"]
fn failing_update_does_not_reserve_space_against_later_updates() {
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
#[ignore = "a simulation"]
fn pin_keeping_one_version_retains_the_old_one_until_a_newer_one_is_staged() {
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
#[ignore = "a simulation"]
fn pin_with_count_prefers_a_node_that_can_evict_to_one_that_is_too_small() {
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
#[ignore = "a simulation"]
fn pin_with_a_replica_count_is_placed_on_nodes_that_reconnect_without_a_raft_log_entry() {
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
#[ignore = "a simulation"]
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
#[ignore = "a simulation"]
fn large_update_starts_in_batches_and_a_stalled_batch_does_not_block_the_next() {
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
#[ignore = "a simulation"]
fn old_versions_are_released_by_clearing_keep_last_copy_not_by_deleting_the_pin() {
    on_fleet::<1>(3, |sim, _| {
        for revision in 1..=3 {
            sim.pin("chat", &model("chat", revision), on_pool("gpu"), true);
            sim.run(MINUTE_MS);
        }
        let mut deleted = sim.state.clone();
        deleted.apply_entry(
            sim.next_number(),
            Mutation::DeletePin {
                name: "chat".into(),
                owned: None,
                generation: None,
            }
            .at(sim.now_ms),
        );
        assert!(!(1..=3).any(|revision| deleted.is_expendable(&model("chat", revision))));
        update(sim, 4);
        assert_eq!(
            sim.state.pin("chat").unwrap().current.content.model,
            model("chat", 4)
        );
    });
}

#[test]
#[ignore = "a simulation"]
fn main_resolves_to_the_pins_current_version_after_an_update_and_a_rollback() {
    on_fleet::<2>(3, |sim, nodes| {
        let main = |sim: &Sim| sim.main_on(&nodes[0], "chat").unwrap().0;
        update(sim, 1);
        sim.node(&nodes[1]).is_stuck = true;
        sim.lister = Some(nodes[0].clone());
        update(sim, 2);
        assert!(sim.state.is_staged(&model("chat", 2), &nodes[0]) && main(sim) == "r1");
        sim.node(&nodes[1]).is_stuck = false;
        sim.run(MINUTE_MS);
        assert_eq!(main(sim), "r2");
        let (name, generation) = ("chat".into(), sim.state.pin("chat").unwrap().generation);
        let model = model("chat", 1);
        assert!(sim.commit(Mutation::SwitchPin {
            name,
            generation,
            model
        }));
        assert_eq!(main(sim), "r1");
    });
}

#[test]
#[ignore = "a simulation"]
fn old_nodes_keep_the_symlink_of_a_retargeted_pin_until_a_newly_selected_node_has_it() {
    on_fleet(4, |sim, nodes: &[_; 3]| {
        update(sim, 1);
        sim.pin("chat", &model("chat", 1), on_pool("typo"), false);
        sim.run(HOUR_MS);
        assert!(nodes.iter().all(|node| link(sim, node).is_some()));
        let new = NodeId("new".into());
        sim.join(&new, "typo", 4, Access::Real);
        sim.run(5 * MINUTE_MS);
        assert!(link(sim, &new).is_some() && nodes.iter().all(|node| link(sim, node).is_none()));
    });
}
