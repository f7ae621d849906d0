//! Starts an election without waiting for the timeout, once a quorum has seen that the leader is gone.
//!
//! A follower is a **witness** of that in any of these cases:
//! - The leader's connections have closed and its host refuses new ones, as after a kill.
//! - The leader's heartbeats have stopped and it ignores a health check, although it responded promptly to all recent
//!   ones, as after a freeze or partition. A distant or overloaded leader was not prompt, and one that only waits for
//!   its disk responds to the check, so both keep their full timeout.
//! - The leader responds that it has resigned.
//!
//! The witness with the longest log, or the lowest id among equals, becomes the candidate. Its vote requests are marked
//! as a leadership transfer (Raft dissertation, section 4.2.3), so voters ignore the leader's lease. If a query is lost
//! or the candidate fails, the timeouts still apply.
//!
//! This is safe because Raft allows an election at any time, and reads use ReadIndex instead of the lease. The timeout,
//! lease and pre-vote only keep a healthy leader from being disrupted, and so does the need for a quorum of witnesses:
//! - A running leader accepts new connections. So does the kernel of a frozen one.
//! - A packet filter that rejects the connections of a minority convinces only that minority.
//! - A filter on the leader's own port does not close the connections that carry its heartbeats.

use mooncake_runtime::task;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mooncake_proto::{dns, pb::raft as pb};
use mooncake_raft_store::{LogId, Membership, NodeId, Vote};
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::raft::TransferLeaderRequest;
use tokio::sync::watch;

use super::inbound::Inbound;
use super::peers::{Lane, Peers};
use super::shared::Shared;
use super::{Handle, MasterRaft, Timers, health::exchange, wire};

/// How long the leader's host may take to refuse a connection.
const REFUSE_TIMEOUT: Duration = Duration::from_millis(100);
/// How long a voter that is asked about the leader waits for the leader's connections to it to close.
const NOTICE_TIMEOUT: Duration = Duration::from_millis(30);
/// The timeout for asking a voter whether the leader is gone. It covers both timeouts above and the round trip.
const ASK_TIMEOUT: Duration = Duration::from_millis(200);
/// The delays between queries while there are too few witnesses.
const BACKOFF: [Duration; 3] = [
    Duration::from_millis(20),
    Duration::from_millis(60),
    Duration::from_millis(180),
];

/// A follower sends the leader a health check after three missed heartbeats, and waits two more heartbeat intervals for
/// the response.
const SILENCE: Duration = Duration::from_millis(3 * Timers::DEFAULT.heartbeat_ms);
const CHECK_TIMEOUT: Duration = Duration::from_millis(2 * Timers::DEFAULT.heartbeat_ms);
/// After one slow response from a leader, a silent leader causes no early election for this long.
const PROMPT_FOR: Duration = Duration::from_secs(60);

/// A voter that has seen that the leader is gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Witness {
    /// The id of the last durable entry in the voter's log.
    pub(crate) last_log_id: Option<LogId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    /// There are too few witnesses.
    NoQuorum,
    Candidate(NodeId),
}

/// Chooses the candidate among the witnesses, which include this master.
fn judge(witnesses: &BTreeMap<NodeId, Witness>, membership: &Membership) -> Verdict {
    let voters: BTreeSet<NodeId> = membership.voter_ids().collect();
    let saw = |id: &NodeId| witnesses.contains_key(id);
    let quorum = |config: &BTreeSet<NodeId>| config.iter().filter(|id| saw(id)).count() > config.len() / 2;
    if !membership.get_joint_config().iter().all(quorum) {
        return Verdict::NoQuorum;
    }
    let longest = witnesses
        .iter()
        .filter(|(id, _)| voters.contains(id))
        .max_by_key(|(id, witness)| (witness.last_log_id, std::cmp::Reverse(**id)));
    longest.map_or(Verdict::NoQuorum, |(id, _)| Verdict::Candidate(*id))
}

/// Watches the leader, and responds to the other voters' queries about it.
#[derive(Clone)]
pub(crate) struct LeaderMonitor {
    pub(crate) raft: MasterRaft,
    pub(crate) inbound: Inbound,
    pub(crate) shared: Arc<Shared>,
    pub(crate) me: NodeId,
    /// Set when the leader has ignored a health check or resigned: the time of the last contact with it before that.
    pub(crate) silent_since: watch::Sender<Option<Instant>>,
}

