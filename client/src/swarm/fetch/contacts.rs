//! The peer list of a fetch: dialling, disconnecting, back-off and penalties.

use super::{BadSource, Done, Fetch, Session};
use crate::{
    activity,
    swarm::{
        announced::PeerIndex,
        chooser::{PeerTraits, hash_id},
        link::Link,
    },
    transport::{ConnectError, PeerAddress},
};
use futures_util::FutureExt;
use mooncake_proto::{
    api::WaitReason,
    labels::{Distance, Location},
};
use mooncake_runtime::backoff;
use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, atomic::AtomicU64},
    time::{Duration, Instant},
};

/// Maximum peers connected to one fetch: enough to find every block nearby, few enough that their announcements are
/// cheap. In large clusters the master's peer sets are smaller.
const MAX_PEERS: usize = 64;
/// First wait before a peer is dialled again; doubles up to [`RETRY_MAX`].
const RETRY_MIN: Duration = Duration::from_millis(200);
/// Longest wait before a peer is dialled again.
const RETRY_MAX: Duration = Duration::from_secs(10);
/// The number of verified blocks that cancels one strike (a corrupt block) against a peer. One corrupt block in this
/// many costs less than losing the peer.
const FORGIVEN_AFTER: u32 = 256;
/// Longest penalty for a peer that sent corrupt blocks.
const PENALTY_MAX: Duration = Duration::from_secs(3600);
/// Shortest and longest wait before a peer that declined a block is asked again what it has.
const RESUBSCRIBE_MIN: Duration = Duration::from_secs(1);
const RESUBSCRIBE_MAX: Duration = Duration::from_secs(30);

/// How long a new fetch waits for the peers in its zone to respond, and then for their announcements.
const OWN_ZONE_TIMEOUT: Duration = Duration::from_secs(2);
const ANNOUNCEMENTS_US: u64 = 150_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Contact {
    Connected(PeerIndex),
    Dialling,
    /// The peer may be dialled from this time on.
    Waiting(Instant),
}

/// The state of a peer on the fetch's peer list.
pub(super) struct Listed {
    pub(super) address: PeerAddress,
    contact: Contact,
    /// Consecutive failed dials and lost connections.
    pub(super) failures: u32,
    pub(super) has_responded: bool,
    /// The number of times that the peer sent a corrupt block, minus those forgiven (see [`FORGIVEN_AFTER`]).
    strikes: u32,
    /// At least one block from the peer was verified.
    proved: bool,
    /// A corrupt block from this peer has already been excused, which is allowed once (see [`Fetch::excuse`]).
    excused: bool,
    /// Blocks verified since the last strike was forgiven.
    verified: u32,
    /// The last failure with this peer, such as why it is not connected.
    pub(super) last_error: Option<(WaitReason, String)>,
}

impl Listed {
    /// Whether the peer may be dialled now. A peer that sent only corrupt blocks is dialled only as a last resort
    /// ([`Chooser::needs_anyone`](crate::swarm::chooser::Chooser::needs_anyone)). Otherwise each of its neighbours
    /// would fetch another corrupt block whenever its penalty expires. Seeds are exempt from this rule.
    fn is_due(&self, now: Instant, needs_anyone: bool) -> bool {
        matches!(self.contact, Contact::Waiting(from) if from <= now)
            && (self.strikes == 0 || self.proved || self.address.seed || needs_anyone)
    }
}

