//! Restores, and copies that the state does not know.

use super::*;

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
