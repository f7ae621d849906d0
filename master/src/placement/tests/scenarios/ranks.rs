//! Ranks and distances in the choice of space and receivers.

use super::*;

#[test]
#[ignore = "a simulation"]
fn new_node_with_space_for_one_model_stages_the_awaited_or_else_highest_priority_one() {
    for (awaited, winner) in [(None, "b"), (Some("c"), "c")] {
        on_fleet::<1>(4, |sim, _| {
            for (name, priority) in [("a", 0), ("b", 10), ("c", 0)] {
                sim.pin(
                    name,
                    &model(name, 1),
                    PinSettings {
                        priority,
                        ..on_pool("gpu")
                    },
                    false,
                );
            }
            sim.run(5 * MINUTE_MS);
            let new = NodeId("new".into());
            sim.join(&new, "gpu", 1, Access::None);
            sim.node(&new).awaited_pin = awaited.map(String::from);
            sim.connect(&new);
            sim.run(5 * MINUTE_MS);
            assert_eq!(Vec::from_iter(sim.nodes[&new].disk.keys()), [&model(winner, 1)]);
        });
    }
}

#[test]
#[ignore = "a simulation"]
fn drain_chooses_the_nearest_receiver_that_reaches_the_holder() {
    on_fleet::<7>(2, |sim, nodes| {
        for (id, (network, zone)) in
            nodes
                .iter()
                .zip([(0, 0), (1, 0), (1, 0), (1, 0), (1, 0), (0, 1), (0, 0)])
        {
            (sim.node(id).network, sim.node(id).zone) = (network, zone);
            sim.connect(id);
        }
        let only = model("only", 1);
        put(sim, &only, &nodes[..1]);
        sim.set_draining(&nodes[0], true);
        sim.run(MINUTE_MS);
        assert_eq!(sim.intact_copies(&only), [0, 6].map(|at| nodes[at].clone()));
    });
}