impl Fetch {
    pub(super) fn list_peers(&mut self, peers: &[PeerAddress]) {
        let own = self.swarm.hello.node_id.clone();
        let names_a_seed = peers.iter().any(|p| p.seed);
        let mut listed = BTreeMap::new();
        for address in peers.iter().filter(|p| p.node_id != own) {
            if listed.contains_key(&address.node_id) {
                continue;
            }
            let known = self.listed.remove(&address.node_id);
            let was_seed = known.as_ref().is_some_and(|k| k.address.seed);
            let address = PeerAddress {
                seed: is_seed(address.seed, was_seed, names_a_seed),
                ..address.clone()
            };
            let entry = match known {
                Some(known) if eq_ignoring_seed(&known.address, &address) => {
                    if let Contact::Connected(peer) = known.contact
                        && known.address.seed != address.seed
                    {
                        self.chooser.set_seed(peer, address.seed);
                        self.announced.set_seed(peer, address.seed);
                        self.sessions.entry(peer).and_modify(|s| s.seed = address.seed);
                    }
                    Listed { address, ..known }
                }
                known => {
                    if let Some(Listed {
                        contact: Contact::Connected(peer),
                        ..
                    }) = known
                    {
                        self.leave(peer, false);
                    }
                    let (strikes, proved) = known.map_or((0, false), |k| (k.strikes, k.proved));
                    let contact = Contact::Waiting(Instant::now());
                    Listed {
                        address,
                        contact,
                        failures: 0,
                        has_responded: false,
                        strikes,
                        proved,
                        excused: false,
                        verified: 0,
                        last_error: None,
                    }
                }
            };
            listed.insert(entry.address.node_id.clone(), entry);
        }
        let gone = std::mem::replace(&mut self.listed, listed);
        for (_, listed) in gone {
            if let Contact::Connected(peer) = listed.contact {
                self.leave(peer, false);
            }
        }
        self.await_own_zone();
        self.dial_due();
    }

    fn distance(&self, address: &PeerAddress) -> Distance {
        self.swarm
            .position
            .borrow()
            .distance(Location::of(&address.labels))
    }

    /// Updates the distance of a connected peer.
    pub(super) fn locate(&mut self, peer: PeerIndex) {
        let Some(listed) = self
            .sessions
            .get(&peer)
            .and_then(|session| self.listed.get(&session.node_id))
        else {
            return;
        };
        let (distance, zone) = (
            self.distance(&listed.address),
            Location::of(&listed.address.labels).zone,
        );
        self.chooser.set_distance(peer, distance, hash_id(&zone));
        self.sessions
            .entry(peer)
            .and_modify(|session| session.distance = distance);
    }

    /// Defers requests to other zones at the start of a fetch, because a peer there may respond before a peer in this
    /// zone that has the same blocks.
    pub(super) fn await_own_zone(&mut self) {
        let is_pending = |listed: &Listed| {
            !listed.has_responded
                && listed.failures == 0
                && self.distance(&listed.address) != Distance::Elsewhere
        };
        if self.started.elapsed() < OWN_ZONE_TIMEOUT && self.listed.values().any(is_pending) {
            self.chooser.defer_imports(self.now_us() + ANNOUNCEMENTS_US);
        }
    }

    /// Dials the peers whose back-off has expired, seeds and the nearest first, up to [`MAX_PEERS`].
    pub(super) fn dial_due(&mut self) {
        let now = Instant::now();
        let needs_anyone = self.chooser.needs_anyone(self.now_us());
        let busy = self
            .listed
            .values()
            .filter(|l| !matches!(l.contact, Contact::Waiting(_)))
            .count();
        let own = hash_id(&self.swarm.hello.node_id);
        let mut due: Vec<_> = self
            .listed
            .values()
            .filter(|l| l.is_due(now, needs_anyone))
            .map(|l| {
                let a = &l.address;
                // Hashing both ids makes nodes choose different peers when there are too many.
                ((!a.seed, self.distance(a), hash_id(&a.node_id) ^ own), a.clone())
            })
            .collect();
        due.sort_unstable_by_key(|(order, _)| *order);
        for (_, address) in due.into_iter().take(MAX_PEERS.saturating_sub(busy)) {
            self.listed
                .get_mut(&address.node_id)
                .expect("just listed")
                .contact = Contact::Dialling;
            let swarm = self.swarm.clone();
            self.tasks.spawn(
                async move {
                    let link = swarm.links.get(&address).await;
                    Done::Dialled { address, link }
                }
                .boxed(),
            );
        }
    }

