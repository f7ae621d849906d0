//! Connections to the other masters, and the log of their failures.
//!
//! There is one connection per peer and [`Lane`], however many clients openraft creates. A peer's state is logged when it
//! changes, not at every failed heartbeat, and failures that last less than [`QUIET`] are not logged.

use std::collections::HashMap;
use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mooncake_proto::dns;
use mooncake_proto::hello::{self, HelloConfig, Purpose};
use mooncake_proto::pb::raft as pb;
use mooncake_proto::pb::raft::raft_client::RaftClient;
use mooncake_proto::text::chain_after;
use mooncake_raft_store::{Node, NodeId};
use parking_lot::Mutex;
use tonic::transport::Channel;

use super::considerate::Considerate;

/// Largest Raft message. Appends are cut at [`MAX_APPEND_BYTES`](super::network::MAX_APPEND_BYTES); the rest is
/// allowance for framing and one entry of the largest size.
pub(crate) const MAX_MESSAGE_BYTES: usize = 4 << 20;
/// How long a peer must fail continuously before that is logged. On a busy machine, some heartbeats are late.
const QUIET: Duration = Duration::from_secs(1);
/// A peer that keeps failing is logged again after this time.
const REMIND: Duration = Duration::from_secs(300);
/// A [`Lane`] whose calls have failed for this long gets a new connection. After a partition, the old one may stay in
/// TCP's retransmission backoff for many seconds.
const REDIAL: Duration = Duration::from_secs(2);

/// Each kind of traffic has its own connection, so that a snapshot or a large append never delays a heartbeat. The bulk
/// connections are [`Considerate`], so that they do not fill the network's queues either.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Lane {
    /// Heartbeats, votes, leadership transfers and probes.
    Control,
    /// Appends that carry log entries.
    Append,
    /// Snapshots.
    Snapshot,
}

struct Connection {
    address: String,
    channel: Channel,
    /// Since when no call has had a timely response.
    failing_since: Option<Instant>,
}

#[derive(Default)]
struct Health {
    /// Since when calls to the peer have been failing on every lane.
    failing_since: Option<Instant>,
    /// When a call on any lane last failed.
    last_failure: Option<Instant>,
    /// The last error that was logged, and when. `None` while the peer responds.
    logged: Option<(String, Instant)>,
}

/// The connections to the other masters, and the status of each.
pub(crate) struct Peers {
    hello: Arc<HelloConfig>,
    me: NodeId,
    disk_id: String,
    /// The connection for each peer and lane. Neither this lock nor `health` is held across an await.
    connections: Mutex<HashMap<(NodeId, Lane), Connection>>,
    health: Mutex<HashMap<NodeId, Health>>,
}

impl Peers {
    pub(crate) fn new(hello: Arc<HelloConfig>, me: NodeId, disk_id: String) -> Self {
        Self {
            hello,
            me,
            disk_id,
            connections: Mutex::default(),
            health: Mutex::default(),
        }
    }

    /// The caller's and recipient's ids and disk ids, which every call to `target` carries.
    pub(crate) fn route(&self, target: NodeId, node: &Node) -> pb::Route {
        pb::Route {
            from_id: self.me,
            from_disk_id: self.disk_id.clone(),
            to_id: target,
            to_disk_id: node.disk_id.clone(),
        }
    }

