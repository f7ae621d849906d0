//! The reconciler, which drives the [`Scheduler`] while this master leads.
//!
//! It wakes on an applied entry, a node's report or a tick. It then runs the scheduler, sends its assignments and proposes its
//! entries. It stores nothing, and begins each term by examining the whole state.
//!
//! Guaranteed:
//! - The reports about one model version reach the log in their order of arrival, and before the scheduler's next round.
//! - A report is proposed until its result is known or the term ends. The node then sends it to the next leader.
//! - Time for which this process was frozen does not count against the nodes.
//!
//! A cycle can take any time, because it waits for a quorum.

use crate::{
    context::MasterContext,
    proposals::{propose_all, propose_chain},
    scheduler::{Order, Scheduler},
    threads::thread_time,
};
use mooncake_proto::ids::{ModelRef, NodeId};
use mooncake_runtime::pacing::Pacing;
use mooncake_state::log::{Entry, Mutation};
use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};
use tokio_util::sync::CancellationToken;

/// The pause after a scheduler round gives the sessions time to run, and lets the next round handle a burst of reports.
const PACING: Pacing = Pacing {
    factor: 2,
    min: Duration::from_millis(5),
    max: Duration::from_millis(250),
};
/// Assignments are sent in batches, at about 2,500 a second, which the sessions can absorb together with the reports
/// that follow. Heartbeats would otherwise queue behind the assignments of a whole fleet.
const ORDERS_PER_BATCH: usize = 32;
const BATCH_PAUSE: Duration = Duration::from_millis(12);
/// A tick that comes this late means that this process was frozen.
const OWN_STALL: Duration = Duration::from_secs(1);

/// Runs until `cancel`.
pub(crate) async fn run(ctx: Arc<MasterContext>, cancel: CancellationToken) {
    let mut leadership = ctx.consensus.leadership();
    loop {
        let term = tokio::select! {
            led = leadership.wait_for(|l| l.is_serving) => match led {
                Ok(led) => led.term,
                Err(_) => return,
            },
            () = cancel.cancelled() => return,
        };
        ctx.begin(term);
        tracing::info!(term, "reconciling");
        let mut watch = ctx.consensus.leadership();
        tokio::select! {
            () = lead(&ctx) => {}
            () = crate::placement::driver::run(&ctx) => {}
            () = crate::placement::probes::run(&ctx) => {}
            () = crate::reloads::run(&ctx) => {}
            () = crate::keys::keep_recording(&ctx) => {}
            () = crate::session::announce_policy(&ctx) => {}
            _ = watch.wait_for(|l| !l.is_serving || l.term != term) => {}
            () = cancel.cancelled() => {}
        }
        ctx.sessions.facts_mut().end(term);
        tracing::info!(term, "no longer reconciling");
    }
}

/// Runs cycles for one term. Never returns.
async fn lead(ctx: &MasterContext) {
    let mut applied = ctx.consensus.applied();
    let tick = ctx.options.tick;
    let (mut scheduler, mut planned_at) = (Scheduler::default(), Instant::now());
    loop {
        let (began, mut accounted) = (Instant::now(), Duration::ZERO);
        let mut planned_in = Duration::ZERO;
        let result = cycle(
            ctx,
            &mut scheduler,
            &mut accounted,
            &mut planned_in,
            &mut planned_at,
        )
        .await;
        if result == CycleResult::Refused {
            // Without a pause, the next cycle would immediately propose the same entries.
            tokio::time::sleep(tick).await;
        } else {
            tokio::select! {
                () = ctx.wake.notified() => {}
                moved = applied.changed() => if !moved { return std::future::pending().await },
                () = tokio::time::sleep(tick) => {}
            }
            tokio::time::sleep(PACING.pause_after(planned_in)).await;
        }
        if let Some(frozen) = frozen_for(began.elapsed(), accounted, tick) {
            tracing::warn!(
                stood_ms = frozen.as_millis() as u64,
                "this process stalled: the nodes get a new reconnect window"
            );
            ctx.metrics.stalls.inc();
            ctx.sessions.facts_mut().observed.begin_again(ctx.now_ms());
        }
    }
}

/// How long this process was frozen in a cycle that took `elapsed`, unless a late tick explains it. `accounted` is the time
/// that it spent waiting for others or computing.
fn frozen_for(elapsed: Duration, accounted: Duration, tick: Duration) -> Option<Duration> {
    let rest = elapsed.saturating_sub(accounted);
    (rest > tick + OWN_STALL).then_some(rest)
}

/// Runs `work`, and adds its whole duration to `accounted`, because it waits for other tasks or masters.
async fn awaited<T>(accounted: &mut Duration, work: impl Future<Output = T>) -> T {
    let began = Instant::now();
    let done = work.await;
    *accounted += began.elapsed();
    done
}

/// Runs `work`, and adds only its CPU time to `accounted`. Any other time in it counts as the process being frozen.
fn computed<T>(accounted: &mut Duration, work: impl FnOnce() -> T) -> T {
    let began = thread_time();
    let done = work();
    *accounted += thread_time().saturating_sub(began);
    done
}

