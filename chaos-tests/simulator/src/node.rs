//! A simulated node. It finds the leader with the real client's code, but moves no data: like the benchmarks' nodes, it
//! reports a transfer as finished after a set time.

use crate::{
    budget::PIN,
    cluster::{SECRET, STRANGER_ID},
    engines::{FLEET, TICK},
    network::{Host, ip},
    scheduling, timeline,
};
use anyhow::{Result, anyhow};
use mooncake_client::session::{Masters, dialer::Ended};
use mooncake_proto::ids::ModelRef;
use mooncake_proto::{
    DEFAULT_CLUSTER_ID,
    hello::{HelloConfig, Secret},
    manifest::block_size_for,
    pb::session as pb,
    pb::session::{
        MasterFrame, NodeFrame, Policy, master_frame::Body, node_frame,
        node_session_client::NodeSessionClient,
    },
};
use mooncake_testbed::{
    session::NodeSession,
    simulated_node::{Counts, Node, Work},
};
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::{mpsc, watch},
    time::timeout,
};
use tokio_stream::{StreamExt, wrappers::ReceiverStream};
use tokio_util::sync::CancellationToken;
use tonic::Streaming;

pub const MODEL_BYTES: u64 = 1000;
pub const LABEL: (&str, &str) = ("pool", "simulated");
/// These three timeouts are the same as in the real client.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
const WELCOME_TIMEOUT: Duration = Duration::from_secs(12);
const SILENCE: Duration = Duration::from_secs(3);

pub fn id(host: Host) -> String {
    format!("{}:7000", ip(host))
}

/// The state that survives a node's restart. The node's model copies do not survive.
#[derive(Default)]
pub struct Stored {
    pub configured: Vec<String>,
    pub policy: Policy,
    /// The number of times that the disk of the node's store was replaced.
    pub disk: u32,
    /// The last time at which a leader accepted the node's session.
    pub session_began: Duration,
    /// The last time at which the node received a frame from a leader.
    pub heard: Duration,
    /// The highest recovery epoch that the node has accepted.
    pub epoch: u64,
}

impl Stored {
    pub fn replace_disk(&mut self) {
        (self.disk, self.policy, self.epoch) = (self.disk + 1, Policy::default(), 0);
    }

    /// The version that the node links for the engines' pin. The link changes as soon as the policy does.
    pub fn link(&self) -> Option<ModelRef> {
        Some(self.pin()?.model.clone()?.into())
    }

    /// Whether the masters have marked the engines' pin as unconfirmed, so that the node must not change its link.
    pub fn is_link_unconfirmed(&self) -> bool {
        self.pin().is_some_and(|pin| pin.is_unconfirmed)
    }

    fn pin(&self) -> Option<&pb::PinLink> {
        self.policy.pins.iter().find(|pin| pin.name == PIN)
    }

    /// Stores the policy. Returns the frame that reports the node's link if the pin is unconfirmed.
    fn adopt(&mut self, mut policy: Policy) -> NodeFrame {
        let mut unconfirmed = Vec::new();
        if let Some(pin) = policy
            .pins
            .iter_mut()
            .find(|pin| pin.name == PIN && pin.is_unconfirmed)
        {
            if pin.manifest_digest.is_empty() {
                pin.model = self.link().map(Into::into);
            }
            unconfirmed.extend(pin.model.clone().map(|model| (PIN, ModelRef::from(model))));
        }
        self.policy = policy;
        let json = serde_json::to_vec(&unconfirmed).expect("plain data");
        NodeFrame {
            body: Some(node_frame::Body::UnconfirmedLinks(json.into())),
        }
    }

    /// The masters' addresses from the node's policy. Empty if the node's configured addresses have changed since then.
    pub fn learned(&self) -> Vec<String> {
        let members = self.policy.masters.iter().map(|master| &master.rpc_address);
        members
            .filter(|_| self.policy.configured_masters == self.configured)
            .cloned()
            .collect()
    }
}

struct Client<'a> {
    register: pb::Register,
    masters: Masters,
    stored: Arc<Mutex<Stored>>,
    node: Option<Node<'a>>,
    counts: &'a Counts,
    /// The engines' reports as JSON.
    engines: watch::Receiver<Vec<u8>>,
}

pub async fn run(host: Host, stored: Arc<Mutex<Stored>>) -> Result<()> {
    let register = pb::Register {
        labels: [
            (LABEL.0.into(), LABEL.1.into()),
            ("zone".into(), rand::random_range(0..3).to_string()),
        ]
        .into(),
        max_transfers: scheduling::draw_limit(&id(host)),
        process_id: rand::random::<u64>().to_string(),
        store_id: format!("disk-{}", stored.lock().disk),
        ..NodeSession::registration(&id(host))
    };
    let hello = Arc::new(HelloConfig {
        cluster_id: DEFAULT_CLUSTER_ID.into(),
        secret: Some(Secret::new(SECRET.as_bytes()).map_err(|error| anyhow!(error))?),
        node_id: id(host),
        instance_id: register.store_id.clone(),
        software: "simulate".into(),
        features: 0,
    });
    let configured = stored.lock().configured.clone();
    let masters = Masters::new(configured, hello, &stored.lock().policy);
    let (reports, engines) = watch::channel(b"[]".to_vec());
    tokio::spawn(run_engines(host, stored.clone(), reports));
    let mut client = Client {
        engines,
        register,
        masters,
        stored,
        node: None,
        counts: &Counts::default(),
    };
    loop {
        let learned = client.stored.lock().learned();
        let address = client.masters.next_address(learned).await;
        let Err(ended) = client.session(&address).await;
        tracing::debug!(address, ?ended, "no session");
        client.masters.ended(&ended);
    }
}

