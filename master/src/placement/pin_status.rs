//! Derives the progress of a pin from the replicated state, so every master reports the same.

use super::{backoff_ms, is_available};
use crate::{caller::Access, stored_errors::is_signature_refusal};
use mooncake_proto::{
    api::{
        JobPolicy, MinReady, NodeStatus, PinFailure, PinRollout, PinSpec, PinStatus, PinVersionView, PinView,
        PlacementState, Unconfirmed, VersionUse,
    },
    ids::{JobId, NodeId},
    mesh::hash_id,
    time::rfc3339,
};
use mooncake_state::{Node, Pin, PinSettings, PinTerms, PinVersion, State};

/// The delay after a failed job doubles from the first value up to the second.
const FIRST_RETRY_MS: u64 = 2_000;
const MAX_RETRY_MS: u64 = 300_000;
/// The first and the maximum retry delay after a source has served the wrong content twice. They are longer because
/// each retry costs a whole download.
const FIRST_WRONG_CONTENT_RETRY_MS: u64 = 600_000;
const MAX_WRONG_CONTENT_RETRY_MS: u64 = 86_400_000;
/// A pending update can be skipped for the queued one once this many consecutive jobs have failed on a node.
const GIVE_WAY_AFTER_FAILURES: u32 = 2;
/// The maximum number of jobs, and of failures, that are listed per version.
const MAX_LISTED: usize = 10;

/// The progress of one version of a pin on one node.
pub(super) enum Progress<'a> {
    Staged,
    Running(&'a JobId),
    /// A job must fetch the model, or check a copy that the pin has not seen before.
    Missing,
    Failed {
        job: &'a JobId,
        error: &'a str,
        failures: u32,
        retry_ms: u64,
    },
}

/// Splits the pin's selected nodes into those that are in service and the others. A cordoned node counts as in service
/// if it has the latest version, or lacks a version that its engines need.
pub(crate) fn selected<'a>(state: &'a State, name: &str, pin: &Pin) -> (Vec<&'a NodeId>, Vec<&'a NodeId>) {
    let in_use = &state.rollout(name).in_use;
    let (mut targets, mut unavailable) = (Vec::new(), Vec::new());
    for (id, node) in state
        .nodes()
        .filter(|(id, node)| pin.selects(id, &node.about.labels))
    {
        let is_served = !mooncake_proto::labels::is_cordoned(&node.about.labels)
            || state.is_staged(&pin.latest().content.model, id)
            || in_use
                .iter()
                .any(|(model, nodes)| nodes.contains(id) && !state.is_staged(model, id));
        match is_served && node.status == NodeStatus::Up && !state.is_draining(id) {
            true => targets.push(id),
            false => unavailable.push(id),
        }
    }
    (targets, unavailable)
}

pub(super) fn progress<'a>(
    state: &'a State,
    pin: &Pin,
    version: &'a PinVersion,
    node: &NodeId,
) -> Progress<'a> {
    let (content, own) = (&version.content, progress_of_job(state, pin, version, node));
    // A source that keeps serving wrong content delays every node, because each would get the same bytes.
    match state.source_fault(&content.model, &content.sources) {
        Some(fault)
            if fault.wrong_content > 1
                && fault.at_ms >= pin.updated_ms
                && matches!(own, Progress::Missing | Progress::Failed { .. })
                && !is_available(state, &content.model) =>
        {
            let delay_ms = backoff_ms(
                fault.wrong_content - 1,
                FIRST_WRONG_CONTENT_RETRY_MS,
                MAX_WRONG_CONTENT_RETRY_MS,
            );
            let retry_ms = fault.at_ms.saturating_add(delay_ms);
            match own {
                Progress::Failed {
                    job,
                    error,
                    failures,
                    retry_ms: own_ms,
                } => Progress::Failed {
                    job,
                    error,
                    // The node's own failure count stops growing while it waits for the retry.
                    failures: failures.max(fault.wrong_content),
                    retry_ms: retry_ms.max(own_ms),
                },
                _ => Progress::Failed {
                    job: &fault.job,
                    error: &fault.message,
                    failures: fault.wrong_content,
                    retry_ms,
                },
            }
        }
        _ => own,
    }
}

