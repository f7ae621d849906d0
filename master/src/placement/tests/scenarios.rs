//! Scenarios in which features interact. Each test runs under many random orders of events.

mod drains;
mod eviction;
mod networks;
mod pins;
mod ranks;
mod rollouts;
mod seeds;
mod unknown_copies;

use super::{
    cluster::{Fault, HOUR_MS, MINUTE_MS, Sim, model, on_pool},
    node::Access,
};
use mooncake_proto::{
    api::JobStatus,
    digest::Digest,
    ids::{ModelRef, NodeId},
};
use mooncake_state::{DeleteScope, PinSettings, invariants, log::Mutation};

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

/// Distributes the model to the targets with a job, and returns the job's status five minutes later.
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
