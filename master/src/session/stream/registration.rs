//! Decides whether a node gets a session, and records it.

use super::Opening;
use crate::{
    consensus::{Leadership, ProposeError, health::new_links},
    keys,
    leader::{Claim, Violation, convert},
    scheduler::{Order, Space, Summary},
};
use mooncake_proto::{api::NodeStatus, hello::KEY_REVOKED, ids::NodeId, pb::session as pb};
use mooncake_state::{Fence, NodeAbout, Reply, log::Mutation};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// How long a client may wait for a node id whose former owner may still come back.
const TAKE_OVER_WAIT: Duration = Duration::from_secs(10);
/// The poll interval during that wait.
const TAKE_OVER_CHECK: Duration = Duration::from_millis(100);

/// Why a client does not get a session.
pub(super) enum NoSession {
    Redirect,
    Refused(&'static str, String),
}

fn refused(code: &'static str, message: impl Into<String>) -> NoSession {
    NoSession::Refused(code, message.into())
}

impl Opening {
    /// Claims the node id and commits the registration.
    pub(super) async fn register(
        &self,
        node: &NodeId,
        register: &pb::Register,
        about: NodeAbout,
        orders: mpsc::Sender<Order>,
    ) -> Result<(u64, Leadership, u64), NoSession> {
        let consensus = &self.ctx.consensus;
        let leadership = consensus.leadership().borrow().clone();
        if !leadership.is_serving {
            return Err(NoSession::Redirect);
        }
        self.check_epoch(node, register)?;
        new_links::first_round(consensus).await;
        if let Some(problem) = self.ctx.consensus.superseded() {
            let message = format!("{}. Give this node the addresses of those masters", problem.cause);
            return Err(refused("old_recovery_epoch", message));
        }
        self.outrank_earlier_masters(node, register).await?;
        self.ctx.begin(leadership.term);
        let give_up = Instant::now() + TAKE_OVER_WAIT;
        let taken = || {
            refused(
                "node_id_taken",
                format!(
                    "another live client has the node id {node} (with another data directory, or a clone of this \
                     one): give each client its own --node-id, or stop the other one"
                ),
            )
        };
        let instance = format!(
            "{} {} {}",
            register.store_id, register.data_address, register.process_id
        );
        let number = loop {
            // The id's former owner has another disk or address, and may just be slow to reconnect. Wait until it is
            // suspected.
            let late = self.ctx.consensus.state().node(node).is_some_and(|known| {
                (known.store_id != register.store_id || known.about.data_address != about.data_address)
                    && known.status == NodeStatus::Up
            });
            if !late {
                let mut facts = self.ctx.sessions.facts_mut();
                match facts.claim(
                    leadership.term,
                    node,
                    &instance,
                    orders.clone(),
                    self.cancel.clone(),
                ) {
                    Claim::Granted { number } => break number,
                    Claim::Taken => return Err(taken()),
                    Claim::NotLeader => return Err(NoSession::Redirect),
                }
            }
            // Only a leader with a quorum can come to suspect the former owner.
            if !self.ctx.consensus.leadership().borrow().is_serving
                || self.ctx.consensus.health().is_in_doubt()
            {
                return Err(NoSession::Redirect);
            }
            if self.ctx.sessions.facts().is_connected(node) || Instant::now() >= give_up {
                return Err(taken());
            }
            tokio::select! {
                () = tokio::time::sleep(TAKE_OVER_CHECK) => {}
                () = self.cancel.cancelled() => return Err(NoSession::Redirect),
            }
        };
        let space = Space {
            capacity_bytes: about.capacity_bytes,
            free_bytes: about.free_bytes,
            measured_ms: self.ctx.now_ms(),
        };
        let committed = match self.commit(node, &register.store_id, about).await {
            Ok(_) if !consensus.succession().record_node() => Err(NoSession::Redirect),
            result => result,
        };
        if committed.is_ok() {
            let connected = keys::Connected {
                process: keys::Process::Node(node.clone()),
                certificate: self.peer.certificate.clone(),
                enforces_revocations: register.enforces_revocations,
            };
            keys::record(&self.ctx, &[connected]).await;
        }
        let mut facts = self.ctx.sessions.facts_mut();
        let incarnation = match committed {
            Ok(incarnation) => incarnation,
            Err(why) => {
                facts.release(node, number);
                return Err(why);
            }
        };
        let summary = Summary {
            session_number: number,
            capabilities: convert::capabilities(register),
            certificate: self.peer.certificate.clone(),
            space: Some(space),
            ..Summary::default()
        };
        if !facts.open(node, incarnation, summary, self.ctx.now_ms()) {
            return Err(NoSession::Redirect);
        }
        let heard = (Instant::now(), self.ctx.now_ms());
        let named = facts.holdings(node, number, register.holdings.clone(), false, heard);
        if let Err(Violation(why)) = named {
            facts.lost(node, number, Instant::now());
            return Err(refused("invalid_register", why));
        }
        Ok((number, leadership, incarnation))
    }

