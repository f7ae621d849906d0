//! Measures each master's health by its progress in syncing, applying and planning, and reacts when that stalls.
//!
//! Nothing here waits for the disk, the state's lock or Raft's main task, since any of them may be the part that is
//! stuck. None of it affects safety: a leader resigns by sending nothing, which to Raft is a network failure.

pub(super) mod exchange;
pub(crate) mod links;
pub(crate) mod new_links;
mod reach;
mod rules;
pub(super) mod watchdog;

pub(crate) use reach::Contact;

use super::{Handle, Lineage, Member, Succession, succession::Standing};
use mooncake_proto::{
    api::{ALIVE_WITHIN, MasterProblem, MasterProblemCode as Code, VersionHold},
    ids,
    pb::raft::HealthReport,
    pb::raft::LinkResponse,
};
use mooncake_raft_store::{LogId, Node, NodeId};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

/// A health report that is older than this is ignored.
const REPORT_TTL: Duration = Duration::from_millis(1500);

/// The start time of work that must finish soon. The work counts as pending until every clone is dropped.
pub(crate) type Busy = Arc<Instant>;

/// The result of a request on a new connection to a master's HTTP port.
#[derive(Clone, Copy)]
pub(crate) enum Probe {
    Responded,
    /// The connection succeeded, but no response arrived in time.
    Slow,
    Failed,
}

#[derive(Default)]
pub(crate) struct Health(Mutex<State>);

#[derive(Default)]
struct State {
    own: HealthReport,
    /// How long the disk has been stalled, not counting snapshot writes.
    write_stall_ms: u64,
    /// The start times of the pending work (see [`Busy`]), oldest first.
    work: Vec<Weak<Instant>>,
    /// The watched runtimes, each with the [`Busy`] marker of the latest probe task spawned on it.
    runtimes: Vec<(tokio::runtime::Handle, Weak<Instant>)>,
    nodes: reach::NodeContacts,
    /// How long this leader has made no progress towards a commit. Zero until that is too long for any write to
    /// succeed.
    commit_stall_ms: u64,
    /// The leader's commit stall or, if that is longer, for how long its disk has held up a commit.
    leader_stall: Duration,
    /// Each other member's response to the latest test on a new connection, or `None` if the test failed.
    new_links: BTreeMap<NodeId, Option<LinkResponse>>,
    /// On the leader, the result of [`State::down_links`], and for how many milliseconds each has been down.
    link_outages: BTreeMap<(NodeId, NodeId), u64>,
    /// Another master has reached this one's advertised HTTP address.
    is_http_reached: bool,
    /// The other followers that this follower cannot reach, each with the time when that began.
    failing_links: BTreeMap<NodeId, Instant>,
    /// When a forwarded request last got a response.
    forwarded: Option<Instant>,
    is_stopping: bool,
    candidacy: reach::Candidacy,
    /// When a leader was last slow to respond.
    slow: Option<Instant>,
    /// The masters that are loading a snapshot, each with a guard that lives until it finishes. Loading shows no
    /// progress until then.
    installs: Vec<(NodeId, Weak<()>)>,
    /// When this master last led without a quorum's confirmation. `is_in_doubt` says whether it does so now.
    doubted: Option<Instant>,
    is_in_doubt: bool,
    /// The term that the fields below belong to, and when this master first saw it.
    term: Option<(u64, Instant)>,
    /// Set when this master resigns: the time until which it sends no appends.
    silent_until: Option<Instant>,
    /// Whether clearly more nodes reach another voter than this leader. If that lasts, the other voter takes over.
    is_bypassed: bool,
    peers: BTreeMap<NodeId, Peer>,
}

#[derive(Default)]
struct Peer {
    disk_id: String,
    report: Option<(HealthReport, Instant)>,
    /// The nodes that reach the peer, according to its latest report.
    reach: reach::Reach,
    /// The other followers that the peer cannot reach, according to its latest report.
    unreachable: Vec<NodeId>,
    /// The members to which the peer cannot open a new connection, according to its latest report.
    blocked: Vec<NodeId>,
    /// Whether no master has reached the peer's HTTP address since it started, according to its latest report.
    awaits_http: bool,
    commit_stall_ms: u64,
    /// How long the latest entries sent to the peer would take on the slowest supported link.
    transmission: Duration,
    /// The peer's `--max-cluster-version`, according to its latest report.
    hold: Option<u32>,
    is_stopping: bool,
    acknowledged: Option<LogId>,
    /// An entry that the peer acknowledged but no longer has.
    lost: Option<LogId>,
    /// Since when the peer's HTTP port has not responded, while its RPC port has.
    http_failing: Option<Instant>,
    /// The highest number of bytes of a snapshot sent to the peer since it last acknowledged anything.
    snapshot_bytes: u64,
    replication: rules::Stall<(Option<LogId>, u64)>,
}

