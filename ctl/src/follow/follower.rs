//! Brings one engine to its pin's version, and reports its status.

use super::{
    FollowArgs,
    engine::{Engine, Load},
    gate,
    health::Health,
    loaded::Loaded,
    profile::{Check, Profile},
    reload::{Fault, FaultKind, Protocol, Reload, Weights},
    settings::Settings,
    turn::{Facts, Turn},
    version::{Store, Version},
};
use crate::{api::Api, output::note};
use mooncake_proto::{
    api::{EngineAvailability, EngineReport, EngineStatus, ReloadGate},
    ids::ModelRef,
    text::cut,
};
use mooncake_runtime::{backoff, task::spawn};
use std::{
    future::pending,
    time::{Duration, Instant},
};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tokio_util::task::AbortOnDropHandle;

/// How often the engine is asked what it has loaded, while the pin does not change.
const LOOK_INTERVAL: Duration = Duration::from_secs(2);
/// How long to wait for a health check. A slower one continues in the background, so that it delays neither loads nor
/// reports.
const CHECK_WAIT: Duration = Duration::from_secs(2);
/// The delay after the first failed attempt. It doubles with each further one, up to [`MAX_RETRY`].
const FIRST_RETRY: Duration = Duration::from_secs(5);
const MAX_RETRY: Duration = Duration::from_secs(600);
/// How many failed reloads of one version make `follow` give up, because each one interrupts the engine. This does not
/// apply to a reload that needs a slot under `--max-reloading`.
const MAX_RELOADS: u32 = 3;
/// A load is overdue after twice its expected time, but not sooner than this.
const MIN_OVERDUE: Duration = Duration::from_secs(30);
/// A pessimistic load rate, in bytes per millisecond. The expected duration of a load is its size divided by this rate,
/// or the duration of the previous load if that is longer.
const SLOW_LOAD_RATE: u64 = 200_000;

/// A status and its reason.
type Status = (EngineStatus, String);

/// A running health check. It returns when it began and ended, and its result.
type HealthCheck = AbortOnDropHandle<(Instant, Instant, Result<(), Fault>)>;

/// The attempts to give the engine the version that the node links.
#[derive(Default)]
struct Attempts {
    /// The checked reload, while it waits for its turn.
    plan: Option<Plan>,
    /// The status after the last failed attempt, and when to try again.
    setback: Option<(Status, Instant)>,
    /// Whether the last attempt passed the compatibility checks.
    has_passed_checks: bool,
    /// Whether this reload has been ready to ask for a slot before.
    was_ready: bool,
    setbacks: u32,
    failed_reloads: u32,
    /// Whether the engine ignored the last load because of its setup, which a restart may correct.
    was_ignored: bool,
}

/// A reload that has passed its checks.
struct Plan {
    profile: Profile,
    /// Why the version is not interchangeable with the loaded one. An `--exec` command is told this.
    difference: Option<String>,
    settings: Settings,
}

pub(super) struct Follower<'a> {
    args: &'a FollowArgs,
    as_json: bool,
    engine: Engine,
    report: EngineReport,
    reports: watch::Sender<Option<EngineReport>>,
    is_reloading: watch::Sender<bool>,
    health: Health,
    health_check: Option<HealthCheck>,
    turn: Turn,
    /// The expected duration of a load, based on the last successful one.
    load_time: Duration,
    gate: ReloadGate,
    next_look: Instant,
    loaded: Loaded,
    /// The pin's version when the engine was first found down. The engine may be starting with that version.
    starting: Option<Version>,
    attempts: Attempts,
    pause: Pause,
    node: Api,
    predecessor: Predecessor,
}

/// What an earlier `follow` of the same name has loaded into the engine. An `--exec` command cannot be queried, so this
/// comes from the node, which remembers the last report.
#[derive(PartialEq)]
enum Predecessor {
    /// The node has not responded yet.
    Unasked,
    /// The node refused the query, or a load has left the weights in doubt.
    Unknown,
    Loaded(ModelRef),
    /// There was no earlier `follow`, or what it loaded no longer matters.
    None,
}

/// Whether the engine is paused although its weights are intact.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pause {
    /// Not checked yet. An earlier `follow` may have been killed during a reload, and left the engine paused.
    Unknown,
    /// The engine could not be resumed after a reload.
    Stuck,
    /// The engine is asleep and may have released its memory, so it must get neither a request nor a load.
    Asleep,
    No,
}

