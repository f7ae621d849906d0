//! Pins keep their links while nodes and versions change.

use super::*;
use mooncake_proto::{api::MinReady, labels::CORDONED};

fn counted(sim: &mut Sim, name: &str, revision: usize, count: u32) {
    let settings = PinSettings {
        count: Some(count),
        ..on_pool("gpu")
    };
    sim.pin(name, &model(name, revision), settings, false);
    sim.run(5 * MINUTE_MS);
}

/// The nodes that link `chat`.
fn linked(sim: &mut Sim, nodes: &[NodeId]) -> Vec<NodeId> {
    nodes
        .iter()
        .filter(|id| link(sim, id).is_some())
        .cloned()
        .collect()
}

fn label(sim: &mut Sim, node: &NodeId, key: &str, value: &str) {
    let (node, assigned) = (node.clone(), [(key.into(), Some(value.into()))].into());
    assert!(sim.commit(Mutation::LabelNode {
        node,
        assigned,
        managed: None
    }));
}

#[test]
#[ignore = "a simulation"]
fn node_keeps_the_pins_symlink_until_its_replacement_node_has_the_symlink() {
    for how in ["drain", "relabel", "retarget"] {
        on_fleet::<2>(3, |sim, nodes @ [old, new]| {
            counted(sim, "chat", 1, 1);
            assert_eq!(linked(sim, nodes), nodes[..1]);
            sim.node(new).is_stuck = true;
            match how {
                "drain" => sim.set_draining(old, true),
                "relabel" => label(sim, old, "pool", "other"),
                _ => sim.pin(
                    "chat",
                    &model("chat", 1),
                    PinSettings {
                        nodes: [new.clone()].into(),
                        ..on_pool("gpu")
                    },
                    false,
                ),
            }
            sim.run(5_000);
            sim.fail_over();
            sim.run(MINUTE_MS);
            assert_eq!(linked(sim, nodes), nodes[..1], "{how}");
            assert_eq!(sim.can_leave(&nodes[..1]), []);
            sim.node(new).is_stuck = false;
            sim.run(5 * MINUTE_MS);
            assert_eq!(linked(sim, nodes), nodes[1..], "{how}");
        });
    }
}

#[test]
#[ignore = "a simulation"]
fn draining_node_keeps_the_pins_symlink_if_its_replacement_node_dies_or_fails() {
    on_fleet::<2>(3, |sim, nodes @ [old, new]| {
        counted(sim, "chat", 1, 1);
        sim.node(new).is_read_only = true;
        sim.set_draining(old, true);
        sim.run(10 * MINUTE_MS);
        assert!(link(sim, old).is_some() && sim.can_leave(&nodes[..1]).is_empty());
        sim.destroy(new);
        sim.run(10 * MINUTE_MS);
        assert!(link(sim, old).is_some());
    });
}

#[test]
#[ignore = "a simulation"]
fn returning_node_is_chosen_again_and_the_transfer_to_its_replacement_stops() {
    on_fleet::<2>(3, |sim, nodes @ [old, new]| {
        counted(sim, "chat", 1, 1);
        sim.node(new).is_stuck = true;
        sim.disconnect(old);
        sim.run(2 * MINUTE_MS);
        assert!(sim.state.pin("chat").unwrap().chosen.contains(new));
        sim.connect(old);
        sim.run(5_000);
        assert_eq!(
            (linked(sim, nodes), sim.state.live_job_count()),
            (nodes[..1].to_vec(), 0)
        );
    });
}

#[test]
#[ignore = "a simulation"]
fn nodes_reconnecting_one_by_one_do_not_cause_pinned_models_to_move_between_them() {
    on_fleet::<3>(2, |sim, nodes| {
        ["a", "b", "c"].iter().for_each(|name| counted(sim, name, 1, 1));
        nodes.iter().for_each(|id| sim.disconnect(id));
        sim.run(HOUR_MS);
        for id in nodes {
            sim.connect(id);
            sim.run(2_000);
        }
        sim.run(5 * MINUTE_MS);
        assert!(sim.nodes.values().all(|node| node.disk.len() == 1));
    });
}

#[test]
#[ignore = "a simulation"]
fn pin_with_count_avoids_read_only_nodes_and_spreads_over_racks() {
    on_fleet::<5>(3, |sim, nodes| {
        for (id, rack) in nodes.iter().zip(["a", "a", "a", "b", "b"]) {
            label(sim, id, "rack", rack);
        }
        [0, 3]
            .iter()
            .for_each(|at| sim.node(&nodes[*at]).is_read_only = true);
        counted(sim, "chat", 1, 2);
        let linked = linked(sim, nodes);
        assert!(
            linked.len() == 2 && linked[0] < nodes[3] && linked[1] == nodes[4],
            "{linked:?}"
        );
    });
}

#[test]
#[ignore = "a simulation"]
fn rapid_updates_let_some_finish_and_end_at_the_newest() {
    on_fleet::<2>(4, |sim, [quick, slow]| {
        update(sim, 0);
        sim.node(slow).transfer_ms = 20_000;
        for revision in 1..=12 {
            sim.pin("chat", &model("chat", revision), on_pool("gpu"), false);
            sim.run(5_000);
        }
        assert_ne!(link(sim, quick).as_deref(), Some("r0"));
        sim.run(5 * MINUTE_MS);
        assert_eq!(link(sim, slow).as_deref(), Some("r12"));
    });
}

