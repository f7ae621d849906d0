//! Pins: which nodes they choose, which version each node fetches next, and when an update becomes current.

use super::{
    Round,
    action::{Action, Lane, NewJob, Owner},
    is_available,
    pin_status::{Progress, failures, progress, selected},
    rank::{Candidates, Download, is_path},
};
use crate::compat::is_signature_refusal;
use mooncake_proto::{
    api::{JobKind, NodeStatus, PIN_JOB_PREFIX},
    ids::{MAX_NODE_ID_BYTES, NodeId},
    manifest::{MAX_TARGETS_BYTES, PRIORITY_RANGE, block_size_for},
};
use mooncake_state::{BlobRef, CreateJob, JobOptions, Pin, PinContent, PinVersion, PolicyChange, State};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    ptr,
};

/// Pins wait while this many jobs are unfinished, which leaves half of the cluster's capacity to other callers.
const MAX_LIVE_JOBS: usize = 5_000;
/// Pins also wait while this many targets of recent jobs are unfinished, so that a large update reaches the leader in
/// portions. Older jobs do not count, so a slow download delays other pins by at most the window.
const MAX_RECENT_TARGETS: usize = 2_000;
const RECENT_MS: u64 = 30_000;
/// Targets that always fit into one log entry, with the spare seeds. Any others get the next job.
const MAX_JOB_TARGETS: usize = MAX_TARGETS_BYTES / MAX_NODE_ID_BYTES;
/// A node falls back to an earlier version once this many consecutive jobs for the current one have failed on it.
const FALLBACK_AFTER_FAILURES: u32 = 2;

/// The pins that needed nothing in the last round, so that an idle or queued pin costs no look at its nodes.
#[derive(Default)]
pub(super) struct Settled {
    /// While this copy lives, a pin or artifact that changes gets a new address.
    state: State,
    names: BTreeMap<String, Rest>,
}

/// Why a pin needs nothing until it, one of its models or a node changes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rest {
    /// Every node has every version.
    Complete,
    /// It only waits until pins may start jobs again.
    Queued,
}

