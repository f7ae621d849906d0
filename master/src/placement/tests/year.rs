//! Simulates a fleet for one year. `MOONCAKE_YEAR=full` selects 200 nodes for 91 days, and `MOONCAKE_SEED` the random seeds.

use super::{
    cluster::{Fault, HOUR_MS, MINUTE_MS, Sim, model, on_pool},
    node::{Access, Node},
    troubles::{self, Trouble},
};
use crate::{placement::pin_view, scheduler::HeldState};
use mooncake_proto::ids::{ModelRef, NodeId};
use mooncake_state::{DeleteScope, PinSettings, Provenance, invariants, log::Mutation};
use rand::{RngExt, seq::IndexedRandom};

/// The last pool scales to zero every week.
const POOLS: [&str; 3] = ["chat", "embed", "batch"];
/// The number of nodes that can read the source. They occupy the first slots.
const GATEWAYS: usize = 2;
const DAILY_CHURN: f64 = 0.05;
const BACKUP_DAY: usize = 65;
const RESTORE_DAY: usize = 68;
/// How many versions the nightly prune keeps. A caller distributes a new version of the model `archive` each day.
const ARCHIVE_DAYS: usize = 6;
const MAX_GROWTH: f64 = 1.2;

#[derive(Clone, Copy, Debug)]
struct Size {
    nodes: usize,
    pins: usize,
    days: usize,
}

const SHORT: Size = Size {
    nodes: 18,
    pins: 6,
    days: 365,
};
const FULL: Size = Size {
    nodes: 200,
    pins: 20,
    days: 91,
};

struct Year {
    sim: Sim,
    size: Size,
    day: usize,
    /// The autoscaler's slots. A slot decides its node's pool and access.
    slots: Vec<Option<NodeId>>,
    drains: usize,
    pruned: usize,
}

impl Year {
    fn live(size: Size, seed: u64, fault: Option<Fault>) -> Result<String, String> {
        let mut year = Self {
            sim: Sim::new(seed, fault),
            size,
            day: 0,
            slots: vec![None; size.nodes],
            drains: 0,
            pruned: 0,
        };
        let (mut backup, mut monthly_bytes) = (Vec::new(), [0; 13]);
        for day in 0..size.days {
            year.day = day;
            match day {
                BACKUP_DAY => backup = year.sim.state.encode_snapshot(),
                RESTORE_DAY => year.restore(&backup),
                _ => {}
            }
            year.live_day();
            let (sim, month) = (&mut year.sim, day * 12 / 365 + 1);
            // Always measure on the same weekday, because the fleet's size varies over the week.
            if day % 7 == 3 {
                invariants::check(&sim.state).unwrap();
                monthly_bytes[month] = monthly_bytes[month].max(sim.state.encode_snapshot().len());
                let is_bounded =
                    month <= 2 || monthly_bytes[month] as f64 <= MAX_GROWTH * monthly_bytes[2] as f64;
                sim.require(is_bounded, || {
                    format!("the state grows: {:?}", &monthly_bytes[1..=month])
                });
            }
            if let Some(violation) = &sim.violation {
                return Err(format!("{size:?}, seed {seed}, day {day}: {violation}"));
            }
            if size.nodes == FULL.nodes && day % 7 == 0 {
                println!("day {day}: {} steps so far", sim.steps);
            }
        }
        let Sim {
            downloads,
            evictions,
            rereads,
            ..
        } = year.sim;
        let downloads = downloads.len();
        let last_month = monthly_bytes.iter().rposition(|bytes| *bytes > 0).unwrap();
        assert!(
            evictions > downloads
                && rereads > 100
                && year.drains > 100
                && year.pruned * 365 > 300 * size.days
        );
        Ok(format!(
            "{size:?}, seed {seed}: {downloads} downloads, {evictions} evictions, {rereads} rereads, {} drains, {} pruned; state in month 2: {} bytes, in month {last_month}: {} bytes",
            year.drains, year.pruned, monthly_bytes[2], monthly_bytes[last_month]
        ))
    }

