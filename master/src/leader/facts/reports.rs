//! Takes in the nodes' inventories and task reports.

use super::{Facts, Task, Violation, convert};
use crate::{
    metrics::{self, Metrics},
    scheduler::{Carried, Damage, HeldState, Reported, StagedReport},
};
use mooncake_proto::{
    MAX_SOURCE_PAUSE,
    failure::Code,
    ids::{ModelRef, NodeId},
    manifest::MAX_URL_BYTES,
    pb::session as pb,
    text::cut,
};
use mooncake_state::{
    Cause, Failure, Fence, ReportId, State,
    log::{Entry, ExtraDigests, Mutation},
};
use std::time::Instant;

/// Reports that wait for the log, over all nodes: each is a task's end, so this is the number of tasks that may
/// end at one moment. A session that would exceed it is closed and reports again.
const MAX_PENDING_REPORTS: usize = 65_536;
/// Model versions one node may name.
pub(super) const MAX_HOLDINGS: usize = 100_000;
/// Tasks of one node that have not ended: more than live jobs could want of it.
pub(super) const MAX_TASKS: usize = 100_000;
/// Bad sources of one report that are logged.
const MAX_BAD_SOURCES: usize = 16;

fn contradiction(path: &str) -> pb::Failure {
    pb::Failure {
        code: Code::ChecksumMismatch.name().into(),
        message: format!(
            "'{}' does not have the declared checksum. Restore the file, or correct the manifest",
            cut(path)
        ),
        ..pb::Failure::default()
    }
}

impl Facts {
    /// What the node holds.
    pub(crate) fn holdings(
        &mut self,
        node: &NodeId,
        number: u64,
        holdings: Vec<pb::Holding>,
        complete: bool,
        (now, now_ms): (Instant, u64),
    ) -> Result<(), Violation> {
        if !self.is_current(node, number) {
            return Ok(());
        }
        let Some(session) = self.observed.sessions.get_mut(node) else {
            return Ok(());
        };
        for mut holding in holdings {
            let (damage, mut pins) = (holding.damage.take(), std::mem::take(&mut holding.refused_pins));
            let (model, held) = convert::holding(holding).map_err(Violation)?;
            if let Some(held) = held.as_ref().filter(|h| h.state == HeldState::Partial)
                && let Some(task) = self.tasks.get_mut(node).and_then(|tasks| tasks.get_mut(&model))
            {
                task.verified_bytes = held.verified_bytes;
                task.meter.add(now, held.verified_bytes);
                let reported = Reported {
                    verified_bytes: held.verified_bytes,
                    ..Reported::default()
                };
                session.moved(&model, task.fence, reported, now_ms);
            }
            match damage.filter(|_| held.is_some()) {
                Some(pb::Damage { reason, id }) => session.damaged.insert(
                    model.clone(),
                    Damage {
                        reason: convert::bounded(reason),
                        id,
                    },
                ),
                None => session.damaged.remove(&model),
            };
            pins.truncate(mooncake_state::MAX_PINS);
            match pins.is_empty() {
                true => session.refused_pins.remove(&model),
                false => session.refused_pins.insert(model.clone(), pins),
            };
            session.hold(model, held);
        }
        if session.holdings.len() + session.absent.len() > MAX_HOLDINGS {
            return Err(Violation(format!(
                "it names more than {MAX_HOLDINGS} model versions"
            )));
        }
        session.inventory_complete |= complete;
        Ok(())
    }

