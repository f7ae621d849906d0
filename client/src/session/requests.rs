//! Runs the leader's requests for the length of one session, and relays this node's requests for space.

use crate::{executor::Executor, task::TaskFailure};
use bytes::Bytes;
use futures_util::FutureExt;
use mooncake_proto::{
    MAX_NODE_REQUESTS, MAX_SESSION_FRAME_BYTES, failure::Code, pb::session as pb,
    pb::session::node_frame::Body,
};
use std::{collections::HashMap, panic::AssertUnwindSafe, time::Duration};
use tokio::{
    runtime::Handle,
    sync::{mpsc, watch},
};
use tokio_util::task::AbortOnDropHandle;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct Requests {
    executor: Executor,
    runtime: Handle,
    /// The queue of frames to the leader. The pump reads it, and sends any pending inventory changes first.
    pub(super) out: mpsc::Sender<Body>,
    running: HashMap<u64, AbortOnDropHandle<()>>,
    _relay: AbortOnDropHandle<()>,
}

impl Requests {
    pub(super) fn new(executor: Executor, runtime: Handle) -> (Self, mpsc::Receiver<Body>) {
        let (out, frames) = mpsc::channel(MAX_NODE_REQUESTS);
        let _relay = AbortOnDropHandle::new(runtime.spawn(relay(executor.clone(), out.clone()).boxed()));
        (
            Self {
                executor,
                runtime,
                out,
                running: HashMap::new(),
                _relay,
            },
            frames,
        )
    }

    pub(super) fn accept(&mut self, pb::Request { id, body }: pb::Request) {
        self.running
            .retain(|other, task| *other != id && !task.is_finished());
        if matches!(body, Some(pb::request::Body::Cancel(_))) {
            return;
        }
        if self.running.len() >= MAX_NODE_REQUESTS {
            let busy =
                TaskFailure::transient(Code::Overloaded, "too many requests are running. Try again later");
            let _ = self.out.try_send(failed(&self.executor, id, &busy.into()));
            return;
        }
        let (executor, out) = (self.executor.clone(), self.out.clone());
        let task = self.runtime.spawn(
            async move {
                let is_check = matches!(body, Some(pb::request::Body::Check(_)));
                let progress = watch::Sender::new(());
                let result = tokio::select! {
                    result = AssertUnwindSafe(executor.handle(body, progress.clone())).catch_unwind() => {
                        result.unwrap_or_else(|_| Err(crate::task::internal("a panic").into()))
                    }
                    () = report_progress(progress.subscribe(), id, &out), if is_check => return,
                };
                let mut rest = match result {
                    Ok(data) => Bytes::from(data),
                    Err(failure) => return drop(out.send(failed(&executor, id, &failure)).await),
                };
                loop {
                    let data = rest.split_to(rest.len().min(MAX_SESSION_FRAME_BYTES / 4));
                    let more = !rest.is_empty();
                    let response = pb::Response {
                        id,
                        failure: None,
                        data,
                        more,
                    };
                    if out.send(Body::Response(response)).await.is_err() || !more {
                        return;
                    }
                }
            }
            .boxed(),
        );
        self.running.insert(id, AbortOnDropHandle::new(task));
    }
}

/// Periodically tells the leader that a check is making progress. Returns when the session ends.
async fn report_progress(mut progress: watch::Receiver<()>, id: u64, out: &mpsc::Sender<Body>) {
    loop {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        let response = pb::Response {
            id,
            more: true,
            ..Default::default()
        };
        if progress.borrow_and_update().has_changed() && out.send(Body::Response(response)).await.is_err() {
            return;
        }
    }
}

fn failed(executor: &Executor, id: u64, failure: &crate::task::SourceFailure) -> Body {
    let refusal = failure
        .refusal
        .as_ref()
        .and_then(|refusal| serde_json::to_vec(refusal).ok());
    Body::Response(pb::Response {
        id,
        failure: Some(pb::Failure {
            private_detail: executor.private_detail(failure).unwrap_or_default(),
            refusal: refusal.unwrap_or_default().into(),
            ..crate::executor::wire_failure(failure)
        }),
        ..Default::default()
    })
}

async fn relay(executor: Executor, out: mpsc::Sender<Body>) {
    let mut requests = executor.reclaimer().request.subscribe();
    requests.mark_changed();
    let mut is_open = false;
    while requests.changed().await.is_ok() {
        // An empty request withdraws the last one.
        let request = requests.borrow_and_update().clone();
        let was_open = std::mem::replace(&mut is_open, request.is_some());
        let Some(request) = request.or(was_open.then(pb::Reclaim::default)) else {
            continue;
        };
        let _ = out.send(Body::Reclaim(request)).await;
    }
}
