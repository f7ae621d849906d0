//! A fake node that speaks the session protocol, transfers nothing, and reports what the test tells it to.

use anyhow::{Context, Result};
use mooncake_proto::pb::session::{self as pb, master_frame::Body as Down};
use mooncake_testbed::session::NodeSession;
use std::time::Duration;

pub struct FakeNode {
    pub id: String,
    session: NodeSession,
}

impl FakeNode {
    /// Registers with a master, which must lead.
    pub async fn join(master: &str, id: &str) -> Result<Self> {
        Ok(Self {
            id: id.to_owned(),
            session: NodeSession::join(master, id).await?,
        })
    }

    /// Waits up to `patience` for the next task assignment to download.
    pub async fn ordered(&mut self, patience: Duration) -> Result<pb::Order> {
        let next = async {
            loop {
                match self.session.next().await? {
                    Down::Order(order) if matches!(order.body, Some(pb::order::Body::Acquire(_))) => {
                        return Ok(order);
                    }
                    Down::Request(request) => self.session.respond_as_empty(request).await?,
                    _ => {}
                }
            }
        };
        tokio::time::timeout(patience, next)
            .await
            .context("no order came")?
    }

    /// Reports a retryable failure of this task.
    pub async fn fail(&self, order: &pb::Order) -> Result<()> {
        self.session.fail(order).await
    }
}
