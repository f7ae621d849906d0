//! Carries out the planner's actions. It makes no decisions of its own.

use super::{
    Config, Planner, SWEEP_INTERVAL_MS,
    action::{Action, Check, NewJob, Outcome, Purge},
    networks::Supply,
};
use crate::{
    context::MasterContext,
    leader::{CallError, Reports},
    proposals::{propose, put_blob},
    scheduler::Obstacle,
};
use futures_util::{FutureExt, StreamExt, stream::FuturesOrdered};
use mooncake_proto::{
    digest::Digest,
    failure::Code,
    ids::{ModelRef, NodeId},
    pb::session as pb,
    pb::session::request::Body,
};
use mooncake_runtime::{pacing::Pacing, task::spawn_blocking};
use mooncake_state::{
    Cause, State,
    log::{Entry, Mutation},
};
use std::{
    collections::BTreeMap,
    panic::resume_unwind,
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::{
    sync::Semaphore,
    task::{JoinError, JoinSet},
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

/// The pause after a plan limits the planner's CPU use on a large fleet. It also batches work: concurrent jobs share a
/// check, and nodes that join together share a job.
const PACING: Pacing = Pacing {
    factor: 9,
    min: Duration::from_millis(10),
    max: Duration::from_secs(1),
};
/// The maximum number of concurrent proposals. It is far below the consensus layer's limit, which leaves the rest to
/// API callers.
const MAX_PROPOSALS: usize = 64;
/// The maximum number of concurrent searches for a seed, because a node serves a limited number of requests.
const MAX_SEARCHES: usize = 4;
/// A keeper that takes longer than this to check its metadata is skipped.
const KEEPER_TIMEOUT: Duration = Duration::from_secs(30);
/// The minimum time that a target must be isolated before the planner searches for a supplier. It is also the shortest
/// interval between two searches for one target.
const MIN_ISOLATION: Duration = Duration::from_millis(500);
/// How long the partial data of an unfinished push is kept if `--no-progress-s` is off.
const KEEP_PARTIAL_PUSH_MS: u64 = 600_000;

struct Driver {
    ctx: Arc<MasterContext>,
    proposals: Semaphore,
    searches: Semaphore,
}

/// Runs for one term of leadership.
pub(crate) async fn run(ctx: &Arc<MasterContext>) {
    let driver = Arc::new(Driver {
        ctx: ctx.clone(),
        proposals: Semaphore::new(MAX_PROPOSALS),
        searches: Semaphore::new(MAX_SEARCHES),
    });
    let timeouts = ctx.options.scheduler;
    let mut planner = Planner {
        config: Config {
            grace_ms: timeouts.grace_ms,
            reconnect_window_ms: timeouts.reconnect_window_ms,
            // Stay below the no-progress timeout, so that the target's attempt does not fail before the search starts.
            isolation_ms: match timeouts.no_progress_ms {
                0 => timeouts.grace_ms,
                ms => timeouts.grace_ms.min(ms / 2),
            }
            .max(MIN_ISOLATION.as_millis() as u64),
            keep_partial_push_ms: match timeouts.no_progress_ms {
                0 => KEEP_PARTIAL_PUSH_MS,
                ms => ms,
            },
            algorithm: ctx.options.algorithm,
        },
        ..Planner::default()
    };
    let (mut tasks, mut cancels) = (JoinSet::new(), BTreeMap::<_, CancellationToken>::new());
    let (mut applied, mut previous) = (ctx.consensus.applied(), ctx.consensus.state().state);
    let mut finished = None;
    loop {
        let busy = ctx.consensus.health().busy();
        while let Some(result) = finished.take().or_else(|| tasks.try_join_next()) {
            let Some((lane, outcome)) = joined(result) else {
                return;
            };
            cancels.remove(&lane);
            planner.finish(lane, outcome, ctx.now_ms());
        }
        // Read the state, then the reports, then the time. The reports are then at least as new as the state, and no
        // request in them is later than `now_ms`.
        let (started, state) = (Instant::now(), ctx.consensus.state().state);
        let reports = {
            let facts = ctx.sessions.facts();
            Reports {
                isolated: facts.observed.isolated_targets(),
                ..facts.reports()
            }
        };
        let now_ms = ctx.now_ms();
        for (id, job) in state.jobs_ended_since(&previous) {
            tracing::info!(job = %id, model = %job.model, status = ?job.status, error = job.last_error, "job ended");
        }
        if !state.has_same_nodes(&previous) {
            for (node, _) in previous.nodes().filter(|(id, _)| state.node(id).is_none()) {
                match previous.only_copies(node).count() {
                    0 => tracing::info!(%node, "node forgotten"),
                    models => {
                        tracing::warn!(%node, models, "forgot a node with models that no node in service has")
                    }
                }
            }
        }
        previous = state.clone();
        let planned = spawn_blocking(move || {
            let _busy = busy;
            mooncake_raft_store::sabotage::stall("planner");
            (planner.plan(&state, &reports, now_ms), planner)
        });
        let Some((plan, returned)) = joined(planned.await) else {
            return;
        };
        planner = returned;

        let turn = ctx.sessions.planning.read().await;
        ctx.sessions
            .publish(&previous, plan.departures, plan.fallbacks, now_ms);
        drop(turn);
        for cancel in plan.cancel.iter().filter_map(|lane| cancels.get(lane)) {
            cancel.cancel();
        }
        for (lane, action) in plan.actions {
            let (driver, state, cancel) = (driver.clone(), previous.clone(), CancellationToken::new());
            cancels.insert(lane.clone(), cancel.clone());
            tasks.spawn(
                async move {
                    let outcome = cancel.run_until_cancelled(driver.perform(state, action)).await;
                    (lane, outcome.unwrap_or(Outcome::Interrupted))
                }
                .boxed(),
            );
        }

        let took = started.elapsed();
        let pause = |factor: u32| sleep(Pacing { factor, ..PACING }.pause_after(took));
        tokio::select! {
            biased;
            () = pause(PACING.factor) => {}
            _ = async { tokio::join!(pause(1), ctx.sessions.plan_awaited.notified()) } => {}
        }
        let expiry_ms = plan.valid_until_ms.saturating_sub(ctx.now_ms());
        tokio::select! {
            Some(result) = tasks.join_next() => finished = Some(result),
            true = applied.changed() => {}
            () = ctx.sessions.replan.notified() => {}
            () = sleep(Duration::from_millis(expiry_ms.min(SWEEP_INTERVAL_MS))) => {}
        }
    }
}

/// Unwraps a task's result. Resumes the task's panic, which stops the master. Returns `None` if the runtime is shutting
/// down.
fn joined<T>(result: Result<T, JoinError>) -> Option<T> {
    result
        .map_err(|error| error.try_into_panic().map(resume_unwind))
        .ok()
}

impl Driver {
    /// Carries out the action. `state` is the state from which it was planned.
    async fn perform(&self, state: State, action: Action) -> Outcome {
        let mut done = true;
        match action {
            Action::Check(check) => return self.check(state, check).await,
            Action::Purge(purge) => return self.purge(&state, purge).await,
            Action::Supply(supply) => return self.supply(&state, supply).await,
            Action::Reach { holder, receivers } => return self.reach(&state, &holder, receivers).await,
            Action::Adopt { node, model } => {
                return self.adopt(&node, &model).await.unwrap_or_else(|error| {
                    tracing::warn!(%node, %model, error, "cannot record a copy that the masters do not know");
                    Outcome::Failed(error)
                });
            }
            Action::Commit(commands) => {
                for command in commands {
                    done &= self.commit(command).await;
                }
            }
            Action::Start(jobs) => {
                for job in jobs {
                    done &= self.start(&state, job).await;
                }
            }
            Action::Respond {
                node,
                id,
                staging,
                progress,
                last_copies,
            } => {
                let response = pb::Reclaimed {
                    id,
                    staging: staging.into_iter().map(Into::into).collect(),
                    progress,
                    last_copies: last_copies.into_iter().map(Into::into).collect(),
                };
                self.ctx.sessions.respond(&node, response).await;
            }
        }
        if done { Outcome::Done } else { Outcome::Interrupted }
    }

    async fn check(&self, state: State, check: Check) -> Outcome {
        let (ctx, node, model) = (&self.ctx, &check.copy.node, &check.copy.model);
        let Some(version) = state.model_version(model) else {
            return Outcome::Interrupted;
        };
        let path = ctx.sessions.facts().staged_path(model, node);
        if path.is_some() && path.as_ref() != version.placements.get(node).and_then(|p| p.local_path.as_ref())
        {
            // The store has moved. The copy is recorded again, with its new path.
            let (report, now_ms) = (check.copy, ctx.now_ms());
            self.commit(Mutation::ReportLost { report, damage: None }.at(now_ms))
                .await;
            return Outcome::Interrupted;
        }
        let request = Body::Check(pb::Check {
            model: Some(model.clone().into()),
            seal: version.seal.map(Into::into),
            reread: check.reread,
            for_job: !check.reread && !check.jobs.is_empty(),
            origin: state.origin_for_trust(model, node),
        });
        // A reread can take hours, so do not keep the memory of this old state alive meanwhile.
        drop(state);
        let call = ctx.sessions.call(node, request);
        let result = if check.reread || !check.jobs.is_empty() {
            call.await
        } else {
            timeout(KEEPER_TIMEOUT, call).await.unwrap_or_else(|_| {
                Err(CallError::failed(
                    Code::Timeout,
                    format!(
                        "no response within {} s. Check its disk",
                        KEEPER_TIMEOUT.as_secs()
                    ),
                ))
            })
        };
        let cause = result.as_ref().err().and_then(CallError::cause).cloned();
        self.conclude(check.conclude(result.map(drop)), cause).await
    }

    async fn purge(&self, state: &State, purge: Purge) -> Outcome {
        let recovery_epoch = state.recovery_epoch();
        let since_ms = state.pruned_since_ms(&purge.model, purge.tombstone);
        let unless_used_since = since_ms.map(|wall_clock_ms| pb::PruneTime {
            wall_clock_ms,
            age_ms: self.ctx.now_ms().saturating_sub(wall_clock_ms),
        });
        let (node, model) = (purge.node.clone(), purge.model.clone());
        let request = Body::Purge(pb::Purge {
            model: Some(model.clone().into()),
            fence: Some(pb::Fence {
                recovery_epoch,
                attempt: purge.tombstone.attempt,
            }),
            unless_in_use: purge.tombstone.eviction,
            unless_used_since,
        });
        let result = self.ctx.sessions.call(&node, request).await;
        let cause = result.as_ref().err().and_then(CallError::cause).cloned();
        let (operations, outcome) = purge.conclude(&self.ctx.consensus.state(), result.map(drop));
        let error = match &outcome {
            Outcome::Failed(error) => Some(error.clone()),
            _ => None,
        };
        self.ctx
            .sessions
            .facts_mut()
            .set_deletion_error(&model, &node, error);
        self.conclude((operations, outcome), cause).await
    }

    async fn supply(&self, state: &State, supply: Supply) -> Outcome {
        let (ctx, target) = (&self.ctx, &supply.target);
        let record = |result: Result<&NodeId, Obstacle>| {
            let mut facts = ctx.sessions.facts_mut();
            let session = facts.observed.sessions.get_mut(target);
            if let Some(route) = session.and_then(|session| session.route(&supply.model, supply.fence)) {
                (route.extra_peer, route.obstacle) =
                    (result.ok().filter(|peer| *peer != target).cloned(), result.err());
            }
            ctx.wake.notify_one();
        };
        let search = async {
            if let Some(supplier) = self.first_reached(state, target, &supply.suppliers).await? {
                record(Ok(&supplier));
                return Ok(Outcome::Done);
            }
            let reader = match self.find_reader(state, &supply).await? {
                Ok(reader) => reader,
                Err(obstacle) => {
                    record(Err(obstacle));
                    return Ok(Outcome::Done);
                }
            };
            let authorization = supply.authorization(&ctx.consensus.state(), &reader, ctx.now_ms());
            if !self.commit(authorization.ok_or(CallError::Disconnected)?).await {
                return Ok(Outcome::Interrupted);
            }
            tracing::info!(model = %supply.model, %target, %reader, "a target reaches no node with the model, so its network gets a download");
            record(Ok(&reader));
            Ok::<_, CallError>(Outcome::Downloads(reader))
        };
        search.await.unwrap_or(Outcome::Interrupted)
    }

    /// The node that should download for the target's network.
    async fn find_reader(
        &self,
        state: &State,
        supply: &Supply,
    ) -> Result<Result<NodeId, Obstacle>, CallError> {
        let (target, sessions) = (&supply.target, &self.ctx.sessions);
        let (source, candidates) = match &supply.readers {
            Ok(readers) => readers,
            Err(obstacle) => return Ok(Err(*obstacle)),
        };
        if self.first_reached(state, target, &supply.misled).await?.is_some() {
            return Ok(Err(Obstacle::SourceChanged));
        }
        let mut readers = sessions.with_access(candidates, source).await.0;
        // `with_access` returns a limited number of nodes, which may all be in other networks, so ask the target too.
        if candidates.contains(target) && !readers.contains(target) {
            readers.extend(sessions.with_access(std::slice::from_ref(target), source).await.0);
        }
        Ok(self
            .first_reached(state, target, &readers)
            .await?
            .ok_or(Obstacle::NoReader))
    }

    /// Returns the first of `nodes` that is `target` itself or that `target` can connect to. Fails if the target cannot
    /// make the attempt.
    async fn first_reached(
        &self,
        state: &State,
        target: &NodeId,
        nodes: &[NodeId],
    ) -> Result<Option<NodeId>, CallError> {
        let mut attempts = FuturesOrdered::from_iter(nodes.iter().map(|node| async move {
            match node == target {
                true => Ok(node),
                false => self.ctx.sessions.dial(state, target, node).await.map(|()| node),
            }
        }));
        while let Some(result) = attempts.next().await {
            match result {
                Ok(node) => return Ok(Some(node.clone())),
                Err(error) if error.is(Code::PeerUnreachable) || error.is(Code::PeerRefused) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    async fn reach(&self, state: &State, holder: &NodeId, receivers: Vec<NodeId>) -> Outcome {
        let mut attempts = FuturesOrdered::from_iter(receivers.into_iter().map(|node| async move {
            let result = timeout(KEEPER_TIMEOUT, self.ctx.sessions.dial(state, &node, holder)).await;
            (node, matches!(result, Ok(Ok(()))))
        }));
        let mut results = Vec::new();
        while !matches!(results.last(), Some((_, true)))
            && let Some(result) = attempts.next().await
        {
            results.push(result);
        }
        Outcome::Reached(results)
    }

    async fn adopt(&self, node: &NodeId, model: &ModelRef) -> Result<Outcome, String> {
        let info = match self.ctx.sessions.inspect(node, model, true).await {
            Err(CallError::Disconnected) => return Ok(Outcome::Interrupted),
            other => other.map_err(|error| error.to_string())?,
        };
        let change = Mutation::AdoptModel {
            model: model.clone(),
            node: node.clone(),
            manifest: Digest::sha256(&info.manifest),
            seal: info.seal.unwrap_or_default().try_into()?,
        };
        put_blob(&self.ctx, &info.manifest)
            .await
            .map_err(|error| error.problem.detail)?;
        match self.commit(change.at(self.ctx.now_ms())).await {
            true => Ok(Outcome::Done),
            false => Err("the cluster did not accept it".into()),
        }
    }

    async fn start(&self, state: &State, job: NewJob) -> bool {
        let mut seeds = Vec::new();
        if !job.candidates.nodes.is_empty() {
            let _permit = self.searches.acquire().await;
            if let Some(source) = job.source(state) {
                seeds = self
                    .ctx
                    .sessions
                    .with_access(&job.candidates.nodes, &source)
                    .await
                    .0;
            }
        }
        self.commit(job.command(seeds)).await
    }

    async fn conclude(
        &self,
        (operations, outcome): (Vec<Mutation>, Outcome),
        cause: Option<Cause>,
    ) -> Outcome {
        let mut committed = true;
        for operation in operations {
            let cause = cause.clone().filter(|_| matches!(outcome, Outcome::Failed(_)));
            committed &= self
                .commit(Entry {
                    cause,
                    ..operation.at(self.ctx.now_ms())
                })
                .await;
        }
        if committed || outcome != Outcome::Done {
            outcome
        } else {
            Outcome::Interrupted
        }
    }

    /// Returns whether the command took effect.
    async fn commit(&self, command: Entry) -> bool {
        let _permit = self.proposals.acquire().await;
        propose(&self.ctx, command).await
    }
}
