//! One connection to one master, from connecting until it ends.

use super::{
    blobs::Blobs,
    dialer::Ended,
    masters::{Masters, OPEN_TIMEOUT},
    pump::{Facts, pump},
    requests::Requests,
};
use crate::{
    executor::{Assignment, Executor, OrderError},
    store::EpochError,
};
use futures_util::{FutureExt, Stream};
use mooncake_proto::{
    MAX_SESSION_FRAME_BYTES,
    hello::{HelloConfig, HelloError},
    pb::session as pb,
    pb::session::{
        master_frame::Body as MasterBody, node_frame::Body as NodeBody,
        node_session_client::NodeSessionClient,
    },
};
use mooncake_runtime::task::{spawn, spawn_blocking};
use std::{
    error::Error,
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};
use tokio::{
    sync::{Semaphore, mpsc},
    time::Instant,
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

/// The timeout for the response to the registration. The master waits for a commit, and up to 10 s for an earlier
/// session with this node id to end.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(12);
/// The capacity of the outgoing frame queue, which amounts to a few MiB at most. A slow master blocks only the task
/// that sends reports (the pump), not the node.
const OUTBOUND_FRAMES: usize = 8;
/// The master counts as dead after this many heartbeat intervals without any frame from it.
const SILENT_INTERVALS: u32 = 3;
/// The minimum silence after which the master counts as dead. A busy machine can delay frames for almost this long.
const LEAST_SILENCE: Duration = Duration::from_secs(1);
/// The shortest and longest heartbeat interval that a master may request.
const HEARTBEAT_INTERVAL_RANGE: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(30));
/// The heartbeat interval to use if the master sets none.
const DEFAULT_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// The timeout for the store calls of a registration, which may wait for the disk. Registration fails without the
/// fencing token, while the free space falls back to the latest sample.
const FACTS_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for sending the goodbye message at shutdown.
const GOODBYE_TIMEOUT: Duration = Duration::from_secs(1);
/// The allowance for framing overhead, on top of the largest frame.
const FRAME_SLACK_BYTES: usize = 64 << 10;

/// The settings and handles that all connections to the masters share.
pub(super) struct Fixed {
    /// The configured master addresses.
    pub(super) masters: Vec<String>,
    pub(super) hello: Arc<HelloConfig>,
    /// The registration message, without the fields that are filled in for each connection.
    pub(super) register: pb::Register,
    pub(super) facts: Facts,
    pub(super) executor: Executor,
    pub(super) leader: super::Leader,
    /// The latest sample of the store's free space. Another task samples it, because querying a disk may block.
    pub(super) free_bytes: Arc<AtomicU64>,
    /// The latest sample of the store's capacity.
    pub(super) capacity_bytes: Arc<AtomicU64>,
    /// This and `fence_slot` allow one store call of each kind at a time, so that a hung disk occupies a bounded number
    /// of threads.
    pub(super) space_slot: Arc<Semaphore>,
    pub(super) fence_slot: Arc<Semaphore>,
    pub(super) round_trips: super::RoundTrips,
    /// The node's main runtime, on which reports are sent and the leader's requests are handled.
    pub(super) main: tokio::runtime::Handle,
    pub(super) stop: CancellationToken,
}

/// How a connection ended.
#[derive(Clone, Debug)]
pub(super) enum LinkEnd {
    /// This process is stopping, and has sent its goodbye.
    Stopped,
    /// The outcome to pass to the dialer, and a message for the log.
    Ended(Ended, String),
    /// The master belongs to another cluster. The string is a message for the log.
    Foreign(String),
    /// The master refuses this node.
    Refused { code: String, message: String },
}

fn unreachable(why: impl ToString) -> LinkEnd {
    LinkEnd::Ended(Ended::Unreachable, why.to_string())
}