impl State {
    fn has_resigned(&self) -> bool {
        self.silent_until.is_some_and(|until| Instant::now() < until)
    }

    fn responds(&self, id: NodeId) -> bool {
        self.peers.get(&id).and_then(Peer::current_report).is_some()
    }

    /// False if the follower reports that it does not reach a majority of the voters.
    fn can_take_over(&self, id: NodeId, voters: &[NodeId]) -> bool {
        let reaches = |voter: &&NodeId| {
            self.peers
                .get(&id)
                .is_none_or(|peer| !peer.unreachable.contains(voter) && !peer.blocked.contains(voter))
        };
        voters.iter().filter(reaches).count() > voters.len() / 2
    }

    fn is_open(&self, id: NodeId) -> bool {
        self.new_links.get(&id).is_some_and(Option::is_some)
    }

    /// The members to which this master can open no new connection.
    fn blocked(&self) -> impl Iterator<Item = NodeId> {
        self.new_links
            .iter()
            .filter(|(_, link)| link.is_none())
            .map(|(id, _)| *id)
    }

    /// The links that this leader or its responding followers report as down, as (caller, callee) pairs.
    fn down_links(&self, me: NodeId) -> Vec<(NodeId, NodeId)> {
        let followers = self.peers.iter().filter(|(id, _)| self.responds(**id));
        let links = followers.flat_map(|(from, peer)| {
            peer.unreachable
                .iter()
                .chain(&peer.blocked)
                .map(|to| (*from, *to))
        });
        links.chain(self.blocked().map(|to| (me, to))).collect()
    }

    /// Whether the master is loading a snapshot, and can be expected to finish.
    fn is_installing(&self, id: NodeId) -> bool {
        let report = self.peers.get(&id).and_then(Peer::current_report);
        let is_sick = report.is_some_and(|report| rules::sickness(id, &report).is_some());
        !is_sick
            && self
                .installs
                .iter()
                .any(|(of, guard)| *of == id && guard.strong_count() > 0)
    }

    /// The sickness that keeps this master from serving, if any. A slow snapshot does not count: requests do not wait
    /// for it, and all masters write theirs at the same time.
    fn inability_to_serve(&self, me: NodeId) -> Option<MasterProblem> {
        let report = HealthReport {
            disk_stall_ms: self.write_stall_ms,
            ..self.own.clone()
        };
        rules::sickness(me, &report)
    }

    /// Whether the probe shows a blocked HTTP port. A slow probe does not if a forwarded request got a response
    /// meanwhile, because a busy leader is slow to accept connections.
    fn is_blocked(&self, probe: Probe, started: Instant) -> bool {
        match probe {
            Probe::Responded => false,
            Probe::Slow => self.forwarded < Some(started),
            Probe::Failed => true,
        }
    }

    /// Returns the state for `term`, and clears the per-term fields if that term is new. `None` if a later term is
    /// known.
    fn in_term(&mut self, term: u64) -> Option<&mut Self> {
        if self.term.is_none_or(|(known, _)| known < term) {
            (self.term, self.silent_until, self.is_bypassed) = (Some((term, Instant::now())), None, false);
            self.peers.clear();
            self.link_outages.clear();
        }
        (self.term?.0 == term).then_some(self)
    }
}

impl Peer {
    fn http_failing_ms(&self) -> u64 {
        self.http_failing
            .map_or(0, |since| since.elapsed().as_millis() as u64)
    }

    fn current_report(&self) -> Option<HealthReport> {
        self.report
            .clone()
            .filter(|(_, at)| at.elapsed() < REPORT_TTL)
            .map(|(report, _)| report)
    }

    fn sickness(&self, id: NodeId) -> Option<MasterProblem> {
        if let Some(lost) = self.lost {
            let cause = format!(
                "master {id} has lost log entry {}, which it had acknowledged",
                lost.index()
            );
            return Some(MasterProblem::new(id, Code::MasterLostEntries, cause));
        }
        let ms = self.replication.ms();
        rules::sickness(id, &self.current_report()?).or_else(|| {
            let cause = || {
                format!(
                    "master {id} responds, but has stored no new log entry for {} s",
                    ms / 1000
                )
            };
            (ms >= rules::STUCK_MS).then(|| MasterProblem::new(id, Code::MasterNotReplicating, cause()))
        })
    }
}

