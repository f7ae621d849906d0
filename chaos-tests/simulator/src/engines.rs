//! Engines that follow a pin under `--max-reloading`, and the operator who rolls versions out to them.
//!
//! An engine reports as `ctl/src/follow/turn.rs` does, but with shorter timeouts, so that they expire within a run.

use crate::{
    budget::{Condition, Decisions, History, PIN},
    callers::Api,
    cluster::NODES,
    interpose::now,
    network::Host,
    node,
};
use mooncake_proto::{
    api::{
        EngineAvailability::{Available, Reloading, Starting, Unavailable},
        EngineReport, EngineStatus, ReloadGate,
    },
    ids::ModelRef,
    pb::session::Policy,
};
use parking_lot::Mutex;
use rand::{random_bool, random_range};
use reqwest::Method;
use serde_json::{Value, json};
use std::{ops::Range, sync::LazyLock, time::Duration};
use tokio::time::sleep;

const ENGINES_PER_NODE: usize = 2;
const MAX_HUNG: usize = 2;
pub const TICK: Duration = Duration::from_millis(100);
/// A load that takes longer than this is overdue, and its engine reports itself as unavailable.
const OVERDUE: Duration = Duration::from_secs(5);
const LOAD_TIMEOUT: Duration = Duration::from_secs(15);
/// An engine has failed once its health checks have failed for this long.
const PATIENCE: Duration = Duration::from_secs(6);
/// The prefixes of version ids, which select the version's effect on engines. `crashes` crashes the engine some time
/// after the load, `wedges` fails every health check, and `vanishes` kills both the engine and `follow`.
const KINDS: [&str; 9] = [
    "sound", "sound", "sound", "crashes", "wedges", "fails", "hangs", "kills", "vanishes",
];

pub static FLEET: LazyLock<Mutex<Fleet>> = LazyLock::new(|| Mutex::new(Fleet::new()));

pub struct Fleet {
    engines: Vec<Engine>,
    /// The pin's `--max-reloading`: one or two engines. Percentages are not simulated.
    limit: usize,
    history: History,
    /// Fault injection has ended, so engines no longer stop or fail health checks at random.
    pub is_ending: bool,
    /// The id of the operator's last version.
    last: Option<String>,
    /// The manifest that all versions share, apart from the model id.
    manifest: Value,
}

/// A simulated engine and its `mooncakectl follow` process.
struct Engine {
    /// Its index in the fleet, which is also the upper half of its tickets.
    number: usize,
    host: Host,
    /// Whether every reload of this engine fails.
    is_broken: bool,
    min_healthy: Duration,
    phase: Phase,
    /// The engine's health checks fail until this time, whichever version it has loaded.
    sick_until: Duration,
    report: EngineReport,
    memory: Memory,
}

/// The state that `follow` keeps in memory and does not report.
#[derive(Default)]
struct Memory {
    /// The version that `follow` has loaded into the engine since the engine last started.
    given: Option<ModelRef>,
    /// The time since which the health checks have been failing, or passing.
    failing: Option<Duration>,
    passing: Option<Duration>,
    /// Whether loading the wanted version failed, and whether the engine died with that version.
    has_failed_load: bool,
    has_died: bool,
    /// The engine's worst condition since it took its ticket.
    condition: Condition,
    /// `follow` was told to stop during the running load.
    is_stopping: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Phase {
    /// `follow` was killed, or has stopped and left its last report.
    Absent {
        until: Duration,
    },
    /// The engine's port is closed.
    Down {
        until: Duration,
    },
    Idle {
        crashes: Option<Duration>,
    },
    Loading {
        since: Duration,
        until: Option<Duration>,
    },
}

fn within(longest_ms: u64) -> Duration {
    now() + Duration::from_millis(random_range(200..longest_ms))
}

fn id(version: &Option<ModelRef>) -> &str {
    version.as_ref().map_or("", |model| &model.model_id)
}

fn kind(version: &Option<ModelRef>) -> &str {
    id(version).split('-').next().unwrap_or_default()
}

impl Engine {
    fn is_hung(&self) -> bool {
        matches!(self.phase, Phase::Loading { until: None, .. })
    }