fn progress_of_job<'a>(state: &'a State, pin: &Pin, version: &'a PinVersion, node: &NodeId) -> Progress<'a> {
    let Some(last) = version.job_on(node) else {
        return Progress::Missing;
    };
    let job = state
        .job(&last.id)
        .and_then(|job| Some((job, job.views.get(last.view as usize)?)));
    if job.is_some_and(|(job, view)| job.is_live() && !view.is_finished()) {
        return Progress::Running(&last.id);
    }
    let model = &version.content.model;
    let Some((job, view)) = job.filter(|(_, view)| view.state != PlacementState::Staged) else {
        return if state.is_staged(model, node) {
            Progress::Staged
        } else {
            Progress::Missing
        };
    };
    let failed_ms = view.finished_ms.or(job.finished_ms()).unwrap_or_default();
    // A staged copy does not count if the failed job only checked it: the copy may predate the node's trusted keys, and
    // needs another check.
    let placement = state
        .model_version(model)
        .and_then(|model_version| model_version.placements.get(node));
    if state.is_staged(model, node)
        && (view.kind.is_some() || placement.is_some_and(|placement| placement.authorised_ms >= failed_ms))
        && !view
            .last_error
            .as_deref()
            .is_some_and(|error| is_signature_refusal(state.cause(&last.id, Some(node)), error))
    {
        return Progress::Staged;
    }
    // A change of the pin or a restart of the node may have removed the cause.
    if last.generation != pin.generation || state.node(node).is_some_and(|node| node.since_ms > failed_ms) {
        return Progress::Missing;
    }
    let failures = last.failures.saturating_add(1);
    Progress::Failed {
        job: &last.id,
        error: match (view.last_error.as_deref(), job.last_error.as_deref()) {
            // After a deadline, the job's error extends the node's error with the cause, so prefer it.
            (Some(own), Some(longer)) if longer.starts_with(own) => longer,
            (own, of_job) => own.or(of_job).unwrap_or_default(),
        },
        failures,
        retry_ms: failed_ms.saturating_add(backoff_ms(failures, FIRST_RETRY_MS, MAX_RETRY_MS)),
    }
}

/// The number of consecutive jobs that have failed to bring the version to the node. The count is kept while the next
/// job runs.
pub(super) fn failures(progress: &Progress<'_>, pin: &Pin, version: &PinVersion, node: &NodeId) -> u32 {
    match progress {
        Progress::Staged => 0,
        Progress::Failed { failures, .. } => *failures,
        Progress::Running(_) | Progress::Missing => {
            let last_job = version
                .job_on(node)
                .filter(|job| job.generation == pin.generation);
            last_job.map_or(0, |job| job.failures)
        }
    }
}

/// Whether the update has failed on a node that already had the pin before the update. Restarting the node does not
/// reset this.
pub(super) fn has_failed(state: &State, pin: &Pin, pending: &PinVersion, node: &NodeId) -> bool {
    let Some(last) = pending.job_on(node) else {
        return false;
    };
    let is_running = matches!(progress_of_job(state, pin, pending, node), Progress::Running(_));
    let has_ended = !is_running && !state.was_interrupted(&last.id, node);
    (has_ended || last.failures > 0)
        && !state.is_staged(&pending.content.model, node)
        && state.had_pin(pin, node)
}

/// The nodes that an update waits for: those that had the pin before the update. If none of them is left, it is enough
/// that any one node stages the update.
pub(super) struct Quorum {
    needed: u64,
    staged: u64,
    /// Whether so many nodes keep failing that the quorum cannot be met.
    pub has_failed: bool,
}

impl Quorum {
    pub fn of<'a>(
        state: &State,
        pin: &Pin,
        pending: &PinVersion,
        min_ready: MinReady,
        nodes: impl Iterator<Item = &'a NodeId>,
    ) -> Self {
        let (earlier, later): (Vec<_>, Vec<_>) = nodes.partition(|node| {
            (state.predates_change(pin, node) || has_failed(state, pin, pending, node))
                && !state.is_cordoned(node)
        });
        let needed = min_ready.of(earlier.len() as u64).max(1);
        let nodes = if earlier.is_empty() { later } else { earlier };
        let (mut staged, mut failing) = (0, 0);
        for node in &nodes {
            let progress = progress(state, pin, pending, node);
            staged += u64::from(matches!(progress, Progress::Staged));
            failing += u64::from(failures(&progress, pin, pending, node) >= GIVE_WAY_AFTER_FAILURES);
        }
        let has_failed = failing > (nodes.len() as u64).saturating_sub(needed);
        Self {
            needed,
            staged,
            has_failed,
        }
    }

    pub fn is_met(&self) -> bool {
        self.staged >= self.needed
    }
}

