//! Finds the leader of this node's cluster: drives the [`Dialer`] and the [`Directory`].

use super::{
    dialer::{Dialer, Ended},
    directory::{Directory, Relation},
    standby::Standby,
};
use mooncake_proto::{
    dns,
    hello::{self, HelloConfig, Purpose},
    wire::session::{IdentifyRequest, MasterIdentity, Policy, Welcome, identity_client::IdentityClient},
};
use std::{sync::Arc, time::Duration};
use tokio::{sync::watch, time::Instant};
use tonic::{Code, Status, transport::Channel};

/// For connecting, the handshake and the first call. A frozen master's kernel still accepts connections, so each attempt at
/// one takes this long.
pub(super) const OPEN_TIMEOUT: Duration = Duration::from_secs(2);

/// A node's way to its masters. An attempt is [`Self::next_address`], [`Self::connect`] and [`Self::ended`].
pub struct Masters {
    hello: Arc<HelloConfig>,
    dialer: Dialer,
    pub(super) directory: watch::Sender<Directory>,
    is_redirected: bool,
    /// The members of the master that the last attempt reached. Empty if they are unknown, or after a session.
    last_members: Vec<String>,
    dialed: Instant,
    welcomed: Option<Instant>,
}

impl Masters {
    /// `configured` is not empty. `stored` is the last policy that [`Self::adopt`] has completed, or the default.
    pub fn new(configured: Vec<String>, hello: Arc<HelloConfig>, stored: &Policy) -> Self {
        Self {
            hello,
            dialer: Dialer::new(configured.clone(), rand::random::<u32>() as usize),
            directory: watch::Sender::new(Directory::new(&configured, stored)),
            is_redirected: false,
            last_members: Vec::new(),
            dialed: Instant::now(),
            welcomed: None,
        }
    }

    /// Waits until the next attempt is due. `learned` are the masters' addresses from the policy.
    pub async fn next_address(&mut self, learned: Vec<String>) -> String {
        self.dialer.learn(learned);
        self.is_redirected = self.dialer.has_redirect();
        let (address, pause) = self.dialer.next(rand::random());
        tokio::time::sleep(pause).await;
        self.dialed = Instant::now();
        let directory = self.directory.borrow();
        if !self.is_redirected && directory.configured().contains(&address) {
            return address;
        }
        directory.route(&address)
    }

    /// Connects, if the node may register with the master at this address. A foreign cluster is a `FailedPrecondition`.
    pub async fn connect(&mut self, address: &str) -> Result<Channel, Status> {
        let expects_members = self.dialer.expects_members();
        if expects_members && !self.is_redirected && self.directory.borrow().is_stale(address) {
            return Err(Status::unavailable("it did not respond to the last attempt"));
        }
        let channel = hello::channel(address, self.hello.clone(), Purpose::Session);
        let found = identify(
            &self.directory,
            address,
            channel.clone(),
            IdentifyRequest::default(),
        )
        .await?;
        let members = found.as_ref().map(|found| found.member_disk_ids.clone());
        let expected = std::mem::replace(&mut self.last_members, members.unwrap_or_default());
        // A follower that was down may name a removed leader, and a new node has nothing else to recognize its cluster by.
        if self.is_redirected
            && found.is_some()
            && !expected.is_empty()
            && !expected.iter().any(|id| self.last_members.contains(id))
        {
            return Err(Status::unavailable(
                "it belongs to another cluster than the master that named it",
            ));
        }
        let relation = self.directory.borrow().relation(address, found.as_ref());
        match (relation, found) {
            (Relation::Own, _) => self.dialer.met_member(),
            // An older master can only be recognized by the one that named it.
            (_, None) if self.is_redirected => {}
            _ if expects_members => {
                return Err(Status::unavailable(
                    "it is no member of this node's cluster, whose masters are tried first",
                ));
            }
            (Relation::Foreign, _) => {
                return Err(Status::failed_precondition(
                    "that master belongs to another cluster. To move this node there, add another name or address of it \
                     to --masters, and restart the node",
                ));
            }
            (Relation::Successor, Some(found)) => self
                .directory
                .send_modify(|directory| directory.join(address, found)),
            (Relation::Successor, None) => {}
        }
        Ok(channel)
    }

    /// Records the start of a session. The future returns the address of the master that replaces this leader.
    pub fn registered(&mut self, address: &str, welcome: &Welcome) -> impl Future<Output = String> + use<> {
        self.welcomed = Some(Instant::now());
        self.last_members.clear();
        self.dialer.registered(address, &welcome.master_addresses);
        let standby = Standby {
            hello: self.hello.clone(),
            directory: self.directory.clone(),
            welcome: welcome.clone(),
        };
        standby.await_takeover(address.into())
    }

    /// Takes the membership from a leader's policy, and adds what the node must store with it.
    pub fn adopt(&self, policy: &mut Policy) {
        self.directory
            .send_modify(|directory| directory.set_members(&policy.masters));
        policy.configured_masters = self.directory.borrow().configured().to_vec();
        policy.known_addresses = self.directory.borrow().known_addresses();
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

/// Asks who is at an address, and records the result. `None` is a master that is too old to say.
pub(super) async fn identify(
    directory: &watch::Sender<Directory>,
    address: &str,
    channel: Channel,
    request: IdentifyRequest,
) -> Result<Option<MasterIdentity>, Status> {
    if let Err(error) = dns::prepare(address).await {
        directory.send_modify(|directory| directory.record(address, None));
        return Err(Status::unavailable(error.to_string()));
    }
    let found = match tokio::time::timeout(OPEN_TIMEOUT, IdentityClient::new(channel).identify(request)).await
    {
        Ok(Ok(response)) => Ok(Some(response.into_inner())),
        Ok(Err(status)) if status.code() == Code::Unimplemented => Ok(None),
        Ok(Err(status)) => Err(status),
        Err(_) => Err(Status::deadline_exceeded(format!(
            "no response within {} s",
            OPEN_TIMEOUT.as_secs()
        ))),
    };
    let disk_id = found
        .as_ref()
        .ok()
        .map(|found| found.as_ref().map_or("", |found| &found.disk_id));
    directory.send_modify(|directory| directory.record(address, disk_id));
    found
}