    /// The report that the engine's node sends to the leader. There is none after `follow` was killed.
    fn shown(&self) -> Option<&EngineReport> {
        Some(&self.report).filter(|it| it.has_stopped || !matches!(self.phase, Phase::Absent { .. }))
    }

    /// The ticket of the running turn, whose success or failure has not been decided yet.
    fn running(&self) -> Option<u64> {
        self.report
            .ticket
            .filter(|_| self.report.ticket != self.report.unused_ticket)
    }

    /// Advances the engine by one tick. Returns whether it should begin a load.
    fn step(&mut self, linked: &Option<ModelRef>, gate: &ReloadGate, is_ending: bool) -> bool {
        let happens = |chance| !is_ending && random_bool(chance);
        match self.phase {
            Phase::Absent { until } if until <= now() => self.start_follow(gate),
            Phase::Loading {
                until: Some(until), ..
            } if until <= now() => self.finish_load(),
            Phase::Loading { since, .. } => {
                self.memory.is_stopping |= self.memory.failing.is_none() && happens(0.005);
                self.report_delay(now() - since);
            }
            Phase::Down { until } if until <= now() => {
                self.blame_version();
                (self.memory.given, self.memory.failing) = (None, None);
                (self.phase, self.report.availability) = (Phase::Idle { crashes: None }, Some(Starting));
            }
            Phase::Idle { crashes: Some(time) } if time <= now() => self.crash(random_bool(0.3)),
            Phase::Idle { .. } if happens(0.001) => self.sick_until = within(15_000),
            _ => {}
        }
        if !matches!(self.phase, Phase::Idle { .. } | Phase::Down { .. }) {
            return false;
        }
        if self.report.wanted != *linked {
            (self.report.ticket, self.report.wanted) = (self.running(), linked.clone());
            (self.memory.has_failed_load, self.memory.has_died) = (false, false);
        }
        self.check_health();
        self.judge(gate);
        let may_load = self.ask(gate);
        self.describe();
        if happens(0.001) {
            self.stop(self.running(), self.memory.failing.is_some());
            return false;
        }
        may_load
    }

    /// Starts a new `follow`. It finds an engine without weights, and inherits any ticket that the node still lists for
    /// it.
    fn start_follow(&mut self, gate: &ReloadGate) {
        (self.phase, self.memory) = (Phase::Idle { crashes: None }, Memory::default());
        self.report = EngineReport::new(PIN.into(), self.number.to_string());
        self.report.availability = Some(Starting);
        self.report.ticket = gate
            .tickets
            .iter()
            .copied()
            .find(|it| it >> 32 == self.number as u64);
    }

    fn crash(&mut self, kills_follow: bool) {
        let until = within(25_000);
        self.phase = if kills_follow {
            Phase::Absent { until }
        } else {
            Phase::Down { until }
        };
        (self.report.model_ref, self.report.is_reloaded) = (None, None);
    }

    /// Stops `follow` cleanly. The arguments are the running ticket and the engine's health when the stop signal
    /// arrived.
    fn stop(&mut self, running: Option<u64>, was_failing: bool) {
        let report = &mut self.report;
        (self.phase, report.has_stopped, report.ticket) = (
            Phase::Absent {
                until: within(15_000),
            },
            true,
            None,
        );
        if was_failing {
            report.status = EngineStatus::Unreachable;
            report.has_failed |= running.is_some() && report.model_ref == report.wanted;
        } else if running.is_some() {
            (report.unused_ticket, report.has_failed) = (running, false);
        }
    }

    fn begin_load(&mut self, may_hang: bool) {
        let (report, memory) = (&mut self.report, &mut self.memory);
        if report.ticket.is_some() && report.ticket == report.unused_ticket {
            (report.unused_ticket, report.has_failed, memory.has_died) =
                (None, memory.has_failed_load, false);
        }
        report.availability = Some(match report.availability() {
            _ if report.model_ref.is_none() => Starting,
            Unavailable => Unavailable,
            _ => Reloading,
        });
        (report.status, memory.failing, memory.passing) = (EngineStatus::Loading, None, None);
        let hangs = may_hang && kind(&report.wanted) == "hangs";
        let until = (!hangs).then(|| within(if random_bool(0.1) { 7000 } else { 1500 }));
        self.phase = Phase::Loading { since: now(), until };
    }

