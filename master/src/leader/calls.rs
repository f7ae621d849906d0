//! Request and response calls from the leader to a node, carried by the node's session.

use super::convert::bounded;
use mooncake_proto::{
    failure::Code,
    manifest::MAX_BODY_BYTES,
    pb::session as pb,
    wire::session::{self as wire, master_frame::Body},
};
use mooncake_state::Cause;
use parking_lot::Mutex;
use std::collections::HashMap;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

/// Why a call produced no data.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CallError {
    #[error("the node is not connected")]
    Disconnected,
    #[error("its mooncake_client is too old for this operation. Upgrade it")]
    Unsupported,
    #[error("{message}")]
    Failed { message: String, cause: Cause },
}

impl CallError {
    pub fn failed(code: Code, message: impl Into<String>) -> Self {
        Self::Failed {
            message: message.into(),
            cause: Cause::new(code.name(), ""),
        }
    }

    pub fn cause(&self) -> Option<&Cause> {
        match self {
            Self::Failed { cause, .. } => Some(cause),
            Self::Disconnected | Self::Unsupported => None,
        }
    }

    pub fn is(&self, code: Code) -> bool {
        self.cause().is_some_and(|cause| cause.is(code))
    }
}

pub(crate) type CallResult = Result<Vec<u8>, CallError>;

/// The calls of one session.
pub(crate) struct Calls {
    /// Weak, so that a call does not keep the stream open.
    frames: mpsc::WeakSender<Body>,
    supported: bool,
    /// Canceled when the session ends.
    pub(crate) closed: CancellationToken,
    pending: Mutex<Pending>,
}

#[derive(Default)]
struct Pending {
    last_id: u64,
    /// The data received so far, and the caller.
    calls: HashMap<u64, (Vec<u8>, oneshot::Sender<CallResult>)>,
}

/// Tells the node to stop if the caller gives up.
struct CancelOnDrop<'a>(&'a Calls, u64);

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        let Self(calls, id) = *self;
        if calls.pending.lock().calls.remove(&id).is_some()
            && let Some(frames) = calls.frames.upgrade()
        {
            let body = Some(pb::request::Body::Cancel(true));
            let _ = frames.try_send(Body::Request(pb::Request { id, body }));
        }
    }
}

impl Calls {
    pub(crate) fn new(frames: &mpsc::Sender<Body>, supported: bool) -> Self {
        Self {
            frames: frames.downgrade(),
            supported,
            closed: CancellationToken::new(),
            pending: Mutex::default(),
        }
    }

    pub(crate) async fn call(&self, body: pb::request::Body) -> CallResult {
        if !self.supported {
            return Err(CallError::Unsupported);
        }
        let (caller, response) = oneshot::channel();
        let id = {
            let pending = &mut *self.pending.lock();
            pending.last_id += 1;
            pending.calls.insert(pending.last_id, (Vec::new(), caller));
            pending.last_id
        };
        let _cancel = CancelOnDrop(self, id);
        let exchange = async {
            let request = Body::Request(pb::Request { id, body: Some(body) });
            self.frames.upgrade()?.send(request).await.ok()?;
            response.await.ok()
        };
        let result = self.closed.run_until_cancelled(exchange).await;
        result.flatten().unwrap_or(Err(CallError::Disconnected))
    }

    /// Sends a frame that has no response, unless the session has ended.
    pub(crate) async fn send(&self, body: Body) {
        if let Some(frames) = self.frames.upgrade() {
            self.closed.run_until_cancelled(frames.send(body)).await;
        }
    }

    pub(crate) fn receive(&self, response: wire::Response) {
        let calls = &mut self.pending.lock().calls;
        let Some((mut data, caller)) = calls.remove(&response.id) else {
            return;
        };
        data.extend_from_slice(&response.data);
        let result = match response.failure {
            Some(failure) => Err(CallError::Failed {
                cause: Cause::new(bounded(failure.code), bounded(failure.private_detail)),
                message: bounded(failure.message),
            }),
            None if data.len() > MAX_BODY_BYTES => Err(CallError::failed(
                Code::LimitExceeded,
                format!("the listing exceeds {MAX_BODY_BYTES} bytes. Select fewer files"),
            )),
            None if response.more => {
                calls.insert(response.id, (data, caller));
                return;
            }
            None => Ok(data),
        };
        let _ = caller.send(result);
    }
}