impl LeaderMonitor {
    /// The vote of the leader that this master follows, and the membership. `None` unless this master is a voter that
    /// follows a leader.
    fn followed(&self) -> Option<(Vote, Arc<Membership>)> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let vote = metrics.vote;
        let leader = vote.leader_id.voted_for;
        let follows = vote.committed && metrics.current_leader == Some(leader) && leader != self.me;
        let votes = membership.voter_ids().any(|id| id == self.me);
        (follows && votes).then(|| (vote, Arc::new(membership.clone())))
    }

    /// Checks that the leader elected by `vote` appears dead to this master. An error gives the reason why it does not.
    pub(crate) async fn witness(&self, vote: &Vote) -> Result<Witness, &'static str> {
        let (followed, membership) = self.followed().ok_or("is not a voter, or follows no leader")?;
        if followed != *vote {
            return Err("follows another leader");
        }
        let leader = vote.leader_id.voted_for;
        let address = membership
            .get_node(&leader)
            .map(|node| self.shared.rpc_address(leader, node))
            .ok_or("the leader's address is not known")?;
        let mut silent_since = self.silent_since.subscribe();
        tokio::select! {
            biased;
            _ = silent_since.wait_for(|since| since.is_some() && *since == *self.shared.leader_heard.lock()) => {}
            dead = self.is_dead(leader, &address) => dead?,
        }
        // The durable end of the log is final, because a leader that is gone appends nothing.
        match self.raft.watch_log_progress().get() {
            Some(flushed) if flushed.vote == *vote => Ok(Witness {
                last_log_id: flushed.last_log_id,
            }),
            _ => Err("has synced nothing from this leader to its disk, or now follows another one"),
        }
    }

    async fn is_dead(&self, leader: NodeId, address: &str) -> Result<(), &'static str> {
        let mut open = self.inbound.subscribe();
        let closed = open.wait_for(|open| !open.contains_key(&leader));
        match tokio::time::timeout(NOTICE_TIMEOUT, closed).await {
            Ok(Ok(_)) => {}
            _ => return Err("has connections from the leader"),
        }
        match dns::connect(address, REFUSE_TIMEOUT).await {
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Ok(()),
            Err(_) => Err("cannot reach the leader's host"),
            Ok(_) => Err("the leader's host accepts connections"),
        }
    }

    /// Asks the other voters whether the leader is gone, and returns those that confirm it.
    async fn ask(&self, peers: &Peers, vote: &Vote, membership: &Membership) -> BTreeMap<NodeId, Witness> {
        let leader = vote.leader_id.voted_for;
        let voters: BTreeSet<NodeId> = membership.voter_ids().collect();
        let others = membership
            .nodes()
            .filter(|(id, _)| voters.contains(id) && **id != self.me && **id != leader);
        let questions = others.map(|(id, node)| async move {
            let request = pb::LeaderGoneRequest {
                route: Some(peers.route(*id, node)),
                leader: Some(wire::vote_to_pb(vote)),
            };
            let mut client = peers.client(*id, &self.shared.rpc_address(*id, node), Lane::Control);
            match tokio::time::timeout(ASK_TIMEOUT, client.leader_gone(request)).await {
                Ok(Ok(response)) => {
                    let response = response.get_ref();
                    let witness = wire::leader_gone_from_pb(response);
                    if witness.is_none() {
                        tracing::debug!(voter = id, against = response.against, "no witness");
                    }
                    witness.map(|witness| (*id, witness))
                }
                _ => None,
            }
        });
        futures_util::future::join_all(questions)
            .await
            .into_iter()
            .flatten()
            .collect()
    }

    async fn attempt(&self, peers: &Peers, vote: &Vote, membership: &Membership) -> Outcome {
        let own = match self.witness(vote).await {
            Ok(own) => own,
            Err(reason) => {
                tracing::debug!(leader = %vote, reason, "no early election");
                return Outcome::NoQuorum;
            }
        };
        let mut witnesses = self.ask(peers, vote, membership).await;
        witnesses.insert(self.me, own);
        match judge(&witnesses, membership) {
            Verdict::NoQuorum => Outcome::NoQuorum,
            Verdict::Candidate(id) if id != self.me || self.shared.health.own_sickness(id).is_some() => {
                Outcome::OtherCandidate
            }
            Verdict::Candidate(_) => {
                tracing::info!(
                    term = vote.leader_id.term,
                    leader = &vote.leader_id.voted_for,
                    witnesses = witnesses.len(),
                    "a quorum sees that the leader is dead or unresponsive: starting an election"
                );
                let request = TransferLeaderRequest::new(*vote, self.me, own.last_log_id);
                if let Err(error) = self.raft.handle_transfer_leader(request).await {
                    tracing::debug!(%error, "cannot start the election");
                }
                Outcome::Started
            }
        }
    }
}