    fn report_delay(&mut self, elapsed: Duration) {
        let report = &mut self.report;
        if elapsed > LOAD_TIMEOUT {
            (report.status, report.availability) = (EngineStatus::Failed, Some(Unavailable));
            (report.ticket, report.is_paused, report.has_failed) = (None, true, true);
        } else if elapsed > OVERDUE && report.availability() == Reloading {
            report.availability = Some(Unavailable);
        }
    }

    fn finish_load(&mut self) {
        let (running, is_stopping) = (self.running(), self.memory.is_stopping);
        let (is_reload, kind) = (
            self.report.model_ref.is_some(),
            kind(&self.report.wanted).to_owned(),
        );
        // A scale-down stops the engine a moment after `follow`, which can interrupt the load.
        let is_fatal = matches!(&*kind, "kills" | "vanishes") || (is_stopping && random_bool(0.5));
        let has_failed = kind == "fails" || is_fatal || (self.is_broken && is_reload);
        let crashes = (!has_failed && kind == "crashes").then(|| within(6000));
        (self.phase, self.memory.has_failed_load) = (Phase::Idle { crashes }, has_failed);
        let report = &mut self.report;
        if has_failed {
            (report.ticket, report.failed_loads) = (None, report.failed_loads + 1);
        } else {
            (report.model_ref, report.is_reloaded) = (report.wanted.clone(), Some(is_reload));
            (self.memory.given, report.failed_loads) = (report.wanted.clone(), 0);
        }
        if is_fatal {
            self.crash(kind == "vanishes" && !is_stopping);
        }
        if is_stopping {
            self.check_health();
            self.describe();
            self.stop(running, false);
        }
    }

    fn check_health(&mut self) {
        let (report, memory) = (&mut self.report, &mut self.memory);
        let is_closed = matches!(self.phase, Phase::Down { .. });
        let fails = is_closed || now() < self.sick_until || kind(&report.model_ref) == "wedges";
        memory.failing = fails.then(|| memory.failing.unwrap_or(now()));
        memory.passing = (!fails).then(|| memory.passing.unwrap_or(now()));
        report.availability = Some(match memory.failing {
            _ if is_closed || (report.model_ref.is_none() && memory.has_failed_load) => Unavailable,
            Some(since) if now() >= since + PATIENCE => Unavailable,
            _ if report.model_ref.is_none() => Starting,
            Some(_) => report.availability(),
            None => Available,
        });
    }

    fn blame_version(&mut self) {
        let memory = &mut self.memory;
        memory.has_died |= memory.given.is_some() && memory.given == self.report.wanted;
    }

    /// Ends the running turn once the engine has proved healthy or dead, or the ticket was withdrawn.
    fn judge(&mut self, gate: &ReloadGate) {
        let (running, Memory { failing, passing, .. }) = (self.running(), &self.memory);
        let is_dead = failing.is_some_and(|since| now() >= since + PATIENCE)
            || (running.is_some() && matches!(self.phase, Phase::Down { .. }));
        let is_obsolete = failing.is_some() && self.report.model_ref != self.report.wanted;
        let has_passed = passing.is_some_and(|since| now() >= since + self.min_healthy);
        let has_ended = is_dead || (self.report.model_ref.is_some() && (is_obsolete || has_passed));
        if running.is_some_and(|ticket| has_ended || !gate.tickets.contains(&ticket)) {
            self.report.ticket = None;
        }
        if is_dead {
            self.blame_version();
        }
    }