/// Returns how many nodes in service link the pin's current version, and how many should. For a pool that is scaled to
/// zero, none should.
pub(crate) fn availability(state: &State, name: &str, pin: &Pin) -> (usize, usize) {
    let (targets, _) = selected(state, name, pin);
    let wanted = match pin.settings.count {
        Some(count) if !state.is_scaled_to_zero(&pin.settings) => targets.len().max(count as usize),
        _ => targets.len(),
    };
    let leaving = state
        .rollout(name)
        .leaving
        .iter()
        .filter(|node| state.node(node).is_some_and(|node| node.status == NodeStatus::Up));
    let ready = targets
        .into_iter()
        .chain(leaving)
        .filter(|node| matches!(progress(state, pin, &pin.current, node), Progress::Staged));
    (ready.count(), wanted)
}

/// The pins that an engine would find on the node.
pub(crate) fn ready_pins(state: &State, id: &NodeId, node: &Node) -> Vec<String> {
    if node.status == NodeStatus::Down || state.is_draining(id) {
        return Vec::new();
    }
    let pins = state.pins().filter(|(name, pin)| {
        state.rollout(name).links(pin, id, &node.about.labels)
            && matches!(
                progress(state, pin, state.linked_version(name, pin), id),
                Progress::Staged
            )
    });
    pins.map(|(name, _)| name.clone()).collect()
}

/// The pin as the API shows it.
pub(crate) fn view(state: &State, access: &Access, name: &str, pin: &Pin) -> PinView {
    preview(state, access, name, pin, state.rollout(name).terms)
}

/// Replaces the planner in a dry run: if the pin has a node count, chooses as many matching nodes as the planner would.
pub(crate) fn assume_placed(state: &State, pin: &mut Pin) {
    let Some(count) = pin.settings.count else { return };
    let model = &pin.latest().content.model;
    let is_open = |id: &NodeId| state.is_in_service(id) && state.admits(model, id);
    let matching = state
        .nodes()
        .filter(|(id, node)| pin.settings.matches(id, &node.about.labels));
    let mut nodes = Vec::from_iter(
        matching
            .map(|(id, _)| id)
            .filter(|id| is_open(id) || pin.chosen.contains(*id)),
    );
    nodes.sort_by_key(|id| {
        (
            !is_open(id),
            !pin.chosen.contains(*id),
            !state.is_staged(model, id),
        )
    });
    pin.chosen = nodes.into_iter().take(count as usize).cloned().collect();
}

/// Like [`view`], for a pin and terms that may not be committed.
pub(crate) fn preview(state: &State, access: &Access, name: &str, pin: &Pin, terms: PinTerms) -> PinView {
    let (targets, unavailable) = selected(state, name, pin);
    let describe = |version| version_view(state, access, pin, version, &targets);
    let (current, pending) = (describe(&pin.current), pin.pending.as_ref().map(describe));
    let nodes = targets.len() as u64;
    let is_updating = pin.pending.as_ref().is_some_and(|pending| {
        !terms.holds(pin)
            || !Quorum::of(state, pin, pending, terms.min_ready, targets.iter().copied()).is_met()
    });
    let status = if pending.as_ref().unwrap_or(&current).failed_nodes > 0 {
        PinStatus::Failing
    } else if nodes > 0 && (is_updating || current.staged_nodes < nodes) {
        PinStatus::Staging
    } else if nodes < pin.settings.count.unwrap_or(1).into() {
        PinStatus::WaitingForNodes
    } else {
        PinStatus::Ready
    };
    PinView {
        name: name.to_owned(),
        generation: pin.generation,
        updated_at: rfc3339(pin.updated_ms),
        status,
        settings: spec(&pin.settings),
        nodes,
        unavailable_nodes: unavailable.len() as u64,
        current,
        pending: pin.queued().map(describe).or(pending),
        previous: pin.rollback_versions().map(describe).collect(),
    }
}

