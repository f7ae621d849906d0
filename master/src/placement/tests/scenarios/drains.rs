//! Drains and node removal.

use super::*;

#[test]
#[ignore = "a simulation"]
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
#[ignore = "a simulation"]
fn drain_restores_corrupt_and_missing_copies_on_the_remaining_node() {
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
#[ignore = "a simulation"]
fn drain_is_blocked_until_another_node_has_space() {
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
#[ignore = "a simulation"]
fn stopped_node_cannot_be_removed_while_the_other_copy_is_corrupt() {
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
#[ignore = "a simulation"]
fn drain_finds_the_only_node_that_can_free_space() {
    on_fleet::<70>(1, |sim, nodes| {
        for (i, id) in nodes.iter().enumerate() {
            sim.distribute(&model("own", i), id, std::slice::from_ref(id));
        }
        // This node ranks last as a receiver, but can evict its copy because another node has the model too.
        let (leaving, last) = (&nodes[0], NodeId("z".into()));
        sim.join(&last, "gpu", 1, Access::Real);
        put(sim, &model("own", 1), std::slice::from_ref(&last));
        // Keep the other node with that model from evicting its copy instead.
        sim.node(&nodes[1]).rejects = Some(model("own", 0));
        sim.set_draining(leaving, true);
        sim.run(3 * HOUR_MS);
        assert!(sim.state.is_staged(&model("own", 0), &last));
    });
}

#[test]
#[ignore = "a simulation"]
fn drained_node_id_is_in_service_again_when_it_rejoins_with_a_new_disk() {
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
#[ignore = "a simulation"]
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
#[ignore = "a simulation"]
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
#[ignore = "a simulation"]
fn drain_is_not_reported_as_blocked_while_the_other_nodes_corrupt_copy_is_repaired() {
    on_fleet::<2>(1, |sim, nodes| {
        let both = model("m", 1);
        put(sim, &both, nodes);
        rot(sim, &nodes[1], &both);
        sim.reread(&nodes[1], &both);
        sim.set_draining(&nodes[0], true);
        for _ in 0..20 {
            sim.run(500);
            assert!(!sim.is_blocked(&nodes[0]));
        }
        assert_eq!(sim.can_leave(&nodes[..1]), nodes[..1]);
        sim.retire(&nodes[0]);
    });
}
