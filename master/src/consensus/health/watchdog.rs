//! Samples this master's progress, and gives up leadership if another would lead better.

use super::{
    State,
    rules::{self, LeaderView, MARGIN, SICK_MS, STUCK_MS, Stall, TICK_MS},
};
use crate::consensus::{Handle, QUORUM_WITHIN};
use futures_util::FutureExt;
use mooncake_proto::{api::MasterProblem, pb::raft::HealthReport};
use mooncake_raft_store::{DiskProbe, NodeId, TypeConfig};
use mooncake_runtime::task::{spawn, spawn_blocking};
use openraft::{RaftMetrics, async_runtime::watch::WatchReceiver as _};
use std::{
    io,
    sync::{Arc, Weak, atomic::Ordering},
    time::{Duration, Instant},
};
use tokio::{sync::watch, time::sleep};

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// A snapshot that takes longer to write counts as a stall of the disk.
const SNAPSHOT_WRITE_TIME: Duration = Duration::from_secs(60);
/// The longest and the shortest interval between checks of the stored snapshot.
const SNAPSHOT_CHECKS: [Duration; 2] = [Duration::from_secs(600), Duration::from_secs(5)];
/// How long a leader that has resigned waits for a successor, in addition to four election timeouts. If none is
/// elected, it resumes.
const SUCCESSION: Duration = Duration::from_secs(3);
/// A leader that has resumed does not resign again for this long.
const RESIGN_AGAIN_AFTER: Duration = Duration::from_secs(30);

pub(crate) async fn run(handle: Handle, disk: DiskProbe) {
    let (probing, probe) = watch::channel(None);
    spawn(probe_disk(handle.clone(), disk.clone(), probing));
    spawn(repair_snapshot(handle.clone(), disk.clone()));
    let (mut watchdog, mut logged) = (Watchdog::default(), Vec::new());
    watchdog.ignores_commits = mooncake_raft_store::sabotage::is_broken("ignore_commits");
    loop {
        sleep(Duration::from_millis(TICK_MS)).await;
        let overdue = disk
            .snapshot_since()
            .filter(|since| since.elapsed() > SNAPSHOT_WRITE_TIME);
        let probe = *probe.borrow();
        watchdog.tick(&handle, probe, overdue);
        log_changes(&mut logged, handle.problems());
    }
}

/// Probes the disk periodically, because an idle log would not reveal a stall. `pending` is set to the start of the
/// first probe since the last success.
async fn probe_disk(handle: Handle, disk: DiskProbe, pending: watch::Sender<Option<Instant>>) {
    loop {
        let (since, disk) = (*pending.borrow(), disk.clone());
        pending.send_replace(since.or(Some(Instant::now())));
        match disk.run().await {
            Ok(()) => _ = pending.send_replace(None),
            // The store's open files would still accept writes, but a restart would not find them.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let reason = "the data directory, or its database, was moved or deleted. Move it back, or replace this master";
                let shared = &handle.inner.shared;
                shared.is_store_missing.store(true, Ordering::SeqCst);
                shared.dismissed.send_replace(Some(reason.into()));
            }
            Err(error) if since.is_none() => tracing::warn!(%error, "cannot write to the data directory"),
            _ => {}
        }
        sleep(PROBE_INTERVAL).await;
    }
}

/// Writes the snapshot again from memory if it is damaged. Otherwise no follower could load it, nor could a restart.
async fn repair_snapshot(handle: Handle, disk: DiskProbe) {
    let [longest, shortest] = SNAPSHOT_CHECKS;
    loop {
        let _ = tokio::time::timeout(longest, handle.inner.shared.snapshot_failed.notified()).await;
        let disk = disk.clone();
        if let Ok(Err(error)) = spawn_blocking(move || disk.check_snapshot()).await {
            tracing::warn!(%error, "cannot read the stored snapshot; writing a new one");
            let _ = handle.inner.raft.trigger().snapshot().await;
        }
        sleep(shortest).await;
    }
}

#[derive(Default)]
struct Watchdog {
    log: Stall<Instant>,
    probe: Stall<Instant>,
    snapshot: Stall<Instant>,
    apply: Stall<u64>,
    commit: Stall<Option<u64>>,
    work: Stall<Instant>,
    bypassed: Stall<u64>,
    /// On the leader, the stall of replication. A sample is the term, the index to commit next, and the followers'
    /// progress towards it.
    replication: Stall<(u64, u64, u64)>,
    /// For how long the other voters could have done without this leader.
    replaceable: Stall<u64>,
    outage: rules::Outage,
    /// Injected bug for tests: the leader never resigns for a lack of commits.
    ignores_commits: bool,
}