/// Connects to `address`, registers, and runs the session until it ends. `registered` is called with the master's
/// welcome.
pub(super) async fn run(
    fixed: &Fixed,
    masters: &mut Masters,
    address: &str,
    blobs: &mut Blobs,
    registered: impl FnOnce(&pb::Welcome),
) -> LinkEnd {
    let (data, data_rx) = mpsc::channel(OUTBOUND_FRAMES);
    let (beats, beats_rx) = mpsc::channel(1);
    let outbound = Outbound {
        beats: beats_rx,
        data: data_rx,
        beats_end: false,
    };

    let register = tokio::select! {
        () = fixed.stop.cancelled() => return LinkEnd::Stopped,
        register = fixed.register_now() => register,
    };
    let Some(register) = register else {
        return unreachable(format!(
            "this node's own store did not respond within {} s: is its disk stuck?",
            FACTS_TIMEOUT.as_secs()
        ));
    };
    if data.send(node_frame(NodeBody::Register(register))).await.is_err() {
        return unreachable("the stream to the master closed before the registration was sent");
    }
    let channel = tokio::select! {
        () = fixed.stop.cancelled() => return LinkEnd::Stopped,
        connected = masters.connect(address) => match connected {
            Ok(channel) => channel,
            Err(status) if status.code() == tonic::Code::FailedPrecondition => {
                return LinkEnd::Foreign(status.message().into());
            }
            Err(status) => return open_failure(&status),
        },
    };
    fixed.leader.revocations.expect_list();
    let mut client = NodeSessionClient::new(channel)
        .max_decoding_message_size(MAX_SESSION_FRAME_BYTES + FRAME_SLACK_BYTES);
    let opened = tokio::select! {
        () = fixed.stop.cancelled() => return LinkEnd::Stopped,
        opened = tokio::time::timeout(OPEN_TIMEOUT, client.open(outbound)) => opened,
    };
    let mut inbound = match opened {
        Ok(Ok(response)) => response.into_inner(),
        Ok(Err(status)) => return open_failure(&status),
        Err(_) => return unreachable(format!("no response within {} s", OPEN_TIMEOUT.as_secs())),
    };
    let first = tokio::select! {
        () = fixed.stop.cancelled() => return LinkEnd::Stopped,
        first = tokio::time::timeout(WELCOME_TIMEOUT, inbound.message()) => first,
    };
    let welcome = match first {
        Err(_) => {
            return unreachable(format!(
                "no response to the registration within {} s",
                WELCOME_TIMEOUT.as_secs()
            ));
        }
        Ok(Err(status)) => return open_failure(&status),
        Ok(Ok(None)) => return unreachable("the master closed the session without a response"),
        Ok(Ok(Some(frame))) => match frame.body {
            Some(MasterBody::Welcome(welcome)) => welcome,
            Some(MasterBody::Redirect(r)) => return redirected(r),
            Some(MasterBody::Refused(r)) => {
                return LinkEnd::Refused {
                    code: r.code,
                    message: r.message,
                };
            }
            _ => {
                return unreachable(
                    "the master's first frame is neither a welcome nor a redirect: is it a newer version?",
                );
            }
        },
    };
    let (store, epoch) = (fixed.facts.store.clone(), welcome.recovery_epoch);
    match ask(&fixed.fence_slot, FACTS_TIMEOUT, move || store.enter_epoch(epoch)).await {
        Some(Ok(())) => {}
        Some(Err(why @ EpochError::Old { .. })) => {
            return LinkEnd::Ended(Ended::Refused, why.to_string());
        }
        Some(Err(why)) => {
            return unreachable(format!(
                "this node cannot store its master's recovery epoch: {why}"
            ));
        }
        None => {
            return unreachable(format!(
                "this node's own store did not save its master's recovery epoch within {} s: is its disk stuck?",
                FACTS_TIMEOUT.as_secs()
            ));
        }
    }
    registered(&welcome);
    if !welcome.sends_revocations {
        fixed.leader.revocations.update(&pb::Revocations::default());
    }
    let interval = match welcome.heartbeat_interval_ms {
        0 => DEFAULT_HEARTBEAT_INTERVAL,
        ms => Duration::from_millis(ms.into()).clamp(HEARTBEAT_INTERVAL_RANGE.0, HEARTBEAT_INTERVAL_RANGE.1),
    };

    blobs.restart();
    fixed.round_trips.restart();
    let (free_bytes, round_trips) = (fixed.free_bytes.clone(), fixed.round_trips.clone());
    let _heart = AbortOnDropHandle::new(spawn(heart(beats, interval, free_bytes, round_trips)));
    let (mut requests, responses) = Requests::new(fixed.executor.clone(), fixed.main.clone());
    let mut pump = AbortOnDropHandle::new(
        fixed
            .main
            .spawn(pump(fixed.facts.clone(), responses, data.clone()).boxed()),
    );
    let engines = super::pump::list(
        fixed.leader.engines.shown.subscribe(),
        pb::node_frame::Body::Engines,
        data.downgrade(),
    );
    let passed_over = super::pump::list(
        fixed.leader.passed_over.subscribe(),
        pb::node_frame::Body::PassedOver,
        data.downgrade(),
    );
    let links = super::pump::list(
        fixed.leader.unconfirmed_links.subscribe(),
        pb::node_frame::Body::UnconfirmedLinks,
        data.downgrade(),
    );
    let awaited = super::pump::list(
        fixed.leader.awaited.all.subscribe(),
        pb::node_frame::Body::Awaited,
        data.downgrade(),
    );
    let stored = super::pump::stored_revocations(fixed.leader.revocations.stored_ms(), data.downgrade());
    let downlink = &fixed.facts.store.resources().downlink;
    // Clear the transfer ranks, because those from the previous session may be out of date.
    downlink.set_levels(Vec::new());
    let _lists = AbortOnDropHandle::new(fixed.main.spawn(
        async { ((), (), (), (), ()) = tokio::join!(engines, passed_over, links, awaited, stored) }.boxed(),
    ));
    let silence = (interval * SILENT_INTERVALS).max(LEAST_SILENCE);
    let mut deadline = Instant::now() + silence;
    let mut takeover = std::pin::pin!(masters.registered(address, &welcome));
    loop {
        let message = tokio::select! {
            biased;
            () = fixed.stop.cancelled() => {
                drop(pump);
                goodbye(data, &mut inbound).await;
                return LinkEnd::Stopped;
            }
            message = inbound.message() => message,
            // The pump ends only if the stream closes, which `inbound` also reports, or through a bug. End the session,
            // because the master would otherwise get only heartbeats.
            ended = &mut pump => {
                return lost(match ended {
                    Ok(()) => "the stream to the master closed".into(),
                    Err(e) => format!("a bug in mooncake_client stopped this node's reports ({e}); please report it"),
                });
            }
            leader_address = &mut takeover => return redirected(pb::Redirect { leader_address }),
            () = tokio::time::sleep_until(deadline) => {
                return lost(format!("the master was silent for {} ms", silence.as_millis()));
            }
        };
        let frame = match message {
            Ok(Some(frame)) => frame,
            Ok(None) => return lost("the master closed the session".into()),
            Err(status) => return lost(format!("the connection broke: {}", describe(&status))),
        };
        deadline = Instant::now() + silence;
        match frame.body {
            Some(MasterBody::BlobPart(part)) => {
                if let Err(e) = blobs.add(part) {
                    return confused(&e.to_string());
                }
            }
            Some(MasterBody::Order(order)) => {
                if let Err(e) = take_assignment(fixed, blobs, order) {
                    return confused(&e);
                }
            }
            Some(MasterBody::Request(request)) => requests.accept(request),
            Some(MasterBody::Reclaimed(response)) => {
                fixed.executor.reclaimer().response.send_replace(response);
            }
            // The leader changed.
            Some(MasterBody::Redirect(r)) => return redirected(r),
            Some(MasterBody::Refused(r)) => {
                return LinkEnd::Refused {
                    code: r.code,
                    message: r.message,
                };
            }
            Some(MasterBody::Heartbeat(beat)) => {
                if beat.answers != 0 {
                    fixed
                        .round_trips
                        .answered(beat.answers, std::time::Instant::now());
                }
            }
            Some(MasterBody::Policy(mut policy)) => {
                masters.adopt(&mut policy);
                fixed.leader.policy.replace(policy, &fixed.facts.store);
                fixed.leader.pulls.attach(requests.out.clone());
            }
            Some(MasterBody::Revocations(list)) => fixed.leader.revocations.update(&list),
            Some(MasterBody::Pulled(response)) => fixed.leader.pulls.deliver(response),
            Some(MasterBody::Ranks(json)) => {
                downlink.set_levels(serde_json::from_slice(&json).unwrap_or_default())
            }
            Some(MasterBody::Welcome(_)) => {}
            // A frame type from a newer master. It can be ignored, because the master learns the node's state from its
            // reports.
            None => tracing::debug!("ignoring a frame type that this version does not know"),
        }
    }
}