    /// A client on the lane's connection. It connects at the first call.
    pub(crate) fn client(&self, target: NodeId, address: &str, lane: Lane) -> RaftClient<Channel> {
        RaftClient::new(self.channel(target, address, lane))
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES)
    }

    pub(crate) fn channel(&self, target: NodeId, address: &str, lane: Lane) -> Channel {
        let mut connections = self.connections.lock();
        let fresh = || {
            let hello = Arc::clone(&self.hello);
            Connection {
                address: address.to_owned(),
                channel: match lane {
                    Lane::Control => hello::channel(address, hello, Purpose::Raft),
                    Lane::Append | Lane::Snapshot => {
                        hello::channel_with(address, hello, Purpose::Raft, Considerate::new)
                    }
                },
                failing_since: None,
            }
        };
        let connection = connections.entry((target, lane)).or_insert_with(fresh);
        let stuck = connection
            .failing_since
            .is_some_and(|since| since.elapsed() > REDIAL);
        if connection.address != address || stuck {
            // This resets `failing_since`, so the new connection has time to succeed.
            *connection = fresh();
        }
        connection.channel.clone()
    }

    /// A channel with a connection of its own, which opens at the first call.
    pub(crate) async fn connect(&self, address: &str) -> Result<Channel, String> {
        dns::prepare(address).await.map_err(|error| error.to_string())?;
        Ok(hello::channel(address, Arc::clone(&self.hello), Purpose::Raft))
    }

    /// Whether this master refuses plaintext.
    pub(crate) fn requires_tls(&self) -> bool {
        self.hello.tls().is_some_and(|tls| tls.is_required())
    }

    /// Asks the master at an address for its identity, on a new connection. It need not be a member.
    pub(crate) async fn ask(&self, address: &str, timeout: Duration) -> Result<pb::ProbeResponse, String> {
        Ok(self.probe(address, timeout, Vec::new()).await?.into_inner())
    }

    /// Like [`Self::ask`], and has that master probe further addresses.
    pub(crate) async fn probe(
        &self,
        address: &str,
        timeout: Duration,
        reach_addresses: Vec<String>,
    ) -> Result<tonic::Response<pb::ProbeResponse>, String> {
        let mut client = RaftClient::new(self.connect(address).await?);
        let request = pb::ProbeRequest {
            reach_addresses,
            ..Default::default()
        };
        match tokio::time::timeout(timeout, client.probe(request)).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(status)) => Err(describe(&status).0),
            Err(_) => Err(format!("no response within {} s", timeout.as_secs())),
        }
    }

    /// Records a response.
    pub(crate) fn succeeded(&self, target: NodeId, lane: Lane) {
        if let Some(connection) = self.connections.lock().get_mut(&(target, lane)) {
            connection.failing_since = None;
        }
        let mut health = self.health.lock();
        let health = health.entry(target).or_default();
        let since = health.failing_since.take();
        if health.logged.take().is_some() {
            let lost_ms = since.map_or(0, |since| since.elapsed().as_millis() as u64);
            tracing::info!(peer = target, lost_ms, "master {target} responds again");
        }
    }

    /// Whether a call to `target` has failed after `since`.
    pub(crate) fn failed_after(&self, target: NodeId, since: Instant) -> bool {
        self.health
            .lock()
            .get(&target)
            .and_then(|health| health.last_failure)
            > Some(since)
    }

    /// Records that a response is late. If none comes, the lane counts as failing from now on.
    pub(crate) fn late(&self, target: NodeId, lane: Lane) {
        if let Some(connection) = self.connections.lock().get_mut(&(target, lane)) {
            connection.failing_since.get_or_insert_with(Instant::now);
        }
        let mut health = self.health.lock();
        let health = health.entry(target).or_default();
        health.failing_since.get_or_insert_with(Instant::now);
    }

    /// Records a failed call. `refused` means that the peer rejects this master, which needs an operator and is logged
    /// immediately.
    pub(crate) fn failed(&self, target: NodeId, address: &str, lane: Lane, refused: bool, error: &str) {
        self.late(target, lane);
        let mut health = self.health.lock();
        let health = health.entry(target).or_default();
        health.last_failure = Some(Instant::now());
        let quiet = health.failing_since.get_or_insert_with(Instant::now).elapsed() < QUIET;
        let say = match &health.logged {
            None => refused || !quiet,
            Some((text, at)) => at.elapsed() > REMIND || (refused && text != error),
        };
        if say {
            health.logged = Some((error.to_owned(), Instant::now()));
            if refused {
                tracing::error!(
                    peer = target,
                    address,
                    error,
                    "master {target} at {address} refuses this master"
                );
            } else {
                tracing::warn!(
                    peer = target,
                    address,
                    error,
                    "master {target} at {address} does not respond"
                );
            }
        }
    }
}

/// Returns a one-line description of a failed call, and whether the peer refused it.
pub(crate) fn describe(status: &tonic::Status) -> (String, bool) {
    use tonic::Code;
    let hello_refused = {
        let mut source: Option<&(dyn Error + 'static)> = status.source();
        let mut found = false;
        while let Some(error) = source {
            let io = error.downcast_ref::<std::io::Error>();
            found |= io.is_some_and(|error| error.kind() == std::io::ErrorKind::PermissionDenied);
            found |= matches!(error.downcast_ref(), Some(hello::HelloError::Refused { .. }));
            source = error.source();
        }
        found
    };
    let refused = hello_refused
        || matches!(
            status.code(),
            Code::FailedPrecondition | Code::PermissionDenied | Code::Unimplemented
        );
    let mut text = chain_after(status.message(), status.source());
    if text.is_empty() {
        text = status.code().to_string();
    }
    (text, refused)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_is_distinguished_from_no_response() {
        assert!(describe(&tonic::Status::failed_precondition("another disk")).1);
        assert!(!describe(&tonic::Status::unavailable("gone")).1);
        let refusal = hello::HelloError::Refused {
            code: "wrong_secret".into(),
            message: "compare them".into(),
        };
        let status = tonic::Status::from_error(Box::new(std::io::Error::from(refusal)));
        let (text, refused) = describe(&status);
        assert!(refused, "{status:?}");
        assert!(text.contains("compare them"), "{text}");
    }
}
