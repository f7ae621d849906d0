//! Waits at the other masters for one of them to take over. A frozen or partitioned leader closes no connection, so
//! without this a node would stay with it until its heartbeats time out.
//!
//! Meanwhile the node finds out who is at its other addresses, and tells superseded masters that it has left them.

use super::{directory::Directory, masters::identify};
use futures_util::{StreamExt, future::join_all, stream::FuturesUnordered};
use mooncake_proto::{
    hello::{self, HelloConfig, Purpose},
    ids::NodeId,
    pb::session::{Master, TakeoverRequest, standby_client::StandbyClient},
    wire::session::{AddressRole, IdentifyRequest, Welcome},
};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

/// The mean delay before the first call, which leaves the time after an election to the sessions.
const START_DELAY: Duration = Duration::from_millis(300);
/// The mean delay after a failed call.
const RETRY_DELAY: Duration = Duration::from_millis(1500);
/// Each delay is at least this long per node, so that a master gets about 500 handshakes per second from a fleet of any size.
const DELAY_PER_NODE: Duration = Duration::from_millis(2);
/// The mean delay after a call to an older master, which needs an upgrade first.
const UPGRADE_DELAY: Duration = Duration::from_secs(30);
/// Twice as long as a master holds a call.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// More addresses than a cluster has masters are ignored.
const MAX_MASTERS: usize = 16;
/// The mean delay between calls to an address at which no member has responded.
const SURVEY_DELAY: Duration = Duration::from_secs(3);

pub(super) struct Standby {
    pub hello: Arc<HelloConfig>,
    pub directory: watch::Sender<Directory>,
    pub welcome: Welcome,
}

impl Standby {
    /// Returns the address of the master that has replaced the one at `leader`.
    pub(super) async fn await_takeover(self, leader: String) -> String {
        let mut changes = self.directory.subscribe();
        loop {
            let members = changes.borrow().members().to_vec();
            let outside = changes.borrow().outside_addresses();
            let is_other =
                |master: &&Master| master.rpc_address != leader && NodeId::parse(&master.rpc_address).is_ok();
            let others = members.iter().take(MAX_MASTERS).filter(is_other);
            let mut calls = FuturesUnordered::from_iter(others.map(|master| self.await_at(master)));
            let surveys = async {
                join_all(
                    outside
                        .iter()
                        .filter(|_| !members.is_empty())
                        .map(|address| self.survey(address)),
                )
                .await;
                std::future::pending().await
            };
            tokio::select! {
                Some(address) = calls.next() => return address,
                () = surveys => {}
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
            delay = loop {
                match timeout(CALL_TIMEOUT, client.await_takeover(request.clone())).await {
                    Ok(Ok(response)) => {
                        record(Some(&master.disk_id));
                        if response.get_ref().is_leader {
                            return address;
                        }
                    }
                    Ok(Err(status)) if status.code() == tonic::Code::Unimplemented => break UPGRADE_DELAY,
                    _ => {
                        record(None);
                        break RETRY_DELAY;
                    }
                }
            };
        }
    }

    /// Calls an address for as long as it is outside the cluster.
    async fn survey(&self, address: &String) {
        self.pause(START_DELAY).await;
        while NodeId::parse(address).is_ok() && self.directory.borrow().outside_addresses().contains(address)
        {
            let role = self.directory.borrow().role(address);
            let successor_epoch = if role == AddressRole::Superseded {
                self.welcome.recovery_epoch
            } else {
                0
            };
            let channel = hello::channel(address, self.hello.clone(), Purpose::Session);
            let found = identify(
                &self.directory,
                address,
                channel,
                IdentifyRequest { successor_epoch },
            )
            .await;
            if let Ok(Some(found)) = &found {
                self.directory
                    .send_modify(|directory| directory.record_neighbor(address, found));
            }
            let is_urgent = successor_epoch > 0
                || (found.is_err() && matches!(role, AddressRole::Unknown | AddressRole::Added));
            self.pause(if is_urgent {
                SURVEY_DELAY
            } else {
                10 * SURVEY_DELAY
            })
            .await;
        }
    }
}