    fn live_day(&mut self) {
        let end_ms = self.sim.now_ms + 24 * HOUR_MS;
        let weekend = self.day % 7 >= 5;
        let is_open = |slot: &usize| !weekend || slot % POOLS.len() != POOLS.len() - 1;
        let (open, closed): (Vec<_>, Vec<_>) = (0..self.size.nodes).partition(is_open);
        match self.day % 14 < 7 {
            true => self.drain(&closed),
            false => closed.iter().for_each(|slot| self.destroy(*slot)),
        }
        open.iter().for_each(|slot| self.fill(*slot));
        self.sim.run(HOUR_MS);
        self.check_listing();

        self.archive();
        self.roll_out(&open);
        let leaving = self.churned(&open);
        self.drain(&leaving);
        leaving.iter().for_each(|slot| self.fill(*slot));
        self.sim.run(3 * HOUR_MS);
        self.check_convergence();
        self.check_names();

        if self.day % 7 == 1 {
            // Rotate, so that every scenario eventually runs on every pool.
            let week = self.day / 7;
            let (round, trouble) = (week / troubles::ALL.len(), week % troubles::ALL.len());
            let pool = POOLS[(round + trouble) % POOLS.len()];
            Trouble::run(&mut self.sim, pool, troubles::ALL[trouble]);
        }
        self.prune();
        self.rot();
        self.sim.run(end_ms - self.sim.now_ms);
    }

    /// Updates every pin, while nodes die, restart and join, and the leader may change.
    fn roll_out(&mut self, open: &[usize]) {
        for pin in 0..self.size.pins {
            let settings = PinSettings {
                count: (pin % 5 == 4).then_some(2),
                priority: self.sim.rng.random_range(-1..=1),
                ..on_pool(POOLS[pin % POOLS.len()])
            };
            self.sim
                .pin(&pin_name(pin), &model(&pin_name(pin), self.day), settings, false);
        }
        for slot in self.churned(open) {
            self.pause();
            let id = self.slots[slot].clone().unwrap();
            self.destroy(slot);
            match self.sim.rng.random_bool(0.3) {
                true => self.start(slot, id),
                false => self.fill(slot),
            }
        }
        let restarted = self.any_node();
        self.sim.disconnect(&restarted);
        self.pause();
        if self.sim.rng.random_bool(0.2) {
            self.sim.fail_over();
        }
        self.sim.connect(&restarted);

        // A node that joins and makes no progress must not hold up the updates of its pool.
        let joiner = self.new_id();
        self.sim.join(&joiner, POOLS[0], self.capacity(), Access::None);
        self.sim.node(&joiner).is_stuck = true;
        self.sim.run(8 * MINUTE_MS);
        let state = self.sim.state.clone();
        for (name, pin) in state.pins() {
            self.sim
                .require(pin.current.content.model == model(name, self.day), || {
                    let failures = pin_view(&state, &Default::default(), name, pin)
                        .pending
                        .map(|pending| pending.failures);
                    format!("pin {name} did not switch: {failures:?}")
                });
        }
        self.sim.destroy(&joiner);
        self.sim.run(MINUTE_MS);
        let remove = Mutation::RemoveNode {
            node: joiner,
            force: false,
        };
        self.sim.commit(remove);
    }

    /// Drains the nodes in these slots together. The drain is not polled until it should be finished.
    fn drain(&mut self, slots: &[usize]) {
        let nodes: Vec<_> = slots.iter().filter_map(|slot| self.slots[*slot].take()).collect();
        if nodes.is_empty() {
            return;
        }
        nodes.iter().for_each(|id| self.sim.set_draining(id, true));
        self.pause();
        if self.sim.rng.random_bool(0.2) {
            self.sim.fail_over();
        }
        self.sim.run(HOUR_MS);
        let done = self.sim.can_leave(&nodes);
        self.sim.require(done == nodes, || {
            format!("of {nodes:?}, only {done:?} finished draining")
        });
        done.iter().for_each(|id| self.sim.retire(id));
        self.drains += done.len();
    }