impl Health {
    pub(crate) fn busy(&self) -> Busy {
        let busy = Arc::new(Instant::now());
        self.0.lock().work.push(Arc::downgrade(&busy));
        busy
    }

    /// Watches `runtime`: this master counts as stuck while the runtime does not run newly spawned tasks.
    pub(crate) fn watch_runtime(&self, runtime: tokio::runtime::Handle) {
        self.0.lock().runtimes.push((runtime, Weak::new()));
    }

    pub(crate) fn heard_node(&self, node: &str, contact: Contact) {
        self.0.lock().nodes.record(node, contact, Instant::now());
    }

    pub(crate) fn record_http_reached(&self) {
        self.0.lock().is_http_reached = true;
    }

    /// Whether a master waits for its HTTP address to be probed.
    pub(crate) fn is_http_probe_awaited(&self) -> bool {
        let is_waiting = |peer: &Peer| peer.awaits_http && peer.current_report().is_some();
        self.0.lock().peers.values().any(is_waiting)
    }

    pub(super) fn can_take_over(&self, id: NodeId, voters: &[NodeId]) -> bool {
        self.0.lock().can_take_over(id, voters)
    }

    /// How many voters may fail without loss of quorum, as the leader `me` sees it. Of the `healthy` voters, only those
    /// that could take over now count.
    pub(crate) fn tolerance(&self, me: NodeId, mut healthy: Vec<NodeId>, quorum: usize) -> u32 {
        let state = self.0.lock();
        healthy.retain(|id| match *id == me {
            true => state.is_http_reached,
            false => state.responds(*id) && !state.peers[id].awaits_http,
        });
        links::tolerance(&healthy, quorum, &state.down_links(me))
    }

    /// On the leader, the nodes that cannot reach it, each with the id of another master that the node does reach.
    pub(crate) fn cut_off_nodes(&self) -> BTreeMap<ids::NodeId, NodeId> {
        let (state, now, mut nodes) = (self.0.lock(), Instant::now(), BTreeMap::new());
        for (id, peer) in state
            .peers
            .iter()
            .filter(|(_, peer)| peer.current_report().is_some())
        {
            let cut_off = state.nodes.cut_off(&peer.reach, now);
            nodes.extend(cut_off.filter_map(|node| Some((ids::NodeId::parse(node).ok()?, *id))));
        }
        nodes
    }

    /// Whether this leader is about to transfer leadership to a master that more nodes reach.
    pub(crate) fn is_bypassed(&self) -> bool {
        self.0.lock().is_bypassed
    }

    pub(crate) fn record_stopping(&self) {
        self.0.lock().is_stopping = true;
    }

    /// The masters that are known to be shutting down. `me` is this master's id.
    pub(crate) fn stopping(&self, me: NodeId) -> Vec<NodeId> {
        let state = self.0.lock();
        let others = state
            .peers
            .iter()
            .filter(|(_, peer)| peer.is_stopping)
            .map(|(id, _)| *id);
        others.chain(state.is_stopping.then_some(me)).collect()
    }

    pub(crate) fn forwarded(&self) {
        self.0.lock().forwarded = Some(Instant::now());
    }