impl Watchdog {
    fn tick(&mut self, handle: &Handle, probe: Option<Instant>, overdue_snapshot: Option<Instant>) {
        let inner = &handle.inner;
        let metrics = inner.raft.metrics().borrow_watched().clone();
        let leadership = inner.leadership.borrow().clone();
        let (silence, applied) = (handle.quorum_silence(), handle.applied().index());
        let is_behind = metrics.local_committed.is_some_and(|id| id.index() > applied);
        let write_stall_ms = self
            .log
            .sample(inner.shared.log_end.writing_since())
            .max(self.probe.sample(probe));
        let disk_stall_ms = write_stall_ms.max(self.snapshot.sample(overdue_snapshot));

        let state = &mut *handle.health().0.lock();
        state.write_stall_ms = write_stall_ms;
        let apply_stall_ms = self
            .apply
            .sample((is_behind && !state.is_installing(metrics.id)).then_some(applied));
        let work_stall_ms = self.work.sample(oldest_work(state));
        state.nodes.expire(Instant::now());
        state.own = HealthReport {
            disk_stall_ms,
            apply_stall_ms,
            work_stall_ms,
            recent_stall_ms: state.own.recent_stall_ms,
            ..HealthReport::default()
        };
        state.own.recent_stall_ms =
            rules::fade(state.own.recent_stall_ms, rules::longest_stall_ms(&state.own));
        let leader = leadership
            .leader
            .as_ref()
            .and_then(|leader| state.peers.get(&leader.id));
        let committed = metrics.local_committed.map(|id| id.index());
        let commit_stall_ms = self
            .commit
            .sample((committed < metrics.last_log_index).then_some(committed));
        let leader_stall_ms = leader
            .and_then(|leader| leader.current_report())
            .map_or(0, |report| report.disk_stall_ms);
        let pending = pending_commit(state, &metrics).filter(|_| leadership.is_leader);
        // Allow for transmission time only on links that passed the full-packet test. The others are blocked, not slow.
        let open = state.peers.iter().filter(|(id, _)| state.is_open(**id));
        let transmission_ms = open.map(|(_, peer)| peer.transmission.as_millis() as u64).sum();
        let ms = self.replication.sample(pending).saturating_sub(transmission_ms);
        state.commit_stall_ms = if ms >= SICK_MS { ms } else { 0 };
        let reported_ms = state
            .commit_stall_ms
            .max(leader.map_or(0, |leader| leader.commit_stall_ms));
        let stall_ms = commit_stall_ms.min(leader_stall_ms).max(reported_ms);
        state.leader_stall =
            Duration::from_millis(self.outage.sample(metrics.current_term, committed, stall_ms));
        let limit = QUORUM_WITHIN.max(inner.election_timeout);
        state.is_in_doubt = leadership.is_serving && silence.is_none_or(|silence| silence > limit);
        if state.is_in_doubt {
            state.doubted = Some(Instant::now());
        }
        if let Some(state) = state.in_term(metrics.current_term)
            && leadership.is_leader
        {
            sample_followers(state, &metrics);
            self.resign_if_stalled(state, &metrics, inner.election_timeout);
            if let Some(voter) = self.better_reached_voter(state, &metrics) {
                spawn(transfer(handle.clone(), voter));
            }
        }
    }

    fn resign_if_stalled(
        &mut self,
        state: &mut State,
        metrics: &RaftMetrics<TypeConfig>,
        election_timeout: Duration,
    ) {
        let membership = metrics.membership_config.membership();
        let report = |id| {
            let peer = state.peers.get(&id).filter(|peer| peer.lost.is_none())?;
            Some((id, peer.current_report()?))
        };
        let is_reached = |id: &NodeId| {
            let mut reporting = state
                .peers
                .values()
                .filter(|peer| peer.current_report().is_some());
            *id != metrics.id && !state.responds(*id) && reporting.any(|peer| !peer.unreachable.contains(id))
        };
        let mut view = LeaderView {
            commit_stall_ms: 0,
            down_links: state.down_links(metrics.id),
            reached_by_others: membership.voter_ids().filter(is_reached).collect(),
            own: state.own.clone(),
            log_stall_ms: self.log.ms(),
            reaches_http: state.peers.values().all(|peer| peer.http_failing.is_none()),
            others: membership.voter_ids().filter_map(report).collect(),
            voters: membership.get_joint_config(),
        };
        // Blame this leader only for the time in which the other voters could have committed without it.
        let is_replaceable = !self.ignores_commits && view.is_replaceable();
        let replaceable_ms = self
            .replaceable
            .sample(is_replaceable.then_some(metrics.current_term));
        view.commit_stall_ms = state.commit_stall_ms.min(replaceable_ms);
        // Never resign sooner than an election timeout would replace a frozen leader.
        let min_ms = 2 * election_timeout.as_millis() as u64;
        if state
            .silent_until
            .is_none_or(|until| until.elapsed() > RESIGN_AGAIN_AFTER)
            && let Some((what, ms)) = view.reason_to_resign(min_ms)
        {
            tracing::warn!(
                term = metrics.current_term,
                "giving up leadership: this master has not {what} for {ms} ms"
            );
            state
                .candidacy
                .record_resignation(metrics.current_term, Instant::now());
            state.silent_until = Some(Instant::now() + 4 * election_timeout + SUCCESSION);
        }
    }