    pub(super) fn dialled(&mut self, address: PeerAddress, link: Result<Arc<Link>, ConnectError>) {
        let peer = self.next_peer;

        let Some(listed) = self.listed.get_mut(&address.node_id) else {
            return;
        };
        if listed.contact != Contact::Dialling || !eq_ignoring_seed(&listed.address, &address) {
            return; // The peer list changed during the dial.
        }
        let seed = listed.address.seed;
        let arrived = Arc::new(AtomicU64::new(0));
        let subscribed = match link {
            Ok(link) => {
                match link.subscribe(
                    &self.copy,
                    &self.decoding.offers,
                    peer,
                    self.events.clone(),
                    arrived.clone(),
                ) {
                    Ok(subscription) => Ok((link, subscription)),
                    Err(_) => Err((
                        WaitReason::PeerConnection,
                        format!("{} closed the connection immediately", address.node_id),
                    )),
                }
            }
            Err(e) => Err((e.wait_reason(), e.to_string())),
        };
        let (link, subscription) = match subscribed {
            Ok(ok) => ok,
            Err(error) => {
                if listed.last_error.as_ref() != Some(&error) {
                    tracing::info!(
                        model = %self.copy.model(), node = %address.node_id, error = %error.1,
                        "cannot connect to a peer; retrying"
                    );
                }
                listed.last_error = Some(error);
                listed.failures += 1;
                let wait = retry_after(listed.failures, hash_id(&address.node_id) ^ self.now_us());
                let listed = self.listed.get_mut(&address.node_id).expect("just seen");
                listed.contact = Contact::Waiting(Instant::now() + wait);
                return;
            }
        };
        self.next_peer += 1;
        listed.contact = Contact::Connected(peer);
        listed.last_error = None;
        let traits = PeerTraits {
            hash: hash_id(&address.node_id),
            seed,
            near: true,
        };
        self.chooser.add_peer(peer, traits);
        let session = Session {
            node_id: address.node_id,
            seed,
            link,
            subscription,
            arrived,
            lanes: Default::default(),
            requests: HashMap::new(),
            coding: Default::default(),
            own_root: None,
            declined_at: None,
            is_closing: false,
            distance: Distance::Rack,
        };
        self.sessions.insert(peer, session);
        self.locate(peer);
    }

    /// Ends a session. The peer stays listed and is redialled after a back-off. `broken` means that it sent corrupt
    /// data, so it is penalized and its announced digests are discarded.
    pub(in crate::swarm) fn leave(&mut self, peer: PeerIndex, broken: bool) {
        let Some(session) = self.sessions.remove(&peer) else {
            return;
        };
        session.link.unsubscribe(session.subscription);
        self.widening.left(&session);
        self.chooser.remove_peer(peer);
        let changes = self.announced.leave(peer, broken);
        for (block, change) in changes {
            self.apply(block, change);
        }
        self.list.left(peer);
        let penalty = self.swarm.config.penalty;
        let now_us = self.now_us();
        if let Some(listed) = self.listed.get_mut(&session.node_id)
            && listed.contact == Contact::Connected(peer)
        {
            let wait = if broken {
                listed.strikes += 1;
                (penalty * 4u32.saturating_pow(listed.strikes - 1)).min(PENALTY_MAX)
            } else {
                listed.failures += 1;
                retry_after(listed.failures, hash_id(&session.node_id) ^ now_us)
            };
            listed.contact = Contact::Waiting(Instant::now() + wait);
        }
    }

    /// Excuses a corrupt block from a seed before the seal is known, and returns whether it did. A seed downloads a
    /// file again if its checksum fails, and a block of the old copy may already be in flight. The fetch resubscribes
    /// to get the new digests. This is allowed only once, or a seed could send corrupt blocks indefinitely.
    pub(in crate::swarm) fn excuse(&mut self, peer: PeerIndex, reason: &str) -> bool {
        let Some(session) = self.sessions.get(&peer).filter(|s| s.seed && self.seal.is_none()) else {
            return false;
        };
        let Some(listed) = self.listed.get_mut(&session.node_id).filter(|l| !l.excused) else {
            return false;
        };
        listed.excused = true;
        tracing::info!(
            model = %self.copy.model(), node = %session.node_id, %reason,
            "the seed sent a mismatching block, and may have downloaded its file again; reconnecting"
        );
        self.leave(peer, false);
        true
    }