    /// Takes a ticket if the engine needs one to reload. Returns whether the engine may load now.
    fn ask(&mut self, gate: &ReloadGate) -> bool {
        let (running, report) = (self.running(), &mut self.report);
        let is_first = report.model_ref.is_none();
        let is_due = matches!(self.phase, Phase::Idle { .. })
            && report.wanted.is_some()
            && report.model_ref != report.wanted
            && (is_first || running.is_none());
        let needs_no_turn = is_first || (report.availability() == Unavailable && gate.links_good_version);
        if !is_due || needs_no_turn || report.availability() == Starting {
            report.ticket = running;
            return is_due && needs_no_turn && !self.memory.has_failed_load;
        }
        if report.ticket.is_none() {
            report.ticket = Some((self.number as u64) << 32 | u64::from(rand::random::<u32>()));
            (report.unused_ticket, self.memory.condition) = (report.ticket, Condition::Healthy);
        }
        report.ticket.is_some_and(|ticket| gate.tickets.contains(&ticket))
    }

    fn describe(&mut self) {
        let (running, report, memory) = (self.running(), &mut self.report, &mut self.memory);
        let shows_failure = memory.failing.is_some();
        report.has_failed = memory.has_failed_load || memory.has_died;
        report.status = match self.phase {
            Phase::Down { .. } => EngineStatus::Unreachable,
            _ if memory.has_failed_load => EngineStatus::Failed,
            _ if shows_failure => EngineStatus::Unreachable,
            _ if report.model_ref.is_none() => EngineStatus::Waiting,
            _ if running.is_some() => EngineStatus::Loading,
            _ if report.model_ref != report.wanted => EngineStatus::Waiting,
            _ => EngineStatus::Loaded,
        };
        memory.condition = memory.condition.max(Condition::of(report));
    }
}

impl Fleet {
    fn new() -> Self {
        let min_healthy = Duration::from_secs(if random_bool(0.3) { 2 } else { 0 });
        let engine = |(number, host)| Engine {
            number,
            host,
            is_broken: random_bool(0.05),
            min_healthy,
            phase: Phase::Absent { until: within(4000) },
            sick_until: Duration::ZERO,
            report: EngineReport::new(PIN.into(), String::new()),
            memory: Memory::default(),
        };
        let hosts = NODES.flat_map(|host| [host; ENGINES_PER_NODE]);
        Self {
            engines: hosts.enumerate().map(engine).collect(),
            limit: random_range(1..=2),
            history: History::default(),
            is_ending: false,
            last: None,
            manifest: Value::Null,
        }
    }

    /// Advances the host's engines, and returns their reports. `session` is the time from the start of the node's
    /// latest session to its last frame.
    pub fn tick(&mut self, host: Host, policy: &Policy, session: Range<Duration>) -> Vec<EngineReport> {
        self.history.note_session(host, session);
        let linked = policy.pins.iter().find(|link| link.name == PIN);
        let linked = linked.and_then(|link| link.model.clone().map(ModelRef::from));
        let gate = policy.reload_gates.iter().find(|gate| gate.pin == PIN);
        let gate = gate.cloned().unwrap_or_default();
        let may_hang = self.engines.iter().filter(|engine| engine.is_hung()).count() < MAX_HUNG;
        let mut reports = Vec::new();
        for engine in self.engines.iter_mut().filter(|engine| engine.host == host) {
            let number = engine.number;
            if matches!(engine.phase, Phase::Absent { until } if until <= now()) {
                self.history.supersede(number);
            }
            if engine.step(&linked, &gate, self.is_ending) {
                let (report, condition) = (&engine.report, engine.memory.condition);
                self.history.observe(number, Some(report));
                if let Some(ticket) = report.ticket.filter(|_| engine.running().is_none()) {
                    self.history
                        .begin_turn(number, host, ticket, id(&report.wanted), condition);
                }
                tracing::info!(
                    engine = number,
                    version = id(&report.wanted),
                    ticket = report.ticket,
                    "engine loads"
                );
                engine.begin_load(may_hang);
            }
            self.history.observe(number, engine.shown());
            reports.extend(engine.shown().cloned());
        }
        reports
    }

    pub fn check(&self, decisions: &Decisions) {
        decisions.check(&self.history, self.limit);
    }