    /// Whether this master acts as the leader, but no quorum has confirmed that recently.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.0.lock().is_in_doubt
    }

    pub(crate) fn was_in_doubt_since(&self, since: Instant) -> bool {
        self.0.lock().doubted >= Some(since)
    }

    pub(super) fn has_resigned(&self, term: u64) -> bool {
        self.0
            .lock()
            .in_term(term)
            .is_some_and(|state| state.has_resigned())
    }

    /// Marks master `id` as loading a snapshot. Until the returned guard is dropped, its log and state are not expected
    /// to advance.
    pub(super) fn installing(&self, id: NodeId) -> Arc<()> {
        let (guard, installs) = (Arc::new(()), &mut self.0.lock().installs);
        installs.retain(|(_, guard)| guard.strong_count() > 0);
        installs.push((id, Arc::downgrade(&guard)));
        guard
    }

    /// What is wrong with this master, whose id is `me`.
    pub(super) fn own_sickness(&self, me: NodeId) -> Option<MasterProblem> {
        rules::sickness(me, &self.0.lock().own)
    }

    pub(super) fn has_lost_entries(&self, term: u64, id: NodeId) -> bool {
        self.with_peer(term, id, |peer| peer.lost.is_some())
    }

    pub(super) fn is_sick(&self, id: NodeId) -> bool {
        self.0
            .lock()
            .peers
            .get(&id)
            .is_some_and(|peer| peer.sickness(id).is_some())
    }

    /// Whether the leader `id` has recently responded to a health check, and no leader has been slow within `period`.
    pub(super) fn is_prompt(&self, term: u64, id: NodeId, period: Duration) -> bool {
        let slow = self.0.lock().slow;
        slow.is_none_or(|at| at.elapsed() > period)
            && self.with_peer(term, id, |peer| peer.current_report().is_some())
    }

    /// The last entry that the follower has acknowledged in this term, with this disk.
    pub(super) fn acknowledged(&self, term: u64, id: NodeId, disk_id: &str) -> Option<LogId> {
        self.with_peer(term, id, |peer| {
            if peer.disk_id != disk_id {
                *peer = Peer {
                    disk_id: disk_id.into(),
                    ..Peer::default()
                };
            }
            peer.acknowledged
        })
    }

    pub(super) fn record_sending(&self, term: u64, id: NodeId, transmission: Duration) {
        self.with_peer(term, id, |peer| peer.transmission = transmission);
    }

    pub(super) fn record_stored(&self, term: u64, id: NodeId, upto: Option<LogId>) {
        self.with_peer(term, id, |peer| {
            if upto > peer.acknowledged {
                (peer.acknowledged, peer.snapshot_bytes) = (upto, 0);
            }
            // The follower has the lost entry again, so it was restarted with the right disk.
            peer.lost.take_if(|lost| Some(*lost) <= upto);
        });
    }

    pub(super) fn record_lost(&self, term: u64, id: NodeId, entry: Option<LogId>) {
        self.with_peer(term, id, |peer| peer.lost = entry);
    }

    /// Records how many bytes of a snapshot were sent. Keeps the maximum, because resending the same bytes is not
    /// progress.
    pub(super) fn record_snapshot_sent(&self, term: u64, id: NodeId, bytes: u64) {
        self.with_peer(term, id, |peer| {
            peer.snapshot_bytes = peer.snapshot_bytes.max(bytes)
        });
    }

    fn with_peer<T: Default>(&self, term: u64, id: NodeId, access: impl FnOnce(&mut Peer) -> T) -> T {
        let mut state = self.0.lock();
        state
            .in_term(term)
            .map(|state| access(state.peers.entry(id).or_default()))
            .unwrap_or_default()
    }
}

impl Handle {
    pub(crate) fn health(&self) -> &Health {
        &self.inner.shared.health
    }

    pub(crate) fn lineage(&self) -> &Lineage {
        &self.inner.shared.lineage
    }

    pub(crate) fn succession(&self) -> &Succession {
        &self.inner.shared.succession
    }

    /// Calls `probe` for each master that this one exchanges health reports with, or gets heartbeats from.
    pub(crate) async fn probe_http<F: Future<Output = Probe>>(&self, probe: impl Fn(Node) -> F) {
        let (term, members) = (
            self.inner.leadership.borrow().term,
            self.inner.shared.addresses.borrow().clone(),
        );
        let leader = self.leader_id();
        let is_heard = self.leader_silence().is_some_and(|silence| silence < REPORT_TTL);
        let leader = leader.filter(|id| is_heard && *id != self.identity().node_id);
        let (health, probe) = (self.health(), &probe);
        let probes = members.into_iter().map(|(id, node)| async move {
            let is_up =
                leader == Some(id) || health.with_peer(term, id, |peer| peer.current_report().is_some());
            let started = Instant::now();
            let result = if is_up { Some(probe(node).await) } else { None };
            let has_failed = result.is_some_and(|result| health.0.lock().is_blocked(result, started));
            health.with_peer(term, id, |peer| {
                peer.http_failing = has_failed.then(|| peer.http_failing.unwrap_or(started))
            });
        });
        futures_util::future::join_all(probes).await;
    }

    /// The sickness that keeps this master from serving requests.
    pub(crate) fn sickness(&self) -> Option<MasterProblem> {
        self.superseded()
            .or_else(|| self.health().0.lock().inability_to_serve(self.identity().node_id))
    }