impl<'a> Follower<'a> {
    pub(super) fn new(args: &'a FollowArgs, engine: Engine, name: String, node: Api, as_json: bool) -> Self {
        Self {
            args,
            as_json,
            node,
            predecessor: engine
                .server()
                .map_or(Predecessor::Unasked, |_| Predecessor::None),
            engine,
            report: EngineReport::new(args.pin.clone(), name),
            reports: watch::Sender::default(),
            is_reloading: watch::Sender::default(),
            health: Health::new(args.load_timeout),
            health_check: None,
            turn: Turn::new(args.min_healthy, args.load_timeout),
            load_time: Duration::ZERO,
            gate: ReloadGate::default(),
            next_look: Instant::now(),
            loaded: Loaded::default(),
            starting: None,
            attempts: Attempts::default(),
            pause: Pause::Unknown,
        }
    }

    pub(super) fn reports(&self) -> watch::Receiver<Option<EngineReport>> {
        self.reports.subscribe()
    }

    /// Whether an exit now could leave a server paused, or its new version unreported.
    pub(super) fn is_reloading(&self) -> watch::Receiver<bool> {
        self.is_reloading.subscribe()
    }

    pub(super) async fn step(&mut self, store: &Store) {
        let linked = store.linked(&self.args.pin);
        let model = linked.as_ref().ok().map(|entry| entry.model.clone());
        let gate = store
            .catalog
            .reload_gate(&self.args.pin)
            .cloned()
            .unwrap_or_default();
        let is_checked = self.health_check.as_ref().is_some_and(HealthCheck::is_finished);
        if model.as_ref() != self.turn.wanted() {
            self.turn.want(model);
            self.attempts = Attempts::default();
        } else if gate == self.gate && Instant::now() < self.next_look && !is_checked {
            return;
        }
        if let Some(ticket) =
            gate::granted_ticket(&gate, &self.report.name).filter(|_| self.reports.borrow().is_none())
        {
            self.turn.inherit(ticket);
        }
        self.gate = gate;
        // Ask the node before the first report, which would replace what the node remembers.
        if self.predecessor == Predecessor::Unasked
            && let Err(why) = self.ask_node(store).await
        {
            self.explain(why);
            self.next_look = Instant::now() + LOOK_INTERVAL;
            return;
        }
        let wanted = match linked {
            Ok(entry) => Ok(store.hold(entry).await),
            Err(why) => Err(why),
        };
        let (started, looked) = (Instant::now(), self.look(store).await);
        match &looked {
            Ok(()) => {
                self.notice_restart();
                self.check_health().await;
            }
            Err(fault) => self.record_fault(fault, started),
        }
        // A turn inherited from an earlier `follow` must last until the engine has intact weights again.
        if self.is_whole() {
            self.judge_turn();
        }
        let mut status = match (looked, wanted) {
            (Err(fault), wanted) => {
                self.lose_sight(&fault, wanted.ok());
                (EngineStatus::Unreachable, fault.detail)
            }
            (Ok(()), _) if self.pause == Pause::Asleep => {
                self.attempts.plan = None;
                (
                    EngineStatus::Waiting,
                    "the engine is asleep or paused. It gets new versions once you wake it".into(),
                )
            }
            (Ok(()), _) if self.turn.is_on_trial() => (EngineStatus::Loaded, String::new()),
            (Ok(()), Err(why)) => (EngineStatus::Waiting, why),
            (Ok(()), Ok(wanted)) => self.converge(store, &wanted).await,
        };
        if status.0 != EngineStatus::Unreachable && std::mem::take(&mut self.loaded.needs_recovery) {
            self.recover(store).await;
        }
        if self.is_out_of_service() && status.0 != EngineStatus::Unreachable {
            let why = format!(
                "the engine is out of service, because its weights may be a mixture. Restart it. Cause: {}",
                status.1
            );
            status = (EngineStatus::Failed, why);
        }
        self.judge_turn();
        if self.attempts.plan.is_none() {
            self.turn.withdraw();
        }
        self.publish(self.with_health(status));
        self.is_reloading.send_replace(false);
        self.next_look = Instant::now() + LOOK_INTERVAL;
    }

