//! Engines that follow a pin under `--max-reloading`, and the operator who rolls versions out to them.

use crate::{
    budget::{Decisions, GRACE, History, PIN, Reload},
    callers::Api,
    cluster::NODES,
    interpose::now,
    network::Host,
    node,
};
use mooncake_proto::{
    api::{
        EngineAvailability::{self, Available, Reloading, Starting, Unavailable},
        EngineReport, EngineStatus, ReloadGate,
    },
    ids::ModelRef,
    pb::session::Policy,
};
use parking_lot::Mutex;
use rand::{random_bool, random_range};
use reqwest::Method;
use serde_json::{Value, json};
use std::{sync::LazyLock, time::Duration};
use tokio::time::sleep;

const ENGINES_PER_NODE: usize = 2;
const MAX_HUNG: usize = 2;
pub const TICK: Duration = Duration::from_millis(100);
/// After a node was out of touch for this long, the leader may not know what its engines do.
const OUTAGE: Duration = Duration::from_secs(2);
/// `follow` reports a load as hung after this long.
const OVERDUE: Duration = Duration::from_secs(5);
/// A version's id starts with its effect on engines. `crashes` strikes after the load, and `vanishes` kills `follow` too.
const KINDS: [&str; 8] = [
    "sound", "sound", "sound", "crashes", "fails", "hangs", "kills", "vanishes",
];

pub static FLEET: LazyLock<Mutex<Fleet>> = LazyLock::new(|| Mutex::new(Fleet::new()));

pub struct Fleet {
    engines: Vec<Engine>,
    limit: usize,
    history: History,
    /// The faults are over, and engines no longer leave.
    pub is_ending: bool,
    /// The id of the operator's last version.
    last: Option<String>,
}