    fn standing(&self) -> Standing {
        let epoch = self.lineage().epoch();
        let (own, state) = (self.succession().report(epoch), self.health().0.lock());
        Standing::of(
            epoch,
            &Vec::from_iter(state.new_links.values().flatten().chain([&own])),
        )
    }

    /// Returns a problem while this cluster has no nodes and a later recovery epoch has replaced it.
    pub(crate) fn superseded(&self) -> Option<MasterProblem> {
        let (me, Standing::Superseded(epoch)) = (self.identity().node_id, self.standing()) else {
            return None;
        };
        let cause = format!(
            "master {me} is superseded: its cluster was restored or recovered later, with recovery epoch {epoch}"
        );
        Some(MasterProblem::new(me, Code::MasterSuperseded, cause))
    }

    /// Returns a problem while another recovery epoch has nodes too, or another cluster's leader calls this master as
    /// its member.
    fn split(&self) -> Option<MasterProblem> {
        let (me, rival) = (self.identity().node_id, *self.inner.shared.rival.borrow());
        let cause = match self.standing() {
            Standing::Split(other) => format!(
                "split: some nodes are with this cluster, which has recovery epoch {}, and others with masters of epoch {other}",
                self.lineage().epoch()
            ),
            _ => format!(
                "split: master {me} is called by master {}, which leads another cluster that has a quorum. If that one is superseded, stop it",
                rival.filter(|call| call.at.elapsed() < ALIVE_WITHIN)?.leader
            ),
        };
        Some(MasterProblem::new(me, Code::ClusterSplit, cause))
    }

    fn leader_id(&self) -> Option<NodeId> {
        Some(self.inner.leadership.borrow().leader.as_ref()?.id)
    }

    /// How long forwarded writes have been unable to succeed although the leader's RPC port responds: either its HTTP
    /// port is unreachable, or it commits nothing.
    pub(super) fn forwarding_outage(&self) -> Duration {
        let leader = self.leader_id();
        let state = self.health().0.lock();
        let failing = leader.and_then(|id| state.peers.get(&id)?.http_failing);
        let unreachable = failing.map_or(Duration::ZERO, |since| {
            since.max(state.forwarded.unwrap_or(since)).elapsed()
        });
        unreachable.max(state.leader_stall)
    }

    /// This master's sickness and, on the leader, every other loss of redundancy.
    pub(crate) fn problems(&self) -> Vec<MasterProblem> {
        // Report nothing else: the remedies for other problems would repair a cluster that must be stopped.
        if let Some(problem) = self.superseded() {
            return vec![problem];
        }
        let mut problems = Vec::from_iter(self.health().own_sickness(self.identity().node_id));
        problems.extend(self.split());
        if !self.inner.leadership.borrow().is_leader {
            return problems;
        }
        let (me, members) = (self.identity().node_id, self.cluster().members);
        let state = self.health().0.lock();
        let of = |&Member { id, silent, .. }: &Member| {
            state
                .peers
                .get(&id)
                .and_then(|peer| peer.sickness(id))
                .or_else(|| {
                    let silent = silent.unwrap_or(state.term?.1.elapsed());
                    let cause = format!("master {id} does not respond to the leader");
                    (silent >= ALIVE_WITHIN).then(|| MasterProblem::new(id, Code::MasterUnreachable, cause))
                })
        };
        problems.extend(members.iter().filter(|member| member.id != me).filter_map(of));
        for (&id, peer) in &state.peers {
            if peer.http_failing_ms() >= rules::STUCK_MS && problems.iter().all(|problem| problem.id != id) {
                let cause = format!("the leader cannot reach the HTTP port of master {id}");
                problems.push(MasterProblem::new(id, Code::MasterHttpUnreachable, cause));
            }
        }
        for (&(from, to), &ms) in &state.link_outages {
            // Allow a grace period, because a master that has just restarted reaches the leader before the other
            // followers.
            if ms >= rules::STUCK_MS / 2 && problems.iter().all(|problem| problem.id != from) {
                let cause = format!("master {from} cannot reach master {to}");
                problems.push(MasterProblem::new(from, Code::MasterLinkDown, cause));
            }
        }
        if members.iter().filter(|member| member.is_voter).count() == 2 {
            let cause = "there are only two voters, so the failure of either stops the cluster";
            problems.push(MasterProblem::new(me, Code::TooFewVoters, cause.into()));
        }
        problems
    }

