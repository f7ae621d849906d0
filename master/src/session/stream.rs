//! One session, from its first frame to its last.

mod registration;

use super::{identity::Identity, names::RecentNames, orders::OrderSender, policy, standby::Standby};
use crate::{
    consensus::{Leadership, health::Contact},
    context::MasterContext,
    intake::pull::{self, Listings},
    keys,
    leader::{Calls, Violation, convert},
    scheduler::Order,
};
use futures_util::{
    FutureExt, Stream, StreamExt,
    stream::{self, PollNext},
};
use mooncake_proto::{
    MAX_PULLS, MAX_SESSION_FRAME_BYTES,
    failure::Code,
    hello::{HelloStream, PeerInfo, Purpose},
    ids::NodeId,
    pb::session as pb,
    pb::session::{master_frame, node_frame, node_session_server as server},
};
use mooncake_runtime::task::spawn;
use registration::NoSession;
use std::{
    collections::VecDeque,
    io,
    pin::{Pin, pin},
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::{
    sync::{Mutex, Semaphore, mpsc, watch},
    task::JoinSet,
    time::MissedTickBehavior,
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

/// Maximum sessions: ten times the largest intended fleet, since each costs three small tasks.
const MAX_SESSIONS: usize = 10_000;
/// Longest wait for the first frame.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of frames that wait for the network, per session. With blobs, they take at most a few MiB.
const FRAME_QUEUE: usize = 8;
/// Assignments queued behind blobs, per session. A full queue makes the scheduler retry.
const ORDER_QUEUE: usize = 256;
/// Queued heartbeats: one in flight, one due, and the response to the node's.
const HEARTBEAT_QUEUE: usize = 3;
/// The maximum number of frames from a node that wait for the reconciler to finish a plan.
const MAX_BACKLOG: usize = 16;
/// Silence checks per session timeout, in addition to the one at its expiry.
const SILENCE_CHECKS: u32 = 4;
/// A check this late means that this process stalled, not the node.
const OWN_STALL: Duration = Duration::from_secs(1);

/// Serves the sessions that come in until `cancel`.
pub(crate) async fn serve<S>(
    ctx: Arc<MasterContext>,
    incoming: S,
    cancel: CancellationToken,
) -> Result<(), tonic::transport::Error>
where
    S: Stream<Item = io::Result<HelloStream>> + Send + 'static,
{
    let identity = pb::identity_server::IdentityServer::new(Identity(ctx.clone()));
    let standby = Standby {
        ctx: ctx.clone(),
        cancel: cancel.clone(),
        capacity: Semaphore::new(MAX_SESSIONS),
    };
    let service = Service {
        ctx,
        cancel: cancel.clone(),
        room: Arc::new(Semaphore::new(MAX_SESSIONS)),
        listings: Arc::default(),
        names: Arc::default(),
    };
    let service = server::NodeSessionServer::new(service)
        .max_decoding_message_size(MAX_SESSION_FRAME_BYTES)
        .max_encoding_message_size(MAX_SESSION_FRAME_BYTES);
    mooncake_proto::hello::grpc_server()
        .add_service(service)
        .add_service(identity)
        .add_service(pb::standby_server::StandbyServer::new(standby))
        .serve_with_incoming_shutdown(incoming, cancel.cancelled_owned())
        .await
}

struct Service {
    ctx: Arc<MasterContext>,
    cancel: CancellationToken,
    room: Arc<Semaphore>,
    listings: Arc<Listings>,
    names: Arc<Mutex<RecentNames>>,
}

type Frames = Pin<Box<dyn Stream<Item = Result<pb::MasterFrame, Status>> + Send>>;

#[tonic::async_trait]
impl server::NodeSession for Service {
    type OpenStream = Frames;

    async fn open(&self, request: Request<Streaming<pb::NodeFrame>>) -> Result<Response<Frames>, Status> {
        let peer = match request.extensions().get::<PeerInfo>() {
            Some(peer) if peer.purpose == Purpose::Session => peer.clone(),
            _ => {
                return Err(Status::permission_denied(
                    "this connection was not opened for a node session",
                ));
            }
        };
        let room = self.room.clone().try_acquire_owned();
        let room = room
            .map_err(|_| Status::resource_exhausted(format!("{MAX_SESSIONS} nodes are connected already")))?;
        let (frames, frame_queue) = mpsc::channel(FRAME_QUEUE);
        let (heartbeats, heartbeat_queue) = mpsc::channel(HEARTBEAT_QUEUE);
        let opening = Opening {
            ctx: self.ctx.clone(),
            peer,
            inbound: request.into_inner(),
            frames,
            heartbeats,
            // A child token, so that ending one session does not end the others.
            cancel: self.cancel.child_token(),
            pulls: JoinSet::new(),
            listings: self.listings.clone(),
            names: self.names.clone(),
        };
        spawn(async move {
            opening.run().await;
            drop(room);
        });
        // Heartbeats overtake other frames.
        let frames = stream::select_with_strategy(
            ReceiverStream::new(heartbeat_queue),
            ReceiverStream::new(frame_queue),
            |(): &mut ()| PollNext::Left,
        );
        let frames = frames.map(|body| Ok(pb::MasterFrame { body: Some(body) }));
        Ok(Response::new(Box::pin(frames)))
    }
}

type Body = master_frame::Body;

struct Opening {
    ctx: Arc<MasterContext>,
    peer: PeerInfo,
    inbound: Streaming<pb::NodeFrame>,
    frames: mpsc::Sender<Body>,
    heartbeats: mpsc::Sender<Body>,
    cancel: CancellationToken,
    pulls: JoinSet<()>,
    listings: Arc<Listings>,
    names: Arc<Mutex<RecentNames>>,
}

impl Opening {
    async fn run(mut self) {
        self.ctx
            .consensus
            .health()
            .heard_node(&self.peer.node_id, Contact::Search);
        let first = tokio::time::timeout(REGISTER_TIMEOUT, self.inbound.message()).await;
        let register = match first {
            Ok(Ok(Some(pb::NodeFrame {
                body: Some(node_frame::Body::Register(register)),
            }))) => register,
            Ok(Ok(Some(_))) => {
                return self
                    .refuse("register_first", "the first frame must be Register")
                    .await;
            }
            _ => return,
        };
        let no_progress = Duration::from_millis(self.ctx.options.scheduler.no_progress_ms);
        let calls = Arc::new(Calls::new(&self.frames, no_progress));
        let push_address = (register.push_url.clone(), register.push_secret.clone());
        let (node, about) = match convert::register(&register) {
            Ok(checked) => checked,
            Err(why) => return self.refuse("invalid_register", &why).await,
        };
        if self.peer.node_id != node.as_str() {
            let why = format!(
                "the connection was opened by {}, not by {node}",
                self.peer.node_id
            );
            return self.refuse("node_id_mismatch", &why).await;
        }
        let (orders, order_queue) = mpsc::channel(ORDER_QUEUE);
        let is_new = self.ctx.consensus.state().node(&node).is_none();
        match self.register(&node, &register, about, orders).await {
            Ok((number, leadership, incarnation)) => {
                self.ctx
                    .sessions
                    .facts_mut()
                    .set_push_address(&node, number, push_address);
                if is_new {
                    self.ctx.sessions.facts_mut().expect_no_engines(&node, number);
                }
                let session = Registered {
                    node,
                    number,
                    incarnation,
                    leadership,
                    calls,
                };
                self.serve(session, order_queue).await;
            }
            Err(NoSession::Redirect) => self.redirect().await,
            Err(NoSession::Refused(code, why)) => {
                tracing::warn!(%node, code, why, "refused a node session");
                self.refuse(code, &why).await;
            }
        }
    }

    async fn refuse(&self, code: &str, message: &str) {
        let frame = Body::Refused(pb::Refused {
            code: code.into(),
            message: message.into(),
        });
        let _ = self.frames.send(frame).await;
    }

    async fn redirect(&self) {
        let own_id = self.ctx.consensus.identity().node_id;
        let leader = self.ctx.consensus.leadership().borrow().leader.clone();
        let leader_address = leader
            .filter(|l| l.id != own_id)
            .map_or_default(|l| l.rpc_address);
        let _ = self
            .frames
            .send(Body::Redirect(pb::Redirect { leader_address }))
            .await;
    }

    async fn serve(mut self, session: Registered, order_queue: mpsc::Receiver<Order>) {
        let Registered {
            node,
            number,
            incarnation,
            leadership,
            calls,
        } = &session;
        let _closed = calls.closed.drop_guard_ref();
        tracing::info!(%node, incarnation, software = self.peer.software, "node connected");
        let guard = LostGuard {
            ctx: self.ctx.clone(),
            node: node.clone(),
            number: *number,
        };
        self.ctx.wake.notify_one();
        let welcome = self.welcome(leadership, *incarnation);
        let mut revocations = keys::current_revocations(&self.ctx);
        let first = Body::Revocations(revocations.borrow_and_update().clone());
        for frame in [Body::Welcome(welcome), first] {
            if self.frames.send(frame).await.is_err() {
                return;
            }
        }
        let revocations = spawn(send_revocations(revocations, self.frames.clone()));
        self.ctx
            .sessions
            .facts_mut()
            .accept_calls(node, *number, calls.clone());
        self.ctx.sessions.reprobe.notify_one();
        let beats = spawn(beat(self.heartbeats.clone(), self.ctx.clone()));
        let sender = OrderSender {
            ctx: self.ctx.clone(),
            node: node.clone(),
            term: leadership.term,
            frames: self.frames.clone(),
            cancel: self.cancel.clone(),
        };
        let orders = spawn(sender.run(order_queue));
        let policies = spawn(policy::push(
            self.ctx.clone(),
            self.names.clone(),
            node.clone(),
            self.frames.clone(),
        ));
        let levels = spawn(super::orders::send_levels(
            self.ctx.clone(),
            node.clone(),
            self.frames.clone(),
        ));
        let why = self.listen(&session).await;
        revocations.abort();
        levels.abort();
        policies.abort();
        beats.abort();
        orders.abort();
        match why {
            End::Closed(why) => tracing::info!(%node, why, "node disconnected"),
            End::Violation(why) => {
                tracing::warn!(%node, why, "closing the session: the node violated the protocol");
                self.refuse("protocol", &why).await;
            }
            End::NotLeader => {
                tracing::debug!(%node, "sending the node to the next leader");
                self.redirect().await;
            }
        }
        drop(guard);
    }

    fn welcome(&self, leadership: &Leadership, incarnation: u64) -> pb::Welcome {
        let cluster = self.ctx.consensus.cluster();
        pb::Welcome {
            term: leadership.term,
            recovery_epoch: self.ctx.consensus.state().recovery_epoch(),
            incarnation,
            master_id: cluster.me.node_id.to_string(),
            heartbeat_interval_ms: self.ctx.options.heartbeat_interval.as_millis() as u32,
            sends_revocations: true,
            node_count: self.ctx.consensus.state().node_count() as u32,
            master_addresses: cluster.members.into_iter().map(|m| m.rpc_address).collect(),
        }
    }

    /// Receives frames until the session ends. Heartbeats get their response even while the frames before them wait.
    async fn listen(&mut self, session: &Registered) -> End {
        let (ctx, mut backlog) = (self.ctx.clone(), VecDeque::new());
        // Why the stream has ended, once it has. The frames that arrived before the end are still processed.
        let mut closed = None;
        let mut leadership = self.ctx.consensus.leadership();
        let (timeout, term) = (ctx.options.session_timeout, session.leadership.term);
        let health = ctx.consensus.health();
        let (mut heard, mut confirmed) = (Instant::now(), Instant::now());
        // These futures are created outside the loop, so that each frame does not register their wakers again.
        let cancel = self.cancel.clone();
        let mut cancelled = pin!(cancel.cancelled());
        let mut deposed = pin!(leadership.wait_for(|l| !l.is_serving || l.term != term).map(drop));
        let mut check = pin!(tokio::time::sleep(timeout / SILENCE_CHECKS));
        loop {
            tokio::select! {
                biased;
                () = &mut cancelled => {
                    let leads = {
                        let now = self.ctx.consensus.leadership();
                        let now = now.borrow();
                        now.is_serving && now.term == term
                    };
                    let why = "replaced by a newer session, or this master is shutting down";
                    return if leads { End::Closed(why.into()) } else { End::NotLeader };
                }
                () = &mut deposed => return End::NotLeader,
                _turn = ctx.sessions.planning.read(), if !backlog.is_empty() || closed.is_some() => {
                    heard = Instant::now();
                    for frame in backlog.drain(..) {
                        match self.take(session, frame) {
                            Ok(None) => {}
                            Ok(Some(end)) => return end,
                            Err(Violation(why)) => return End::Violation(why),
                        }
                    }
                    if let Some(why) = closed {
                        return End::Closed(why);
                    }
                }
                frame = self.inbound.message(), if backlog.len() < MAX_BACKLOG && closed.is_none() => match frame {
                    Ok(Some(frame)) => {
                        heard = Instant::now();
                        health.heard_node(&self.peer.node_id, Contact::Session);
                        ctx.consensus.succession().record_node();
                        if let Some(node_frame::Body::Heartbeat(beat)) = &frame.body && !health.is_in_doubt() {
                            // Respond, so that the node can measure the round trip. If the queue is full, the node gets
                            // a heartbeat anyway.
                            let _ = self.heartbeats.try_send(Body::Heartbeat(pb::Heartbeat {
                                answers: beat.sequence,
                                ..Default::default()
                            }));
                        }
                        backlog.push_back(frame);
                    }
                    Ok(None) => closed = Some("the node closed the stream".to_owned()),
                    Err(status) => closed = Some(format!("the stream broke: {}", status.message())),
                },
                () = &mut check => {
                    if !health.is_in_doubt() || check.deadline().elapsed() > OWN_STALL {
                        confirmed = Instant::now();
                    } else if confirmed.elapsed() > timeout {
                        return End::NotLeader;
                    }
                    if check.deadline().elapsed() > OWN_STALL || !backlog.is_empty() {
                        heard = Instant::now();
                    }
                    let Some(left) = timeout.checked_sub(heard.elapsed()) else {
                        return End::Closed(format!("nothing was heard for {} ms", heard.elapsed().as_millis()));
                    };
                    check.as_mut().reset((Instant::now() + left.min(timeout / SILENCE_CHECKS)).into());
                }
            }
        }
    }

    fn pull(&mut self, node: &NodeId, request: pb::Pull) {
        while self.pulls.try_join_next().is_some() {}
        if self.pulls.len() < MAX_PULLS {
            self.pulls.spawn(
                pull::serve(
                    self.ctx.clone(),
                    self.listings.clone(),
                    node.clone(),
                    request,
                    self.frames.clone(),
                )
                .boxed(),
            );
            return;
        }
        let message = format!("this node is already pulling {MAX_PULLS} models. Try again later");
        let _ = self.frames.try_send(Body::Pulled(pb::Pulled {
            id: request.id,
            finished: true,
            failure: Some(pull::failure(Code::Overloaded, message)),
            ..Default::default()
        }));
    }

    fn take(&mut self, session: &Registered, frame: pb::NodeFrame) -> Result<Option<End>, Violation> {
        let Registered { node, number, .. } = session;
        let (ctx, number) = (&self.ctx, *number);
        match frame.body {
            Some(node_frame::Body::Heartbeat(beat)) => {
                ctx.sessions
                    .facts_mut()
                    .heartbeat(node, number, beat.free_bytes, ctx.now_ms());
            }
            Some(node_frame::Body::Transports(told)) => {
                ctx.sessions.facts_mut().transports_changed(node, number, told)?
            }
            Some(node_frame::Body::Holdings(holdings)) => {
                let complete = holdings.inventory_complete;
                ctx.sessions.facts_mut().holdings(
                    node,
                    number,
                    holdings.holdings,
                    complete,
                    (Instant::now(), ctx.now_ms()),
                )?;
                ctx.wake.notify_one();
                ctx.sessions.replan.notify_one();
            }
            Some(node_frame::Body::Reports(batch)) => {
                let mut facts = ctx.sessions.facts_mut();
                let state = ctx.consensus.state();
                let mut ended = false;
                for report in batch.reports {
                    ended |= report.outcome() != pb::TaskOutcome::Running;
                    facts.report(
                        &state,
                        &ctx.metrics,
                        node,
                        number,
                        report,
                        (Instant::now(), ctx.now_ms()),
                    )?;
                }
                if ended {
                    ctx.wake.notify_one();
                }
                if std::mem::take(&mut facts.has_new_routes) {
                    ctx.sessions.replan.notify_one();
                    ctx.sessions.reprobe.notify_one();
                }
            }
            Some(node_frame::Body::Goodbye(goodbye)) => {
                let mut facts = ctx.sessions.facts_mut();
                facts.goodbye(
                    &ctx.consensus.state(),
                    node,
                    number,
                    &goodbye.reason,
                    ctx.now_ms(),
                );
                drop(facts);
                ctx.consensus
                    .health()
                    .heard_node(&self.peer.node_id, Contact::Goodbye);
                ctx.wake.notify_one();
                return Ok(Some(End::Closed(format!("it said goodbye: {}", goodbye.reason))));
            }
            Some(node_frame::Body::Response(response)) => session.calls.receive(response),
            Some(node_frame::Body::Reclaim(request)) => {
                ctx.sessions
                    .facts_mut()
                    .request_space(node, number, request, ctx.now_ms())?;
                ctx.sessions.replan.notify_one();
            }
            Some(node_frame::Body::Engines(json)) => {
                ctx.sessions.facts_mut().set_engines(node, number, &json)?;
                ctx.sessions.engines_changed.notify_one();
            }
            Some(node_frame::Body::PassedOver(json)) => {
                ctx.sessions.facts_mut().set_passed_over(node, number, &json)?
            }
            Some(node_frame::Body::UnconfirmedLinks(json)) => {
                ctx.sessions
                    .facts_mut()
                    .set_unconfirmed_links(node, number, &json)?;
                ctx.wake.notify_one();
            }
            Some(node_frame::Body::Awaited(json)) => {
                ctx.sessions.facts_mut().set_waiters(node, number, &json)?;
                ctx.sessions.replan.notify_one();
                ctx.wake.notify_one();
            }
            Some(node_frame::Body::RevocationsStored(changed_ms)) => ctx
                .sessions
                .facts_mut()
                .set_revocations_stored(node, number, changed_ms),
            Some(node_frame::Body::Pull(request)) => self.pull(node, request),
            Some(node_frame::Body::Register(_)) => return Err(Violation("Register was sent twice".into())),
            // Unknown frames from a newer client are safe to ignore.
            None => {}
        }
        Ok(None)
    }
}

/// A stream whose node has been registered.
struct Registered {
    node: NodeId,
    number: u64,
    incarnation: u64,
    leadership: Leadership,
    calls: Arc<Calls>,
}

enum End {
    Closed(String),
    Violation(String),
    NotLeader,
}

/// Records the loss of the session when dropped, however the session ends.
struct LostGuard {
    ctx: Arc<MasterContext>,
    node: NodeId,
    number: u64,
}

impl Drop for LostGuard {
    fn drop(&mut self) {
        self.ctx
            .sessions
            .facts_mut()
            .lost(&self.node, self.number, Instant::now());
        self.ctx.wake.notify_one();
    }
}

/// Sends the revocations whenever they change.
async fn send_revocations(mut revocations: watch::Receiver<pb::Revocations>, frames: mpsc::Sender<Body>) {
    while revocations.changed().await.is_ok()
        && let Ok(permit) = frames.reserve().await
    {
        permit.send(Body::Revocations(revocations.borrow_and_update().clone()));
    }
}

/// Sends heartbeats while a quorum confirms this leader. Runs on a task of its own, and ends when the stream does.
async fn beat(heartbeats: mpsc::Sender<Body>, ctx: Arc<MasterContext>) {
    let mut ticks = tokio::time::interval(ctx.options.heartbeat_interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut sequence = 0;
    loop {
        ticks.tick().await;
        if ctx.consensus.health().is_in_doubt() {
            continue;
        }
        sequence += 1;
        let beat = Body::Heartbeat(pb::Heartbeat {
            sequence,
            ..Default::default()
        });
        if let Err(mpsc::error::TrySendError::Closed(_)) = heartbeats.try_send(beat) {
            return;
        }
    }
}