/// The result of one attempt to start an early election.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// There are too few witnesses. The attempt is retried a few times.
    NoQuorum,
    OtherCandidate,
    Started,
}

/// Limits the early election attempts against each leader and term, which the leader's vote identifies.
#[derive(Debug, Default)]
struct Attempts {
    /// The leader against which no further attempt is made until it has reconnected.
    paused: Option<Vote>,
    /// The leader against which no further attempt is made at all, because this master has already been the candidate.
    started: Option<Vote>,
}

impl Attempts {
    fn may_try(&self, leader: &Vote) -> bool {
        self.paused.as_ref() != Some(leader) && self.started.as_ref() != Some(leader)
    }

    fn tried(&mut self, leader: &Vote, outcome: Outcome) {
        self.paused = Some(*leader);
        if outcome == Outcome::Started {
            self.started = Some(*leader);
        }
    }

    /// Allows attempts again, because the leader has reconnected and may still die in this term.
    fn reconnected(&mut self, leader: &Vote) {
        if self.paused.as_ref() == Some(leader) {
            self.paused = None;
        }
    }
}

/// Spawns a task that attempts an early election when the leader's connections close. It runs until Raft shuts down.
pub(crate) fn spawn(monitor: LeaderMonitor, peers: Arc<Peers>) {
    task::spawn(async move {
        let mut metrics = monitor.raft.metrics();
        let mut open = monitor.inbound.subscribe();
        let mut attempts = Attempts::default();
        loop {
            let followed = monitor.followed();
            if let Some((vote, membership)) = followed {
                let leader = vote.leader_id.voted_for;
                if open.borrow_and_update().contains_key(&leader) {
                    attempts.reconnected(&vote);
                } else if attempts.may_try(&vote) {
                    for wait in [Duration::ZERO].iter().chain(&BACKOFF) {
                        tokio::time::sleep(*wait).await;
                        if open.borrow_and_update().contains_key(&leader) {
                            attempts.reconnected(&vote);
                            break;
                        }
                        let outcome = monitor.attempt(&peers, &vote, &membership).await;
                        attempts.tried(&vote, outcome);
                        if outcome != Outcome::NoQuorum {
                            break;
                        }
                    }
                }
            }
            tokio::select! {
                changed = metrics.changed() => if changed.is_err() { return },
                changed = open.changed() => if changed.is_err() { return },
            }
        }
    });
}

