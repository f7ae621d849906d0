//! Failure scenarios that hit a pool during the simulated year. Each scenario creates its own pin, which must converge
//! despite the failure.

use super::{
    cluster::{MINUTE_MS, Sim, model, on_pool},
    node::Access,
};
use mooncake_proto::ids::{ModelRef, NodeId};
use mooncake_state::{DeleteScope, PinSettings, log::Mutation};
use rand::{RngExt, seq::SliceRandom};

const PIN: &str = "trouble";

pub const ALL: [fn(&mut Trouble<'_>); 6] = [
    restart,
    rapid_updates,
    read_only_node,
    slow_replacement,
    broken_source,
    separate_networks,
];

pub struct Trouble<'a> {
    sim: &'a mut Sim,
    pool: &'a str,
    nodes: Vec<NodeId>,
    /// The versions that the scenario's pin has had so far.
    versions: Vec<ModelRef>,
}

impl<'a> Trouble<'a> {
    /// Runs one scenario on the pool, and then deletes its pin and models.
    pub fn run(sim: &'a mut Sim, pool: &'a str, trouble: fn(&mut Trouble<'_>)) {
        let nodes = sim.nodes.iter().filter(|(_, node)| node.pool == pool);
        let mut nodes = Vec::from_iter(nodes.map(|(id, _)| id.clone()));
        nodes.shuffle(&mut sim.rng);
        let mut this = Self {
            sim,
            pool,
            nodes,
            versions: Vec::new(),
        };
        trouble(&mut this);
        let Self {
            sim, nodes, versions, ..
        } = this;
        sim.commit(Mutation::DeletePin {
            name: PIN.into(),
            owned: None,
            generation: None,
        });
        sim.broken.clear();
        for id in &nodes {
            (sim.node(id).transfer_ms, sim.node(id).is_read_only) = (0, false);
        }
        sim.run(MINUTE_MS);
        for model in versions {
            let (generation, scope) = (
                sim.state.model_version(&model).map_or(0, |a| a.generation),
                DeleteScope::All,
            );
            sim.commit(Mutation::DeleteModel {
                model,
                generation,
                scope,
            });
        }
    }

    fn update(&mut self, count: Option<u32>) -> ModelRef {
        let model = model(PIN, self.sim.next_number() as usize);
        let settings = PinSettings {
            count,
            keep: 1,
            ..on_pool(self.pool)
        };
        self.sim.pin(PIN, &model, settings, false);
        self.versions.push(model.clone());
        model
    }

    fn create(&mut self, count: Option<u32>) -> ModelRef {
        let model = self.update(count);
        self.settle(&model);
        model
    }

    fn current(&self) -> ModelRef {
        self.sim.state.pin(PIN).unwrap().current.content.model.clone()
    }

    fn chosen(&self) -> NodeId {
        self.sim
            .state
            .pin(PIN)
            .unwrap()
            .chosen
            .first()
            .unwrap_or(&self.nodes[0])
            .clone()
    }

    /// Lets time pass, and then requires that the pin links this version on as many nodes as it wants.
    fn settle(&mut self, model: &ModelRef) {
        self.sim.run(10 * MINUTE_MS);
        self.nodes.iter().for_each(|id| self.sim.update_links(id));
        let linked = self
            .nodes
            .iter()
            .filter(|id| self.sim.nodes[*id].links.get(PIN) == Some(model))
            .count();
        let wanted = self
            .sim
            .state
            .pin(PIN)
            .unwrap()
            .settings
            .count
            .map_or(self.nodes.len(), |count| count as usize);
        self.sim.require(linked == wanted, || {
            format!("{model} did not advance: {linked} of {wanted} nodes link it")
        });
    }
}

/// The pool is switched off during an update that cannot be downloaded, and boots node by node.
fn restart(t: &mut Trouble<'_>) {
    let good = t.create(Some(2));
    let bad = t.update(Some(2));
    t.sim.broken.insert(bad, "checksum_mismatch");
    t.sim.run(2 * MINUTE_MS);
    t.nodes.iter().for_each(|id| t.sim.stop_cleanly(id));
    let off_ms = t.sim.rng.random_range(1_000..2 * MINUTE_MS);
    t.sim.run(off_ms);
    for id in &t.nodes {
        t.sim.connect(id);
        t.sim.run(500);
    }
    let current = t.current();
    t.sim
        .require(current == good, || format!("a restart promoted {current}"));
    t.settle(&good);
}

/// Updates arrive faster than one node stages them.
fn rapid_updates(t: &mut Trouble<'_>) {
    let first = t.create(None);
    t.sim.node(&t.nodes[0]).transfer_ms = 15_000;
    for _ in 0..10 {
        t.update(None);
        t.sim.run(8_000);
    }
    let is_starved = t.current() == first;
    t.sim.require(!is_starved, || "no update got through".into());
    let last = t.update(None);
    t.settle(&last);
}

/// The disk of a pin's only node turns read-only before an update.
fn read_only_node(t: &mut Trouble<'_>) {
    t.create(Some(1));
    let chosen = t.chosen();
    t.sim.node(&chosen).is_read_only = true;
    let next = t.update(Some(1));
    t.settle(&next);
}

/// A pin's only node is drained while all others are slow, and is needed again before they have finished.
fn slow_replacement(t: &mut Trouble<'_>) {
    let model = t.create(Some(1));
    let chosen = t.chosen();
    t.nodes.iter().for_each(|id| t.sim.node(id).transfer_ms = 40_000);
    t.sim.set_draining(&chosen, true);
    t.sim.run(10_000);
    t.sim.set_draining(&chosen, false);
    t.sim.run(10_000);
    let state = t.sim.state.clone();
    let mut jobs = state
        .live_jobs_of(&model)
        .filter(|(id, _)| id.0.starts_with("pin-"));
    let unwanted = jobs.find(|(_, job)| !job.is_target(&chosen));
    t.sim.require(unwanted.is_none(), || {
        format!("a job runs for a node that {model} has left")
    });
    t.settle(&model);
}

/// A shard is missing from the source, which the nodes of every pool may read.
fn broken_source(t: &mut Trouble<'_>) {
    let access = Vec::from_iter(
        t.sim
            .nodes
            .values_mut()
            .map(|node| std::mem::replace(&mut node.access, Access::Real)),
    );
    let model = t.update(None);
    t.sim.broken.insert(model.clone(), "source_not_found");
    t.sim.run(2 * MINUTE_MS);
    t.sim.broken.clear();
    t.settle(&model);
    t.sim
        .nodes
        .values_mut()
        .zip(access)
        .for_each(|(node, access)| node.access = access);
}

/// The pool is cut off from the other nodes and splits into two networks, each with one node behind NAT. The leader
/// changes meanwhile.
fn separate_networks(t: &mut Trouble<'_>) {
    let mut access = Vec::new();
    for (at, id) in t.nodes.iter().enumerate() {
        let node = t.sim.node(id);
        (node.network, node.is_behind_nat) = (1 + at % 2, at < 2);
        access.push(std::mem::replace(&mut node.access, Access::Real));
    }
    let (before, model) = (t.sim.redundant_downloads, t.update(None));
    let failover_ms = t.sim.rng.random_range(0..MINUTE_MS);
    t.sim.run(failover_ms);
    t.sim.fail_over();
    t.settle(&model);
    let downloads = t.sim.downloads.iter().filter(|other| **other == model).count();
    t.sim.require(downloads == 2, || {
        format!("two networks took {downloads} downloads")
    });
    // Another model may need the source too: a repair does, if the partition hides every intact copy.
    let redundant = t.sim.redundant_downloads - before;
    t.sim.require(redundant == 0, || {
        format!("{redundant} downloads ignored a reachable copy")
    });
    for (id, access) in t.nodes.iter().zip(access) {
        let node = t.sim.node(id);
        (node.network, node.is_behind_nat, node.access) = (0, false, access);
    }
}