    /// Distributes the day's `archive` version to two nodes, as a caller would. Also deletes the older versions that
    /// were adopted from nodes, which a prune does not remove.
    fn archive(&mut self) {
        let mut targets = vec![self.any_node(), self.any_node()];
        targets.dedup();
        let (seed, sim) = (self.slots[0].clone().unwrap(), &mut self.sim);
        sim.distribute(&model("archive", self.day), &seed, &targets);
        let is_old = |model: &ModelRef| {
            let is_adopted = matches!(sim.state.provenance(model), Some(Provenance::Adopted(_)));
            let day: usize = model.revision[1..].parse().unwrap();
            let is_expired = day + ARCHIVE_DAYS <= self.day;
            // Adopted versions are protected, and the disks cannot hold all of them in addition to the pins.
            let is_open = |node: &Node| {
                node.disk
                    .get(model)
                    .is_some_and(|copy| copy.open_until_ms > sim.now_ms)
            };
            is_adopted && (is_expired || day + 1 < RESTORE_DAY) && !sim.nodes.values().any(is_open)
        };
        let old = sim.state.model_versions().filter(|(model, _)| is_old(model));
        for (model, generation) in Vec::from_iter(old.map(|(model, a)| (model.clone(), a.generation))) {
            sim.protected.remove(&model);
            let scope = DeleteScope::All;
            sim.commit(Mutation::DeleteModel {
                model,
                generation,
                scope,
            });
        }
    }

    /// Runs the nightly prune. Depending on the day, the `archive` version that is due for deletion is in use, comes
    /// into use just after the decision, or has a copy on a node that is down and returns with or without an engine.
    /// Every four weeks, only one version of each model is kept.
    fn prune(&mut self) {
        let (sim, day) = (&mut self.sim, self.day);
        let due = model("archive", day.saturating_sub(ARCHIVE_DAYS));
        let holder = sim
            .nodes_with(&due)
            .into_iter()
            .find(|id| sim.observed.sessions.contains_key(id));
        let if_turn = |sim: &mut Sim, turns: &[usize], act: fn(&mut Sim, &NodeId, &ModelRef)| {
            holder
                .iter()
                .filter(|_| turns.contains(&(day % 5)))
                .for_each(|id| act(sim, id, &due));
        };
        let open: fn(&mut Sim, &NodeId, &ModelRef) = |sim, id, model| sim.open(id, model, 30 * HOUR_MS);
        if_turn(sim, &[0], open);
        if_turn(sim, &[2, 3], |sim, id, _| sim.stop_cleanly(id));
        let pruned = sim.prune(if day % 28 == 20 { 1 } else { ARCHIVE_DAYS });
        if_turn(sim, &[1, 2], open);
        sim.run(5_000);
        if_turn(sim, &[2, 3], |sim, id, _| sim.connect(id));
        sim.run(MINUTE_MS);
        for model in &pruned {
            let is_unused = |id: &&NodeId| {
                sim.nodes[*id].disk[model].open_until_ms <= sim.now_ms
                    && sim.observed.sessions.contains_key(*id)
            };
            let left = sim.nodes_with(model).iter().find(is_unused).cloned();
            sim.require(left.is_none(), || {
                format!("{left:?} still has {model}, which was pruned")
            });
        }
        self.pruned += pruned.len();
    }

    /// Corrupts some copies, preferring models with few copies, where it matters most. Once a week, a scrub finds the
    /// earlier corruption.
    fn rot(&mut self) {
        let sim = &mut self.sim;
        let copies = sim
            .nodes
            .iter()
            .flat_map(|(id, node)| node.disk.iter().map(move |(model, copy)| (id, model, copy)));
        let (mut rotten, mut all, mut rare) = (Vec::new(), Vec::new(), Vec::new());
        // Skip copies that were reread recently, because the planner trusts a reread for an hour.
        for (id, model, copy) in
            copies.filter(|(.., copy)| copy.published && copy.reread_ms + 2 * HOUR_MS < sim.now_ms)
        {
            let list = match (copy.rotten, sim.protected.contains(model)) {
                (true, _) => &mut rotten,
                (_, true) => &mut rare,
                _ => &mut all,
            };
            list.push((id.clone(), model.clone()));
        }
        for (id, model) in [rare.choose(&mut sim.rng), all.choose(&mut sim.rng)]
            .into_iter()
            .flatten()
        {
            // Corrupt at most two copies of a model, because the planner does not expect three to be corrupt unnoticed.
            if rotten.iter().filter(|(_, other)| other == model).count() < 2 {
                sim.node(id).disk.get_mut(model).unwrap().rotten = true;
            }
        }
        for (id, model) in rotten.iter().filter(|_| self.day % 7 == 2) {
            sim.reread(id, model);
        }
    }