    /// Detects that a server has restarted: its port was closed, or it no longer has the weights of a reload.
    fn notice_restart(&mut self) {
        let has_lost_weights = self.loaded.is_empty() || self.loaded.is_reloaded() == Some(false);
        if self.engine.server().is_some() && (self.health.is_closed() || has_lost_weights) {
            self.turn.note_restart();
        }
        if self.health.is_closed() {
            self.health.restart();
        }
    }

    /// Starts a health check if one is due, and records its result once that is available. A paused engine is not
    /// checked, because it cannot respond. An `--exec` command always passes, because only its exit code counts.
    async fn check_health(&mut self) {
        let (started, mut wait) = (Instant::now(), Duration::ZERO);
        if self.is_paused() {
            self.health_check = None;
        } else if self.health_check.is_none()
            && (self.turn.is_on_trial() || self.health.is_check_due(started))
        {
            let server = self.engine.server().cloned();
            let check = spawn(async move {
                let result = match server {
                    Some(server) => server.check_health().await,
                    None => Ok(()),
                };
                (started, Instant::now(), result)
            });
            (self.health_check, wait) = (Some(AbortOnDropHandle::new(check)), CHECK_WAIT);
        }
        let Some(check) = &mut self.health_check else {
            return;
        };
        let Ok(checked) = timeout(wait, check).await else {
            return;
        };
        self.health_check = None;
        let (started, ended, checked) = checked.expect("a health check does not panic");
        // An engine with reloaded weights is past its start, even if this `follow` has only just started.
        if self.loaded.is_reloaded() == Some(true) {
            self.health.end_start();
        }
        match checked {
            Ok(()) => self.health.pass(ended),
            Err(fault) if fault.kind == FaultKind::Down => self.health.close(fault.detail, ended),
            Err(fault) => self.health.fail(fault.detail, started, ended),
        }
    }

    /// Records a failed query of what the engine has loaded as a health failure.
    fn record_fault(&mut self, fault: &Fault, started: Instant) {
        let (why, now) = (fault.detail.clone(), Instant::now());
        self.health_check = None;
        match fault.kind {
            FaultKind::Down => self.health.close(why, now),
            FaultKind::Lost | FaultKind::Failed => self.health.fail(why, started, now),
            _ => self.health.refuse(why, now),
        }
    }

    fn judge_turn(&mut self) {
        let has_wanted = self.turn.wanted().is_some_and(|wanted| self.loaded.has(wanted));
        self.turn.judge(&Facts {
            health: &self.health,
            granted: &self.gate.tickets,
            is_good_version: self.gate.is_good,
            is_starting: self.is_starting(),
            is_whole: self.is_whole(),
            has_wanted: has_wanted && self.loaded.is_reloaded() != Some(false),
            now: Instant::now(),
        });
    }

    /// Whether the engine is still starting. A paused engine is not checked, so its health state does not count.
    fn is_starting(&self) -> bool {
        self.health.availability() == EngineAvailability::Starting && !self.is_paused()
    }

    /// Adjusts the status to the engine's health, so that it does not wrongly suggest that the engine serves or has
    /// finished its reload.
    fn with_health(&self, status: Status) -> Status {
        let is_available = self.health.availability() == EngineAvailability::Available;
        match self.health.failure() {
            _ if !matches!(status.0, EngineStatus::Loaded | EngineStatus::Waiting) || self.is_paused() => {
                status
            }
            Some(why) => (
                EngineStatus::Unreachable,
                format!("it fails its health check: {why}"),
            ),
            None if status.0 == EngineStatus::Waiting => status,
            None if !is_available => (EngineStatus::Loading, "waiting for its health check".into()),
            None if self.turn.is_on_trial() => {
                let why = format!("keeping its turn for --min-healthy ({:?})", self.args.min_healthy);
                (EngineStatus::Loading, why)
            }
            None => status,
        }
    }

    fn is_whole(&self) -> bool {
        !self.is_paused() && !self.loaded.is_empty()
    }

    fn is_paused(&self) -> bool {
        self.loaded.is_unknown || matches!(self.pause, Pause::Asleep | Pause::Stuck)
    }

