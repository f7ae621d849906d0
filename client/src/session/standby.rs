//! Keeps a call open at each of the other masters, which returns when that master becomes the leader. A frozen or
//! partitioned leader closes no connection, so without this a node would stay with it until its heartbeats time out.
//!
//! Meanwhile the node probes its other configured addresses. If it finds its cluster in another recovery epoch, it
//! tells each epoch's masters that the other epoch has nodes. If it had joined a replacement cluster and its own [has
//! returned](Directory::has_returned), it goes back.

use super::{
    directory::{Directory, Relation},
    masters::identify,
};
use futures_util::{StreamExt, stream::FuturesUnordered};
use mooncake_proto::{
    hello::{self, HelloConfig, Purpose},
    ids::NodeId,
    pb::session::{Master, TakeoverRequest, standby_client::StandbyClient},
    pb::session::{MasterIdentity, Welcome},
};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

/// The mean delay before the first call. It lets the masters handle the nodes' new sessions first after an election.
const START_DELAY: Duration = Duration::from_millis(300);
/// The mean delay after a failed call.
const RETRY_DELAY: Duration = Duration::from_millis(1500);
/// The minimum mean delay per node in the cluster, so that a master gets about 500 handshakes per second from a fleet
/// of any size.
const DELAY_PER_NODE: Duration = Duration::from_millis(2);
/// The timeout of a standby call. It is twice as long as a master holds the call open.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of masters to call. It exceeds the size of any real cluster.
const MAX_MASTERS: usize = 16;
/// The mean delay between calls to an address at which no member has responded.
const SURVEY_DELAY: Duration = Duration::from_secs(3);

pub(super) struct Standby {
    pub hello: Arc<HelloConfig>,
    pub directory: watch::Sender<Directory>,
    pub welcome: Welcome,
    /// The address of the master that this node is registered with.
    pub leader: String,
}

impl Standby {
    /// Returns the address of the master that has replaced the leader.
    pub(super) async fn await_takeover(self) -> String {
        let mut changes = self.directory.subscribe();
        loop {
            let members = changes.borrow().members().to_vec();
            let outside = changes.borrow().outside_addresses();
            let is_other = |master: &&Master| {
                master.rpc_address != self.leader && NodeId::parse(&master.rpc_address).is_ok()
            };
            let others = members.iter().take(MAX_MASTERS).filter(is_other);
            let mut calls = FuturesUnordered::from_iter(others.map(|master| self.await_at(master)));
            let outside = outside.iter().filter(|_| !members.is_empty());
            let mut surveys = FuturesUnordered::from_iter(outside.map(|address| self.survey(address)));
            tokio::select! {
                Some(address) = calls.next() => return address,
                Some(address) = surveys.next() => return address,
                _ = changes.wait_for(|now| now.members() != members) => {}
            }
        }
    }

    async fn pause(&self, mean: Duration) {
        let mean = mean.max(DELAY_PER_NODE * self.welcome.node_count);
        sleep(mean.mul_f64(0.5 + rand::random::<f64>())).await;
    }

    async fn await_at(&self, master: &Master) -> String {
        let mut request = TakeoverRequest::default();
        (request.recovery_epoch, request.term) = (self.welcome.recovery_epoch, self.welcome.term);
        request.disk_id.clone_from(&master.disk_id);
        let (mut delay, mut address) = (START_DELAY, String::new());
        loop {
            self.pause(delay).await;
            address = self.directory.borrow().next_address_of(master, &address);
            let record = |disk_id: Option<&str>| {
                self.directory
                    .send_modify(|directory| directory.record(&address, disk_id))
            };
            let mut client =
                StandbyClient::new(hello::channel(&address, self.hello.clone(), Purpose::Session));
            loop {
                match timeout(CALL_TIMEOUT, client.await_takeover(request.clone())).await {
                    Ok(Ok(response)) => {
                        record(Some(&master.disk_id));
                        if response.get_ref().is_leader {
                            return address;
                        }
                    }
                    result => {
                        // A different master now responds at this member's address. It may belong to the node's former
                        // cluster.
                        if matches!(result, Ok(Err(status)) if status.code() == tonic::Code::FailedPrecondition)
                            && let Some(found) = self.identify(&address).await
                            && let Some(leader) = self.returned_leader(&address, &found).await
                        {
                            return leader;
                        }
                        record(None);
                        break;
                    }
                }
            }
            delay = RETRY_DELAY;
        }
    }

    /// Periodically probes an address for as long as it belongs to no member. Returns the leader's address if the
    /// node's former cluster has returned there.
    async fn survey(&self, address: &String) -> String {
        self.pause(START_DELAY).await;
        while self.directory.borrow().outside_addresses().contains(address) {
            let mut delay = SURVEY_DELAY;
            if let Some(found) = self.identify(address).await {
                if let Some(leader) = self.returned_leader(address, &found).await {
                    return leader;
                }
                if self.directory.borrow().relation(address, &found) == Relation::Foreign {
                    delay *= 10;
                }
            }
            self.pause(delay).await;
        }
        std::future::pending().await
    }

    /// If `found` belongs to the node's former cluster, returns the address of that cluster's leader. The leader is
    /// contacted first, because the node gives up its session only for one that it can reach.
    async fn returned_leader(&self, address: &str, found: &MasterIdentity) -> Option<String> {
        let has_returned = |found: &MasterIdentity| self.directory.borrow().has_returned(found);
        if !has_returned(found) {
            return None;
        }
        let address = if found.is_leader {
            address
        } else {
            &found.leader_address
        };
        let leader = self.identify(address).await?;
        (leader.is_leader && has_returned(&leader)).then(|| address.into())
    }

    async fn identify(&self, address: &str) -> Option<MasterIdentity> {
        NodeId::parse(address).ok()?;
        let found = self.ask(address, None).await?;
        if self.directory.borrow().is_other_epoch(&found) {
            self.ask(address, Some(self.welcome.recovery_epoch)).await;
            if found.has_nodes {
                self.ask(&self.leader, Some(found.recovery_epoch)).await;
            }
        }
        Some(found)
    }

    async fn ask(&self, address: &str, session_epoch: Option<u64>) -> Option<MasterIdentity> {
        let channel = hello::channel(address, self.hello.clone(), Purpose::Session);
        identify(&self.directory, address, channel, session_epoch)
            .await
            .ok()
    }
}