    /// Restores the backup. Models that the backup does not know must survive until an operator deletes them.
    fn restore(&mut self, backup: &[u8]) {
        let sim = &mut self.sim;
        sim.restore(backup);
        let on_disks = sim.nodes.values().flat_map(|node| node.disk.keys());
        sim.protected.extend(
            on_disks
                .filter(|model| sim.state.model_version(model).is_none())
                .cloned(),
        );
    }

    fn check_listing(&mut self) {
        let sim = &mut self.sim;
        let unlisted = sim.nodes.iter().find_map(|(id, node)| {
            let is_listed = |model| {
                sim.state
                    .model_version(model)
                    .is_some_and(|a| a.placements.contains_key(id))
            };
            let (model, _) = node
                .disk
                .iter()
                .find(|(model, copy)| copy.published && !is_listed(model))?;
            Some(format!("{model} on {id} is not listed"))
        });
        sim.require(unlisted.is_none(), || unlisted.unwrap_or_default());
    }

    /// Checks that every selected node links the current version.
    fn check_convergence(&mut self) {
        let (state, sim) = (self.sim.state.clone(), &mut self.sim);
        for id in self.slots.iter().flatten() {
            sim.update_links(id);
            let node = &sim.nodes[id];
            let mut problem = None;
            for (name, pin) in state.pins().filter(|(_, pin)| state.is_selected(pin, id)) {
                let current = &pin.current.content.model;
                let is_usable = node
                    .disk
                    .get(current)
                    .is_some_and(|copy| copy.held.state == HeldState::Staged);
                if !is_usable || node.links.get(name) != Some(current) {
                    problem = Some(format!("pin {name} did not converge on {id}"));
                }
            }
            sim.require(problem.is_none(), || problem.unwrap_or_default());
        }
        for (name, pin) in state
            .pins()
            .filter(|(_, pin)| !state.is_scaled_to_zero(&pin.settings))
        {
            let chosen = pin.chosen.iter().filter(|id| state.is_in_service(id)).count() as u32;
            let is_met = pin.settings.count.is_none_or(|count| count == chosen);
            sim.require(is_met, || format!("pin {name} has {chosen} nodes"));
        }
    }

    /// Checks that every node with the latest version of a model serves it as `main`, and that other nodes serve `main`
    /// only as a fallback.
    fn check_names(&mut self) {
        let sim = &mut self.sim;
        let state = sim.state.clone();
        let archives = state
            .model_versions()
            .filter(|(model, a)| model.model_id == "archive" && a.seal.is_some());
        let archive = archives
            .map(|(model, _)| model)
            .max_by_key(|model| model.revision[1..].parse::<usize>().unwrap());
        // Check only one pin a day, because building a node's names is slow.
        let pin = state
            .pin(&pin_name(self.day % self.size.pins))
            .map(|pin| &pin.current.content.model);
        for latest in archive
            .into_iter()
            .chain(pin)
            .filter(|model| state.model_version(model).is_some_and(|a| a.seal.is_some()))
        {
            for id in self.slots.iter().flatten() {
                if !sim.nodes[id]
                    .disk
                    .keys()
                    .any(|model| model.model_id == latest.model_id)
                {
                    continue;
                }
                let main = sim.main_on(id, &latest.model_id);
                let has_it = sim.nodes[id].disk.get(latest).is_some_and(|copy| copy.published);
                let agrees = match has_it {
                    true => main == Some((latest.revision.clone(), false)),
                    false => main.as_ref().is_none_or(|(_, is_fallback)| *is_fallback),
                };
                sim.require(agrees, || {
                    format!("names disagree: {id} serves {main:?} for {latest}")
                });
            }
        }
    }

