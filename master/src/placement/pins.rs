//! Pins: when each starts its jobs, and when an update becomes current.

use super::{
    Round,
    action::{Action, ActionLane},
    has_fault, is_available, pin_jobs,
    pin_status::{Progress, Quorum, has_failed, selected},
    wants::{Standing, Update, wants},
};
use crate::scheduler::Ranks;
use mooncake_proto::{
    api::JobKind,
    ids::{JobId, NodeId},
};
use mooncake_state::{
    Pin, PinVersion, State,
    log::{Entry, Mutation},
};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    ptr,
};

/// While this many jobs are unfinished, pins that no engine waits for start no jobs. That leaves half of the cluster's
/// job capacity to other callers.
const MAX_LIVE_JOBS: usize = 5_000;
/// Pins that no engine waits for also start no jobs while this many targets of recent jobs are unfinished, so that a
/// large update reaches the leader in batches. Older jobs do not count, so a slow download delays other pins by at most
/// `RECENT_MS`.
const MAX_RECENT_TARGETS: usize = 2_000;
const RECENT_MS: u64 = 30_000;

/// The pins that needed nothing in the last round. The next round skips the nodes of such an idle or queued pin.
#[derive(Default)]
pub(super) struct Settled {
    /// The state of the last round. While this clone is alive, a pin or model version that changes gets a new memory
    /// address, so comparing pointers detects changes.
    state: State,
    names: BTreeMap<String, Rest>,
}

/// Why a pin needs nothing until it, one of its models or a node changes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rest {
    /// Every node has every version.
    Complete,
    /// The pin is only waiting until pins may start jobs again.
    Queued,
}

impl Settled {
    fn still_holds(&self, state: &State, name: &str, pin: &Pin) -> bool {
        let is_same = |version: &PinVersion| {
            let address = |state: &State| state.model_version(&version.content.model).map(ptr::from_ref);
            address(state) == address(&self.state)
        };
        state.has_same_nodes(&self.state)
            && self.state.pin(name).is_some_and(|earlier| ptr::eq(earlier, pin))
            && pin.versions().all(is_same)
    }
}

impl<'a> Round<'a> {
    pub(super) fn pins(&mut self) {
        let (state, earlier) = (self.state, std::mem::take(&mut self.memory.settled_pins));
        self.memory
            .replaced_since_ms
            .retain(|name, _| !state.rollout(name).leaving.is_empty());
        let (mut names, mut due) = (BTreeMap::new(), Vec::new());
        let mut pins = Vec::from_iter(state.pins());
        pins.sort_by_key(|(_, pin)| (Reverse(pin.settings.priority), pin.generation));
        let mut recent_targets = self.recent_targets();
        let reports = self.reports.nodes.values();
        let refused = BTreeSet::from_iter(reports.flat_map(|report| report.refused_pins.values().flatten()));
        self.memory.wanted.update(state);
        let ranks = Ranks::new(
            state,
            state.wanted_models(),
            &self.memory.wanted,
            self.reports
                .nodes
                .iter()
                .map(|(id, report)| (id, report.all_waiters())),
        );
        for (name, pin) in pins {
            let may_start = has_capacity(state, recent_targets)
                || pin
                    .versions()
                    .any(|version| ranks.waiting_node(&version.content.model).is_some());
            let rest = earlier.names.get(name).copied().filter(|rest| {
                (*rest == Rest::Complete || !may_start)
                    && earlier.still_holds(state, name, pin)
                    && !refused.contains(name)
                    && !state.awaits_confirmation(name, pin)
            });
            let rest = rest.or_else(|| self.pin(name, pin, may_start, &mut recent_targets, &mut due));
            names.extend(rest.map(|rest| (name.clone(), rest)));
        }
        self.start_pin_jobs(&ranks, due);
        let state = if names.is_empty() {
            State::new()
        } else {
            state.clone()
        };
        self.memory.settled_pins = Settled { state, names };
    }