/// Passes a task assignment to the executor. On `Err` the session must reconnect, so that the master resends everything.
fn take_assignment(fixed: &Fixed, blobs: &mut Blobs, mut order: pb::Order) -> Result<(), String> {
    let bucket_copies = std::mem::take(&mut order.bucket_copies);
    let model = order.model.clone().map(mooncake_proto::ids::ModelRef::from);
    match &order.body {
        Some(pb::order::Body::Acquire(a)) => {
            blobs.touch(&a.manifest_digest);
            blobs.touch(&a.sources_digest);
        }
        Some(pb::order::Body::Replicate(r)) => blobs.touch(&r.manifest_digest),
        _ => {}
    }
    match Assignment::from_wire(order, |digest| blobs.get(digest)) {
        Ok(mut assignment) => {
            assignment.bucket_copies = bucket_copies;
            fixed.executor.assign(assignment);
            Ok(())
        }
        Err(e @ OrderError::MissingBlob) => {
            let model = model.map(|m| m.to_string()).unwrap_or_default();
            Err(format!("cannot read the task assignment for {model}: {e}"))
        }
        Err(e @ OrderError::Malformed(_)) => {
            // Do not reconnect, because a new session would resend the same frame.
            let model = model.map(|m| m.to_string()).unwrap_or_default();
            tracing::error!(%model, "ignored a task assignment that cannot be read: {e}; are the masters a newer version?");
            Ok(())
        }
    }
}