async fn run_engines(host: Host, stored: Arc<Mutex<Stored>>, reports: watch::Sender<Vec<u8>>) {
    loop {
        tokio::time::sleep(TICK).await;
        let stored = stored.lock();
        let engines = FLEET
            .lock()
            .tick(host, &stored.policy, stored.session_began..stored.heard);
        let json = serde_json::to_vec(&engines).expect("plain data");
        reports.send_if_modified(|sent| std::mem::replace(sent, json) != *sent);
    }
}

impl Client<'_> {
    async fn session(&mut self, address: &str) -> Result<!, Ended> {
        let channel = self
            .masters
            .connect(address)
            .await
            .map_err(|_| Ended::Unreachable)?;
        let ((up, outbound), (down, relayed)) = (mpsc::channel(64), mpsc::channel(64));
        self.register.highest_fence.get_or_insert_default().recovery_epoch = self.stored.lock().epoch;
        let _ = up.try_send(pb::NodeFrame {
            body: Some(pb::node_frame::Body::Register(self.register.clone())),
        });
        let (engines_up, engine_frames) = mpsc::channel(1);
        let id = self.register.node_id.clone();
        let outbound = ReceiverStream::new(outbound)
            .map(move |frame| scheduling::observe(&id, frame))
            .merge(ReceiverStream::new(engine_frames));
        let Ok(Ok(response)) = timeout(OPEN_TIMEOUT, NodeSessionClient::new(channel).open(outbound)).await
        else {
            return Err(Ended::Unreachable);
        };
        let mut inbound = response.into_inner();
        let Body::Welcome(welcome) = receive(&mut inbound, WELCOME_TIMEOUT, Ended::Unreachable).await? else {
            return Err(Ended::Unreachable);
        };
        if welcome.master_id == STRANGER_ID.to_string() {
            timeline::fail(
                "nodes_stay",
                format!(
                    "node {} joined the unrelated cluster at {address}",
                    self.register.node_id
                ),
            );
        }
        self.stored.lock().epoch = welcome.recovery_epoch;
        self.stored.lock().session_began = crate::interpose::now();
        let takeover = self.masters.registered(address, &welcome);
        let session = NodeSession::new(welcome.clone(), up, Box::pin(ReceiverStream::new(relayed)));
        let node = match &mut self.node {
            Some(node) => {
                node.reconnect(session);
                node
            }
            none => {
                let work = Work {
                    bytes: MODEL_BYTES,
                    block_bytes: block_size_for(MODEL_BYTES),
                    objects: 1,
                    takes: Duration::from_secs(1),
                };
                none.insert(Node::new(
                    self.register.node_id.clone(),
                    session,
                    work,
                    self.counts,
                ))
            }
        };
        node.mishap = scheduling::mishap;
        let relay = async {
            loop {
                let mut body = receive(&mut inbound, SILENCE, Ended::Lost).await?;
                self.stored.lock().heard = crate::interpose::now();
                if let Body::Policy(policy) = &mut body {
                    self.masters.adopt(policy);
                    let links = self.stored.lock().adopt(policy.clone());
                    let _ = engines_up.send(links).await;
                }
                let _ = down.send(Ok(MasterFrame { body: Some(body) })).await;
            }
        };
        let work = async {
            node.report_inventory().await?;
            node.run(CancellationToken::new()).await
        };
        let report_engines = async {
            loop {
                let body = Some(node_frame::Body::Engines(
                    self.engines.borrow_and_update().clone().into(),
                ));
                let _ = engines_up.send(NodeFrame { body }).await;
                let _ = self.engines.changed().await;
            }
        };
        tokio::select! {
            biased;
            never = report_engines => never,
            ended = relay => ended,
            leader = takeover => Err(Ended::Redirected(leader)),
            _ = work => Err(Ended::Lost),
        }
    }
}

async fn receive(
    inbound: &mut Streaming<MasterFrame>,
    limit: Duration,
    otherwise: Ended,
) -> Result<Body, Ended> {
    let Ok(Ok(Some(MasterFrame { body: Some(body) }))) = timeout(limit, inbound.message()).await else {
        return Err(otherwise);
    };
    match body {
        Body::Redirect(redirect) if redirect.leader_address.is_empty() => Err(Ended::NoLeader),
        Body::Redirect(redirect) => Err(Ended::Redirected(redirect.leader_address)),
        Body::Refused(_) => Err(Ended::Refused),
        body => Ok(body),
    }
}