    /// Counts the unfinished targets of recent pin jobs, including the jobs that are about to be created.
    fn recent_targets(&mut self) -> usize {
        let state = self.state;
        let mut targets = self.memory.running.values().map(|started| started.targets).sum();
        let jobs = state.wanted_models().flat_map(|model| state.live_jobs_of(model));
        for (_, job) in jobs.filter(|(id, _)| state.job_kind(id) == JobKind::Pin) {
            if !self.has_passed(job.created_ms() + RECENT_MS) {
                targets += job.views.iter().filter(|view| !view.is_finished()).count();
            }
        }
        targets
    }

    fn pin(
        &mut self,
        name: &'a str,
        pin: &'a Pin,
        may_start: bool,
        recent_targets: &mut usize,
        due: &mut Vec<DueJob<'a>>,
    ) -> Option<Rest> {
        let (state, lane) = (self.state, ActionLane::Pin(name.to_owned()));
        let (targets, unavailable) = selected(state, name, pin);
        let placing = self.place(name, pin, targets.iter().chain(&unavailable).copied());
        let change = self
            .confirmation(name, pin)
            .or(placing.change)
            .or_else(|| self.advance(name, pin, &targets, &unavailable));
        let mut needs = self.needs(name, pin, &targets);
        let mut commands = Vec::from_iter(change);
        if commands.is_empty() && !has_fault!(self, JobsIgnoreIntent) {
            let changes = pin
                .versions()
                .flat_map(|version| pin_jobs::amendments(state, name, pin, version, &needs.urgent_jobs));
            commands.extend(changes.map(|change| change.at(self.now_ms)));
        }
        if !commands.is_empty() {
            self.start(lane, Action::Commit(commands));
            return None;
        }
        needs.is_quiet &= placing.is_settled;
        if needs.due.is_empty() {
            return (needs.is_quiet && pin.pending.is_none()).then_some(Rest::Complete);
        }
        if !may_start {
            return needs.is_quiet.then_some(Rest::Queued);
        }
        if !self.is_busy(&lane) {
            *recent_targets += needs.due.values().map(|(_, nodes)| nodes.len()).sum::<usize>();
        }
        if !self.memory.paused.contains_key(&lane) {
            due.extend(
                needs
                    .due
                    .into_iter()
                    .map(|((Reverse(is_urgent), _), (version, targets))| DueJob {
                        name,
                        pin,
                        version,
                        targets,
                        priority: pin_jobs::priority(pin, is_urgent),
                    }),
            );
        }
        None
    }

    /// Starts the jobs that are due. The scheduler assigns disk space only among the jobs that exist, so on a node
    /// where not all versions fit, the version with the highest rank level gets its job first.
    fn start_pin_jobs(&mut self, ranks: &Ranks<'_>, due: Vec<DueJob<'a>>) {
        let level =
            |job: &DueJob<'_>, node: &NodeId| ranks.level(&job.version.content.model, node, job.priority);
        let mut claims = BTreeMap::new();
        for job in &due {
            for node in &job.targets {
                let (levels, bytes) = claims.entry(node).or_insert((BTreeSet::new(), 0u64));
                levels.insert(level(job, node));
                *bytes = bytes.saturating_add(job.version.content.total_size_bytes);
            }
        }
        for of_pin in due.chunk_by(|a, b| a.name == b.name) {
            let (lane, mut jobs) = (ActionLane::Pin(of_pin[0].name.to_owned()), Vec::new());
            if self.is_busy(&lane) {
                continue;
            }
            for job in of_pin {
                let may_start = |node: &&NodeId| {
                    let (levels, bytes) = &claims[node];
                    // A node reports what its engines wait for before its inventory, so its ranks are known once it is
                    // ready.
                    let is_first =
                        levels.last() == Some(&level(job, node)) && self.reports.ready(node).is_some();
                    is_first || levels.len() == 1 || *bytes <= self.ranking.free_bytes(node)
                };
                let targets = Vec::from_iter(job.targets.iter().filter(may_start).cloned());
                if !targets.is_empty() {
                    jobs.push(self.pin_job(job.name, job.pin, job.version, targets, job.priority));
                }
            }
            if !jobs.is_empty() {
                self.start(lane, Action::Start(jobs));
            }
        }
    }