fn lost(why: String) -> LinkEnd {
    LinkEnd::Ended(Ended::Lost, why)
}

/// Ends a session whose master sent invalid frames. It counts as `Unreachable` rather than `Lost`, so that the next
/// dial does not skip the pause.
fn confused(why: &str) -> LinkEnd {
    LinkEnd::Ended(
        Ended::Unreachable,
        format!("the master sent invalid frames: {why}"),
    )
}

fn redirected(r: pb::Redirect) -> LinkEnd {
    if r.leader_address.is_empty() {
        return LinkEnd::Ended(Ended::NoLeader, "the master knows no leader yet".into());
    }
    match mooncake_proto::ids::NodeId::parse(&r.leader_address) {
        Ok(_) => LinkEnd::Ended(
            Ended::Redirected(r.leader_address.clone()),
            format!("the leader is {}", r.leader_address),
        ),
        Err(e) => unreachable(format!("the master names a leader that cannot be dialled: {e}")),
    }
}

fn open_failure(status: &tonic::Status) -> LinkEnd {
    if let Some((code, message)) = refusal(status) {
        return LinkEnd::Refused { code, message };
    }
    unreachable(describe(status))
}

/// Finds a handshake refusal in the chain of causes.
fn refusal(error: &(dyn Error + 'static)) -> Option<(String, String)> {
    let mut next = Some(error);
    while let Some(error) = next {
        let hello = error.downcast_ref::<HelloError>().or_else(|| {
            // An `io::Error` does not name the error it carries as its source.
            error
                .downcast_ref::<io::Error>()?
                .get_ref()?
                .downcast_ref::<HelloError>()
        });
        if let Some(HelloError::Refused { code, message }) = hello {
            return Some((code.clone(), message.clone()));
        }
        next = error.source();
    }
    None
}

/// Describes an error by its innermost cause, such as "Connection refused". The outer errors only name the layer that
/// noticed it.
fn describe(status: &tonic::Status) -> String {
    if status.source().is_none() && !status.message().is_empty() {
        return status.message().into();
    }
    let mut last: &dyn Error = status;
    while let Some(source) = last.source() {
        last = source;
    }
    let text = last.to_string();
    if text.is_empty() { status.to_string() } else { text }
}

async fn heart(
    beats: mpsc::Sender<pb::NodeFrame>,
    interval: Duration,
    free_bytes: Arc<AtomicU64>,
    round_trips: super::RoundTrips,
) {
    let mut ticks = tokio::time::interval(interval);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    for sequence in 1.. {
        ticks.tick().await;
        let beat = pb::Heartbeat {
            sequence,
            free_bytes: free_bytes.load(Ordering::Relaxed),
            answers: 0,
        };
        let at = std::time::Instant::now();
        match beats.try_send(node_frame(NodeBody::Heartbeat(beat))) {
            Ok(()) => round_trips.sent(sequence, at),
            // One queued heartbeat is enough.
            Err(mpsc::error::TrySendError::Full(_)) => {}
            Err(mpsc::error::TrySendError::Closed(_)) => return,
        }
    }
}

async fn goodbye(data: mpsc::Sender<pb::NodeFrame>, inbound: &mut tonic::Streaming<pb::MasterFrame>) {
    let farewell = async {
        let bye = pb::Goodbye {
            reason: "the process is shutting down".into(),
        };
        let _ = data.send(node_frame(NodeBody::Goodbye(bye))).await;
        drop(data);
        // Wait until the master closes its half of the stream, which it does after reading ours.
        while let Ok(Some(_)) = inbound.message().await {}
    };
    let _ = tokio::time::timeout(GOODBYE_TIMEOUT, farewell).await;
}

fn node_frame(body: NodeBody) -> pb::NodeFrame {
    pb::NodeFrame { body: Some(body) }
}

impl Fixed {
    async fn register_now(&self) -> Option<pb::Register> {
        let (store, free, capacity) = (
            self.facts.store.clone(),
            self.free_bytes.clone(),
            self.capacity_bytes.clone(),
        );
        let space = ask(&self.space_slot, FACTS_TIMEOUT, move || {
            if let Ok(bytes) = store.available_bytes() {
                free.store(bytes, Ordering::Relaxed);
            }
            if let Ok(bytes) = store.capacity_bytes() {
                capacity.store(bytes, Ordering::Relaxed);
            }
        });
        let store = self.facts.store.clone();
        let fence = ask(&self.fence_slot, FACTS_TIMEOUT, move || store.highest_fence());
        let (_, highest_fence) = tokio::join!(space, fence);
        Some(pb::Register {
            master_disk_ids: self.leader.policy.master_disk_ids(),
            push_url: self.leader.push_url.clone(),
            push_secret: self.leader.push_secret.clone(),
            capacity_bytes: self.capacity_bytes.load(Ordering::Relaxed),
            free_bytes: self.free_bytes.load(Ordering::Relaxed),
            highest_fence: Some(highest_fence?.into()),
            transports: self.facts.transports.clone().now().names,
            ..self.register.clone()
        })
    }
}

/// Runs a call that may hang, once its slot is free. Returns `None` on timeout; the call then continues and keeps the
/// slot.
async fn ask<T: Send + 'static>(
    turn: &Arc<Semaphore>,
    patience: Duration,
    question: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let answer = async {
        let turn = turn.clone().acquire_owned().await.ok()?;
        let asked = spawn_blocking(move || {
            let answer = question();
            drop(turn);
            answer
        });
        asked.await.ok()
    };
    tokio::time::timeout(patience, answer).await.ok().flatten()
}