#[test]
#[ignore = "a simulation"]
fn failing_update_is_skipped_for_the_queued_one() {
    on_fleet::<1>(4, |sim, [node]| {
        update(sim, 0);
        sim.node(node).transfer_ms = 20_000;
        sim.broken.insert(model("chat", 2), "checksum_mismatch");
        for revision in 1..=30 {
            sim.pin("chat", &model("chat", revision), on_pool("gpu"), false);
            sim.run(3_000);
        }
        assert_ne!(
            link(sim, node).as_deref(),
            Some("r0"),
            "even while updates keep coming"
        );
    });
}

#[test]
#[ignore = "a simulation"]
fn pin_switches_version_at_min_ready_and_the_lagging_node_keeps_its_old_symlink() {
    on_fleet::<4>(3, |sim, nodes| {
        update(sim, 1);
        sim.node(&nodes[3]).is_read_only = true;
        for (percent, expected) in [(76, "r1"), (75, "r2")] {
            sim.terms.min_ready = MinReady::Percent(percent);
            assert_eq!(link(sim, &nodes[3]).as_deref(), Some("r1"));
            update(sim, 2);
            assert_eq!(link(sim, &nodes[0]).as_deref(), Some(expected));
        }
        assert_eq!(link(sim, &nodes[3]).as_deref(), Some("r1"));
    });
}

#[test]
#[ignore = "a simulation"]
fn restarting_the_node_where_an_update_fails_does_not_switch_the_pin() {
    on_fleet::<2>(3, |sim, [good, bad]| {
        update(sim, 1);
        sim.node(bad).is_read_only = true;
        update(sim, 2);
        sim.stop_cleanly(bad);
        sim.run(2_000);
        sim.connect(bad);
        sim.run(5 * MINUTE_MS);
        assert_eq!(link(sim, good).as_deref(), Some("r1"));
        sim.stop_cleanly(bad);
        sim.run(5 * MINUTE_MS);
        assert_eq!(
            link(sim, good).as_deref(),
            Some("r2"),
            "a node that is gone delays nothing"
        );
    });
}

#[test]
#[ignore = "a simulation"]
fn held_pin_update_is_staged_but_not_activated_and_new_node_gets_current_version_first() {
    on_fleet::<1>(3, |sim, [node]| {
        update(sim, 1);
        sim.stop_cleanly(node);
        sim.terms.hold = true;
        update(sim, 2);
        let joiner = NodeId("joiner".into());
        sim.connect(node);
        sim.join(&joiner, "gpu", 3, Access::None);
        sim.node(&joiner).is_stuck = true;
        sim.run(30_000);
        assert!(sim.nodes[&joiner].tasks.keys().eq([&model("chat", 1)]));
        sim.node(&joiner).is_stuck = false;
        sim.run(HOUR_MS);
        assert_eq!(
            (
                link(sim, node).as_deref(),
                sim.intact_copies(&model("chat", 2)).len()
            ),
            (Some("r1"), 2)
        );
        sim.terms.hold = false;
        update(sim, 2);
        assert_eq!(link(sim, &joiner).as_deref(), Some("r2"));
    });
}

#[test]
#[ignore = "a simulation"]
fn cordoned_node_keeps_its_old_symlink_and_receives_no_new_versions() {
    on_fleet::<2>(3, |sim, nodes @ [cordoned, other]| {
        update(sim, 1);
        assert_eq!(linked(sim, nodes), nodes);
        label(sim, cordoned, CORDONED, "true");
        update(sim, 2);
        counted(sim, "new", 1, 2);
        assert_eq!(nodes.each_ref().map(|id| link(sim, id).unwrap()), ["r1", "r2"]);
        assert_eq!(
            (sim.nodes[cordoned].disk.len(), sim.nodes[other].disk.len()),
            (1, 3)
        );
        label(sim, cordoned, CORDONED, "false");
        sim.run(5 * MINUTE_MS);
        assert_eq!(link(sim, cordoned).as_deref(), Some("r2"));
    });
}

#[test]
#[ignore = "a simulation"]
fn nodes_using_a_pinned_version_receive_it_even_beyond_the_pins_replica_count() {
    on_fleet::<3>(3, |sim, nodes| {
        (1..=2).for_each(|revision| counted(sim, "chat", revision, 1));
        for (users, expected) in [(&nodes[1..], &nodes[1..]), (&nodes[2..], &nodes[2..])] {
            let in_use = [(model("chat", 1), users.iter().cloned().collect())].into();
            assert!(sim.commit(Mutation::UsePin {
                name: "chat".into(),
                in_use
            }));
            sim.run(5 * MINUTE_MS);
            assert_eq!(linked(sim, nodes), expected);
        }
        assert_eq!(sim.intact_copies(&model("chat", 1)), nodes);
    });
}