    /// Refuses a node that has seen a later recovery epoch than the log's: these masters predate a restore or recovery,
    /// and must not lead it.
    fn check_epoch(&self, node: &NodeId, register: &pb::Register) -> Result<(), NoSession> {
        let highest: Fence = register.highest_fence.unwrap_or_default().into();
        let epoch = self.ctx.consensus.state().recovery_epoch();
        if highest.recovery_epoch <= epoch {
            return Ok(());
        }
        Err(refused(
            "old_recovery_epoch",
            format!(
                "node {node} belongs to the recovery epoch {}, this master's cluster has {epoch}: it has obeyed masters that were \
                 restored or recovered later. If you are moving it here, stop it and delete its whole --root. \
                 Otherwise, find out which cluster is the right one. If it is the other, stop these masters. If it \
                 is this one, stop the other and recover this one with --recovery-epoch above {} (and --force-epoch, if that is far from the time)",
                highest.recovery_epoch, highest.recovery_epoch
            ),
        ))
    }

    /// Raises this cluster's fencing tokens above those that the node has obeyed. A node that has obeyed the masters of
    /// another cluster, one that was lost or created by mistake, would refuse lower tokens.
    async fn outrank_earlier_masters(&self, node: &NodeId, register: &pb::Register) -> Result<(), NoSession> {
        let (consensus, highest) = (&self.ctx.consensus, register.highest_fence.unwrap_or_default());
        let state = consensus.state();
        let is_known = state
            .node(node)
            .is_some_and(|known| known.store_id == register.store_id);
        let membership = consensus.stored_membership();
        let last_masters = &register.master_disk_ids;
        let has_stayed = last_masters.is_empty()
            || membership
                .nodes()
                .any(|(_, master)| last_masters.contains(&master.disk_id));
        if (is_known && has_stayed)
            || highest.recovery_epoch != state.recovery_epoch()
            || highest.attempt <= state.attempt_floor()
        {
            return Ok(());
        }
        let command = Mutation::RaiseAttempts {
            floor: highest.attempt,
        }
        .at(self.ctx.now_ms());
        consensus
            .commit(&command)
            .await
            .map(drop)
            .map_err(|_| NoSession::Redirect)
    }

    /// Commits the registration if it changes anything. Returns the incarnation under which the node is registered.
    async fn commit(&self, node: &NodeId, store_id: &str, about: NodeAbout) -> Result<u64, NoSession> {
        // A master that has just started may have accepted the connection before it had applied the revocation.
        let key = self.peer.certificate.as_deref().map(keys::fingerprint);
        if key.is_some_and(|key| self.ctx.consensus.state().is_revoked(&key)) {
            return Err(refused(KEY_REVOKED, "this node's key was revoked"));
        }
        let known = {
            let state = self.ctx.consensus.state();
            state.node(node).map(|n| {
                let same_about = NodeAbout {
                    free_bytes: 0,
                    labels: state.configured_labels(node).cloned().unwrap_or_default(),
                    ..n.about.clone()
                } == NodeAbout {
                    free_bytes: 0,
                    ..about.clone()
                };
                (
                    n.incarnation,
                    n.store_id == store_id && n.status == NodeStatus::Up && same_about,
                )
            })
        };
        let left = self.ctx.sessions.facts().has_left(node);
        if let Some((incarnation, true)) = known
            && !left
        {
            // The state already has this registration, so no entry is needed. A quorum must still confirm the
            // leadership.
            return match self.ctx.consensus.read_index().await {
                Ok(_) => Ok(incarnation),
                Err(_) => Err(NoSession::Redirect),
            };
        }
        let command = Mutation::RegisterNode {
            node: node.clone(),
            store_id: store_id.to_owned(),
            expected_incarnation: known.map_or(0, |(incarnation, _)| incarnation),
            about,
        }
        .at(self.ctx.now_ms());
        match self.ctx.consensus.commit(&command).await {
            Ok(reply) => match reply {
                Reply::Registered { incarnation } => Ok(incarnation),
                Reply::NodeIdTaken { .. } => Err(refused(
                    "node_id_taken",
                    format!("another client registered as {node} at the same time"),
                )),
                other => Err(refused(
                    "not_registered",
                    format!("the state machine returned {other:?}"),
                )),
            },
            Err(ProposeError::TooLarge { bytes }) => Err(refused(
                "invalid_register",
                format!("the node's registration has {bytes} bytes, which is too large for a log entry"),
            )),
            // The node retries, here or at the next leader. Registering twice is harmless.
            Err(error) => {
                tracing::debug!(%node, %error, "a registration was not committed");
                Err(NoSession::Redirect)
            }
        }
    }
}