    /// Confirms the linked or the pending version of a restored pin, if all of the backup's nodes already link it.
    fn confirmation(&self, name: &str, pin: &Pin) -> Option<Entry> {
        let state = self.state;
        let witnesses = state.witnesses(name).filter(|nodes| !nodes.is_empty())?;
        let links = |node: &NodeId| self.reports.nodes.get(node)?.unconfirmed_links.get(name);
        let candidates = [state.linked_version(name, pin)].into_iter().chain(&pin.pending);
        let model = candidates.map(|version| &version.content.model).find(|model| {
            state.is_unconfirmed_version(name, model)
                && witnesses.iter().all(|node| links(node) == Some(model))
        })?;
        let change = Mutation::ConfirmPin {
            name: name.to_owned(),
            generation: pin.generation,
            versions: vec![model.clone()],
        };
        Some(change.at(self.now_ms))
    }

    /// The change of the pin's versions that is due, if any.
    fn advance(
        &mut self,
        name: &str,
        pin: &Pin,
        targets: &[&NodeId],
        unavailable: &[&NodeId],
    ) -> Option<Entry> {
        let (state, name, generation, now_ms) = (self.state, name.to_owned(), pin.generation, self.now_ms);
        let rollout = state.rollout(&name);
        let switch_to = |version: &PinVersion| {
            let (name, model) = (name.clone(), version.content.model.clone());
            Mutation::SwitchPin {
                name,
                generation,
                model,
            }
            .at(now_ms)
        };
        let Some(pending) = &pin.pending else {
            // A previous version may have been kept beyond `--keep 1` as a fallback. Switching to the current version
            // again drops it.
            let is_unused = |old: &PinVersion| {
                let model = &old.content.model;
                !rollout.in_use.contains_key(model) && !state.reloads(&name).keeps(model)
            };
            let keeps_extra = pin.settings.keep <= 1 && pin.previous.iter().any(is_unused);
            return (keeps_extra && is_available(state, &pin.current.content.model))
                .then(|| switch_to(&pin.current));
        };
        // An update that was restored from a backup may have been abandoned after the backup was taken.
        if state.is_unconfirmed_version(&name, &pending.content.model) {
            return pin
                .queued()
                .map(|_| Mutation::SkipUpdate { name, generation }.at(now_ms));
        }
        if has_fault!(self, RestartsPromote) && state.is_scaled_to_zero(&pin.settings) {
            return Some(switch_to(pending));
        }
        let restarting = unavailable.iter().filter(|id| {
            has_failed(state, pin, pending, id)
                && !state.is_draining(id)
                && !state.is_cordoned(id)
                && state.node(id).is_some_and(|node| !self.is_gone(node))
        });
        let quorum = Quorum::of(
            state,
            pin,
            pending,
            rollout.terms.min_ready,
            targets.iter().chain(restarting).copied(),
        );
        if !rollout.terms.holds(pin) && (quorum.is_met() || self.ends_deadlock(pin)) {
            return Some(switch_to(pending));
        }
        let gives_way =
            pin.queued().is_some() && (quorum.has_failed || has_fault!(self, UpdatesAlwaysReplace));
        gives_way.then(|| Mutation::SkipUpdate { name, generation }.at(now_ms))
    }