    /// Asks the node what an earlier `follow` has loaded, if the pin has a reload limit. An error says why that must
    /// wait.
    async fn ask_node(&mut self, store: &Store) -> Result<(), String> {
        store.linked(&self.args.pin)?;
        let version = match self.gate.is_limited {
            true => self.node.engine_version(&self.args.pin, &self.report.name).await,
            false => Ok(None),
        };
        self.predecessor = match version {
            Ok(version) => version.map_or(Predecessor::None, Predecessor::Loaded),
            Err(mooncake_api_client::Error::Unreachable(_)) => {
                return Err(
                    "cannot reach the node's HTTP port, which the pin's --max-reloading needs. Check --node-url, or give the pin --max-reloading 100%".into(),
                );
            }
            Err(_) => Predecessor::Unknown,
        };
        Ok(())
    }

    /// Asks the engine what it has loaded, and resumes it if it was left paused.
    async fn look(&mut self, store: &Store) -> Result<(), Fault> {
        let Some(server) = self.engine.server() else {
            return Ok(());
        };
        let seen = server.observe().await?;
        if !seen.is_marked && self.pause != Pause::Stuck && server.is_asleep().await? {
            (self.pause, self.loaded.has_slept) = (Pause::Asleep, true);
            return Ok(());
        }
        // Any load clears SGLang's mark of unknown weights, even one that ends after this process has given up on it.
        let has_lost_mark = self.loaded.was_marked() && !seen.is_marked;
        if self.pause == Pause::Stuck {
            let _lock = server.lock().await?;
            server.resume().await?;
        } else if !seen.is_marked
            && (self.pause == Pause::Unknown || has_lost_mark)
            && server.may_be_left_paused().await?
        {
            let _lock = server.lock().await?;
            // Ignore a refusal: if the key is wrong, no `follow` can have paused the engine.
            server
                .resume()
                .await
                .or_else(|fault| if fault.had_no_effect() { Ok(()) } else { Err(fault) })?;
        }
        self.pause = Pause::No;
        let starting = self.starting.take().map(|version| version.model);
        if self.loaded.is_as_seen(&seen) {
            return Ok(());
        }
        // Whoever loaded this adapter, such as a `follow` that was killed, may not have reset the prefix cache.
        if server.protocol() == Protocol::VllmAdapter
            && seen.path.is_some()
            && server.caches_by_adapter_name().await?
        {
            server.reset_cache().await?;
        }
        let steady = starting.filter(|model| Some(model) == self.turn.wanted());
        self.loaded.identify(store, seen, steady.as_ref()).await;
        self.attempts.plan = None;
        self.attempts
            .setback
            .take_if(|((status, _), _)| *status == EngineStatus::NeedsRestart);
        Ok(())
    }

    fn is_out_of_service(&self) -> bool {
        self.loaded.is_unknown && self.engine.protocol().reloads_in_place()
    }

    /// Whether a reload needs a slot. It does only under a limit, and if the engine may be serving another version.
    fn needs_slot(&self) -> bool {
        let is_broken = self.is_paused() || self.health.availability() == EngineAvailability::Unavailable;
        let may_serve = match &self.predecessor {
            // A stopped rollout grants no turns, so a broken engine returns to the good version without one.
            _ if is_broken && self.gate.links_good_version => false,
            Predecessor::None => !self.loaded.is_empty() && !self.is_out_of_service(),
            Predecessor::Loaded(model) => Some(model) != self.turn.wanted() && !self.gate.links_good_version,
            Predecessor::Unasked | Predecessor::Unknown => true,
        };
        self.gate.is_limited && may_serve
    }

    fn has_given_up(&self) -> bool {
        self.attempts.failed_reloads >= MAX_RELOADS && !self.needs_slot()
    }

    /// Returns the status of the last failed attempt, unless it is time for another. Under a reload limit, the leader
    /// decides when a failed load is retried.
    fn standing_setback(&self) -> Option<&Status> {
        let (status, retry_at) = self.attempts.setback.as_ref()?;
        let is_up_to_leader = self.needs_slot() && self.attempts.has_passed_checks;
        (self.has_given_up() || (!is_up_to_leader && Instant::now() < *retry_at)).then_some(status)
    }

    fn lose_sight(&mut self, fault: &Fault, wanted: Option<Version>) {
        (self.attempts.plan, self.loaded.may_be_paged_out) = (None, false);
        if fault.kind != FaultKind::Down {
            return;
        }
        (self.loaded, self.starting) = (Loaded::default(), self.starting.take().or(wanted));
        // Keep the record of a failed load. Otherwise a version that crashes the engine would do so after each restart.
        if !self.turn.has_failed_load() || self.attempts.was_ignored {
            self.attempts = Attempts::default();
            self.turn.forget_failed_load();
        }
    }

