//! Asks the leader for a model that this node lacks. A request continues across sessions.

use crate::task::TaskFailure;
use mooncake_proto::{
    MAX_PULLS, failure::Code, ids::ModelRef, pb::session as pb, pb::session::node_frame::Body,
};
use std::time::Duration;
use tokio::sync::{broadcast, mpsc, watch};

/// How long a pull waits for a session with a leader. It is long enough for a failover.
const LEADER_TIMEOUT: Duration = Duration::from_secs(20);
const MAX_ATTEMPTS: usize = 20;
const RETRY_PAUSE: Duration = Duration::from_millis(500);

#[derive(Clone)]
pub(crate) struct Pulls {
    /// The latest session whose leader supports pulls. It is closed when that session ends.
    session: watch::Sender<Option<mpsc::Sender<Body>>>,
    responses: broadcast::Sender<pb::Pulled>,
}

impl Default for Pulls {
    fn default() -> Self {
        Self {
            session: watch::Sender::default(),
            responses: broadcast::Sender::new(8 * MAX_PULLS),
        }
    }
}

impl Pulls {
    pub(super) fn attach(&self, session: mpsc::Sender<Body>) {
        self.session.send_replace(Some(session));
    }

    pub(super) fn deliver(&self, response: pb::Pulled) {
        let _ = self.responses.send(response);
    }

    /// Whether a request would reach a leader now.
    pub(crate) fn is_connected(&self) -> bool {
        self.session.borrow().as_ref().is_some_and(|out| !out.is_closed())
    }

    /// Asks the leader to stage a model on this node, and waits until every job for it has ended here. Returns the file
    /// listing, if the leader sent one. `resolved` is called with the model when a job exists, and again when the last
    /// job has ended.
    pub(crate) async fn pull<F: Future>(
        &self,
        request: &pb::Pull,
        resolved: impl Fn(ModelRef) -> F,
    ) -> Result<Vec<u8>, TaskFailure> {
        let mut last = TaskFailure::transient(
            Code::Unavailable,
            "no leader that supports pull-through is reachable. Check the masters",
        );
        for _ in 0..MAX_ATTEMPTS {
            let Ok(Some(session)) = tokio::time::timeout(LEADER_TIMEOUT, self.open_session()).await else {
                break;
            };
            let (id, mut responses) = (rand::random(), self.responses.subscribe());
            let (request, mut tree) = (
                pb::Pull {
                    id,
                    ..request.clone()
                },
                Vec::new(),
            );
            let _ = session.send(Body::Pull(request)).await;
            while let Some(response) = tokio::select! {
                biased;
                response = responses.recv() => response.ok(),
                () = session.closed() => None,
            } {
                if response.id != id {
                    continue;
                }
                if let Some(failure) = response.failure {
                    last = TaskFailure::retryable(&failure.code, failure.message);
                    match Code::parse(&last.code) {
                        Some(Code::Unavailable | Code::Overloaded) => break,
                        _ => return Err(last),
                    }
                }
                if let Some(model) = response.model {
                    resolved(model.into()).await;
                }
                tree.extend_from_slice(&response.tree);
                if response.finished {
                    return Ok(tree);
                }
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        Err(last)
    }

    async fn open_session(&self) -> Option<mpsc::Sender<Body>> {
        let mut sessions = self.session.subscribe();
        let open = sessions.wait_for(|session| session.as_ref().is_some_and(|out| !out.is_closed()));
        open.await.ok()?.clone()
    }
}
