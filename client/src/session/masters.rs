//! Finds the leader of this node's cluster: drives the [`Dialer`] and the [`Directory`].

use super::{
    dialer::{Dialer, Ended},
    directory::{Directory, Relation},
    first_contact::{self, ask_all},
    standby::Standby,
};
use mooncake_proto::{
    dns,
    hello::{self, HelloConfig, Purpose},
    pb::session::{IdentifyRequest, MasterIdentity, Policy, Welcome, identity_client::IdentityClient},
};
use rand::seq::IndexedRandom;
use std::{sync::Arc, time::Duration};
use tokio::{sync::watch, time::Instant};
use tonic::{Status, transport::Channel};

/// The timeout for connecting, the handshake and the first call. A frozen master's kernel still accepts connections, so
/// each attempt at one takes this long.
pub(super) const OPEN_TIMEOUT: Duration = Duration::from_secs(2);

/// Finds and connects to a node's masters. Each attempt calls [`Self::next_address`], [`Self::connect`] and
/// [`Self::ended`], in that order.
pub struct Masters {
    hello: Arc<HelloConfig>,
    dialer: Dialer,
    pub(super) directory: watch::Sender<Directory>,
    is_redirected: bool,
    /// Why this new node cannot choose a cluster.
    undecided: Option<String>,
    /// The recovery epoch of the latest session.
    epoch: u64,
    dialed: Instant,
    welcomed: Option<Instant>,
}

impl Masters {
    /// `configured` must not be empty. `stored` is the last policy that was passed to [`Self::adopt`] and saved, or the
    /// default.
    pub fn new(configured: Vec<String>, hello: Arc<HelloConfig>, stored: &Policy) -> Self {
        Self {
            hello,
            dialer: Dialer::new(configured.clone(), rand::random::<u32>() as usize),
            directory: watch::Sender::new(Directory::new(&configured, stored)),
            is_redirected: false,
            undecided: None,
            epoch: 0,
            dialed: Instant::now(),
            welcomed: None,
        }
    }

    /// Waits until the next attempt is due, and returns the address to dial. `learned` holds the masters' addresses
    /// from the policy.
    pub async fn next_address(&mut self, learned: Vec<String>) -> String {
        self.dialer.learn(learned);
        self.is_redirected = self.dialer.has_redirect();
        let (address, pause) = self.dialer.next(rand::random());
        tokio::time::sleep(pause).await;
        self.dialed = Instant::now();
        if !self.is_redirected && self.directory.borrow().is_new() {
            let configured = self.directory.borrow().configured().to_vec();
            let choice = first_contact::choose(ask_all(&self.directory, &self.hello, configured).await);
            self.undecided = choice.as_ref().err().cloned();
            if let Some((address, found)) = choice.unwrap_or_default().choose(&mut rand::rng()) {
                self.directory.send_modify(|directory| directory.join(found));
                return address.clone();
            }
        }
        let directory = self.directory.borrow();
        if !self.is_redirected && directory.configured().contains(&address) {
            return address;
        }
        directory.route(&address)
    }

    /// Connects to `address`, if the node may register with the master there. Fails with `FailedPrecondition` if that
    /// master belongs to a foreign cluster.
    pub async fn connect(&mut self, address: &str) -> Result<Channel, Status> {
        if let Some(why) = self.undecided.take() {
            return Err(Status::failed_precondition(why));
        }
        let is_new = self.directory.borrow().is_new();
        let expects_members = self.dialer.expects_members() && !is_new;
        if self.dialer.skips_dead_addresses()
            && !self.is_redirected
            && self.directory.borrow().is_stale(address)
        {
            return Err(Status::unavailable("it did not respond to the last attempt"));
        }
        let channel = hello::channel(address, self.hello.clone(), Purpose::Session);
        let found = identify(&self.directory, address, channel.clone(), None).await?;
        let relation = self.directory.borrow().relation(address, &found);
        match relation {
            // A superseded master will refuse the node. Connect anyway, because its response gives the reason.
            Relation::Own if found.is_superseded => {}
            Relation::Own => self.dialer.met_member(),
            // A master that is in no cluster accepts no node. Connect anyway, because its response gives the reason.
            _ if is_new && found.member_disk_ids.is_empty() => {}
            _ if expects_members || (!is_new && !self.is_redirected && self.has_working_cluster().await) => {
                return Err(Status::unavailable(
                    "it is not a member of this node's cluster, whose masters are tried first",
                ));
            }
            Relation::Foreign if is_new => {
                return Err(Status::unavailable(
                    "this new node has not chosen that master's cluster",
                ));
            }
            Relation::Foreign => {
                return Err(Status::failed_precondition(
                    "that master belongs to another cluster. To move this node there, add another name or address of it \
                     to --masters, and restart the node",
                ));
            }
            Relation::Successor => self.directory.send_modify(|directory| directory.join(&found)),
        }
        Ok(channel)
    }

    /// Whether the node's own cluster has a leader. It asks all masters concurrently, because a round of failed
    /// attempts may only have reflected an outage of this node's network.
    async fn has_working_cluster(&self) -> bool {
        let all = ask_all(&self.directory, &self.hello, self.dialer.addresses()).await;
        all.iter()
            .any(|(_, found)| self.directory.borrow().is_working(found))
    }

    /// Records the start of a session. The future returns the address of the master that replaces this leader.
    pub fn registered(&mut self, address: &str, welcome: &Welcome) -> impl Future<Output = String> + use<> {
        self.welcomed = Some(Instant::now());
        self.epoch = welcome.recovery_epoch;
        self.dialer.registered(address, &welcome.master_addresses);
        let standby = Standby {
            hello: self.hello.clone(),
            directory: self.directory.clone(),
            welcome: welcome.clone(),
            leader: address.into(),
        };
        standby.await_takeover()
    }

    /// Takes the membership from a leader's policy, and adds what the node must store with it.
    pub fn adopt(&self, policy: &mut Policy) {
        self.directory
            .send_modify(|directory| directory.adopt(policy, self.epoch));
    }

    /// Records the end of an attempt, or of its session.
    pub fn ended(&mut self, ended: &Ended) {
        match self.welcomed.take() {
            Some(at) => self.dialer.lasted(at.elapsed()),
            None => self.dialer.failed_after(self.dialed.elapsed()),
        }
        self.dialer.ended(ended);
    }
}

/// Asks the master at `address` for its identity, and records the result in the directory.
pub(super) async fn identify(
    directory: &watch::Sender<Directory>,
    address: &str,
    channel: Channel,
    session_epoch: Option<u64>,
) -> Result<MasterIdentity, Status> {
    if let Err(error) = dns::prepare(address).await {
        directory.send_modify(|directory| directory.record(address, None));
        return Err(Status::unavailable(error.to_string()));
    }
    let request = IdentifyRequest { session_epoch };
    let found = match tokio::time::timeout(OPEN_TIMEOUT, IdentityClient::new(channel).identify(request)).await
    {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(status),
        Err(_) => Err(Status::deadline_exceeded(format!(
            "no response within {} s",
            OPEN_TIMEOUT.as_secs()
        ))),
    };
    let disk_id = found.as_ref().ok().map(|found| found.disk_id.as_str());
    directory.send_modify(|directory| directory.record(address, disk_id));
    found
}