    /// Picks half of a day's churn at random. It is called once for nodes that die suddenly, and once for nodes that
    /// are drained.
    fn churned(&mut self, slots: &[usize]) -> Vec<usize> {
        slots
            .iter()
            .copied()
            .filter(|_| self.sim.rng.random_bool(DAILY_CHURN / 2.0))
            .collect()
    }

    /// The disk capacity of a node, in models: three versions of each of the pool's pins, and a few others.
    fn capacity(&self) -> usize {
        3 * self.size.pins.div_ceil(POOLS.len()) + 4
    }

    fn fill(&mut self, slot: usize) {
        if self.slots[slot].is_none() {
            let id = self.new_id();
            self.start(slot, id);
        }
    }

    fn start(&mut self, slot: usize, id: NodeId) {
        let access = match slot {
            ..GATEWAYS => Access::Real,
            _ if slot.is_multiple_of(4) => Access::Claimed,
            _ => Access::None,
        };
        self.sim
            .join(&id, POOLS[slot % POOLS.len()], self.capacity(), access);
        self.sim.node(&id).zone = self.sim.rng.random_range(0..3);
        self.sim.node(&id).awaited_pin = Some(pin_name(self.sim.rng.random_range(0..self.size.pins)));
        self.sim.connect(&id);
        self.slots[slot] = Some(id);
    }

    fn destroy(&mut self, slot: usize) {
        if let Some(id) = self.slots[slot].take() {
            self.sim.destroy(&id);
        }
    }

    fn new_id(&mut self) -> NodeId {
        NodeId(format!("node-{:08x}", self.sim.rng.random::<u32>()))
    }

    fn any_node(&mut self) -> NodeId {
        let nodes: Vec<_> = self.slots.iter().flatten().collect();
        (*nodes.choose(&mut self.sim.rng).unwrap()).clone()
    }

    fn pause(&mut self) {
        let duration_ms = self.sim.rng.random_range(0..5_000);
        self.sim.run(duration_ms);
    }
}

fn pin_name(pin: usize) -> String {
    format!("pin{pin}")
}

#[test]
#[ignore = "a simulation"]
fn a_fleet_runs_for_a_year() {
    let size = match std::env::var("MOONCAKE_YEAR").as_deref() {
        Ok("full") => FULL,
        _ => SHORT,
    };
    let seeds = std::env::var("MOONCAKE_SEED").unwrap_or("1".into());
    for seed in seeds.split(',') {
        let seed = seed
            .parse()
            .expect("MOONCAKE_SEED is a list of numbers, such as 1,2");
        println!("{}", Year::live(size, seed, None).unwrap());
    }
}

#[test]
#[ignore = "a simulation"]
fn simulated_year_detects_every_injected_bug() {
    let faults = [
        (Fault::KeepersAreNotReread, "removed the last intact copy"),
        // Full disks make some pin fall behind or lose a link.
        (Fault::OldVersionsStayProtected, ": pin pin"),
        (Fault::DrainsStartNoJobs, "finished draining"),
        (Fault::DeadNodesNeverExpire, "the state grows"),
        (Fault::UnknownCopiesAreIgnored, "is not listed"),
        (Fault::FirstTargetSeeds, "did not"),
        (Fault::UpdatesWaitForJoiners, "did not switch"),
        (Fault::NodesGuessNames, "names disagree"),
        (Fault::LinksGoFirst, "links, and went from"),
        (Fault::FailingChoicesStay, "did not advance"),
        (Fault::UpdatesAlwaysReplace, "no update got through"),
        (Fault::RestartsPromote, "a restart promoted"),
        (Fault::SpareSeedsEvict, "which nobody wants there"),
        (Fault::JobsIgnoreIntent, "a job runs for a node"),
        (Fault::NetworksShareOneDownload, "did not advance"),
        (Fault::NodesReportNoUse, "a prune took"),
        (Fault::NodesCannotRefuseAPrune, "which an engine has open"),
    ];
    let mut missed = Vec::new();
    for (fault, expected) in faults {
        let result = Year::live(SHORT, 1, Some(fault));
        println!("{fault:?}: {result:?}");
        missed.extend((!result.is_err_and(|error| error.contains(expected))).then_some(fault));
    }
    assert_eq!(missed, []);
}