    /// The members' `--max-cluster-version`, as far as this master knows.
    pub(crate) fn version_holds(&self) -> Vec<VersionHold> {
        let (me, members) = (self.identity().node_id, self.cluster().members);
        let state = self.health().0.lock();
        let hold = |id| match id == me {
            true => self.versions().hold,
            false => state.peers.get(&id)?.hold,
        };
        Vec::from_iter(members.iter().filter_map(|member| {
            Some(VersionHold {
                id: member.id,
                max_cluster_version: hold(member.id)?,
            })
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_snapshot_is_reported_but_the_master_stays_ready() {
        let health = Health::default();
        health.0.lock().own.disk_stall_ms = rules::STUCK_MS;
        assert_eq!(health.own_sickness(1).unwrap().code, Code::MasterDiskStalled);
        let mut state = health.0.lock();
        assert_eq!(state.inability_to_serve(1), None);
        state.write_stall_ms = rules::STUCK_MS;
        assert!(state.inability_to_serve(1).is_some());
    }

    #[test]
    fn slow_http_port_counts_as_reachable_while_it_responds_to_forwarded_requests() {
        let (mut state, started) = (State::default(), Instant::now());
        assert!(state.is_blocked(Probe::Slow, started));
        state.forwarded = Some(started);
        assert!(!state.is_blocked(Probe::Slow, started));
        assert!(state.is_blocked(Probe::Failed, started));
        assert!(state.is_blocked(Probe::Slow, started + REPORT_TTL));
    }

    #[test]
    fn a_follower_that_responds_but_stores_nothing_is_sick() {
        let mut peer = Peer::default();
        let mut sample = |frames| {
            peer.report = Some((HealthReport::default(), Instant::now()));
            peer.replication.sample(Some((None, frames)));
            peer.sickness(2).map(|problem| problem.code)
        };
        assert!((0..rules::STUCK_MS / rules::TICK_MS).all(|_| sample(0).is_none()));
        assert_eq!(sample(0), Some(Code::MasterNotReplicating));
        assert_eq!(sample(1), None, "a snapshot is progress");
    }

    #[test]
    fn fault_tolerance_counts_only_masters_that_could_become_leader_now() {
        let tolerance = |change: fn(&mut State, &mut Peer)| {
            let (health, report) = (Health::default(), Some((HealthReport::default(), Instant::now())));
            let [mut second, third] = [(); 2].map(|()| Peer {
                report: report.clone(),
                ..Peer::default()
            });
            health.record_http_reached();
            change(&mut health.0.lock(), &mut second);
            health.0.lock().peers = [(2, second), (3, third)].into();
            health.tolerance(1, vec![1, 2, 3], 2)
        };
        assert_eq!(tolerance(|_, _| {}), 1);
        assert_eq!(tolerance(|_, peer| peer.awaits_http = true), 0);
        assert_eq!(tolerance(|leader, _| leader.is_http_reached = false), 0);
        assert_eq!(tolerance(|_, peer| peer.blocked = vec![3]), 0);
        assert_eq!(tolerance(|_, peer| peer.report = None), 0);
        assert_eq!(tolerance(|leader, _| leader.new_links = [(2, None)].into()), 0);
    }

    #[test]
    fn follower_that_reaches_no_majority_cannot_take_over() {
        let mut state = State::default();
        for (unreachable, expected) in [(vec![4, 5], true), (vec![3, 4, 5], false)] {
            state.peers.entry(2).or_default().unreachable = unreachable;
            assert_eq!(state.can_take_over(2, &[1, 2, 3, 4, 5]), expected);
        }
        let peer = state.peers.entry(2).or_default();
        (peer.unreachable, peer.blocked) = (vec![4, 5], vec![3]);
        assert!(!state.can_take_over(2, &[1, 2, 3, 4, 5]));
    }

    #[test]
    fn follower_with_a_hung_disk_does_not_count_as_installing_a_snapshot() {
        let (mut state, guard) = (State::default(), Arc::new(()));
        state.installs.push((2, Arc::downgrade(&guard)));
        for (disk_stall_ms, is_installing) in [(1_000, true), (rules::SICK_MS, false)] {
            let report = HealthReport {
                disk_stall_ms,
                ..HealthReport::default()
            };
            state.peers.entry(2).or_default().report = Some((report, Instant::now()));
            assert_eq!(state.is_installing(2), is_installing);
        }
    }
}
