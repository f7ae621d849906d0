//! Request and response calls from the leader to a node, carried by the node's session.
//!
//! A call fails if the node sends nothing for it within its timeout, even if the session's heartbeats continue.

use super::convert::bounded;
use mooncake_proto::{
    LISTING_TIMEOUT,
    api::Refusal,
    failure::Code,
    manifest::MAX_BODY_BYTES,
    pb::session::{self as pb, master_frame::Body, request::Body as Request},
};
use mooncake_state::Cause;
use parking_lot::Mutex;
use std::{collections::HashMap, time::Duration};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, timeout_at},
};
use tokio_util::sync::CancellationToken;

/// The timeout of requests that read little or nothing from the disk.
const QUICK_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout of requests that work on the disk. It is over ten minutes, because a node fails such a request itself
/// after ten minutes without progress, with a more detailed error.
const DISK_TIMEOUT: Duration = Duration::from_secs(660);
/// The minimum timeout of a check, which is long enough for several of a node's progress reports.
const MIN_CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a call produced no data.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CallError {
    #[error("the node is not connected")]
    Disconnected,
    #[error("{message}")]
    Failed {
        message: String,
        cause: Cause,
        refusal: Option<Box<Refusal>>,
    },
}

fn bounded_refusal(mut refusal: Box<Refusal>) -> Box<Refusal> {
    (refusal.by, refusal.words) = (bounded(refusal.by), bounded(refusal.words));
    refusal
}

impl CallError {
    pub fn failed(code: Code, message: impl Into<String>) -> Self {
        Self::Failed {
            message: message.into(),
            cause: Cause::new(code.name(), ""),
            refusal: None,
        }
    }

    pub fn cause(&self) -> Option<&Cause> {
        match self {
            Self::Failed { cause, .. } => Some(cause),
            Self::Disconnected => None,
        }
    }

    pub fn is(&self, code: Code) -> bool {
        self.cause().is_some_and(|cause| cause.is(code))
    }
}

pub(crate) type CallResult = Result<Vec<u8>, CallError>;

/// The calls of one session.
pub(crate) struct Calls {
    /// The sender is weak, so that a call does not keep the stream open.
    frames: mpsc::WeakSender<Body>,
    check_timeout: Duration,
    /// Canceled when the session ends.
    pub(crate) closed: CancellationToken,
    pending: Mutex<Pending>,
}

#[derive(Default)]
struct Pending {
    last_id: u64,
    /// The data received so far, when the last of it came, and the caller.
    calls: HashMap<u64, (Vec<u8>, Instant, oneshot::Sender<CallResult>)>,
}

/// Tells the node to stop if the caller gives up.
struct CancelOnDrop<'a>(&'a Calls, u64);

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        let Self(calls, id) = *self;
        if calls.pending.lock().calls.remove(&id).is_some()
            && let Some(frames) = calls.frames.upgrade()
        {
            let body = Some(Request::Cancel(true));
            let _ = frames.try_send(Body::Request(pb::Request { id, body }));
        }
    }
}

impl Calls {
    /// `no_progress` is `--no-progress-s`.
    pub(crate) fn new(frames: &mpsc::Sender<Body>, no_progress: Duration) -> Self {
        Self {
            frames: frames.downgrade(),
            check_timeout: match no_progress {
                Duration::ZERO => DISK_TIMEOUT,
                limit => limit.clamp(MIN_CHECK_TIMEOUT, DISK_TIMEOUT),
            },
            closed: CancellationToken::new(),
            pending: Mutex::default(),
        }
    }

    pub(crate) async fn call(&self, body: Request) -> CallResult {
        let limit = match body {
            Request::Check(_) => self.check_timeout,
            Request::Purge(_) => DISK_TIMEOUT,
            Request::List(_) => LISTING_TIMEOUT + QUICK_TIMEOUT,
            _ => QUICK_TIMEOUT,
        };
        let (caller, response) = oneshot::channel();
        let id = {
            let pending = &mut *self.pending.lock();
            pending.last_id += 1;
            pending
                .calls
                .insert(pending.last_id, (Vec::new(), Instant::now(), caller));
            pending.last_id
        };
        let _cancel = CancelOnDrop(self, id);
        let exchange = async {
            let request = Body::Request(pb::Request { id, body: Some(body) });
            self.frames.upgrade()?.send(request).await.ok()?;
            response.await.ok()
        };
        let mut exchange = std::pin::pin!(self.closed.run_until_cancelled(exchange));
        loop {
            let heard = self
                .pending
                .lock()
                .calls
                .get(&id)
                .map_or_else(Instant::now, |call| call.1);
            if heard.elapsed() >= limit {
                let message = format!(
                    "no response or progress for {} s. Check its disk and mounts",
                    limit.as_secs()
                );
                return Err(CallError::failed(Code::Timeout, message));
            }
            if let Ok(result) = timeout_at(heard + limit, &mut exchange).await {
                return result.flatten().unwrap_or(Err(CallError::Disconnected));
            }
        }
    }

    /// Sends a frame that has no response, unless the session has ended.
    pub(crate) async fn send(&self, body: Body) {
        if let Some(frames) = self.frames.upgrade() {
            self.closed.run_until_cancelled(frames.send(body)).await;
        }
    }

    pub(crate) fn receive(&self, response: pb::Response) {
        let calls = &mut self.pending.lock().calls;
        let Some((mut data, _, caller)) = calls.remove(&response.id) else {
            return;
        };
        data.extend_from_slice(&response.data);
        let result = match response.failure {
            Some(failure) => Err(CallError::Failed {
                cause: Cause::new(bounded(failure.code), bounded(failure.private_detail)),
                message: bounded(failure.message),
                refusal: serde_json::from_slice(&failure.refusal).ok().map(bounded_refusal),
            }),
            None if data.len() > MAX_BODY_BYTES => Err(CallError::failed(
                Code::LimitExceeded,
                format!("the listing exceeds {MAX_BODY_BYTES} bytes. Select fewer files"),
            )),
            None if response.more => {
                calls.insert(response.id, (data, Instant::now(), caller));
                return;
            }
            None => Ok(data),
        };
        let _ = caller.send(result);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn call_to_a_node_times_out_and_is_canceled_once_progress_reports_stop() {
        let (frames, mut sent) = mpsc::channel(2);
        let calls = Calls::new(&frames, Duration::from_secs(60));
        let requests = [
            (Request::Check(Default::default()), 100, 100 * 50 + 60),
            (Request::Access(String::new()), 0, 30),
            (Request::Inspect(Default::default()), 0, 30),
            (Request::Purge(Default::default()), 0, 660),
        ];
        for (id, (request, reports, seconds)) in (1..).zip(requests) {
            let started = Instant::now();
            let (result, ()) = tokio::join!(calls.call(request), async {
                for _ in 0..reports {
                    tokio::time::sleep(Duration::from_secs(50)).await;
                    calls.receive(pb::Response {
                        id,
                        more: true,
                        ..Default::default()
                    });
                }
            });
            assert!(result.unwrap_err().is(Code::Timeout));
            assert_eq!(started.elapsed().as_secs(), seconds);
            sent.try_recv().unwrap();
            let body = Some(Request::Cancel(true));
            assert_eq!(sent.try_recv(), Ok(Body::Request(pb::Request { id, body })));
        }
    }
}
