//! Waits at the other masters for one of them to take over. A frozen or partitioned leader closes no connection, so
//! without this a node would stay with it until its heartbeats time out.

use crate::policy::Policy;
use futures_util::{StreamExt, stream::FuturesUnordered};
use mooncake_proto::{
    hello::{self, HelloConfig, Purpose},
    ids::NodeId,
    pb::session::{Master, TakeoverRequest, standby_client::StandbyClient},
    wire::session::Welcome,
};
use std::{sync::Arc, time::Duration};
use tokio::time::{sleep, timeout};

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

/// Returns the address of the master that has replaced the one which sent `welcome` from `address`.
pub(super) async fn await_takeover(
    hello: &Arc<HelloConfig>,
    policy: &Policy,
    address: &str,
    welcome: &Welcome,
) -> String {
    let mut changes = policy.subscribe();
    loop {
        let masters = policy.current().unwrap_or_default().masters.clone();
        let is_other =
            |master: &&Master| master.rpc_address != address && NodeId::parse(&master.rpc_address).is_ok();
        let others = masters.iter().take(MAX_MASTERS).filter(is_other);
        let mut calls = FuturesUnordered::from_iter(others.map(|master| await_at(hello, master, welcome)));
        tokio::select! {
            Some(address) = calls.next() => return address,
            _ = changes.wait_for(|now| now.as_ref().is_some_and(|now| now.masters != masters)) => {}
        }
    }
}

async fn await_at(hello: &Arc<HelloConfig>, master: &Master, welcome: &Welcome) -> String {
    let (address, mut request) = (&master.rpc_address, TakeoverRequest::default());
    (request.recovery_epoch, request.term) = (welcome.recovery_epoch, welcome.term);
    request.disk_id.clone_from(&master.disk_id);
    let mut delay = START_DELAY;
    loop {
        let mean = delay.max(DELAY_PER_NODE * welcome.node_count);
        sleep(mean.mul_f64(0.5 + rand::random::<f64>())).await;
        let mut client = StandbyClient::new(hello::channel(address, hello.clone(), Purpose::Session));
        delay = loop {
            match timeout(CALL_TIMEOUT, client.await_takeover(request.clone())).await {
                Ok(Ok(response)) if response.get_ref().is_leader => return address.clone(),
                Ok(Ok(_)) => {}
                Ok(Err(status)) if status.code() == tonic::Code::Unimplemented => break UPGRADE_DELAY,
                _ => break RETRY_DELAY,
            }
        };
    }
}