    async fn converge(&mut self, store: &Store, wanted: &Version) -> Status {
        // Load the earlier `follow`'s version again: the engine may have restarted too, and a stopped rollout grants no
        // turn.
        if let Predecessor::Loaded(model) = &self.predecessor
            && self.gate.is_stopped
            && self.needs_slot()
            && let Some(entry) = store.intact(model)
        {
            let version = store.hold(entry).await;
            if self.reload(&version, None, false).await.weights() != Weights::Changed {
                self.predecessor = Predecessor::Unknown;
            }
            self.attempts.plan = None;
        }
        if !self.loaded.has(&wanted.model) {
            if let Some(status) = self.standing_setback() {
                return status.clone();
            }
            let plan = match self.attempts.plan.take() {
                Some(plan) => Ok(plan),
                None => self.check(wanted).await,
            };
            self.attempts.has_passed_checks = plan.is_ok();
            let plan = match plan {
                Ok(plan) => plan,
                Err(status) => return self.set_back(wanted, status, true),
            };
            if let Some(why) = self.reason_to_wait(&plan) {
                self.attempts.plan = Some(plan);
                let failure = self
                    .attempts
                    .setback
                    .as_ref()
                    .filter(|_| self.turn.has_failed_load());
                return failure.map_or((EngineStatus::Waiting, why), |(status, _)| status.clone());
            }
            let has_turn = self.turn.begin_load();
            let result = self.switch(store, wanted, plan).await;
            self.turn.end_load(result.is_ok(), Instant::now());
            if let Err(why) = result {
                self.attempts.failed_reloads += u32::from(!has_turn);
                self.report.failed_loads = self.report.failed_loads.saturating_add(1);
                return self.set_back(wanted, (EngineStatus::Failed, why), !has_turn);
            }
            self.report.failed_loads = 0;
        }
        self.attempts = Attempts::default();
        (EngineStatus::Loaded, self.loaded.caveat().into())
    }

    /// Plans the reload. Fails if the engine cannot take the version.
    async fn check(&self, wanted: &Version) -> Result<Plan, Status> {
        let failed = |why| (EngineStatus::Failed, why);
        let mut profile = Profile::read(&wanted.path).await.map_err(failed)?;
        let settings = match self.engine.server() {
            Some(server) => server.settings().await.map_err(|fault| failed(fault.detail))?,
            None => Settings::default(),
        };
        let is_in_place = self.engine.protocol().reloads_in_place();
        let ignored = &[
            &self.args.ignore,
            (!settings.speculates).then_some(Check::DraftHead).as_slice(),
            (!is_in_place).then_some(Check::StartupFiles).as_slice(),
        ]
        .concat();
        let stale_cache = settings
            .stale_adapter_cache(ignored)
            .filter(|_| !self.loaded.is_empty());
        if let Some(why) = settings.split_state(ignored).or(stale_cache) {
            return Err((EngineStatus::NeedsRestart, why));
        }
        let difference = self.loaded.difference(&mut profile, ignored).await;
        match settings
            .obstacle(ignored)
            .or(difference.clone())
            .or(profile.obstacle(ignored))
        {
            Some(why) if is_in_place => Err((EngineStatus::NeedsRestart, why)),
            _ => Ok(Plan {
                profile,
                difference,
                settings,
            }),
        }
    }

    /// Returns why the reload must wait, if it must. If only a slot is missing, it also requests one with a ticket.
    fn reason_to_wait(&mut self, plan: &Plan) -> Option<String> {
        let is_on_one_node = self.engine.server().is_none() || plan.settings.nodes == Some(1);
        let missing = gate::missing_nodes(&self.gate, &self.args.spans, is_on_one_node);
        if missing.is_some() || !self.needs_slot() {
            self.turn.withdraw();
            return missing;
        }
        if self.is_starting() {
            self.turn.withdraw();
            return Some("waiting until the engine has started".into());
        }
        // The first ticket gets a slot immediately. So an engine whose last load failed waits one poll, to let the
        // others go first.
        if !std::mem::replace(&mut self.attempts.was_ready, true) && self.report.failed_loads > 0 {
            return Some("letting the other engines go first, because its last load failed".into());
        }
        let ticket = self.turn.ask(|| gate::new_ticket(&self.report.name));
        gate::missing_slot(&self.gate, ticket)
    }