    /// Computes the jobs that the pin's nodes need. Also records the links of nodes that fall back to an earlier
    /// version.
    fn needs(&mut self, name: &str, pin: &'a Pin, targets: &[&NodeId]) -> Needs<'a> {
        let (state, rollout) = (self.state, self.state.rollout(name));
        let versions = [&pin.current]
            .into_iter()
            .chain(&pin.pending)
            .chain(pin.rollback_versions());
        let versions = Vec::from_iter(versions.map(|v| (v, is_available(state, &v.content.model))));
        let good = state
            .linked_good_version(name, pin)
            .map(|good| &good.content.model);
        let is_frozen = state.is_frozen(name, pin);
        let mut needs = Needs {
            is_quiet: true,
            ..Needs::default()
        };
        for &node in targets {
            let report = self.reports.nodes.get(node);
            let standing = Vec::from_iter(versions.iter().map(|&(version, available)| {
                let (model, mut standing) = (
                    &version.content.model,
                    Standing::of(state, pin, version, node, available),
                );
                standing.is_used = rollout.is_used(model, node) || good == Some(model);
                // The copy passed its check under earlier trusted keys, and the node now refuses it. Treat it as
                // missing, so that another check records the refusal.
                let refused = report.and_then(|report| report.refused_pins.get(model));
                if matches!(standing.progress, Progress::Staged)
                    && refused.is_some_and(|pins| pins.iter().any(|pin| pin == name))
                {
                    standing.progress = Progress::Missing;
                }
                standing
            }));
            let is_running = |version: &Standing<'_>| matches!(version.progress, Progress::Running(_));
            let update = if pin.pending.is_none() {
                Update::None
            } else if !standing[1].on_disk
                && !is_running(&standing[1])
                && self.awaits_earlier_update(pin, node)
            {
                Update::AwaitsTurn
            } else if rollout.terms.holds(pin) {
                Update::Held
            } else {
                Update::Due
            };
            let wants = wants(&standing, update);
            // Jobs and retry delays end without any change that `Settled` would notice.
            needs.is_quiet &=
                update != Update::AwaitsTurn && wants.link.is_none() && !standing.iter().any(is_running);
            if let Some(at) = wants.link {
                let links = self.plan.fallbacks.entry(node.clone()).or_default();
                links.insert(name.to_owned(), versions[at].0.content.clone());
            }
            for (at, is_urgent) in wants.versions {
                let version = versions[at].0;
                let is_due = match standing[at].progress {
                    Progress::Staged => continue,
                    Progress::Running(job) => {
                        needs.urgent_jobs.extend(is_urgent.then_some(job));
                        false
                    }
                    // Do not stage a version from a backup until it is confirmed: a node without a link would serve it
                    // by its name.
                    _ if is_frozen && state.is_unconfirmed_version(name, &version.content.model) => continue,
                    _ if !standing[at].is_used && !state.admits(&version.content.model, node) => continue,
                    Progress::Missing => true,
                    Progress::Failed { retry_ms, .. } => self.has_passed(retry_ms),
                };
                needs.is_quiet &= is_due;
                if is_due {
                    let (_, nodes) = needs
                        .due
                        .entry((Reverse(is_urgent), at))
                        .or_insert((version, Vec::new()));
                    nodes.push(node.clone());
                }
            }
        }
        needs
    }
}

/// A job that a pin needs, or is already creating.
struct DueJob<'a> {
    name: &'a str,
    pin: &'a Pin,
    version: &'a PinVersion,
    targets: Vec<NodeId>,
    priority: i8,
}

/// A version, and the nodes that need a job for it.
type Due<'a> = (&'a PinVersion, Vec<NodeId>);

/// What a pin's nodes in service need.
#[derive(Default)]
struct Needs<'a> {
    /// The jobs to start, keyed by urgency and by the version's index.
    due: BTreeMap<(Reverse<bool>, usize), Due<'a>>,
    /// Running jobs that deserve the pin's priority.
    urgent_jobs: BTreeSet<&'a JobId>,
    /// Whether nothing else will be needed until the pin, one of its models or a node changes.
    is_quiet: bool,
}

fn has_capacity(state: &State, recent_targets: usize) -> bool {
    recent_targets < MAX_RECENT_TARGETS && state.live_job_count() < MAX_LIVE_JOBS
}
