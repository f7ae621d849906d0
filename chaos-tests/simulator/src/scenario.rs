//! The simulation of one random seed: chooses a cluster and its faults, runs them, and checks the result.

mod disaster;
mod restored_pins;
mod stray;

use crate::{
    callers::{self, Api},
    cluster::{AUDITOR, CALLERS, Cluster, HELD_VERSION, NEXT_VERSION, NODES, OPERATOR, RPC_PORT, Setup},
    engines::FLEET,
    faults::{self, Fault, GENERATORS},
    interpose::{self, now},
    liveness::{self, PROBATION, Probes, SETTLE, WINDOW},
    network::{Filter, Host, ip},
    node::{self, Stored},
    scheduling::Auditor,
    timeline,
};
use anyhow::Result;
use mooncake_testbed::{
    checks::{self, Elected, Evidence, Replay},
    history::{History, Record},
    workload::GHOST_JOB,
};
use parking_lot::Mutex;
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    hash::Hasher,
    sync::Arc,
    time::Duration,
};

const WARM_UP: Duration = Duration::from_secs(3);
/// No burst of faults begins after this time.
const LAST_FAULT: Duration = Duration::from_secs(45);
/// The time for jobs to end after the callers have stopped. It exceeds a node's grace period and an attempt's backoff.
const JOB_LIMIT_S: u32 = 90;
/// The time for the last rollout, which may have to wait out two hung loads.
const ROLLOUT_LIMIT: Duration = Duration::from_secs(180);
/// The soak test's checkers that do not apply, because simulated nodes have no files and `leadership_settles` already
/// checks the elections.
const SKIPPED: [&str; 5] = ["staged", "one_version", "last_copy", "drained", "elections"];

#[derive(Serialize, Deserialize)]
pub struct Outcome {
    pub simulated: Duration,
    pub faults: Vec<String>,
    /// The hash of all packets.
    pub trace: u64,
    pub failure: Option<String>,
}

/// The progress of replacing one master, with that master's host. A simulation replaces at most one.
#[derive(Clone, Copy, PartialEq)]
enum Replacement {
    None,
    Running(Host),
    Done(Host),
    /// An unrelated cluster has used the replaced master's address since this time.
    Reused(Host, Duration),
}

struct Scenario {
    rng: StdRng,
    cluster: Cluster,
    nodes: BTreeMap<Host, Arc<Mutex<Stored>>>,
    probes: Arc<Probes>,
    history: Arc<History>,
    auditor: Auditor,
    active: Vec<Fault>,
    /// When each master's disk last hung.
    hung: BTreeMap<Host, Duration>,
    injected: Vec<String>,
    replacement: Replacement,
    /// The host of the restored or recovered master.
    successor: Option<Host>,
}

/// The master's address, as written in a node's `--masters`.
fn address(master: Host) -> String {
    format!("{}:{RPC_PORT}", ip(master))
}