    /// Handles a corrupt block that arrived over RDMA, where a device may be the cause: reports it, and redials the
    /// peer over TCP without a penalty. Returns `false` if the link does not use RDMA.
    pub(super) fn fall_back(&mut self, peer: PeerIndex, reason: &str) -> bool {
        let session = self.sessions.get(&peer);
        let Some(session) = session.filter(|s| self.swarm.links.fall_back(&s.link, reason)) else {
            return false;
        };
        (self.bad_sources)(BadSource {
            node_id: session.node_id.clone(),
            reason: format!("by RDMA, so a device at either end may be the cause: {reason}"),
        });
        self.leave(peer, false);
        true
    }

    /// Disconnects one peer whose link is superseded, so that redialling picks up the faster RDMA link. Its outstanding
    /// blocks are requested again.
    pub(super) fn renew(&mut self) {
        if let Some((&peer, session)) = self.sessions.iter().find(|(_, s)| s.link.is_superseded()) {
            tracing::info!(model = %self.copy.model(), node = %session.node_id, "switching to a faster RDMA connection");
            self.leave(peer, false);
        }
    }

    /// Records that the peer has lost a block that it announced, or could not read it.
    pub(super) fn note_declined(&mut self, peer: PeerIndex) {
        let Some(session) = self.sessions.get_mut(&peer).filter(|s| s.declined_at.is_none()) else {
            return;
        };
        session.declined_at = Some(Instant::now());
        if let Some(listed) = self.listed.get_mut(&session.node_id) {
            let error = format!("{} has lost part of its copy, or cannot read it", session.node_id);
            listed.last_error = Some((WaitReason::PeerRefused, error));
        }
    }

    /// Reconnects to peers that declined a block, once the fetch has nothing else to request, so that they announce
    /// their blocks again. A block is announced only once, so a transient read error would otherwise be permanent.
    pub(super) fn resubscribe(&mut self) {
        if self.chooser.missing() == 0 || self.writing > 0 || self.has_outstanding() {
            return;
        }
        let idle = self.last_progress.elapsed();
        let due = |session: &Session| {
            session
                .declined_at
                .is_some_and(|at| should_resubscribe(at.elapsed(), idle))
        };
        let peers = self.sessions.iter().filter(|(_, session)| due(session));
        for peer in Vec::from_iter(peers.map(|(&peer, _)| peer)) {
            self.leave(peer, false);
        }
    }

    /// Whether any request is still waiting for its response.
    fn has_outstanding(&self) -> bool {
        self.sessions.values().any(|session| !session.requests.is_empty())
    }

    /// Credits the peer with a verified block.
    pub(in crate::swarm) fn credit(&mut self, peer: PeerIndex) {
        let node = self.sessions.get(&peer).map(|s| &s.node_id);
        let Some(listed) = node.and_then(|node| self.listed.get_mut(node)) else {
            return;
        };
        listed.proved = true;
        listed.verified += 1;
        if listed.verified >= FORGIVEN_AFTER {
            listed.verified = 0;
            listed.excused = false;
            listed.strikes = listed.strikes.saturating_sub(1);
        }
    }

    /// Reports, disconnects and penalizes a peer that sent invalid data.
    pub(in crate::swarm) fn blame(&mut self, peer: PeerIndex, reason: String) {
        let Some(session) = self.sessions.get(&peer) else {
            return;
        };
        let node_id = session.node_id.clone();
        tracing::warn!(model = %self.copy.model(), node = %node_id, %reason, "leaving a bad peer");
        if let Some(listed) = self.listed.get_mut(&node_id) {
            listed.last_error = Some((
                WaitReason::PeerRefused,
                format!("disconnected from {node_id}: {reason}"),
            ));
        }
        (self.bad_sources)(BadSource { node_id, reason });
        self.leave(peer, true);
    }

