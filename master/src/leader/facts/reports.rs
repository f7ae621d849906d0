//! Processes the nodes' inventories and task reports.

use super::{Facts, Violation, convert};
use crate::{
    metrics::{self, Metrics},
    scheduler::{Carried, Damage, HeldState, Reported, ReportedWait, Session, StagedReport, Task},
};
use mooncake_proto::{
    MAX_SOURCE_PAUSE,
    ids::{ModelRef, NodeId},
    labels::Location,
    manifest::{MAX_URL_BYTES, Seal},
    pb::session as pb,
};
use mooncake_state::{
    Cause, Failure, Fence, ModelVersion, ReportId, State, Traffic,
    log::{Entry, ExtraDigests, Mutation},
};
use std::time::Instant;

/// The maximum number of task results, over all nodes, that wait to be proposed. A session that would exceed it is
/// closed, and its node reports again.
const MAX_PENDING_REPORTS: usize = 65_536;
/// The most model versions in one node's inventory.
pub(super) const MAX_HOLDINGS: usize = 100_000;
/// The most running tasks of one node. Live jobs cannot assign it that many.
pub(super) const MAX_TASKS: usize = 100_000;
/// The maximum number of bad peers that are logged per report.
const MAX_BAD_SOURCES: usize = 16;

impl Facts {
    /// Records a part of the node's inventory, or changes to it.
    pub(crate) fn holdings(
        &mut self,
        node: &NodeId,
        number: u64,
        holdings: Vec<pb::Holding>,
        complete: bool,
        (now, now_ms): (Instant, u64),
    ) -> Result<(), Violation> {
        let Some(session) = self.session_mut(node, number) else {
            return Ok(());
        };
        for mut holding in holdings {
            let (damage, mut pins) = (holding.damage.take(), std::mem::take(&mut holding.refused_pins));
            let (model, held) = convert::holding(holding).map_err(Violation)?;
            if let Some(held) = held.as_ref().filter(|h| h.state == HeldState::Partial)
                && let Some(task) = session.tasks.get_mut(&model)
            {
                task.verified_bytes = held.verified_bytes;
                task.meter.add(now, held.verified_bytes);
                let reported = Reported {
                    verified_bytes: held.verified_bytes,
                    ..Reported::default()
                };
                let fence = task.fence;
                session.moved(&model, fence, reported, now_ms);
            }
            match damage.filter(|_| held.is_some()) {
                Some(pb::Damage { reason, id }) => session.summary.damaged.insert(
                    model.clone(),
                    Damage {
                        reason: convert::bounded(reason),
                        id,
                    },
                ),
                None => session.summary.damaged.remove(&model),
            };
            pins.truncate(mooncake_state::MAX_PINS);
            match pins.is_empty() {
                true => session.summary.refused_pins.remove(&model),
                false => session.summary.refused_pins.insert(model.clone(), pins),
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

    /// Records a task's progress. If the task has ended, it also queues the entry that says so.
    pub(crate) fn report(
        &mut self,
        state: &State,
        metrics: &Metrics,
        node: &NodeId,
        number: u64,
        report: pb::TaskReport,
        (now, now_ms): (Instant, u64),
    ) -> Result<(), Violation> {
        let Some(session) = self.session_mut(node, number) else {
            return Ok(());
        };
        let report = Report::parse(report, state, now_ms).map_err(Violation)?;
        for bad in report.wire.bad_sources.iter().take(MAX_BAD_SOURCES) {
            metrics.bad_sources.inc();
            tracing::warn!(%node, model = %report.model, source = bad.source, reason = bad.reason, "a node reports a bad source");
        }
        report.record_progress(session, metrics, now, now_ms)?;
        report.record_traffic(session, state);
        let has_new_routes =
            session.set_unreachable(&report.model, report.fence, &report.wire.unreachable_peers);
        let entry = report.decide(node).map(|end| {
            report.record_end(session, &end);
            let traffic = report.traffic(state, node);
            Entry {
                traffic,
                ..report.entry(end, node, session.incarnation, now_ms)
            }
        });
        self.has_new_routes |= has_new_routes;
        if entry.is_some() && self.pending.len() >= MAX_PENDING_REPORTS {
            return Err(Violation("too many reports are waiting to be committed".into()));
        }
        self.pending.extend(entry);
        Ok(())
    }
}

/// A task report that has been validated.
struct Report<'a> {
    model: ModelRef,
    /// The model version, or `None` unless the state has the generation that the report is about.
    version: Option<&'a ModelVersion>,
    fence: Fence,
    /// The verified bytes, capped at the model's size.
    verified_bytes: u64,
    source_pause_ms: u64,
    wait: Option<ReportedWait>,
    /// How the task has ended, or `None` while it runs.
    end: Option<End>,
    /// The remaining fields.
    wire: pb::TaskReport,
}

/// How a task has ended. After `Acquired`, the node still has to publish the copy.
#[derive(Clone)]
enum End {
    Acquired(Seal),
    Staged { seal: Seal, local_path: String },
    Failed(pb::Failure),
}

impl<'a> Report<'a> {
    fn parse(mut wire: pb::TaskReport, state: &'a State, now_ms: u64) -> Result<Self, String> {
        let model = convert::model(wire.model.take().ok_or("a report without a model")?)?;
        let fence = wire.fence.ok_or("a report without a fencing token")?.into();
        let seal = wire.seal.take().map(convert::seal).transpose()?;
        let outcome = wire.outcome();
        let missing = |what: &str| format!("a report of {outcome:?} without {what}");
        let end = match outcome {
            pb::TaskOutcome::Unspecified => return Err("a report without an outcome".into()),
            pb::TaskOutcome::Running => None,
            pb::TaskOutcome::Acquired => Some(End::Acquired(seal.ok_or_else(|| missing("a seal"))?)),
            pb::TaskOutcome::Staged => Some(End::Staged {
                seal: seal.ok_or_else(|| missing("a seal"))?,
                local_path: convert::bounded(std::mem::take(&mut wire.local_path)),
            }),
            pb::TaskOutcome::Failed => Some(End::Failed(
                wire.failure.take().ok_or_else(|| missing("a reason"))?,
            )),
        };
        let version = state
            .model_version(&model)
            .filter(|a| a.generation == wire.generation);
        let total_bytes = version.map_or(u64::MAX, |a| a.total_size_bytes);
        let source_pause_ms = u64::from(wire.source_pause_s).min(MAX_SOURCE_PAUSE.as_secs()) * 1000;
        let wait = wire.wait.take();
        Ok(Self {
            model,
            version,
            fence,
            verified_bytes: wire.verified_bytes.min(total_bytes),
            source_pause_ms,
            wait: wait.map(|wait| convert::wait(wait, now_ms + source_pause_ms, wire.can_resume)),
            end,
            wire,
        })
    }

    /// Updates the task's counters, the metrics and the stall timer.
    fn record_progress(
        &self,
        session: &mut Session,
        metrics: &Metrics,
        now: Instant,
        now_ms: u64,
    ) -> Result<(), Violation> {
        let (model, fence, wire) = (&self.model, self.fence, &self.wire);
        if session.tasks.len() >= MAX_TASKS && !session.tasks.contains_key(model) {
            return Err(Violation(format!(
                "it reports more than {MAX_TASKS} concurrent tasks"
            )));
        }
        let task = session.tasks.entry(model.clone()).or_default();
        if fence > task.fence {
            *task = Task {
                fence,
                ..Task::default()
            };
        }
        let has_fetched = wire.fetched_bytes > task.fetched_bytes;
        // A report with a lower fencing token only refuses an outdated assignment, and says nothing about the running
        // task.
        if fence == task.fence {
            let from = match wire.kind() {
                pb::TaskKind::Acquire => metrics::From::Source,
                _ => metrics::From::Peer,
            };
            metrics.fetched(from, wire.fetched_bytes.saturating_sub(task.fetched_bytes));
            metrics
                .refetched_bytes
                .inc_by(wire.refetched_bytes.saturating_sub(task.refetched_bytes));
            task.fetched_bytes = task.fetched_bytes.max(wire.fetched_bytes);
            task.refetched_bytes = task.refetched_bytes.max(wire.refetched_bytes);
            task.verified_bytes = self.verified_bytes;
            task.objects_done = wire.objects_done;
            task.wait.clone_from(&self.wait);
            // Skip the zero that a task reports until it has opened its partial copy, so that the existing bytes do not
            // count as throughput.
            let held_bytes = session.holdings.get(model).map_or(0, |held| held.verified_bytes);
            if self.verified_bytes > 0 || held_bytes == 0 {
                task.meter.add(now, self.verified_bytes);
            }
        }
        if has_fetched {
            session.fetched(model, fence, now_ms);
        }
        let reported = Reported {
            verified_bytes: self.verified_bytes,
            checked_bytes: wire.checked_bytes,
        };
        session.moved(model, fence, reported, now_ms);
        session.set_wait(model, fence, self.wait.clone(), now_ms);
        Ok(())
    }

    /// Records how many bytes a replication has received, and how many compression has saved.
    fn record_traffic(&self, session: &mut Session, state: &State) {
        let (model, fence, wire) = (&self.model, self.fence, &self.wire);
        if wire.kind() == pb::TaskKind::Acquire {
            session.read_from_source(model, fence);
        } else if wire.kind() == pb::TaskKind::Replicate && self.version.is_some() {
            let carried = Carried {
                fence,
                bytes: wire.fetched_bytes,
                rdma_bytes: wire.rdma_bytes,
            };
            session.carried(model, carried);
            if session.carried[model].fence == fence {
                let base = wire.base.clone().map(ModelRef::from);
                let base = base.filter(|base| state.model_version(base).is_some());
                match wire.saved_bytes {
                    0 => session.savings.remove(model),
                    bytes => session.savings.insert(model.clone(), (bytes, base)),
                };
            }
        }
    }

    /// The task result that the log must record, if any.
    fn decide(&self, node: &NodeId) -> Option<End> {
        if let Some(End::Acquired(seal)) = self.end {
            // Propose the seal only once. The node repeats `Acquired` with its progress while it rereads the files,
            // which can take hours.
            let sealed = self.version.filter(|a| a.seal == Some(seal));
            let placement = sealed.and_then(|a| a.placements.get(node));
            if placement.is_some_and(|p| p.whole && p.fence == self.fence) {
                return None;
            }
        }
        self.end.clone()
    }

    /// Updates the inventory before the entry is proposed, so that it never lags behind the state.
    fn record_end(&self, session: &mut Session, end: &End) {
        let (model, fence) = (&self.model, self.fence);
        let staged = match end {
            End::Acquired(seal) => return session.acquired(model, *seal),
            End::Staged { seal, local_path } => self.version.map(|a| StagedReport {
                generation: a.generation,
                manifest: a.manifest,
                total_size_bytes: a.total_size_bytes,
                seal: *seal,
                local_path: local_path.clone(),
            }),
            End::Failed(_) => None,
        };
        session.task_ended(model, fence, staged);
        if session.tasks.get(model).is_some_and(|task| task.fence == fence) {
            session.tasks.remove(model);
        }
    }

    /// The traffic that the log entry records, from which the cost of jobs is computed.
    fn traffic(&self, state: &State, node: &NodeId) -> Option<Traffic> {
        let traffic = self.wire.traffic?;
        let has_zone = !Location::of(&state.node(node)?.about.labels).zone.is_empty();
        Some(Traffic {
            source_bytes: traffic.source_bytes,
            peer_bytes: traffic.peer_bytes,
            cross_zone_bytes: (has_zone || traffic.peer_bytes == 0).then_some(traffic.cross_zone_bytes),
        })
    }

    fn entry(self, end: End, node: &NodeId, incarnation: u64, now_ms: u64) -> Entry {
        let wire = self.wire;
        let report = ReportId {
            model: self.model,
            generation: wire.generation,
            node: node.clone(),
            incarnation,
            fence: self.fence,
        };
        match end {
            End::Acquired(seal) => Mutation::Seal {
                report,
                seal,
                bucket_location: Some(wire.bucket_location)
                    .filter(|text| (1..=MAX_URL_BYTES).contains(&text.len())),
                extra_digests: wire.extra_digests_checked.then_some(ExtraDigests::Matched),
            }
            .at(now_ms),
            End::Staged { seal, local_path } => Mutation::ReportStaged {
                report,
                seal,
                local_path,
                checksum_verified: wire.checksum_verified,
            }
            .at(now_ms),
            End::Failed(failure) => {
                let cause = Cause::new(
                    convert::bounded(failure.code),
                    convert::bounded(failure.private_detail),
                );
                let mutation = Mutation::ReportFailed {
                    report,
                    failure: Failure {
                        code: cause.code.clone(),
                        message: convert::bounded(failure.message),
                        retryable: failure.retryable,
                    },
                    verified_bytes: self.verified_bytes,
                    source_pause_ms: self.source_pause_ms,
                };
                Entry {
                    cause: Some(cause),
                    ..mutation.at(now_ms)
                }
            }
        }
    }
}
