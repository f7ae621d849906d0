//! Builds the jobs of pins, and changes those that no longer match their pin.

use super::{
    Round,
    action::{NewJob, Owner},
    is_available,
    pin_status::{Progress, progress},
    rank::{Candidates, Download, is_path, seed_failures},
};
use crate::stored_errors::is_signature_refusal;
use mooncake_proto::{
    api::{PIN_JOB_PREFIX, PlacementState},
    ids::{JobId, MAX_NODE_ID_BYTES, NodeId},
    manifest::{MAX_TARGETS_BYTES, PRIORITY_RANGE, block_size_for},
};
use mooncake_state::{
    BlobRef, CreateJob, JobOptions, Pin, PinContent, PinVersion, State, TaskKind, log::Mutation,
};
use std::{cmp::Reverse, collections::BTreeSet};

/// The number of targets that always fits into one log entry, together with the spare seeds. Further targets get the
/// next job.
const MAX_JOB_TARGETS: usize = MAX_TARGETS_BYTES / MAX_NODE_ID_BYTES;

/// The priority of a pin's job: the pin's own if the version is needed now, or the lowest if it is only kept for a
/// rollback.
pub(super) fn priority(pin: &Pin, is_urgent: bool) -> i8 {
    match is_urgent {
        true => pin.settings.priority,
        false => *PRIORITY_RANGE.start(),
    }
}

/// Returns the changes that bring the version's running jobs in line with the pin. `urgent` lists the jobs that some
/// node needs now.
pub(super) fn amendments(
    state: &State,
    name: &str,
    pin: &Pin,
    version: &PinVersion,
    urgent: &BTreeSet<&JobId>,
) -> Vec<Mutation> {
    let content = &version.content;
    let mut changes = Vec::new();
    for (id, job) in state.live_jobs_of(&content.model) {
        let open = job
            .targets
            .iter()
            .zip(&job.views)
            .filter(|(_, view)| !view.is_finished());
        let open = open.map(|(node, _)| node);
        let Some(record) = open
            .clone()
            .filter_map(|node| version.job_on(node))
            .find(|record| record.id == *id)
        else {
            continue;
        };
        let is_downloading = !is_available(state, &content.model);
        let named = named_seed(state, pin);
        let has_other_seed =
            record.generation != pin.generation && named.is_some_and(|seed| *seed != job.seed);
        let is_outdated = is_downloading && (job.sources != content.sources || has_other_seed);
        let is_wanted =
            |node: &&NodeId| !is_outdated && state.is_selected(pin, node) && !state.is_draining(node);
        let mut released = BTreeSet::from_iter(open.clone().filter(|node| !is_wanted(node)).cloned());
        // Keep the seed in the job, because the other targets need its download.
        if is_downloading && open.clone().any(|node| is_wanted(&node)) {
            released.remove(&job.seed);
        }
        let is_previous = pin
            .rollback_versions()
            .any(|old| old.content.model == content.model);
        let priority = priority(pin, !is_previous || urgent.contains(id));
        if !released.is_empty() || priority != job.priority {
            changes.push(Mutation::AmendPinJob {
                name: name.to_owned(),
                generation: pin.generation,
                job: id.clone(),
                priority,
                released,
            });
        }
    }
    changes
}

/// The seed that the pin names, if it can take new work. Otherwise it is ignored, so that it does not block the pin.
fn named_seed<'a>(state: &State, pin: &'a Pin) -> Option<&'a NodeId> {
    let seed = pin.settings.seed.as_ref();
    seed.filter(|seed| state.takes_new_work(seed))
}

/// The node whose download was interrupted, and which has part of the model.
fn earlier_seed<'a>(state: &'a State, content: &PinContent) -> Option<&'a NodeId> {
    let mut placements = state.model_version(&content.model)?.placements.iter();
    let (node, _) = placements.find(|(_, p)| {
        p.kind == TaskKind::Acquire && p.state == PlacementState::Planned && p.last_error.is_none()
    })?;
    (!is_path(&state.first_source(&content.sources)?)).then_some(node)
}

impl Round<'_> {
    /// Returns the node that has the best base version for deltas, or `None` if all nodes are equally good.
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
                .is_some_and(|report| report.capabilities.compresses)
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

    pub(super) fn pin_job(
        &mut self,
        name: &str,
        pin: &Pin,
        version: &PinVersion,
        mut targets: Vec<NodeId>,
        priority: i8,
    ) -> NewJob {
        let (state, settings, content) = (self.state, &pin.settings, &version.content);
        targets.truncate(MAX_JOB_TARGETS);
        let named = named_seed(state, pin);
        let (mut options, mut candidates) = (JobOptions::default(), Candidates::default());
        if is_available(state, &content.model) {
            options.generation = state
                .model_version(&content.model)
                .map(|model_version| model_version.generation);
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
            let failed_jobs = seed_failures(state, &content.model, failed_jobs);
            // Only a seed that has the base can send deltas. After a failure, access to the source matters more.
            let with_base = (failed_jobs == 0)
                .then(|| earlier_seed(state, content).or_else(|| self.seed_with_base(content, &targets)));
            let mut preferred =
                Vec::from_iter(with_base.flatten().into_iter().chain(&content.listed_by).cloned());
            preferred.dedup();
            candidates = self.ranking.seeds(&Download {
                model: Some(&content.model),
                size_bytes: content.total_size_bytes,
                targets: &targets,
                preferred: &preferred,
                failed_jobs,
                pool: Some(settings),
            });
            // The source caused the earlier failure, so start with a target rather than with a node outside the pool.
            if state.source_fault(&content.model, &content.sources).is_some()
                && let Some(at) = candidates
                    .nodes
                    .iter()
                    .position(|node| targets.contains(node) && !self.ranking.is_outbound_only(node, &targets))
            {
                candidates.nodes[..=at].rotate_right(1);
            }
            // The targets refuse the version's signature, so a seed that is not a target would stage it for nothing.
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
}