/// The outgoing stream of a session. Heartbeats take priority over other frames. The stream ends when `data` closes,
/// even if `beats` is still open.
struct Outbound {
    beats: mpsc::Receiver<pb::NodeFrame>,
    data: mpsc::Receiver<pb::NodeFrame>,
    beats_end: bool,
}

impl Stream for Outbound {
    type Item = pb::NodeFrame;
    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<pb::NodeFrame>> {
        if !self.beats_end {
            match self.beats.poll_recv(cx) {
                Poll::Ready(Some(beat)) => return Poll::Ready(Some(beat)),
                Poll::Ready(None) => self.beats_end = true,
                Poll::Pending => {}
            }
        }
        self.data.poll_recv(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::StreamExt;

    #[tokio::test]
    async fn heartbeats_are_sent_before_other_queued_frames() {
        let (data, data_rx) = mpsc::channel(8);
        let (beats, beats_rx) = mpsc::channel(1);
        let mut stream = Outbound {
            beats: beats_rx,
            data: data_rx,
            beats_end: false,
        };
        let holdings = node_frame(NodeBody::Holdings(pb::Holdings::default()));
        let beat = node_frame(NodeBody::Heartbeat(pb::Heartbeat::default()));
        data.send(holdings.clone()).await.unwrap();
        data.send(holdings.clone()).await.unwrap();
        beats.send(beat.clone()).await.unwrap();
        assert_eq!(stream.next().await, Some(beat.clone()));
        assert_eq!(stream.next().await, Some(holdings.clone()));
        beats.send(beat.clone()).await.unwrap();
        drop(data);
        assert_eq!(stream.next().await, Some(beat));
        assert_eq!(stream.next().await, Some(holdings));
        assert_eq!(stream.next().await, None);
    }

    #[tokio::test]
    async fn hung_store_call_times_out_and_occupies_one_thread() {
        let turn = Arc::new(Semaphore::new(1));
        let (answer, hangs) = std::sync::mpsc::channel::<u32>();
        let short = Duration::from_millis(20);
        assert_eq!(ask(&turn, short, move || hangs.recv().unwrap()).await, None);
        let asked = Arc::new(AtomicU64::new(0));
        let second = asked.clone();
        let question = move || second.fetch_add(1, Ordering::Relaxed);
        assert_eq!(ask(&turn, short, question).await, None, "the first has the turn");
        assert_eq!(asked.load(Ordering::Relaxed), 0, "it was not even begun");
        answer.send(1).unwrap();
        assert_eq!(ask(&turn, Duration::from_secs(60), || 7).await, Some(7));
    }

    #[test]
    fn handshake_refusal_is_found_in_nested_errors() {
        let hello = HelloError::Refused {
            code: "wrong_secret".into(),
            message: "m".into(),
        };
        let status = tonic::Status::from_error(Box::new(io::Error::from(hello)));
        assert_eq!(refusal(&status), Some(("wrong_secret".into(), "m".into())));
        let other = tonic::Status::from_error(Box::new(io::Error::from(io::ErrorKind::ConnectionRefused)));
        assert_eq!(refusal(&other), None);
    }
}