/// Attempts an early election when the leader becomes unresponsive or resigns.
pub(crate) async fn watch_silence(monitor: LeaderMonitor, handle: Handle) {
    let last_heard = || *monitor.shared.leader_heard.lock();
    let mut checked = None;
    loop {
        let heard = last_heard();
        let from = heard.filter(|_| heard != checked).unwrap_or_else(Instant::now);
        tokio::time::sleep_until((from + SILENCE).into()).await;
        if last_heard() != heard || std::mem::replace(&mut checked, heard) == heard {
            continue;
        }
        let Some((vote, membership)) = monitor.followed() else {
            continue;
        };
        let (term, leader) = (vote.leader_id.term, vote.leader_id.voted_for);
        let Some(node) = membership.get_node(&leader) else {
            continue;
        };
        let was_prompt = handle.health().is_prompt(term, leader, PROMPT_FOR);
        let deadline = tokio::time::Instant::now() + CHECK_TIMEOUT;
        let is_gone =
            match tokio::time::timeout_at(deadline, exchange::ask(&handle, term, leader, node)).await {
                Ok(response) => response.is_some_and(|response| response.get_ref().has_resigned),
                // If the timeout fired late, this master was stalled itself, so the leader is not to blame.
                Err(_) => was_prompt && deadline.elapsed() <= NOTICE_TIMEOUT,
            };
        if !is_gone {
            continue;
        }
        monitor.silent_since.send_replace(heard);
        for wait in BACKOFF {
            if last_heard() != heard
                || monitor.attempt(&handle.inner.peers, &vote, &membership).await != Outcome::NoQuorum
            {
                break;
            }
            tokio::time::sleep(wait).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mooncake_raft_store::{Node, log_id};

    fn membership(configs: &[&[NodeId]], learners: &[NodeId]) -> Membership {
        let configs: Vec<BTreeSet<NodeId>> = configs.iter().map(|c| c.iter().copied().collect()).collect();
        let all = configs.iter().flatten().chain(learners);
        let nodes: BTreeMap<_, _> = all.map(|id| (*id, Node::default())).collect();
        Membership::new(configs, nodes).unwrap()
    }

    fn saw(witnesses: &[(NodeId, u64, u64)]) -> BTreeMap<NodeId, Witness> {
        let one = |(id, term, index): &(NodeId, u64, u64)| {
            let last_log_id = Some(log_id(*term, *index));
            (*id, Witness { last_log_id })
        };
        witnesses.iter().map(one).collect()
    }

    #[test]
    fn early_election_is_started_at_most_once_per_leader_and_term() {
        let [first, second] = [Vote::new_committed(3, 1), Vote::new_committed(4, 1)];
        for outcome in [Outcome::NoQuorum, Outcome::OtherCandidate, Outcome::Started] {
            let mut attempts = Attempts::default();
            assert!(attempts.may_try(&first));
            attempts.tried(&first, outcome);
            assert!(!attempts.may_try(&first), "{outcome:?}: the timeouts apply");
            attempts.reconnected(&second);
            assert!(
                !attempts.may_try(&first),
                "{outcome:?}: another leader reconnected"
            );
            attempts.reconnected(&first);
            assert_eq!(
                attempts.may_try(&first),
                outcome != Outcome::Started,
                "{outcome:?}"
            );
            assert!(attempts.may_try(&second), "{outcome:?}: another term");
        }
    }

    #[test]
    fn early_election_requires_a_quorum_of_voters_that_lost_the_leader() {
        let three = membership(&[&[1, 2, 3]], &[4]);
        assert_eq!(judge(&saw(&[(2, 1, 5)]), &three), Verdict::NoQuorum);
        assert_eq!(
            judge(&saw(&[(2, 1, 5), (4, 1, 9)]), &three),
            Verdict::NoQuorum,
            "a learner is no witness"
        );
        assert_eq!(
            judge(&saw(&[(2, 1, 5), (3, 1, 5)]), &three),
            Verdict::Candidate(2)
        );
        let changing = membership(&[&[1, 2, 3], &[1, 4, 5]], &[]);
        assert_eq!(
            judge(&saw(&[(2, 1, 5), (3, 1, 5)]), &changing),
            Verdict::NoQuorum,
            "of both configurations while the membership changes"
        );
        let two = membership(&[&[1, 2]], &[]);
        assert_eq!(
            judge(&saw(&[(2, 1, 5)]), &two),
            Verdict::NoQuorum,
            "one of two is no quorum, however dead the other is"
        );
    }

    #[test]
    fn candidate_has_the_longest_log_then_the_lowest_id() {
        let five = membership(&[&[1, 2, 3, 4, 5]], &[6]);
        let candidate = |witnesses: &[(NodeId, u64, u64)]| judge(&saw(witnesses), &five);
        assert_eq!(
            candidate(&[(2, 1, 5), (3, 1, 6), (4, 1, 6)]),
            Verdict::Candidate(3)
        );
        assert_eq!(
            candidate(&[(2, 2, 1), (3, 1, 6), (4, 1, 6)]),
            Verdict::Candidate(2)
        );
        assert_eq!(
            candidate(&[(2, 1, 6), (3, 1, 6), (4, 1, 6)]),
            Verdict::Candidate(2)
        );
        assert_eq!(
            candidate(&[(2, 1, 5), (3, 1, 5), (4, 1, 5), (6, 1, 9)]),
            Verdict::Candidate(2),
            "a learner is no candidate"
        );
    }
}
