//! Evictions and their keepers.

use super::*;

#[test]
#[ignore = "a simulation"]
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
#[ignore = "a simulation"]
fn eviction_does_not_rely_on_a_corrupt_copy() {
    on_fleet::<3>(1, |sim, nodes| {
        let old = model("m", 1);
        put(sim, &old, nodes);
        nodes[1..].iter().for_each(|id| rot(sim, id, &old));
        put(sim, &model("m", 2), &nodes[..1]);
        assert!(sim.rereads > 0 && !sim.intact_copies(&old).is_empty());
    });
}

#[test]
#[ignore = "a simulation"]
fn an_eviction_does_not_rely_on_a_draining_node() {
    on_fleet::<2>(1, |sim, nodes| {
        put(sim, &model("m", 1), nodes);
        sim.set_draining(&nodes[1], true);
        assert_eq!(put(sim, &model("m", 2), &nodes[..1]), JobStatus::Failed);
        assert_eq!(sim.evictions, 0);
    });
}

#[test]
#[ignore = "a simulation"]
fn eviction_rereads_the_surviving_copy_only_if_few_are_left_and_it_was_not_just_reread() {
    on_fleet::<5>(1, |sim, nodes| {
        put(sim, &model("m", 0), nodes);
        for (i, rereads) in [0, 0, 1, 1].into_iter().enumerate() {
            // Evict from a node that is not the keeper: a job on the keeper would fail, because it has the last copy.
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

/// Stages a model on both nodes and removes its source. Then commits an eviction on the first node, which has crashed
/// and does not learn of it.
fn delay_eviction(sim: &mut Sim, nodes: &[NodeId; 2]) -> ModelRef {
    let (old, [node, keeper]) = (model("m", 1), nodes.clone());
    put(sim, &old, nodes);
    sim.missing.insert(old.clone());
    sim.disconnect(&node);
    let eviction = Mutation::DeleteModel {
        model: old.clone(),
        generation: sim.state.model_version(&old).unwrap().generation,
        scope: DeleteScope::Evict { node, keeper },
    };
    assert!(sim.commit(eviction));
    sim.run(2 * HOUR_MS);
    old
}

#[test]
#[ignore = "a simulation"]
fn delayed_eviction_is_withdrawn_if_the_other_copy_is_gone_or_corrupt() {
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
#[ignore = "a simulation"]
fn node_cannot_be_removed_if_its_pending_eviction_became_the_last_copy() {
    on_fleet::<2>(1, |sim, nodes| {
        let old = delay_eviction(sim, nodes);
        assert_eq!(sim.can_leave(&nodes[..1]), nodes[..1]);
        sim.run(2 * HOUR_MS);
        rot(sim, &nodes[1], &old);
        assert_eq!(sim.can_leave(&nodes[..1]), []);
    });
}
