//! The node's end of a session with the leader, for fake nodes. A test or benchmark sends and receives the frames
//! itself.

use anyhow::{Context, Result, bail};
use mooncake_proto::{
    DEFAULT_CLUSTER_ID,
    failure::Code,
    hello::{HelloConfig, Purpose, Secret, channel},
    pb::session::{
        self as pb, master_frame::Body as Down, node_frame::Body as Up,
        node_session_client::NodeSessionClient,
    },
};
use std::{pin::Pin, sync::Arc};
use tokio::sync::mpsc;
use tokio_stream::{Stream, StreamExt, wrappers::ReceiverStream};

/// The capacity of the queue of outgoing frames.
const QUEUE: usize = 64;

type Inbound = Pin<Box<dyn Stream<Item = Result<pb::MasterFrame, tonic::Status>> + Send + Sync>>;

/// One session, over its own connection. When it is dropped, the leader sees the node go silent.
pub struct NodeSession {
    /// The master's response to the registration.
    pub welcome: pb::Welcome,
    frames: mpsc::Sender<pb::NodeFrame>,
    inbound: Inbound,
}

impl NodeSession {
    /// A session that the caller has opened.
    pub fn new(welcome: pb::Welcome, frames: mpsc::Sender<pb::NodeFrame>, inbound: Inbound) -> Self {
        Self {
            welcome,
            frames,
            inbound,
        }
    }

    /// Registers with `master`, which must be the leader, and reports an empty inventory.
    pub async fn join(master: &str, id: &str) -> Result<Self> {
        Self::join_with(master, id, None).await
    }

    /// Like [`NodeSession::join`], for a cluster that may have a secret.
    pub async fn join_with(master: &str, id: &str, secret: Option<Secret>) -> Result<Self> {
        Self::join_as(master, Self::registration(id), secret).await
    }

    /// The default registration, for an empty 1 TiB store.
    pub fn registration(id: &str) -> pb::Register {
        pb::Register {
            node_id: id.into(),
            store_id: "store".into(),
            data_address: id.into(),
            transports: vec!["tcp".into()],
            version: "test".into(),
            capacity_bytes: 1 << 40,
            free_bytes: 1 << 40,
            ..Default::default()
        }
    }

    /// Like [`NodeSession::join_with`], with another registration.
    pub async fn join_as(master: &str, register: pb::Register, secret: Option<Secret>) -> Result<Self> {
        let id = register.node_id.clone();
        let hello = HelloConfig {
            cluster_id: DEFAULT_CLUSTER_ID.into(),
            secret,
            node_id: id.clone(),
            instance_id: "store".into(),
            software: "session without a node".into(),
            features: 0,
        };
        let mut client = NodeSessionClient::new(channel(master, Arc::new(hello), Purpose::Session));
        let (frames, queue) = mpsc::channel(QUEUE);
        frames.send(frame(Up::Register(register))).await?;
        let mut inbound = client.open(ReceiverStream::new(queue)).await?.into_inner();
        let welcome = loop {
            match inbound.message().await?.and_then(|f| f.body) {
                Some(Down::Welcome(welcome)) => break welcome,
                Some(Down::Heartbeat(_)) => {}
                other => bail!("{id} is not welcome: {other:?}"),
            }
        };
        let session = Self::new(welcome, frames, Box::pin(inbound));
        let nothing = pb::Holdings {
            holdings: Vec::new(),
            inventory_complete: true,
        };
        session.send(Up::Holdings(nothing)).await?;
        Ok(session)
    }

    /// Receives the next frame from the master. This is cancel-safe.
    pub async fn next(&mut self) -> Result<Down> {
        loop {
            // Skip frames of unknown types, as a node of an earlier release does.
            if let Some(body) = self.inbound.next().await.context("the session ended")??.body {
                return Ok(body);
            }
        }
    }

    /// Reports a retryable failure of this task assignment's attempt.
    pub async fn fail(&self, order: &pb::Order) -> Result<()> {
        let kind = match order.body {
            Some(pb::order::Body::Replicate(_)) => pb::TaskKind::Replicate,
            _ => pb::TaskKind::Acquire,
        };
        let report = pb::TaskReport {
            model: order.model.clone(),
            generation: order.generation,
            fence: order.fence,
            kind: kind as i32,
            outcome: pb::TaskOutcome::Failed as i32,
            failure: Some(pb::Failure {
                code: "source_unreachable".into(),
                message: "the source does not answer".into(),
                retryable: true,
                ..Default::default()
            }),
            ..Default::default()
        };
        let reports = vec![report];
        self.send(Up::Reports(pb::ReportBatch { reports })).await
    }

    /// Responds as a node that has no copy, may read no source, and cannot test whether a peer is reachable.
    pub async fn respond_as_empty(&self, request: pb::Request) -> Result<()> {
        use pb::request::Body;
        let code = match request.body {
            None | Some(Body::Cancel(_)) => return Ok(()),
            Some(Body::Check(_) | Body::Inspect(_)) => Some(Code::CopyLost),
            Some(Body::Access(_) | Body::List(_)) => Some(Code::SourceNotAllowed),
            Some(Body::Dial(_)) => Some(Code::InvalidRequest),
            Some(Body::Purge(_) | Body::SampleUsage(_) | Body::Fit(_)) => None,
        };
        let failure = code.map(|code| pb::Failure {
            code: code.name().into(),
            message: "this node has only a session".into(),
            ..Default::default()
        });
        let response = pb::Response {
            id: request.id,
            failure,
            ..Default::default()
        };
        self.send(Up::Response(response)).await
    }

    /// Sends a frame to the master.
    pub async fn send(&self, body: Up) -> Result<()> {
        let sent = self.frames.send(frame(body)).await;
        sent.ok().context("the session ended")
    }
}

fn frame(body: Up) -> pb::NodeFrame {
    pb::NodeFrame { body: Some(body) }
}