    /// A task's progress, or its end: the end waits for the log.
    pub(crate) fn report(
        &mut self,
        state: &State,
        metrics: &Metrics,
        node: &NodeId,
        number: u64,
        report: pb::TaskReport,
        (now, now_ms): (Instant, u64),
    ) -> Result<(), Violation> {
        if !self.is_current(node, number) {
            return Ok(());
        }
        let Some(session) = self.observed.sessions.get_mut(node) else {
            return Ok(());
        };
        let (outcome, kind) = (report.outcome(), report.kind());
        let model = report
            .model
            .ok_or_else(|| Violation("a report without a model".into()))?;
        let model = convert::model(model).map_err(Violation)?;
        let fence: Fence = report
            .fence
            .ok_or_else(|| Violation("a report without a fence".into()))?
            .into();
        let seal = report.seal.map(convert::seal).transpose().map_err(Violation)?;
        let id = ReportId {
            model: model.clone(),
            generation: report.generation,
            node: node.clone(),
            incarnation: session.incarnation,
            fence,
        };
        for bad in report.bad_sources.iter().take(MAX_BAD_SOURCES) {
            metrics.bad_sources.inc();
            tracing::warn!(%node, %model, source = bad.source, reason = bad.reason, "a node reports a bad source");
        }

        let artifact = state
            .artifact(&model)
            .filter(|a| a.generation == report.generation);
        // More than there is is no progress of anything.
        let total_bytes = artifact.map_or(u64::MAX, |a| a.total_size_bytes);
        let verified_bytes = report.verified_bytes.min(total_bytes);
        let tasks = self.tasks.entry(node.clone()).or_default();
        if tasks.len() >= MAX_TASKS && !tasks.contains_key(&model) {
            return Err(Violation(format!(
                "it reports more than {MAX_TASKS} tasks at once"
            )));
        }
        let task = tasks.entry(model.clone()).or_default();
        // The refusal of an order that a later one has overtaken says nothing of the task that runs.
        let is_overtaken = fence < task.fence;
        if fence > task.fence {
            *task = Task {
                fence,
                ..Task::default()
            };
        }
        let from = if kind == pb::TaskKind::Acquire {
            metrics::From::Source
        } else {
            metrics::From::Peer
        };
        if report.fetched_bytes > task.fetched_bytes {
            session.fetched(&model, fence, now_ms);
        }
        if !is_overtaken {
            metrics.fetched(from, report.fetched_bytes.saturating_sub(task.fetched_bytes));
            metrics
                .refetched_bytes
                .inc_by(report.refetched_bytes.saturating_sub(task.refetched_bytes));
            task.fetched_bytes = task.fetched_bytes.max(report.fetched_bytes);
            task.refetched_bytes = task.refetched_bytes.max(report.refetched_bytes);
            task.verified_bytes = verified_bytes;
            task.objects_done = report.objects_done;
            // A task reports zero until it has opened its partial copy, whose bytes are no throughput.
            if verified_bytes > 0
                || session
                    .holdings
                    .get(&model)
                    .is_none_or(|held| held.verified_bytes == 0)
            {
                task.meter.add(now, verified_bytes);
            }
        }
        let reported = Reported {
            verified_bytes,
            checked_bytes: report.checked_bytes,
        };
        session.moved(&model, fence, reported, now_ms);
        let source_pause_ms = u64::from(report.source_pause_s).min(MAX_SOURCE_PAUSE.as_secs()) * 1000;
        let wait = report
            .wait
            .map(|wait| convert::wait(wait, now_ms + source_pause_ms, report.can_resume));
        if !is_overtaken {
            task.wait.clone_from(&wait);
        }
        session.set_wait(&model, fence, wait, now_ms);
        self.has_new_routes |= session.set_unreachable(&model, fence, &report.unreachable_peers);

        if kind == pb::TaskKind::Acquire {
            session.read_from_source(&model, fence);
        } else if kind == pb::TaskKind::Replicate && artifact.is_some() {
            let carried = Carried {
                fence,
                bytes: report.fetched_bytes,
                rdma_bytes: report.rdma_bytes,
            };
            session.carried(&model, carried);
            if session.carried[&model].fence == fence {
                match report.saved_bytes {
                    0 => session.savings.remove(&model),
                    bytes => {
                        let base = report
                            .base
                            .map(ModelRef::from)
                            .filter(|base| state.artifact(base).is_some());
                        session.savings.insert(model.clone(), (bytes, base))
                    }
                };
            }
        }

        // A seed of 0.6.0 only mentions a file that contradicts its base64 SHA-256.
        let is_contradicted = !report.unmatched_file.is_empty() && artifact.is_some_and(|a| a.seal.is_none());
        let (outcome, failure) = match is_contradicted {
            true => (
                pb::TaskOutcome::Failed,
                Some(contradiction(&report.unmatched_file)),
            ),
            false => (outcome, report.failure),
        };
        let missing = |what: &str| Violation(format!("a report of {outcome:?} without {what}"));
        let command = match outcome {
            pb::TaskOutcome::Running => return Ok(()),
            pb::TaskOutcome::Unspecified => return Err(Violation("a report without an outcome".into())),
            pb::TaskOutcome::Acquired => {
                let seal = seal.ok_or_else(|| missing("a seal"))?;
                // The node goes on reporting this with its progress while it rereads the files, which can take hours.
                let placement = artifact
                    .filter(|a| a.seal == Some(seal))
                    .and_then(|a| a.placements.get(node));
                if placement.is_some_and(|p| p.whole && p.fence == fence) {
                    return Ok(());
                }
                session.acquired(&model, seal);
                let bucket_location =
                    Some(report.bucket_location).filter(|text| (1..=MAX_URL_BYTES).contains(&text.len()));
                let extra_digests = report.extra_digests_checked.then_some(ExtraDigests::Matched);
                Mutation::Seal {
                    report: id,
                    seal,
                    bucket_location,
                    extra_digests,
                }
                .at(now_ms)
            }
            pb::TaskOutcome::Staged => {
                let seal = seal.ok_or_else(|| missing("a seal"))?;
                let local_path = convert::bounded(report.local_path);
                let staged = artifact.map(|a| StagedReport {
                    generation: a.generation,
                    manifest: a.manifest,
                    total_size_bytes: a.total_size_bytes,
                    seal,
                    local_path: local_path.clone(),
                });
                session.task_ended(&model, fence, staged);
                if !is_overtaken {
                    tasks.remove(&model);
                }
                let checksum_verified = report.checksum_verified;
                Mutation::ReportStaged {
                    report: id,
                    seal,
                    local_path,
                    checksum_verified,
                }
                .at(now_ms)
            }
            pb::TaskOutcome::Failed => {
                let failure = failure.ok_or_else(|| missing("a reason"))?;
                session.task_ended(&model, fence, None);
                if !is_overtaken {
                    tasks.remove(&model);
                }
                let cause = Cause::new(
                    convert::bounded(failure.code),
                    convert::bounded(failure.private_detail),
                );
                let failure = Failure {
                    code: cause.code.clone(),
                    message: convert::bounded(failure.message),
                    retryable: failure.retryable,
                };
                let command = Mutation::ReportFailed {
                    report: id,
                    failure,
                    verified_bytes,
                    source_pause_ms,
                }
                .at(now_ms);
                Entry {
                    cause: Some(cause),
                    ..command
                }
            }
        };
        if self.pending.len() >= MAX_PENDING_REPORTS {
            return Err(Violation("too many reports wait for the log".into()));
        }
        self.pending.push_back(command);
        Ok(())
    }
}