    /// Records a failed attempt, and returns the status to report. With `backs_off`, the delay before the next attempt
    /// grows.
    fn set_back(&mut self, wanted: &Version, (status, why): Status, backs_off: bool) -> Status {
        let detail = match status {
            EngineStatus::NeedsRestart => format!("{} needs a restart: {why}", wanted.model),
            _ if !self.has_given_up() => format!("cannot load {}: {why}", wanted.model),
            _ => format!(
                "cannot load {}, and tries no more until `follow` is restarted: {why}",
                wanted.model
            ),
        };
        let attempts = &mut self.attempts;
        attempts.setbacks += u32::from(backs_off);
        let retry_at = Instant::now() + backoff::delay(attempts.setbacks, FIRST_RETRY, MAX_RETRY);
        attempts.setback.insert(((status, detail), retry_at)).0.clone()
    }

    /// Reloads the engine with `wanted`. An error also says which version the engine has afterwards.
    async fn switch(&mut self, store: &Store, wanted: &Version, plan: Plan) -> Result<(), String> {
        let previous = self.loaded.version.clone();
        let origin = self.origin().map(str::to_owned);
        let can_restore = origin.is_some()
            || previous
                .as_ref()
                .is_some_and(|it| it.model != wanted.model && store.intact(&it.model).is_some());
        let unloads = plan.settings.lacks_adapter_room && !self.loaded.is_empty();
        self.load_time = self
            .load_time
            .max(Duration::from_millis(plan.profile.size_bytes / SLOW_LOAD_RATE));
        let reload = self.reload(wanted, plan.difference.as_deref(), can_restore).await;
        self.loaded.may_be_paged_out =
            self.engine.protocol() == Protocol::SglangAdapter && plan.settings.pages_adapters != Some(false);
        let (Some(fault), restore_fault) = reload.faults() else {
            self.loaded.profile = Some(plan.profile);
            // Loading an adapter does not restore base weights that a sleep has discarded.
            self.loaded.has_slept &= !self.engine.protocol().reloads_in_place();
            if let Some((server, name)) = self.engine.server().zip(plan.settings.served_name)
                && self.engine.protocol().reloads_in_place()
                && !server.lists(&name).await
            {
                self.loaded.warning = format!(
                    "warning: since a reload, the engine no longer lists the served name {:?}. Completions still take it, but \
                     /v1/responses and /v1/models/NAME do not, until a restart",
                    cut(&name)
                );
            }
            if unloads {
                self.loaded.warning = "warning: requests for the adapter get 404 while it is replaced, because vLLM may not hold all \
                    of its adapters at a time. Start it with VLLM_SERVER_DEV_MODE=1 and a --max-cpu-loras that fits them".into();
            }
            if reload.needs_resume() {
                return Err(
                    "the engine has loaded the version, but could not be resumed and is still paused".into(),
                );
            }
            wanted.print(self.as_json);
            return Ok(());
        };
        self.attempts.was_ignored = fault.had_no_effect();
        let previous = previous
            .map(|it| it.model.to_string())
            .or(origin.map(|name| cut(&name).to_string()));
        let outcome = match (reload.weights(), previous, restore_fault) {
            (Weights::Untouched, ..) if fault.had_no_effect() => return Err(fault.detail.clone()),
            (Weights::Untouched, Some(previous), _) => format!("The engine is back on {previous}"),
            (Weights::Untouched, None, _) => "The engine keeps what it had".into(),
            (_, Some(previous), Some(fault)) => {
                format!("Returning to {previous} failed too: {}", fault.detail)
            }
            _ => "There is no previous version to return to".into(),
        };
        Err(format!("{}. {outcome}", fault.detail))
    }

    /// Returns the path or hub name that vLLM loads again after a failure, if it had no known version. SGLang rolls
    /// back by itself.
    fn origin(&self) -> Option<&str> {
        let is_vllm = matches!(self.engine.protocol(), Protocol::Vllm | Protocol::VllmAdapter);
        self.loaded.origin().filter(|_| is_vllm)
    }

    /// Puts an engine that was found with unknown weights back on the version that it had before.
    async fn recover(&mut self, store: &Store) {
        if let Some(previous) = self
            .loaded
            .version
            .clone()
            .filter(|it| store.intact(&it.model).is_some())
        {
            self.reload(&previous, None, false).await;
        }
    }