pub fn run(seed: u64, log_filter: Option<&str>) -> Result<Outcome> {
    mooncake_runtime::process::raise_open_files();
    timeline::capture(log_filter);
    interpose::activate(seed);
    let simulate = move || {
        let mut scenario = Scenario::start(seed)?;
        scenario.inject_faults()?;
        if timeline::failure().is_none() {
            scenario.check_recovery()?;
            scenario.check_rollout();
            scenario.check_history()?;
        }
        match scenario.rng.random_range(0..10) {
            _ if timeline::failure().is_some() => {}
            0..4 => disaster::run(&mut scenario)?,
            4..7 => stray::run(&mut scenario)?,
            _ => restored_pins::run(&mut scenario)?,
        }
        Ok(Outcome {
            simulated: now(),
            trace: scenario.cluster.network.trace.finish(),
            faults: scenario.injected,
            failure: timeline::failure(),
        })
    };
    // Run in a new thread, so that the random keys of its hash maps are derived from the seed.
    let thread = std::thread::Builder::new().stack_size(16 << 20).spawn(simulate)?;
    thread
        .join()
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

impl Scenario {
    fn start(seed: u64) -> Result<Self> {
        let mut rng = StdRng::seed_from_u64(seed);
        let setup = Setup {
            masters: *[1, 3, 3, 3, 5, 5, 5].choose(&mut rng).unwrap(),
            uses_names: rng.random_bool(0.25),
            snapshot_every: *[25, 100, 10_000].choose(&mut rng).unwrap(),
        };
        timeline::note(format!("{setup:?}"));
        let mut scenario = Self {
            cluster: Cluster::new(setup, &mut rng)?,
            rng,
            nodes: BTreeMap::new(),
            probes: Arc::default(),
            history: Arc::new(History::new(None)?),
            auditor: Auditor::default(),
            active: Vec::new(),
            hung: BTreeMap::new(),
            injected: Vec::new(),
            replacement: Replacement::None,
            successor: None,
        };
        if scenario.rng.random_bool(0.3) {
            scenario.note("Hold", HELD_VERSION);
            scenario.cluster.holding = setup.master_hosts().collect();
        }
        for host in NODES {
            // Configure at least two addresses, so that one stays valid when a master is replaced.
            let masters = 1..=scenario.rng.random_range(2..=setup.spare());
            let configured = masters.map(address).collect();
            let stored = Arc::new(Mutex::new(Stored {
                configured,
                ..Stored::default()
            }));
            scenario.cluster.spawn(host, node::run(host, stored.clone()));
            scenario.nodes.insert(host, stored);
        }
        scenario.cluster.spawn(
            CALLERS,
            callers::run(scenario.api()?, seed, scenario.history.clone()),
        );
        scenario.run_for(WARM_UP);
        Ok(scenario)
    }

    /// Records a step of the scenario that is not a [`Fault`].
    fn note(&mut self, name: &str, detail: impl std::fmt::Debug) {
        timeline::note(format!("{name}({detail:?})"));
        self.injected.push(name.into());
    }

    fn start_node(&mut self, host: Host) {
        self.cluster
            .spawn(host, node::run(host, self.nodes[&host].clone()));
    }

    fn api(&self) -> Result<Api> {
        Api::new(self.cluster.setup, self.probes.clone())
    }

    /// The hosts whose masters should be running.
    fn masters(&self) -> Vec<Host> {
        let absent = match self.replacement {
            Replacement::None => Some(self.cluster.setup.spare()),
            Replacement::Running(_) => None,
            Replacement::Done(old) | Replacement::Reused(old, _) => Some(old),
        };
        self.cluster
            .setup
            .master_hosts()
            .filter(|host| Some(*host) != absent || Some(*host) == self.successor)
            .collect()
    }

    fn elections(&self) -> Vec<(Duration, Elected)> {
        let mut elections = timeline::elections();
        if let Replacement::Reused(host, since) = self.replacement {
            elections.retain(|(at, elected)| elected.id != u64::from(host) || *at <= since);
        }
        elections
    }

    fn leader(&self) -> Option<Host> {
        self.elections().last().map(|(_, elected)| elected.id as Host)
    }

    /// Injects bursts of faults. Some of them last long enough to check liveness.
    fn inject_faults(&mut self) -> Result<()> {
        let count = self.rng.random_range(2..=8);
        let generators = Vec::from_iter(GENERATORS.sample(&mut self.rng, count).copied());
        let replaces = self.rng.random_bool(0.4);
        while now() < LAST_FAULT && timeline::failure().is_none() {
            if self.active.is_empty() && self.cluster.setup.masters == 5 && self.rng.random_bool(0.2) {
                for fault in faults::around_majority(self.masters(), self.leader(), &mut self.rng) {
                    self.inject(fault)?;
                }
                self.check_liveness()?;
            }
            if self.active.is_empty() && self.rng.random_bool(0.2) {
                let fault = faults::between_followers(self.masters(), self.leader(), &mut self.rng);
                self.inject(fault)?;
                self.check_liveness()?;
                self.check_tolerance()?;
            }
            for _ in 0..self.rng.random_range(1..=4) {
                if replaces && self.rng.random_bool(0.5) {
                    self.advance_replacement()?;
                }
                if let Some(host) = self.cluster.holding.pop_if(|_| self.rng.random_bool(0.5))
                    && self.masters().contains(&host)
                {
                    self.note("ReleaseHold", host);
                    self.inject(Fault::Terminate(host))?;
                }
                let fault = Fault::draw(&generators, self.masters(), self.leader(), &mut self.rng);
                self.inject(fault)?;
                self.pause();
            }
            if self.rng.random_bool(0.4) {
                self.check_liveness()?;
                self.check_tolerance()?;
            }
            for fault in self.active.extract_if(.., |_| self.rng.random_bool(0.75)) {
                timeline::note(format!("heal {fault:?}"));
            }
            self.pause();
        }
        Ok(())
    }

    /// Runs the cluster for a random time. It is usually short, so that the next fault can hit an election in progress.
    fn pause(&mut self) {
        let longest_ms = *[20, 500, 3000].choose(&mut self.rng).unwrap();
        let time = Duration::from_millis(self.rng.random_range(1..longest_ms));
        self.run_for(time);
    }

    fn advance_replacement(&mut self) -> Result<()> {
        let setup = self.cluster.setup;
        let is_forgotten = |old| {
            self.nodes.values().all(|node| {
                let masters = &node.lock().policy.masters;
                !masters.is_empty()
                    && masters
                        .iter()
                        .all(|master| master.rpc_address != setup.address(old, RPC_PORT))
            })
        };
        match self.replacement {
            Replacement::None => {
                let old = self.rng.random_range(1..=setup.masters);
                (self.replacement, self.cluster.leaving) = (Replacement::Running(old), Some(old));
                self.cluster.spawn(OPERATOR, self.api()?.replace(old));
                self.note("Replace", old);
            }
            // Reuse the address only once every node has forgotten it. A node that still lists it as a member's address
            // would correctly conclude that its cluster was rebuilt.
            Replacement::Done(old) if is_forgotten(old) => {
                self.replacement = Replacement::Reused(old, now());
                self.cluster.start_stranger(old);
                self.note("ReuseAddress", old);
                // Kill all masters, because nodes consider another cluster only while their own does not respond.
                self.inject(Fault::Kill(self.masters()))?;
                self.run_for(WINDOW);
                self.active.pop();
            }
            _ => {}
        }
        Ok(())
    }

    fn inject(&mut self, fault: Fault) -> Result<()> {
        match &fault {
            Fault::Cut(links) | Fault::CutOneWay(links) | Fault::CutPartly(links, _) if links.is_empty() => {
                return Ok(());
            }
            Fault::DnsOutage if !self.cluster.setup.uses_names => return Ok(()),
            Fault::Transfer(_) if self.cluster.processes.contains_key(&OPERATOR) => return Ok(()),
            Fault::Kill(hosts) => self.cluster.processes.retain(|host, _| !hosts.contains(host)),
            Fault::PowerLoss(hosts) => {
                self.cluster.processes.retain(|host, _| !hosts.contains(host));
                hosts
                    .iter()
                    .for_each(|host| self.cluster.disks[host].lose_power());
            }
            Fault::Terminate(host) => self.cluster.terminate(*host),
            Fault::NodeRestart(host) => self.start_node(*host),
            Fault::NewDisk(host) => self.replace_node(*host),
            Fault::Transfer(to) => {
                let (api, body) = (self.api()?, serde_json::json!({"to": to}));
                self.cluster.spawn(OPERATOR, async move {
                    api.write(reqwest::Method::POST, "cluster/transfer", Some(body))
                        .await;
                    Ok(())
                });
            }
            _ => {}
        }
        timeline::note(format!("{fault:?}"));
        self.injected.push(fault.name());
        if !matches!(
            fault,
            Fault::Transfer(_) | Fault::NodeRestart(_) | Fault::NewDisk(_)
        ) {
            self.active.push(fault);
        }
        Ok(())
    }

    /// Starts a node with an empty disk and the address list that the host has had from the start.
    fn replace_node(&mut self, host: Host) {
        let has_stranger = matches!(self.replacement, Replacement::Reused(..));
        if has_stranger {
            // Heal all faults first: a new node that reaches only the unrelated cluster cannot know that it is the
            // wrong one.
            timeline::note("heal everything");
            self.active.clear();
            self.run_for(WARM_UP);
        }
        self.nodes[&host].lock().replace_disk();
        self.start_node(host);
        if has_stranger {
            self.run_for(WARM_UP);
            // If the node still has no cluster, the operator corrects its address list. A node may stay undecided only
            // on a tie, with one address for each cluster.
            if self.nodes[&host].lock().policy.masters.is_empty() {
                if self.nodes[&host].lock().configured.len() > 2 {
                    return self.run_for(SETTLE);
                }
                self.nodes[&host].lock().configured = self.masters().into_iter().map(address).collect();
                self.start_node(host);
            }
        }
    }

    /// Runs the cluster for `time`, with exactly the faults in `self.active`.
    fn run_for(&mut self, time: Duration) {
        let masters = self.masters();
        for host in self.cluster.setup.master_hosts() {
            let is_member = masters.contains(&host);
            if is_member && !self.active.iter().any(|fault| fault.stops(host)) {
                self.cluster.ensure_master(host);
            }
            self.probes.set_running(
                host,
                is_member && !self.active.iter().any(|fault| fault.silences(host)),
            );
        }
        faults::apply(&self.active, &mut self.cluster);
        if let Replacement::Reused(host, _) = self.replacement {
            // The operator has removed the replaced master's address from the load balancer.
            self.cluster
                .network
                .cut
                .extend(faults::links(&[CALLERS, OPERATOR, AUDITOR], &[host]));
        }
        self.cluster.run_for(time);
        for fault in &self.active {
            if let Fault::HungDisk(host) = fault {
                self.hung.insert(*host, now());
            }
        }
        if let Replacement::Running(old) = self.replacement
            && !self.cluster.processes.contains_key(&OPERATOR)
        {
            self.replacement = Replacement::Done(old);
        }
    }

    fn check_liveness(&mut self) -> Result<()> {
        // A wrong MTU has no effect until a large entry is replicated, and has that effect again under each new leader
        // on the link. So write a large entry before the settling time.
        if self
            .active
            .iter()
            .any(|fault| matches!(fault, Fault::CutPartly(_, Filter::Larger(_))))
        {
            self.run_for(WARM_UP);
            self.cluster.audit(self.api()?.write_large());
        }
        self.run_for(SETTLE);
        let (start, mut healthy) = (now(), self.masters());
        let mut voter_sets = vec![healthy.clone()];
        if let Replacement::Running(old) = self.replacement {
            for absent in [old, self.cluster.setup.spare()] {
                voter_sets.push(healthy.iter().copied().filter(|host| *host != absent).collect());
            }
        }
        healthy.retain(|host| !self.active.iter().any(|fault| fault.disables(*host)));
        let overdue = self.watch_scheduler()?;
        self.probes.check_ready_masters(start, self.cluster.last_stop);
        if !liveness::has_connected_majority(&healthy, &voter_sets, &self.cluster.network.impaired()) {
            return Ok(());
        }
        let is_new_job = |record: &Record| matches!(record, Record::Op(op) if Duration::from_micros(op.returned_us) > start && op.answer().is_some_and(|answer| answer.status == 201));
        let has_new_job = self.history.with(|records| records.iter().any(is_new_job));
        let has_write = self.probes.has_served_since(CALLERS, start);
        let is_on_probation = |host| self.hung.get(host).is_some_and(|at| *at + PROBATION > start);
        if !(has_new_job && has_write) && healthy.iter().any(is_on_probation) {
            return self.check_liveness();
        }
        if !has_new_job {
            timeline::fail(
                "majority_serves",
                format!("a majority among {healthy:?} is connected, but has accepted no job for {WINDOW:?}"),
            );
        }
        if !has_write {
            timeline::fail(
                "majority_serves",
                format!("a majority among {healthy:?} is connected, but no write passes the load balancer"),
            );
        }
        let reaches_all = |node| {
            healthy
                .iter()
                .all(|master| !self.cluster.network.cut.contains(&(node, *master)))
        };
        // After a replacement, a node may know only masters that are down.
        let knows_a_master = |node: &Stored| {
            let known = [node.configured.clone(), node.learned()].concat();
            let mut serving = healthy
                .iter()
                .filter(|master| self.probes.has_served_since(**master, start));
            serving.any(|master| {
                known.contains(&address(*master))
                    || known.contains(&self.cluster.setup.address(*master, RPC_PORT))
            })
        };
        let is_stranded = |host: &Host| {
            let node = self.nodes[host].lock();
            reaches_all(*host) && knows_a_master(&node) && node.heard < start
        };
        if let Some(host) = NODES.into_iter().find(is_stranded) {
            timeline::fail(
                "majority_serves",
                format!("the node on host {host} reaches every master, but has no session"),
            );
        }
        // Allow one more election: leadership may still move to the master that the nodes reach, or away from a removed
        // master. After that, the leader must not change.
        let count = |scenario: &Self| scenario.elections().iter().filter(|(at, _)| *at > start).count();
        if count(self) > 0 {
            self.run_for(2 * SETTLE);
        } else if let Some((check, what)) = overdue.first().filter(|_| self.is_undisturbed(start)) {
            timeline::fail(check, format!("{what}, for {WINDOW:?}"));
        }
        if count(self) > 1 {
            timeline::fail(
                "leadership_settles",
                format!("{} elections since {start:.1?} without a new fault", count(self)),
            );
        }
        Ok(())
    }

    /// Runs for one [`WINDOW`], and returns the scheduling problems that stayed uncorrected throughout it.
    fn watch_scheduler(&mut self) -> Result<BTreeSet<(&'static str, String)>> {
        let leader_age = now() - self.elections().last().map_or(now(), |(at, _)| *at);
        self.auditor.catch_up(&self.cluster.log)?;
        let mut overdue = self.auditor.overdue(leader_age);
        for _ in 0..WINDOW.as_secs() {
            self.run_for(Duration::from_secs(1));
            self.auditor.catch_up(&self.cluster.log)?;
            overdue = &overdue & &self.auditor.overdue(leader_age);
        }
        Ok(overdue)
    }

    /// Whether every node has had a session since `start`, and no fault delays the leader's entries or its nodes' reports.
    fn is_undisturbed(&self, start: Duration) -> bool {
        let is_harmless = |fault: &Fault| {
            matches!(
                fault,
                Fault::Kill(_) | Fault::PowerLoss(_) | Fault::Terminate(_) | Fault::Freeze(_)
            )
        };
        self.active.iter().all(is_harmless) && self.nodes.values().all(|node| node.lock().heard > start)
    }

    /// Kills as many masters as the cluster's reported failure tolerance, and checks that writes still succeed.
    fn check_tolerance(&mut self) -> Result<()> {
        let status = self.cluster.audit(self.api()?.status(CALLERS));
        let tolerance = status["failure_tolerance"].as_u64().unwrap_or(0) as usize;
        if tolerance == 0 || matches!(self.replacement, Replacement::Running(_)) {
            return Ok(());
        }
        let mut victims = faults::shuffle(self.masters(), self.leader(), &mut self.rng);
        victims.retain(|host| !self.active.iter().any(|fault| fault.stops(*host)));
        victims.truncate(tolerance);
        self.note("SpendTolerance", tolerance);
        self.inject(Fault::Kill(victims))?;
        // Ignore the first second, in which responses from before the kill may still arrive.
        let start = now() + Duration::from_secs(1);
        if !self.run_until(SETTLE + WINDOW, |scenario| {
            scenario.probes.has_served_since(CALLERS, start)
        }) {
            timeline::fail(
                "tolerance_holds",
                format!("the failure tolerance was {tolerance}, but no write succeeds"),
            );
        }
        self.active.pop();
        Ok(())
    }

    /// Runs the cluster until `condition` is true, for at most `limit`. Returns whether it became true.
    fn run_until(&mut self, limit: Duration, condition: impl Fn(&Self) -> bool) -> bool {
        let deadline = now() + limit;
        while !condition(self) && now() < deadline {
            self.run_for(Duration::from_millis(250));
        }
        condition(self)
    }

    fn check_recovery(&mut self) -> Result<()> {
        timeline::note("heal everything");
        self.active.clear();
        FLEET.lock().is_ending = true;
        self.check_liveness()?;
        let is_leaving = |host| self.replacement == Replacement::Running(host);
        if let Some(host) = self
            .masters()
            .into_iter()
            .find(|host| !self.probes.is_ready(*host) || is_leaving(*host))
        {
            timeline::fail(
                "convergence",
                format!("master {host} is not ready, or its replacement has not finished"),
            );
        }
        if let Some((host, _)) = self
            .nodes
            .iter()
            .find(|(_, node)| node.lock().heard + WINDOW < now())
        {
            timeline::fail("convergence", format!("the node on host {host} has no session"));
        }
        let status = self.cluster.audit(self.api()?.status(CALLERS));
        if status["failure_tolerance"] != self.cluster.setup.masters / 2 {
            timeline::fail(
                "convergence",
                format!("the healed cluster has lost redundancy: {status}"),
            );
        }
        let is_held = self
            .masters()
            .iter()
            .any(|host| self.cluster.holding.contains(host));
        let has_identity = self
            .nodes
            .values()
            .all(|node| !node.lock().policy.identity.is_empty());
        let version = if is_held { HELD_VERSION } else { NEXT_VERSION };
        if status["cluster_version"] != version || !has_identity {
            timeline::fail(
                "convergence",
                format!(
                    "a node lacks the identity, or the version does not match the hold ({is_held}): {status}"
                ),
            );
        }
        Ok(())
    }

    fn check_rollout(&mut self) {
        let (deadline, straggler) = (now() + ROLLOUT_LIMIT, || FLEET.lock().straggler());
        while let Some(why) = straggler() {
            if now() > deadline {
                return timeline::fail("rollout_converges", why);
            }
            self.run_for(Duration::from_secs(1));
        }
    }

    /// Stops the callers, waits for their jobs, and applies the soak's checkers.
    fn check_history(&mut self) -> Result<()> {
        self.cluster.processes.remove(&CALLERS);
        let mut evidence = Evidence::of(self.history.records()?);
        let mut waited = 0;
        let replay = loop {
            let step = waited.max(1);
            self.run_for(Duration::from_secs(step.into()));
            waited += step;
            let replay = Replay::of(None, &self.cluster.log.entries()?, u64::MAX, &evidence.asks());
            let Some(job) = replay.live_jobs().find(|job| !job.0.starts_with(GHOST_JOB)) else {
                break replay;
            };
            if waited > JOB_LIMIT_S {
                timeline::fail(
                    "convergence",
                    format!("a job does not end: {:?}", replay.job_at(&job.0, u64::MAX)),
                );
                break replay;
            }
        };
        self.auditor.catch_up(&self.cluster.log)?;
        FLEET.lock().check(&self.auditor.rollouts);
        evidence.replay = Some(replay);
        evidence.elected = self.elections().into_iter().map(|(_, elected)| elected).collect();
        anyhow::ensure!(!evidence.elected.is_empty(), "no election was found in the logs");
        for violation in checks::check(&evidence)
            .iter()
            .filter(|violation| !SKIPPED.contains(&violation.invariant))
        {
            timeline::fail(violation.invariant, &violation.what[0]);
        }
        Ok(())
    }
}