    /// The healthy voter that most nodes reach, once this leader has been bypassed for [`STUCK_MS`].
    fn better_reached_voter(
        &mut self,
        state: &mut State,
        metrics: &RaftMetrics<TypeConfig>,
    ) -> Option<NodeId> {
        let voters = Vec::from_iter(metrics.membership_config.voter_ids());
        let candidates = voters
            .iter()
            .copied()
            .filter(|id| state.can_take_over(*id, &voters))
            .filter_map(|id| {
                let peer = state
                    .peers
                    .get(&id)
                    .filter(|peer| peer.sickness(id).is_none() && peer.http_failing.is_none())?;
                (peer.current_report()?.recent_stall_ms <= STUCK_MS / MARGIN).then_some((id, &peer.reach))
            });
        let better = candidates.filter(|(_, reach)| state.nodes.is_bypassed(reach, Instant::now()));
        let best = better.max_by_key(|(_, reach)| reach.count).map(|(id, _)| id);
        state.is_bypassed = best.is_some();
        if self.bypassed.sample(best.map(|_| metrics.current_term)) < STUCK_MS {
            return None;
        }
        self.bypassed = Stall::default();
        best
    }
}

/// Returns a sample for [`Watchdog::replication`], unless every entry is committed or a voter is loading a snapshot.
/// Data sent over a blocked link only fills buffers, so it does not count as progress.
fn pending_commit(state: &State, metrics: &RaftMetrics<TypeConfig>) -> Option<(u64, u64, u64)> {
    let next = metrics.local_committed.map_or(0, |id| id.index() + 1);
    let voters = || {
        metrics
            .membership_config
            .voter_ids()
            .filter(|id| state.is_open(*id))
    };
    let mut progress = 0;
    for id in voters() {
        let matched = metrics.replication.as_ref()?.get(&id).copied().flatten();
        let snapshot_bytes = state.peers.get(&id).map_or(0, |peer| peer.snapshot_bytes);
        progress += matched.map_or(0, |id| id.index().min(next)) + snapshot_bytes;
    }
    let is_pending = metrics.last_log_index >= Some(next) && !voters().any(|id| state.is_installing(id));
    is_pending.then_some((metrics.current_term, next, progress))
}

async fn transfer(handle: Handle, to: NodeId) {
    tracing::warn!("giving up leadership: clearly more nodes reach master {to} than this one");
    if let Err(error) = handle.transfer_leader(Some(to)).await {
        tracing::warn!(%error, "cannot transfer leadership");
    }
}

/// Returns the start of the oldest pending work. Also spawns a probe task on each runtime whose previous probe has run.
fn oldest_work(state: &mut State) -> Option<Instant> {
    for (runtime, probe) in state
        .runtimes
        .iter_mut()
        .filter(|(_, probe)| probe.strong_count() == 0)
    {
        let busy = Arc::new(Instant::now());
        *probe = Arc::downgrade(&busy);
        state.work.push(probe.clone());
        runtime.spawn(async move { drop(busy) }.boxed());
    }
    state.work.retain(|work| work.strong_count() > 0);
    state.work.iter().find_map(Weak::upgrade).map(|since| *since)
}

fn sample_followers(state: &mut State, metrics: &RaftMetrics<TypeConfig>) {
    state
        .peers
        .retain(|id, _| metrics.membership_config.get_node(id).is_some());
    let mut down_links = state.down_links(metrics.id);
    down_links.retain(|(_, to)| *to == metrics.id || state.responds(*to));
    let outage = |link| (link, state.link_outages.get(&link).map_or(0, |ms| ms + TICK_MS));
    state.link_outages = down_links.into_iter().map(outage).collect();
    for (id, matched) in metrics.replication.iter().flatten() {
        let is_installing = state.is_installing(*id);
        let Some(peer) = state.peers.get_mut(id) else {
            continue;
        };
        let is_due = !is_installing
            && peer.current_report().is_some()
            && matched.map(|id| id.index()) < metrics.last_log_index;
        peer.replication
            .sample(is_due.then_some((*matched, peer.snapshot_bytes)));
    }
}

fn log_changes(logged: &mut Vec<MasterProblem>, problems: Vec<MasterProblem>) {
    for problem in problems.iter().filter(|problem| problem.code.is_sickness()) {
        if !logged
            .iter()
            .any(|known| (known.id, known.code) == (problem.id, problem.code))
        {
            tracing::warn!(
                code = problem.code.as_str(),
                "{}. {}",
                problem.cause,
                problem.remedy
            );
        }
    }
    *logged = problems;
}
