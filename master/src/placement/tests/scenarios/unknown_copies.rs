//! Restores, and copies that the state does not know.

use super::*;

#[test]
#[ignore = "a simulation"]
fn copies_made_after_the_restored_backup_are_evictable_except_the_last_one() {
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
#[ignore = "a simulation"]
fn drain_waits_to_replicate_copies_made_after_the_restored_backup() {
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
#[ignore = "a simulation"]
fn restoring_a_backup_does_not_delete_a_model_that_was_deleted_and_staged_again() {
    on_fleet::<1>(1, |sim, nodes| {
        let only = model("m", 1);
        put(sim, &only, nodes);
        let deletion = Mutation::DeleteModel {
            model: only.clone(),
            generation: 1,
            scope: DeleteScope::All,
        };
        assert!(sim.commit(deletion));
        let backup = sim.state.encode_snapshot();
        put(sim, &only, nodes);
        sim.restore(&backup);
        sim.run(MINUTE_MS);
        assert!(sim.state.is_staged(&only, &nodes[0]));
    });
}

#[test]
#[ignore = "a simulation"]
fn copy_with_a_mismatched_manifest_is_reported_as_an_error_and_not_evicted() {
    on_fleet::<2>(1, |sim, nodes| {
        let (name, id) = (model("m", 1), &nodes[0]);
        put(sim, &name, nodes);
        sim.node(id).disk.get_mut(&name).unwrap().held.manifest = Digest::sha256(b"other");
        sim.fail_over();
        assert_eq!(put(sim, &model("m", 2), &nodes[..1]), JobStatus::Failed);
        let error = &sim.state.model_version(&name).unwrap().placements[id].last_error;
        assert!(error.as_ref().unwrap().contains("other content"), "{error:?}");
    });
}

/// Stops the second node and forgets it, then updates the pin until the versions on that node are forgotten too.
fn forget_node_and_its_versions(sim: &mut Sim, nodes: &[NodeId; 2]) {
    (1..=3).for_each(|revision| update(sim, revision));
    sim.disconnect(&nodes[1]);
    sim.run(5 * MINUTE_MS);
    let (node, force) = (nodes[1].clone(), false);
    assert!(sim.commit(Mutation::RemoveNode { node, force }));
    (4..=7).for_each(|revision| update(sim, revision));
    assert!(sim.state.model_version(&model("chat", 3)).is_none());
}

#[test]
#[ignore = "a simulation"]
fn old_pin_versions_on_a_removed_node_are_evictable_when_it_rejoins() {
    on_fleet::<2>(3, |sim, nodes| {
        forget_node_and_its_versions(sim, nodes);
        sim.connect(&nodes[1]);
        sim.run(5 * MINUTE_MS);
        assert_eq!(link(sim, &nodes[1]).as_deref(), Some("r7"));
        update(sim, 8);
        assert_eq!(link(sim, &nodes[1]).as_deref(), Some("r8"));
    });
}

#[test]
#[ignore = "a simulation"]
fn version_on_a_rejoining_node_is_protected_if_a_job_requested_it_meanwhile() {
    on_fleet::<2>(3, |sim, nodes| {
        forget_node_and_its_versions(sim, nodes);
        let spot = NodeId("spot".into());
        sim.join(&spot, "other", 1, Access::Real);
        put(sim, &model("chat", 1), std::slice::from_ref(&spot));
        sim.destroy(&spot);
        sim.run(40 * 24 * HOUR_MS);
        assert!(sim.state.model_version(&model("chat", 1)).is_none());
        sim.connect(&nodes[1]);
        sim.run(5 * MINUTE_MS);
        update(sim, 8);
        assert_eq!(sim.intact_copies(&model("chat", 1)), nodes[1..]);
    });
}