impl Settled {
    fn still_holds(&self, state: &State, name: &str, pin: &Pin) -> bool {
        let is_same = |version: &PinVersion| {
            let address = |state: &State| state.artifact(&version.content.model).map(ptr::from_ref);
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
        let mut names = BTreeMap::new();
        let mut pins = Vec::from_iter(state.pins());
        pins.sort_by_key(|(_, pin)| (Reverse(pin.settings.priority), pin.generation));
        let mut recent_targets = self.recent_targets();
        let reports = self.reports.nodes.values();
        let refused = BTreeSet::from_iter(reports.flat_map(|report| report.refused_pins.values().flatten()));
        for (name, pin) in pins {
            let rest = earlier.names.get(name).copied().filter(|rest| {
                (*rest == Rest::Complete || !has_capacity(state, recent_targets))
                    && earlier.still_holds(state, name, pin)
                    && !refused.contains(name)
            });
            let rest = rest.or_else(|| self.pin(name, pin, &mut recent_targets));
            names.extend(rest.map(|rest| (name.clone(), rest)));
        }
        let state = if names.is_empty() {
            State::new()
        } else {
            state.clone()
        };
        self.memory.settled_pins = Settled { state, names };
    }

    /// Includes the jobs that are about to be created.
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

    fn pin(&mut self, name: &str, pin: &'a Pin, recent_targets: &mut usize) -> Option<Rest> {
        let (state, lane, generation) = (self.state, Lane::Pin(name.to_owned()), pin.generation);
        let (targets, unavailable) = selected(state, pin);
        let switch_to = |version: &PinVersion| PolicyChange::SwitchPin {
            name: name.to_owned(),
            generation,
            model: version.content.model.clone(),
        };
        let keeps_extra = pin.previous.len() >= pin.settings.keep.max(1) as usize;
        let change = match (self.choose(pin), &pin.pending) {
            (Some(nodes), _) => Some(PolicyChange::ChoosePinNodes {
                name: name.to_owned(),
                generation,
                nodes,
            }),
            (None, Some(pending))
                if should_switch(state, pin, pending, &targets) || self.ends_deadlock(pin) =>
            {
                Some(switch_to(pending))
            }
            // The version that was kept beyond `keep` as a fallback is no longer needed. A switch drops it.
            (None, None) if keeps_extra && is_available(state, &pin.current.content.model) => {
                Some(switch_to(&pin.current))
            }
            _ => None,
        };
        if let Some(change) = change {
            self.start(lane, Action::Commit(vec![change.at(self.now_ms)]));
            return None;
        }

        // The nodes that need a job for each version, and its priority.
        let mut due = BTreeMap::<_, Vec<NodeId>>::new();
        let versions: Vec<_> = pin
            .versions()
            .map(|v| (v, is_available(state, &v.content.model)))
            .collect();
        // Whether a pin with a count gets another node depends on sessions and on the time, not only on the state.
        let is_met = |count| unavailable.is_empty() && targets.len() == count as usize;
        let mut is_quiet = pin.settings.count.is_none_or(is_met);
        for node in targets {
            let standing = versions
                .iter()
                .map(|&(version, available)| Standing::of(state, pin, version, node, available));
            let mut standing: Vec<_> = standing.collect();
            // The copy passed its check under other keys. Another check records the refusal.
            let report = self.reports.nodes.get(node);
            for ((version, _), standing) in versions.iter().zip(&mut standing) {
                let refused = report.and_then(|report| report.refused_pins.get(&version.content.model));
                if matches!(standing.progress, Progress::Staged)
                    && refused.is_some_and(|pins| pins.iter().any(|pin| pin == name))
                {
                    standing.progress = Progress::Missing;
                }
            }
            let is_held = pin.pending.is_some()
                && !standing[1].on_disk
                && !matches!(standing[1].progress, Progress::Running(_))
                && self.awaits_earlier_update(pin, node);
            let wants = wants(&standing, pin.pending.is_some(), is_held);
            // Jobs and retry delays end without any change that `Settled` would notice.
            is_quiet &= !is_held
                && wants.link.is_none()
                && !standing
                    .iter()
                    .any(|version| matches!(version.progress, Progress::Running(_)));
            if let Some(at) = wants.link {
                let links = self.plan.fallbacks.entry(node.clone()).or_default();
                links.insert(name.to_owned(), versions[at].0.content.clone());
            }
            for (at, urgent) in wants.versions {
                let is_due = match standing[at].progress {
                    Progress::Staged => continue,
                    Progress::Running(_) => false,
                    Progress::Missing => true,
                    Progress::Failed { retry_ms, .. } => self.has_passed(retry_ms),
                };
                is_quiet &= is_due;
                if is_due {
                    due.entry((!urgent, at)).or_default().push(node.clone());
                }
            }
        }
        if due.is_empty() {
            return (is_quiet && pin.pending.is_none()).then_some(Rest::Complete);
        }
        if !has_capacity(state, *recent_targets) {
            return is_quiet.then_some(Rest::Queued);
        }
        if !self.is_busy(&lane) {
            *recent_targets += due.values().map(Vec::len).sum::<usize>();
            let jobs = due.into_iter().map(|((background, at), targets)| {
                let priority = if background {
                    *PRIORITY_RANGE.start()
                } else {
                    pin.settings.priority
                };
                self.pin_job(name, pin, versions[at].0, targets, priority)
            });
            let jobs = jobs.collect();
            self.start(lane, Action::Start(jobs));
        }
        None
    }

    /// The node with the best base, unless every choice is as good.
    fn seed_with_base<'n>(&self, content: &'n PinContent, targets: &'n [NodeId]) -> Option<&'n NodeId> {
        let (state, model) = (self.state, &content.model);
        if content.listed_by.is_some() && is_path(&state.first_source(&content.sources)?) {
            return None;
        }
        let nodes = content.listed_by.iter().chain(targets);
        let compresses = |node: &&NodeId| {
            self.reports
                .nodes
                .get(*node)
                .is_some_and(|report| report.compresses)
        };
        let ranks = state.base_ranks(
            (model, content.total_size_bytes),
            state.named_base(model),
            nodes.clone().filter(compresses),
        );
        let ranked = Vec::from_iter(nodes.map(|node| (ranks.get(node).copied().unwrap_or(0), node)));
        let (best, node) = ranked.iter().min_by_key(|(rank, _)| Reverse(*rank))?;
        ranked.iter().any(|(rank, _)| rank < best).then_some(*node)
    }

    fn pin_job(
        &mut self,
        name: &str,
        pin: &Pin,
        version: &PinVersion,
        mut targets: Vec<NodeId>,
        priority: i8,
    ) -> NewJob {
        let (state, settings, content) = (self.state, &pin.settings, &version.content);
        targets.truncate(MAX_JOB_TARGETS);
        // A named seed that has left does not stop the pin.
        let named = settings.seed.as_ref().filter(|seed| state.is_in_service(seed));
        let (mut options, mut candidates) = (JobOptions::default(), Candidates::default());
        if is_available(state, &content.model) {
            options.generation = state.artifact(&content.model).map(|artifact| artifact.generation);
        } else if named.is_none() || settings.extra_seeds > 0 {
            options.extra_seeds = settings.extra_seeds;
            let (mut failed_jobs, mut is_refused) = (0, false);
            for node in &targets {
                if let Progress::Failed {
                    job, failures, error, ..
                } = progress(state, pin, version, node)
                {
                    failed_jobs = failed_jobs.max(failures);
                    is_refused |= is_signature_refusal(state.cause(job, Some(node)), error);
                }
            }
            // Only a seed that has the base can send deltas. After a failure, access to the source matters more.
            let with_base = (failed_jobs == 0).then(|| self.seed_with_base(content, &targets));
            let mut preferred =
                Vec::from_iter(with_base.flatten().into_iter().chain(&content.listed_by).cloned());
            preferred.dedup();
            candidates = self.ranking.seeds(&Download {
                model: Some(&content.model),
                size_bytes: content.total_size_bytes,
                targets: &targets,
                preferred: &preferred,
                failed_jobs,
            });
            // Another seed would only stage what the targets refuse.
            if is_refused {
                candidates.nodes.retain(|node| targets.contains(node));
            }
            if let Some(seed) = named.or(candidates.nodes.first()) {
                self.ranking.assign(seed, 0, 1);
            }
        }
        let (job, request_digest) = self.job_id(
            &format!("{PIN_JOB_PREFIX}{name}"),
            12,
            &content.model,
            &targets[0],
        );
        let create = CreateJob {
            job,
            request_digest,
            model: content.model.clone(),
            manifest: BlobRef::Stored(content.manifest),
            sources: BlobRef::Stored(content.sources),
            block_size_bytes: block_size_for(content.total_size_bytes),
            algorithm: self.memory.config.algorithm,
            seed: named.unwrap_or(&targets[0]).clone(),
            target_replica_count: targets.len() as u64,
            targets,
            max_attempts: settings.max_attempts,
            deadline_ms: settings
                .deadline_s
                .map(|s| self.now_ms.saturating_add(s.saturating_mul(1000))),
            warnings: Vec::new(),
            now_ms: self.now_ms,
        };
        NewJob {
            owner: Owner::Pin(name.to_owned(), pin.generation),
            create: Box::new(create),
            priority,
            options,
            candidates,
            keep_seed: named.is_some(),
        }
    }

    /// The nodes for a pin with a count, if they change. A lost node stays chosen until there is a replacement.
    fn choose(&mut self, pin: &Pin) -> Option<BTreeSet<NodeId>> {
        let (state, count, content) = (self.state, pin.settings.count? as usize, &pin.current.content);
        let mut candidates = Vec::new();
        for (id, node) in state
            .nodes()
            .filter(|(id, node)| pin.settings.matches(id, &node.about.labels))
        {
            let chosen = pin.chosen.contains(id);
            if chosen || (state.is_in_service(id) && self.reports.nodes.contains_key(id)) {
                let grace_end_ms = node.since_ms.saturating_add(self.memory.config.grace_ms);
                let lost = state.is_draining(id)
                    || (node.status == NodeStatus::Down && self.has_passed(grace_end_ms));
                candidates.push((lost, !chosen, id));
            }
        }
        let stay = candidates.iter().filter(|(lost, new, _)| !lost && !new).count();
        if (stay == count && pin.chosen.len() == count) || self.awaits_reconnects() {
            return None;
        }
        candidates.sort_by_cached_key(|&(lost, new, id)| {
            (
                lost,
                new,
                self.ranking
                    .as_receiver(&content.model, content.total_size_bytes, id),
            )
        });
        let nodes: BTreeSet<_> = candidates
            .into_iter()
            .take(count)
            .map(|(.., id)| id.clone())
            .collect();
        for node in nodes.difference(&pin.chosen) {
            self.ranking.assign(node, content.total_size_bytes, 0);
        }
        (nodes != pin.chosen).then_some(nodes)
    }
}

fn has_capacity(state: &State, recent_targets: usize) -> bool {
    recent_targets < MAX_RECENT_TARGETS && state.live_job_count() < MAX_LIVE_JOBS
}

/// An update waits only for the nodes that had the pin before it. If none of them is left, any one node proves it.
fn should_switch(state: &State, pin: &Pin, pending: &PinVersion, targets: &[&NodeId]) -> bool {
    let has_it = |node: &&NodeId| matches!(progress(state, pin, pending, node), Progress::Staged);
    let mut earlier = targets
        .iter()
        .filter(|node| state.predates_change(pin, node))
        .peekable();
    match earlier.peek() {
        Some(_) => earlier.all(has_it),
        None => targets.iter().any(has_it) || state.is_scaled_to_zero(&pin.settings),
    }
}

/// One version on one node.
struct Standing<'a> {
    progress: Progress<'a>,
    /// Consecutive failed jobs.
    failures: u32,
    on_disk: bool,
    /// Peers can supply it.
    available: bool,
}