    /// Records the peers that cannot be reached, and the peer that is the likeliest cause if no block arrives.
    pub(super) fn note_obstacle(&self) {
        let listed = self.listed.iter();
        let unreachable =
            listed.filter(|(_, listed)| matches!(listed.last_error, Some((WaitReason::PeerConnection, _))));
        self.copy
            .activity
            .set_unreachable_peers(unreachable.map(|(id, _)| id.clone()).collect());
        let absent = self
            .listed
            .values()
            .filter(|listed| listed.contact == Contact::Dialling || listed.last_error.is_some())
            // Once no block is missing, it no longer matters that a connected peer declined one.
            .filter(|listed| self.chooser.missing() > 0 || !matches!(listed.contact, Contact::Connected(_)));
        let absent = absent.min_by_key(|listed| (!listed.address.seed, listed.last_error.is_none()));
        // While requests are outstanding at a connected peer, the disconnected peers are not the cause of the wait.
        let has_outstanding = self.has_outstanding();
        let Some(listed) = absent.filter(|_| {
            !has_outstanding && !self.swarm.config.download.is_reached() || self.sessions.is_empty()
        }) else {
            return self.copy.activity.set_peer_obstacle(None);
        };
        let PeerAddress {
            node_id,
            data_address,
            ..
        } = &listed.address;
        let mut obstacle = match &listed.last_error {
            Some((reason, error)) => activity::wait(*reason, error),
            None => activity::wait(
                WaitReason::PeerConnection,
                &format!("no response from {node_id} at {data_address} yet"),
            ),
        };
        obstacle.peer.clone_from(node_id);
        self.copy.activity.set_peer_obstacle(Some(obstacle));
    }
}

/// Whether to treat a peer as a seed after a new peer list. Once the seed and another node have every block, new lists
/// no longer mark the seed. A running fetch still treats it as one, unless the list names another seed.
fn is_seed(is_marked: bool, was_seed: bool, list_names_a_seed: bool) -> bool {
    if list_names_a_seed { is_marked } else { was_seed }
}

/// Whether the addresses are equal apart from the `seed` flag.
fn eq_ignoring_seed(known: &PeerAddress, now: &PeerAddress) -> bool {
    let seed = known.seed;
    *known == PeerAddress { seed, ..now.clone() }
}

/// Whether to resubscribe to a peer that declined a block. The wait is half of `idle`, the time without progress, so
/// the interval doubles while a peer keeps declining.
fn should_resubscribe(since_declined: Duration, idle: Duration) -> bool {
    since_declined.min(idle) >= (idle / 2).clamp(RESUBSCRIBE_MIN, RESUBSCRIBE_MAX)
}

/// Exponential back-off with a jitter of half the wait, so that nodes do not dial in lockstep.
fn retry_after(failures: u32, noise: u64) -> Duration {
    let whole = backoff::delay(failures, RETRY_MIN, RETRY_MAX);
    whole / 2 + (whole / 2).mul_f64((noise % 1024) as f64 / 1024.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_remains_the_seed_until_a_peer_list_names_another_seed() {
        assert!(is_seed(false, true, false), "the list names no seed");
        assert!(!is_seed(false, true, true), "the list names another seed");
        assert!(is_seed(true, false, true), "the list names this peer");
        assert!(!is_seed(false, false, false), "it never was a seed");
    }

    #[test]
    fn a_peer_that_keeps_declining_is_asked_less_often() {
        let due =
            |declined, idle| should_resubscribe(Duration::from_secs(declined), Duration::from_secs(idle));
        assert!(!due(60, 0), "blocks are still arriving");
        assert!(!due(0, 1) && due(1, 1));
        assert!(!due(9, 20) && due(10, 20));
        assert!(!due(29, 3600) && due(30, 3600));
    }

    #[test]
    fn peer_that_sent_only_corrupt_blocks_is_redialled_only_if_needed() {
        let now = Instant::now();
        let listed = |strikes, proved| Listed {
            address: PeerAddress {
                node_id: "a".into(),
                data_address: "a:1".into(),
                labels: BTreeMap::new(),
                seed: false,
            },
            contact: Contact::Waiting(now),
            failures: 0,
            has_responded: false,
            strikes,
            proved,
            excused: false,
            verified: 0,
            last_error: None,
        };
        let due = |strikes, proved| [false, true].map(|needed| listed(strikes, proved).is_due(now, needed));
        assert_eq!(due(0, false), [true, true]);
        assert_eq!(due(1, true), [true, true], "it also sent valid blocks");
        assert_eq!(due(1, false), [false, true]);
        let mut seed = listed(1, false);
        seed.address.seed = true;
        assert!(seed.is_due(now, false), "first copies come from nobody else");
        let later = Listed {
            contact: Contact::Waiting(now + RETRY_MIN),
            ..listed(0, true)
        };
        assert!(!later.is_due(now, true));
    }
}