    /// Describes why the operator's last version is not yet on every healthy engine, or returns `None` if it is.
    /// Engines whose load hangs for ever, or that fail every reload, are exempt.
    pub fn straggler(&self) -> Option<String> {
        let Some(last) = &self.last else {
            return Some("the operator cannot set a version".into());
        };
        let mut healthy = self
            .engines
            .iter()
            .filter(|engine| !engine.is_broken && !engine.is_hung());
        let engine = healthy.find(|engine| {
            engine.report.status != EngineStatus::Loaded || id(&engine.report.model_ref) != last
        })?;
        Some(format!(
            "an engine on host {} lacks {last}: {:?}, {:?}",
            engine.host, engine.phase, engine.report
        ))
    }
}

/// Updates the pin to a new version of a random kind, and keeps its settings.
pub async fn push(api: Api, number: u32) -> Option<Value> {
    let pin = api.write(Method::GET, &format!("pins/{PIN}"), None).await?;
    let mut manifest = FLEET.lock().manifest.clone();
    manifest["model_id"] = json!(format!("{}-late-{number}", KINDS[random_range(..KINDS.len())]));
    let request = json!({"name": PIN, "settings": pin["settings"], "manifest": manifest});
    api.write(Method::POST, "pins", Some(request)).await
}

/// Acts as the operator: at random, updates the pin, rolls it back, resumes its rollout and removes nodes. It ends with
/// a working version, or a rollback to the good one. After that, it resumes the rollout only if the pin is degraded.
pub async fn operate(api: Api, mut manifest: Value) {
    FLEET.lock().manifest = manifest.clone();
    let (limit, resumes, removes) = (FLEET.lock().limit, random_bool(0.5), random_bool(0.5));
    let settings =
        json!({"selector": {node::LABEL.0: node::LABEL.1}, "keep": random_range(1..=2), "priority": 10});
    for number in 0..u64::MAX {
        sleep(within(if number < 3 { 2000 } else { 8000 }) - now()).await;
        let pin = api
            .write(Method::GET, &format!("pins/{PIN}"), None)
            .await
            .unwrap_or_default();
        let (good, is_ending) = (pin["good_version"]["model_id"].as_str(), FLEET.lock().is_ending);
        let (is_done, is_degraded) = (
            FLEET.lock().last.is_some(),
            pin["engine_health"]["degraded"] == true,
        );
        // The generation keeps a delayed request from undoing a later one.
        let mut request = json!({"name": PIN, "settings": settings, "max_reloading": limit, "if_generation": pin["generation"].as_u64().unwrap_or(0)});
        if is_degraded && (is_done || (resumes && !is_ending && random_bool(0.5))) {
            request["resume_reloads"] = true.into();
            api.write(Method::POST, "pins", Some(request)).await;
            continue;
        } else if is_done {
            continue;
        }
        // The masters refuse this unless the node is down. The first node stays, because the writer's jobs name it.
        for host in NODES.skip(1).filter(|_| removes && !is_ending) {
            api.write(
                Method::DELETE,
                &format!("nodes/{}?force=true", node::id(host)),
                None,
            )
            .await;
        }
        // With a broken engine, end with a rollback, because that engine correctly stops any other rollout. Roll back
        // only to a `sound` version: a bad version can become the good one if it was replaced before it crashed.
        let has_broken = FLEET.lock().engines.iter().any(|engine| engine.is_broken);
        let target =
            good.filter(|id| id.starts_with("sound") && (random_bool(0.25) || (is_ending && has_broken)));
        let kind = if is_ending || good.is_none() {
            0
        } else {
            random_range(..KINDS.len())
        };
        let (mut path, id) = (
            "pins".to_owned(),
            target.map_or(format!("{}-{number}", KINDS[kind]), String::from),
        );
        if target.is_some() {
            path = format!("pins/{PIN}/rollback");
            request = json!({"to": pin["good_version"], "if_generation": pin["generation"]});
        } else {
            FLEET
                .lock()
                .engines
                .iter_mut()
                .for_each(|engine| engine.is_broken &= !is_ending);
            manifest["model_id"] = json!(id);
            request["manifest"] = manifest.clone();
        }
        if api.write(Method::POST, &path, Some(request)).await.is_some() && is_ending {
            FLEET.lock().last = Some(id);
        }
    }
}