impl<'a> Standing<'a> {
    fn of(state: &'a State, pin: &Pin, version: &'a PinVersion, node: &NodeId, available: bool) -> Self {
        let progress = progress(state, pin, version, node);
        let failures = failures(&progress, pin, version, node);
        Self {
            // A staged copy has failures only if the node's keys refuse it, or while it is checked again.
            on_disk: failures == 0 && state.is_staged(&version.content.model, node),
            failures,
            progress,
            available,
        }
    }
}

/// What a node should have now. Versions are indexes into [`Pin::versions`].
#[derive(Debug, Default, PartialEq, Eq)]
struct Wants {
    /// Each with whether it gets the pin's priority rather than the lowest.
    versions: Vec<(usize, bool)>,
    /// The version to link instead of the current one.
    link: Option<usize>,
}

/// `is_held`: the pending version waits for another pin's update.
fn wants(standing: &[Standing<'_>], has_pending: bool, is_held: bool) -> Wants {
    let (current, pending) = (&standing[0], has_pending.then(|| &standing[1]));
    let previous = standing.iter().enumerate().skip(1 + usize::from(has_pending));
    let mut wants = Wants::default();
    wants
        .versions
        .extend(pending.filter(|_| !is_held).map(|_| (1, true)));
    // The update comes first, unless it fails or is still downloading while peers have the current version.
    let waits = pending.is_some_and(|pending| {
        !pending.on_disk && pending.failures == 0 && (pending.available || !current.available)
    });
    if !waits || is_held || current.on_disk {
        wants.versions.push((0, true));
    }
    if current.on_disk {
        // Rollback versions must not delay the others, and are not worth a download from the source.
        let is_wanted =
            |version: &Standing<'_>| version.available && pending.is_none_or(|pending| pending.on_disk);
        wants.versions.extend(
            previous
                .filter(|(_, version)| is_wanted(version))
                .map(|(at, _)| (at, false)),
        );
    } else if current.failures >= FALLBACK_AFTER_FAILURES {
        wants.link = previous
            .clone()
            .find(|(_, version)| version.on_disk)
            .map(|(at, _)| at);
        if wants.link.is_none() {
            // Peers are the surest supply. Without them, each version whose download keeps failing adds the next.
            let is_promising =
                |(_, version): &(usize, &Standing<'_>)| version.failures < FALLBACK_AFTER_FAILURES;
            let on_peers = previous
                .clone()
                .filter(is_promising)
                .find(|(_, version)| version.available);
            let failing = previous
                .clone()
                .take_while(|version| !is_promising(version))
                .count();
            match on_peers {
                Some((at, _)) => wants.versions.push((at, true)),
                None => wants
                    .versions
                    .extend(previous.take(failing + 1).map(|(at, _)| (at, true))),
            }
        }
    }
    wants
}