#[test]
#[ignore = "a simulation"]
fn a_version_in_use_outlasts_keep_until_the_next_update_after_its_use() {
    on_fleet::<2>(5, |sim, nodes| {
        let set_use = |sim: &mut Sim, revision| {
            let (name, in_use) = (
                "chat".into(),
                [(model("chat", revision), [nodes[0].clone()].into())].into(),
            );
            assert!(sim.commit(Mutation::UsePin { name, in_use }));
        };
        let kept = |sim: &Sim| {
            let versions = sim.state.pin("chat").unwrap().versions();
            String::from_iter(versions.map(|version| &*version.content.model.revision))
        };
        update(sim, 1);
        update(sim, 2);
        set_use(sim, 1);
        update(sim, 3);
        assert_eq!(kept(sim), "r3r2r1");
        // The use of r1 ends, as it does between the deletion of a pod and the start of its replacement.
        set_use(sim, 3);
        sim.run(5 * MINUTE_MS);
        assert_eq!(kept(sim), "r3r2r1");
        update(sim, 4);
        assert_eq!(kept(sim), "r4r3");
    });
}

#[test]
#[ignore = "a simulation"]
fn source_with_wrong_content_is_retried_with_backoff_even_as_nodes_join() {
    on_fleet::<2>(3, |sim, _| {
        sim.broken.insert(model("chat", 1), "checksum_mismatch");
        update(sim, 1);
        for hour in 0..24 {
            sim.join(&NodeId(format!("joiner-{hour}")), "gpu", 3, Access::Real);
            sim.run(HOUR_MS);
        }
        assert!((3..=10).contains(&sim.downloads.len()), "{}", sim.downloads.len());
    });
}

#[test]
#[ignore = "a simulation"]
fn old_node_keeps_symlink_and_copy_until_the_pins_new_node_has_joined_and_staged() {
    on_fleet::<1>(3, |sim, [old]| {
        let (new, only) = (NodeId("new".into()), model("chat", 1));
        update(sim, 1);
        sim.pin("chat", &only, on_pool("other"), false);
        sim.run(HOUR_MS);
        assert!(link(sim, old).is_some());
        sim.join(&new, "other", 3, Access::None);
        sim.join(&NodeId("archive".into()), "archive", 3, Access::None);
        sim.node(&new).is_stuck = true;
        put(sim, &only, &[NodeId("archive".into())]);
        let generation = sim.state.model_version(&only).unwrap().generation;
        assert!(
            sim.state
                .plan_deletion(&only, generation, &DeleteScope::Nodes(vec![old.clone()]))
                .is_err()
        );
        sim.node(&new).is_stuck = false;
        sim.run(5 * MINUTE_MS);
        assert!(link(sim, old).is_none() && link(sim, &new).is_some());
    });
}

#[test]
#[ignore = "a simulation"]
fn a_node_that_was_down_during_an_update_does_not_delay_it_on_its_return() {
    on_fleet::<2>(3, |sim, nodes @ [steady, crashed]| {
        update(sim, 1);
        nodes.iter().for_each(|id| sim.node(id).is_stuck = true);
        update(sim, 2);
        sim.disconnect(crashed);
        // A stall timeout would move the download to the other node, which stays stuck.
        sim.run(2 * MINUTE_MS);
        sim.connect(crashed);
        sim.run(MINUTE_MS);
        sim.node(steady).is_stuck = false;
        sim.run(MINUTE_MS);
        assert_eq!(link(sim, steady).as_deref(), Some("r2"));
    });
}

#[test]
#[ignore = "a simulation"]
fn node_restart_does_not_skip_a_pending_update_for_the_queued_one() {
    on_fleet::<1>(4, |sim, [node]| {
        update(sim, 0);
        sim.node(node).is_stuck = true;
        (1..=3).for_each(|revision| update(sim, revision));
        sim.stop_cleanly(node);
        sim.run(2_000);
        assert!(sim.state.pin("chat").unwrap().queued().is_some());
    });
}

#[test]
#[ignore = "a simulation"]
fn next_update_waits_for_a_node_that_missed_the_previous_one() {
    on_fleet::<2>(3, |sim, [quick, straggler]| {
        update(sim, 1);
        sim.node(straggler).is_read_only = true;
        for (revision, min_ready) in [(2, MinReady::Nodes(1)), (3, MinReady::ALL)] {
            sim.terms.min_ready = min_ready;
            update(sim, revision);
            assert_eq!(link(sim, quick).as_deref(), Some("r2"));
        }
    });
}

#[test]
#[ignore = "a simulation"]
fn main_resolves_to_the_remaining_pins_version_after_a_canary_pin_is_deleted() {
    on_fleet::<1>(3, |sim, [node]| {
        update(sim, 1);
        sim.pin("canary", &model("chat", 2), on_pool("gpu"), false);
        sim.run(MINUTE_MS);
        assert_eq!(sim.main_on(node, "chat").unwrap().0, "r2");
        assert!(sim.commit(Mutation::DeletePin {
            name: "canary".into(),
            owned: None,
            generation: None
        }));
        assert_eq!(sim.main_on(node, "chat").unwrap().0, "r1");
    });
}
