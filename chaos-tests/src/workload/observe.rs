//! Probes each master for its term, leader, applied index and state digest, all from the same instant.

use super::Scene;
use crate::cluster::Security;
use crate::history::{History, MasterSeen, Record};
use anyhow::Result;
use mooncake_proto::{
    DEFAULT_CLUSTER_ID,
    hello::{self, HelloConfig, Purpose},
    pb::raft::{ProbeRequest, raft_client::RaftClient},
};
use mooncake_tls::Identity;
use std::{sync::Arc, time::Duration};
use tokio::{sync::watch, time::MissedTickBehavior};
use tonic::transport::Channel;

/// The timeout of a probe, which is needed because a frozen master never responds.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Only one in this many probes requests the state digest, whose cost is linear in the state's size.
const DIGEST_EVERY: u64 = 4;

/// Probes the masters, and records their responses in the history.
pub struct Observer {
    masters: Vec<RaftClient<Channel>>,
    history: Arc<History>,
}

/// Probes one master once.
pub async fn probe(
    client: &mut RaftClient<Channel>,
    history: &History,
    with_state_digest: bool,
) -> Result<MasterSeen> {
    let ask = client.probe(ProbeRequest {
        with_state_digest,
        ..Default::default()
    });
    let answer = tokio::time::timeout(PROBE_TIMEOUT, ask).await??.into_inner();
    Ok(MasterSeen {
        at_us: history.now_us(),
        id: answer.node_id,
        term: answer.term,
        leader: (answer.leader_id > 0).then_some(answer.leader_id),
        applied_index: answer.applied_index,
        digest: Some(answer.state_digest).filter(|d| !d.is_empty()),
    })
}

impl Observer {
    /// Creates an observer of the masters in `scene`.
    pub fn new(scene: &Scene, history: Arc<History>) -> Result<Self> {
        Self::with_security(scene, history, None)
    }

    /// Like [`Observer::new`], for a cluster that may be secured.
    pub fn with_security(scene: &Scene, history: Arc<History>, security: Option<&Security>) -> Result<Self> {
        // No master has this id.
        let node_id = "999".to_owned();
        let secret = scene.credentials(security, &Identity::Master(node_id.clone()))?;
        let hello = Arc::new(HelloConfig {
            cluster_id: DEFAULT_CLUSTER_ID.into(),
            secret,
            node_id,
            instance_id: "observer".into(),
            software: "mooncake-chaos".into(),
            features: 0,
        });
        let client =
            |address: &String| RaftClient::new(hello::channel(address, hello.clone(), Purpose::Raft));
        Ok(Self {
            masters: scene.rpc_addresses.iter().map(client).collect(),
            history,
        })
    }

    /// Probes all masters, and records and returns the responses of those that respond.
    pub async fn look(&self, with_state_digest: bool) -> Vec<MasterSeen> {
        let looks = self.masters.iter().map(|client| {
            let mut client = client.clone();
            async move { probe(&mut client, &self.history, with_state_digest).await.ok() }
        });
        let seen: Vec<_> = futures_util::future::join_all(looks)
            .await
            .into_iter()
            .flatten()
            .collect();
        for seen in &seen {
            self.history.record(Record::Master(seen.clone()));
        }
        seen
    }

    pub(super) async fn run(self, every: Duration, mut stop: watch::Receiver<bool>) -> Result<()> {
        let mut tick = tokio::time::interval(every);
        tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
        for look in 0u64.. {
            tokio::select! {
                _ = tick.tick() => {}
                _ = stop.wait_for(|stop| *stop) => break,
            }
            self.look(look % DIGEST_EVERY == 0).await;
        }
        Ok(())
    }
}