/// Makes the retention limits of this master's configuration those of the cluster. All masters should be configured
/// with the same limits.
async fn set_limits(ctx: &MasterContext) {
    let limits = ctx.options.limits;
    let differs = *ctx.consensus.state().limits() != limits;
    if differs {
        propose_chain(ctx, vec![Mutation::SetLimits { limits }.at(ctx.now_ms())]).await;
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CycleResult {
    /// Something was done, or there was nothing to do.
    Done,
    /// Everything that was proposed was refused.
    Refused,
}

async fn cycle(
    ctx: &MasterContext,
    scheduler: &mut Scheduler,
    accounted: &mut Duration,
    planned_in: &mut Duration,
    planned_at: &mut Instant,
) -> CycleResult {
    awaited(accounted, set_limits(ctx)).await;
    let reports = {
        let _busy = ctx.consensus.health().busy();
        let health = ctx.consensus.health();
        let reach = (health.cut_off_nodes(), health.is_bypassed());
        let mut facts = ctx.sessions.facts_mut();
        (facts.observed.cut_off, facts.observed.is_bypassed) = reach;
        for node in facts.close_lost(&ctx.consensus.state(), Instant::now(), ctx.options.suspect_after) {
            tracing::info!(%node, "the node did not reconnect after its session ended");
        }
        facts.take_pending()
    };
    if !reports.is_empty() {
        let outcome = awaited(accounted, propose_all(ctx, reports)).await;
        if !outcome.unsettled.is_empty() {
            ctx.sessions.facts_mut().put_back(outcome.unsettled);
            return CycleResult::Refused;
        }
    }
    let busy = ctx.consensus.health().busy();
    // Nodes disconnect from a leader that has no quorum, so that time must not count against them.
    if ctx
        .consensus
        .health()
        .was_in_doubt_since(std::mem::replace(planned_at, Instant::now()))
    {
        ctx.sessions.facts_mut().observed.begin_again(ctx.now_ms());
    }
    let turn = awaited(accounted, ctx.sessions.planning.write()).await;
    let (now_ms, before) = (ctx.now_ms(), *accounted);
    let schedule = computed(accounted, || {
        let (schedule, unrecorded) = {
            let facts = ctx.sessions.facts();
            mooncake_raft_store::sabotage::stall("scheduler");
            let mut schedule = scheduler.schedule(&ctx.consensus.state(), &facts.observed, now_ms);
            facts.send_levels(std::mem::take(&mut schedule.levels));
            (schedule, scheduler.unrecorded(&facts.observed))
        };
        if ctx.sessions.facts_mut().set_unrecorded(unrecorded) {
            ctx.sessions.replan.notify_one();
        }
        schedule
    });
    drop((turn, busy));
    *planned_in = *accounted - before;
    let commands = Vec::from_iter(schedule.mutations.into_iter().map(|mutation| match mutation {
        Mutation::ExpireJobs { .. } => expire(ctx, now_ms),
        mutation => mutation.at(now_ms),
    }));
    awaited(accounted, send(ctx, schedule.assignments, now_ms)).await;
    if commands.is_empty() {
        return CycleResult::Done;
    }
    let outcome = awaited(accounted, propose_all(ctx, commands)).await;
    if outcome.effective == 0 {
        CycleResult::Refused
    } else {
        CycleResult::Done
    }
}

/// Hands the assignments to their sessions. If a session's queue is full, later messages about that task are held back too.
async fn send(ctx: &MasterContext, assignments: Vec<(NodeId, Order)>, now_ms: u64) {
    let (mut held_back, mut orders) = (BTreeSet::<(NodeId, ModelRef)>::new(), 0);
    for (node, order) in assignments {
        let task = (node, order.model.clone());
        if held_back.contains(&task) {
            continue;
        }
        orders += 1;
        if orders % ORDERS_PER_BATCH == 0 {
            tokio::time::sleep(BATCH_PAUSE).await;
        }
        if !ctx.sessions.facts_mut().send(&task.0, &order, now_ms) {
            tracing::debug!(
                node = %task.0,
                model = %order.model,
                "cannot queue a task assignment for the node; it will be retried"
            );
            held_back.insert(task);
        }
    }
}

/// Fails the overdue jobs, each with what it was waiting for.
fn expire(ctx: &MasterContext, now_ms: u64) -> Entry {
    /// The number of jobs that get a cause is limited, because all causes must fit into one log entry.
    const MAX_EXPLAINED: usize = 512;
    const MAX_CAUSE_BYTES: usize = 600;
    let facts = ctx.sessions.facts();
    let state = ctx.consensus.state();
    let mut waits = crate::leader::Waits::new(&state, Some(&facts), now_ms);
    let causes = state.overdue_jobs(now_ms).take(MAX_EXPLAINED).filter_map(|id| {
        let wait = waits.main(state.job(id)?)?;
        let mut cause = format!("node {}: {}", wait.node_id, wait.detail);
        while cause.len() > MAX_CAUSE_BYTES {
            cause.pop();
        }
        Some((id.clone(), cause))
    });
    let causes = causes.collect();
    Mutation::ExpireJobs { causes }.at(now_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_freeze_detection_excludes_time_spent_on_known_waits_and_computation() {
        let s = Duration::from_secs_f64;
        let cases = [
            (0.3, 0.0, None),
            (1.25, 0.0, None),
            (1.26, 0.0, Some(1.26)),
            // The time is accounted for, as with a slow quorum or a large plan.
            (9.0, 8.7, None),
            (9.0, 4.0, Some(5.0)),
            (1.0, 1.1, None),
        ];
        for (elapsed, accounted, stall) in cases {
            let found = frozen_for(s(elapsed), s(accounted), s(0.25));
            assert_eq!(found, stall.map(s), "{elapsed} {accounted}");
        }
        let mut accounted = Duration::ZERO;
        let began = thread_time();
        let sum: u64 = computed(&mut accounted, || {
            (0..1_000_000u64).map(std::hint::black_box).sum()
        });
        assert_eq!(sum, 499_999_500_000);
        assert!(accounted > Duration::ZERO && accounted <= thread_time() - began);
        // Sleeping takes no CPU time.
        let before = accounted;
        let asleep = Duration::from_millis(50);
        computed(&mut accounted, || std::thread::sleep(asleep));
        assert!(accounted - before < asleep);
    }
}