    /// Runs one reload, and records what the engine has afterwards.
    async fn reload(&mut self, new: &Version, difference: Option<&str>, can_restore: bool) -> Reload {
        let lock = self.engine.lock().await;
        self.health.begin_load(!self.has_weights());
        self.health_check = None;
        self.is_reloading.send_replace(true);
        self.publish((EngineStatus::Loading, format!("loading {}", new.model)));
        let load = Load {
            pin: &self.args.pin,
            new,
            previous: self.loaded.version.as_ref(),
            origin: self.origin(),
            previous_label: self.loaded.label(),
            difference,
        };
        let weights = if self.loaded.is_unknown {
            Weights::Unknown
        } else {
            Weights::Untouched
        };
        let (started, drained) = (Instant::now(), tokio::sync::Notify::new());
        let reload = tokio::select! {
            reload = self.engine.reload(lock, &load, weights, can_restore, &drained) => reload,
            never = self.report_delays(&new.model, &drained) => never,
        };
        let seen = match self.engine.server() {
            Some(server) => server.observe().await.ok(),
            None => None,
        };
        self.pause = if reload.needs_resume() {
            Pause::Stuck
        } else {
            Pause::No
        };
        if reload.weights() == Weights::Changed {
            (self.predecessor, self.load_time) = (Predecessor::None, started.elapsed());
        }
        match reload.weights() {
            Weights::Unknown if !reload.is_disabled() && self.engine.server().is_some() => {
                self.loaded = Loaded::default()
            }
            weights => self.loaded.record(weights, new, seen),
        }
        self.check_health().await;
        reload
    }

    /// Reports a reload that is overdue, and then one that exceeds `--load-timeout`. The reload itself can continue
    /// past that timeout, in order to leave the engine with intact weights. The time that the engine takes to finish
    /// its running requests does not count.
    async fn report_delays(&self, model: &ModelRef, drained: &tokio::sync::Notify) -> ! {
        let (mut report, limit) = (self.report.clone(), self.args.load_timeout);
        let drain = self.engine.server().map_or_default(|server| server.drain_time());
        let overdue = MIN_OVERDUE.max(self.load_time * 2).min(limit);
        let _ = tokio::time::timeout(drain, drained.notified()).await;
        sleep(overdue).await;
        if report.availability == Some(EngineAvailability::Reloading) {
            report.availability = Some(EngineAvailability::Unavailable);
            report.detail = format!("loading {model} for more than {} s", overdue.as_secs());
            self.reports.send_replace(Some(report.clone()));
        }
        sleep(limit - overdue).await;
        (report.status, report.availability) = (EngineStatus::Failed, Some(EngineAvailability::Unavailable));
        (report.ticket, report.is_paused) = (None, true);
        report.has_failed |= report.wanted.as_ref() == Some(model);
        report.detail = format!("cannot load {model}: it has not finished within --load-timeout ({limit:?})");
        note(&report.detail);
        self.reports.send_replace(Some(report));
        pending().await
    }

    /// Whether the engine has weights of the pin, from this process or an earlier one.
    fn has_weights(&self) -> bool {
        !self.loaded.is_empty() || self.predecessor != Predecessor::None
    }

    fn explain(&mut self, detail: String) {
        if !detail.is_empty() && detail != self.report.detail {
            note(&detail);
        }
        self.report.detail = detail;
    }

    fn publish(&mut self, (status, detail): Status) {
        self.explain(detail);
        self.report.model_ref = match &self.predecessor {
            Predecessor::Loaded(model) => Some(model.clone()),
            // While the weights are unknown, this is the version to return to, which the node must keep.
            _ => self.loaded.version.as_ref().map(|version| version.model.clone()),
        };
        (self.report.status, self.report.is_reloaded) = (status, self.loaded.is_reloaded());
        self.report.is_paused = self.is_paused();
        self.report.availability = Some(match self.health.availability() {
            _ if self.is_paused() => EngineAvailability::Unavailable,
            EngineAvailability::Available if !self.has_weights() && status == EngineStatus::Failed => {
                EngineAvailability::Unavailable
            }
            EngineAvailability::Available if !self.has_weights() => EngineAvailability::Starting,
            availability => availability,
        });
        self.turn.describe(&mut self.report);
        let report = Some(self.report.clone());
        self.reports
            .send_if_modified(|old| std::mem::replace(old, report) != *old);
    }
}