struct Engine {
    host: Host,
    report: EngineReport,
    phase: Phase,
    /// Every reload fails.
    is_broken: bool,
    /// Its `follow` is of 0.5.0, and reports no availability.
    is_old: bool,
    /// When it took its ticket.
    asked: Duration,
    /// Its last entry in the history, until it restarts.
    reload: Option<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Phase {
    Absent {
        until: Duration,
        is_silent: bool,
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

impl Engine {
    fn wanted(&self) -> &str {
        self.report.wanted.as_ref().map_or("", |model| &model.model_id)
    }

    fn is_hung(&self) -> bool {
        matches!(self.phase, Phase::Loading { until: None, .. })
    }

    fn is_silent(&self) -> bool {
        matches!(self.phase, Phase::Absent { is_silent: true, .. })
    }

    fn availability(&self) -> EngineAvailability {
        match self.phase {
            Phase::Absent { .. } => Unavailable,
            _ if self.report.model_ref.is_none() && self.report.has_failed => Unavailable,
            _ if self.report.model_ref.is_none() => Starting,
            Phase::Loading { since, .. } if now() > since + OVERDUE => Unavailable,
            Phase::Loading { .. } => Reloading,
            Phase::Idle { .. } => Available,
        }
    }

    fn disappear(&mut self, is_clean: bool, is_silent: bool) {
        let report = &mut self.report;
        (report.has_stopped, report.model_ref, report.ticket) = (is_clean, None, None);
        report.status = if is_clean {
            EngineStatus::Waiting
        } else {
            EngineStatus::Unreachable
        };
        let until = within(if is_clean { 15_000 } else { 40_000 });
        self.phase = Phase::Absent { until, is_silent };
    }

    fn finish_load(&mut self) {
        let (is_reload, kind) = (self.report.model_ref.is_some(), self.wanted().split('-').next());
        let (is_fatal, is_silent) = (
            matches!(kind, Some("kills" | "vanishes")),
            kind == Some("vanishes"),
        );
        let has_failed = kind == Some("fails") || is_fatal || (self.is_broken && is_reload);
        let crashes = (!has_failed && kind == Some("crashes")).then(|| within(6000));
        let report = &mut self.report;
        (self.phase, report.ticket, report.has_failed) = (Phase::Idle { crashes }, None, has_failed);
        match has_failed {
            true => (report.status, report.failed_loads) = (EngineStatus::Failed, report.failed_loads + 1),
            false => {
                (report.status, report.failed_loads) = (EngineStatus::Loaded, 0);
                (report.model_ref, report.is_reloaded) = (report.wanted.clone(), Some(is_reload));
            }
        }
        if is_fatal {
            self.disappear(false, is_silent);
        }
    }

    /// Acts like `follow` beside an idle engine. Returns whether it may load.
    fn follow(&mut self, linked: ModelRef, gate: &ReloadGate) -> bool {
        let report = &mut self.report;
        if report.wanted.replace(linked) != report.wanted {
            (report.ticket, report.has_failed) = (None, false);
        }
        if report.model_ref == report.wanted {
            report.status = EngineStatus::Loaded;
            return false;
        }
        report.status = if report.has_failed {
            EngineStatus::Failed
        } else {
            EngineStatus::Waiting
        };
        if report.model_ref.is_none() {
            return !report.has_failed;
        }
        if report.ticket.is_none() {
            (report.ticket, self.asked) = (Some(rand::random()), now());
        }
        report.unused_ticket = report.ticket.filter(|ticket| !gate.tickets.contains(ticket));
        report.unused_ticket.is_none()
    }

    /// Brings the record of its last reload up to date.
    fn record(&mut self, history: &mut History, is_out_of_touch: bool) {
        let Some(reload) = self.reload.map(|at| &mut history.reloads[at]) else {
            return;
        };
        if is_out_of_touch || self.is_silent() {
            reload.hidden = Some(now());
        }
        if !matches!(self.phase, Phase::Loading { .. }) && reload.load_ended.is_none() {
            (reload.load_ended, reload.failed) = (Some(now()), self.report.has_failed.then(now));
        }
        if self.availability() == Available || self.report.has_stopped {
            reload.recovered.get_or_insert_with(now);
            if let Some((_, end)) = &mut reload.crash {
                end.get_or_insert_with(now);
            }
            self.reload
                .take_if(|_| self.report.has_stopped || self.report.is_reloaded == Some(false));
        } else if reload.recovered.is_some() && reload.crash.is_none() {
            (reload.crash, reload.failed) = (Some((now(), None)), reload.failed.or(Some(now() + GRACE)));
        }
    }
}

impl Fleet {
    fn new() -> Self {
        let engine = |host, number: usize| Engine {
            host,
            report: EngineReport::new(PIN.into(), number.to_string()),
            phase: Phase::Absent {
                until: within(4000),
                is_silent: true,
            },
            is_broken: random_bool(0.05),
            is_old: random_bool(0.2),
            asked: Duration::ZERO,
            reload: None,
        };
        Self {
            engines: NODES
                .flat_map(|host| (0..ENGINES_PER_NODE).map(move |number| engine(host, number)))
                .collect(),
            limit: random_range(1..=2),
            history: History::default(),
            is_ending: false,
            last: None,
        }
    }

    /// Advances the host's engines, and returns their reports. `heard` is when the node last heard from a leader.
    pub fn tick(&mut self, host: Host, policy: &Policy, heard: Duration) -> Vec<EngineReport> {
        let is_out_of_touch = now() > heard + OUTAGE;
        self.history.arrivals.extend(is_out_of_touch.then(now));
        // An engine that restarts in the meantime takes its failure with it.
        for reload in self
            .history
            .reloads
            .iter_mut()
            .filter(|it| is_out_of_touch && it.host == host)
        {
            reload.failed.take_if(|failed| *failed + 2 * OUTAGE > now());
        }
        let linked = policy.pins.iter().find(|link| link.name == PIN);
        let linked = linked.and_then(|link| link.model.clone().map(ModelRef::from));
        let gate = policy.reload_gates.iter().find(|gate| gate.pin == PIN);
        for at in 0..self.engines.len() {
            let engine = &mut self.engines[at];
            let was_starting = engine.availability() == Starting;
            match engine.phase {
                _ if engine.host != host => continue,
                Phase::Absent { until, .. } if until <= now() => {
                    engine.report = EngineReport::new(PIN.into(), engine.report.name.clone());
                    engine.phase = Phase::Idle { crashes: None };
                }
                Phase::Loading {
                    until: Some(until), ..
                } if until <= now() => engine.finish_load(),
                Phase::Idle { crashes: Some(time) } if time <= now() => {
                    engine.disappear(false, random_bool(0.3))
                }
                Phase::Idle { .. } if !self.is_ending && random_bool(0.001) => engine.disappear(true, false),
                Phase::Idle { .. } => {
                    if let Some((linked, gate)) = linked.clone().zip(gate)
                        && engine.follow(linked, gate)
                    {
                        self.start_load(at);
                    }
                }
                _ => {}
            }
            let engine = &mut self.engines[at];
            engine.report.availability = (!engine.is_old).then(|| engine.availability());
            engine.record(&mut self.history, is_out_of_touch);
            self.history
                .arrivals
                .extend((was_starting && engine.availability() == Available).then(now));
        }
        self.engines
            .iter()
            .filter(|engine| engine.host == host && !engine.is_silent())
            .map(|engine| engine.report.clone())
            .collect()
    }

    fn start_load(&mut self, at: usize) {
        let may_hang = self.engines.iter().filter(|engine| engine.is_hung()).count() < MAX_HUNG;
        let engine = &mut self.engines[at];
        if let Some(ticket) = engine.report.ticket {
            engine.reload = Some(self.history.reloads.len());
            self.history.reloads.push(Reload {
                engine: at,
                host: engine.host,
                ticket,
                version: engine.wanted().into(),
                asked: engine.asked,
                began: now(),
                load_ended: None,
                recovered: None,
                crash: None,
                hidden: None,
                failed: None,
            });
        }
        // An old `follow` reports a hung load only at its `--load-timeout`, which is longer than a run.
        let hangs = may_hang && !engine.is_old && engine.wanted().starts_with("hangs");
        let until = (!hangs).then(|| within(1500));
        (engine.phase, engine.report.status) =
            (Phase::Loading { since: now(), until }, EngineStatus::Loading);
        tracing::info!(engine = at, version = engine.wanted(), "engine loads");
    }

    pub fn check(&self, decisions: &Decisions) {
        decisions.check(&self.history, self.limit);
    }

    /// What keeps the operator's last version from being on every healthy engine.
    pub fn straggler(&self) -> Option<String> {
        let Some(last) = &self.last else {
            return Some("the operator cannot set a version".into());
        };
        let mut healthy = self
            .engines
            .iter()
            .filter(|engine| !engine.is_broken && !engine.is_hung());
        let engine =
            healthy.find(|engine| engine.report.status != EngineStatus::Loaded || engine.wanted() != last)?;
        Some(format!(
            "an engine on host {} lacks {last}: {:?}, {:?}",
            engine.host, engine.phase, engine.report
        ))
    }
}

/// Updates, rolls back, resumes and removes nodes at random, and ends with a sound version or a rollback to the good one.
/// After that it resumes only if the pin says that its budget is spent.
pub async fn operate(api: Api, mut manifest: Value) {
    let (limit, resumes, removes) = (FLEET.lock().limit, random_bool(0.5), random_bool(0.5));
    let settings =
        json!({"selector": {node::LABEL.0: node::LABEL.1}, "keep": random_range(1..=2), "priority": 10});
    for number in 0u64.. {
        sleep(within(if number < 3 { 2000 } else { 8000 }) - now()).await;
        let pin = api
            .write(Method::GET, &format!("pins/{PIN}"), None)
            .await
            .unwrap_or_default();
        let (good, is_ending) = (pin["good_version"]["model_id"].as_str(), FLEET.lock().is_ending);
        let (is_done, is_spent) = (
            FLEET.lock().last.is_some(),
            pin["engine_health"]["budget_spent"] == true,
        );
        // The generation keeps a delayed request from undoing a later one.
        let mut request = json!({"name": PIN, "settings": settings, "max_reloading": limit, "if_generation": pin["generation"].as_u64().unwrap_or(0)});
        let is_stuck = is_spent || pin["reloads_stopped"].is_string();
        if (is_done && is_spent) || (resumes && !is_ending && is_stuck && random_bool(0.5)) {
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
        // A broken engine rightly stops any other rollout. A bad version is the good one if it was replaced before it crashed.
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