/// The rollout details that the API shows in addition to `view`.
pub(crate) fn rollout(state: &State, access: &Access, pin: &Pin, view: &PinView) -> PinRollout {
    let (rollout, mut shown) = (state.rollout(&view.name), PinRollout::default());
    (shown.min_ready, shown.held) = (rollout.terms.min_ready, rollout.terms.hold);
    let reloads = state.reloads(&view.name);
    shown.max_reloading = reloads.limit;
    // After the pin has moved to another team, the failure text can name versions that the caller may not see.
    let sees_all = pin.versions().all(|version| access.sees(&version.content.model));
    shown.reloads_stopped = reloads
        .failure
        .clone()
        .map(|text| if sees_all { text } else { "an engine".into() });
    shown.good_version = reloads.good.clone().filter(|good| access.sees(good));
    shown.links_good_version = state.linked_good_version(&view.name, pin).is_some();
    shown.unconfirmed = state
        .awaits_confirmation(&view.name, pin)
        .then(Unconfirmed::default);
    let since_ms = rollout.pending_since_ms.unwrap_or(pin.updated_ms);
    shown.pending_since = pin.pending.as_ref().map(|_| rfc3339(since_ms));
    let ahead = pin.pending.as_ref().filter(|_| pin.queued().is_some());
    shown.ahead =
        ahead.map(|ahead| version_view(state, access, pin, ahead, &selected(state, &view.name, pin).0));
    shown.leaving_nodes.extend(rollout.leaving.iter().cloned());
    let uses = rollout.in_use.iter().map(|(model, nodes)| VersionUse {
        model_ref: model.clone(),
        nodes: nodes.iter().cloned().collect(),
    });
    shown.in_use.extend(uses);
    // `shown.version` must be the same for every caller, so the hash leaves out the text of errors.
    let versions = [&view.current]
        .into_iter()
        .chain(&view.pending)
        .chain(&shown.ahead)
        .chain(&view.previous);
    let progress =
        Vec::from_iter(versions.map(|version| (version.staged_nodes, version.failed_nodes, &version.jobs)));
    let counts = (view.generation, view.status, view.nodes, view.unavailable_nodes);
    // The hash is cut to 53 bits, so that a JavaScript number holds it exactly.
    shown.version = hash_id(&format!(
        "{:?}",
        (counts, progress, &rollout.leaving, &rollout.in_use)
    )) >> 11;
    shown
}

fn version_view(
    state: &State,
    access: &Access,
    pin: &Pin,
    version: &PinVersion,
    targets: &[&NodeId],
) -> PinVersionView {
    let mut view = PinVersionView {
        model_ref: version.content.model.clone(),
        total_size_bytes: version.content.total_size_bytes,
        staged_nodes: 0,
        failed_nodes: 0,
        jobs: Vec::new(),
        failures: Vec::new(),
    };
    for &node in targets {
        match progress(state, pin, version, node) {
            Progress::Staged => view.staged_nodes += 1,
            Progress::Running(job) if view.jobs.len() < MAX_LISTED && !view.jobs.contains(job) => {
                view.jobs.push(job.clone())
            }
            Progress::Running(_) | Progress::Missing => {}
            Progress::Failed {
                job,
                error,
                failures,
                retry_ms,
            } => {
                view.failed_nodes += 1;
                if view.failures.len() < MAX_LISTED {
                    let mut error = error.to_owned();
                    access.disclose(&mut error, state.cause(job, Some(node)));
                    view.failures.push(PinFailure {
                        node_id: node.clone(),
                        job_id: job.clone(),
                        error,
                        failed_jobs: failures,
                        retry_at: rfc3339(retry_ms),
                    });
                }
            }
        }
    }
    view
}

fn spec(settings: &PinSettings) -> PinSpec {
    let by_label = settings.nodes.is_empty();
    PinSpec {
        target_nodes: (!by_label).then(|| settings.nodes.iter().map(NodeId::to_string).collect()),
        selector: by_label.then(|| settings.selector.clone()),
        count: settings.count,
        keep: Some(settings.keep),
        seed_node_id: settings.seed.as_ref().map(NodeId::to_string),
        seeds: Some(settings.extra_seeds + 1),
        policy: Some(JobPolicy {
            max_attempts: Some(settings.max_attempts),
            deadline_s: settings.deadline_s,
        }),
        priority: Some(settings.priority.into()),
    }
}
