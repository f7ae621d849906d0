//! Waits at the other masters for one of them to take over. A frozen or partitioned leader closes no connection, so
//! without this a node would stay with it until its heartbeats time out.

use futures_util::{StreamExt, stream::FuturesUnordered};
use mooncake_proto::{
    hello::{self, HelloConfig, Purpose},
    ids::NodeId,
    pb::session::{TakeoverRequest, Welcome, standby_client::StandbyClient},
};
use std::{sync::Arc, time::Duration};
use tokio::time::{sleep, timeout};

/// The mean delay before the first call, which leaves the time after an election to the sessions.
const START_DELAY: Duration = Duration::from_millis(300);
/// The mean delay after a failed call.
const RETRY_DELAY: Duration = Duration::from_millis(1500);
/// The same for an older master, which needs an upgrade first.
const UPGRADE_DELAY: Duration = Duration::from_secs(30);
/// Twice as long as a master holds a call.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// More addresses than a cluster has masters are ignored.
const MAX_MASTERS: usize = 16;

/// Returns the address of the master that has replaced the one which sent `welcome` from `address`.
pub(super) async fn await_takeover(hello: &Arc<HelloConfig>, address: &str, welcome: &Welcome) -> String {
    let mut request = TakeoverRequest::default();
    (request.recovery_epoch, request.term) = (welcome.recovery_epoch, welcome.term);
    let others = (welcome.master_addresses.iter().take(MAX_MASTERS))
        .filter(|other| *other != address && NodeId::parse(other).is_ok());
    let mut calls = FuturesUnordered::from_iter(others.map(|other| await_at(hello, other, request)));
    match calls.next().await {
        Some(address) => address.to_owned(),
        None => std::future::pending().await,
    }
}

async fn await_at<'a>(hello: &Arc<HelloConfig>, address: &'a str, request: TakeoverRequest) -> &'a str {
    let mut delay = START_DELAY;
    loop {
        sleep(delay.mul_f64(0.5 + rand::random::<f64>())).await;
        let mut client = StandbyClient::new(hello::channel(address, hello.clone(), Purpose::Session));
        delay = loop {
            match timeout(CALL_TIMEOUT, client.await_takeover(request)).await {
                Ok(Ok(response)) if response.get_ref().is_leader => return address,
                Ok(Ok(_)) => {}
                Ok(Err(status)) if status.code() == tonic::Code::Unimplemented => break UPGRADE_DELAY,
                _ => break RETRY_DELAY,
            }
        };
    }
}
