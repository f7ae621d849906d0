//! Pull-through. Requests for the same files share one pull, which continues if they disconnect.

use super::{Hub, reply::Reply};
use crate::{policy::Caller, task::TaskFailure};
use axum::http::StatusCode;
use mooncake_proto::{
    MAX_PULLS,
    api::{CommitTree, TreeFile},
    catalog::MAIN,
    digest::Digest,
    failure::Code,
    ids::{MAX_MODEL_COMPONENT_BYTES, ModelRef},
    pb::session::{self as pb, PullKind},
};
use mooncake_runtime::task::spawn;
use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::sync::watch;

pub(super) const MAX_PULL_TIME: Duration = Duration::from_secs(24 * 3600);
/// After a pull has failed, requests that can be served without it do not retry it for this long.
const FAILURE_TTL: Duration = Duration::from_secs(30);
/// Like `FAILURE_TTL`, but after a refused signature, which a retry will not change.
const REFUSAL_TTL: Duration = Duration::from_secs(3600);
const MAX_FAILURES: usize = 1024;

/// Identifies a shared pull: the repository, the revision, the kind, the set of files, and the token if it is scoped.
type Key = (String, String, PullKind, String, Option<Digest>);
/// Set when the pull ends. It has a tree if the leader responded with a listing.
type Outcome = watch::Receiver<Option<Result<Option<Arc<CommitTree>>, TaskFailure>>>;

#[derive(Default)]
pub(super) struct Pulls {
    open: HashMap<Key, Outcome>,
    /// The pulls that failed recently, and until when each counts as failed.
    failed: HashMap<Key, Instant>,
}

/// One request to the leader.
pub(super) struct Pull(pb::Pull, Key);

impl Pull {
    pub(super) fn new(
        caller: &Caller,
        repo: &str,
        revision: &str,
        kind: PullKind,
        file: Option<&TreeFile>,
    ) -> Self {
        let large = file.filter(|file| !mooncake_model_files::is_small(&file.path, file.size_bytes));
        let set = large.map_or_default(|file| mooncake_model_files::weight_set(&file.path));
        let token = caller.token.as_ref().map(|(_, sha256)| *sha256);
        let request = pb::Pull {
            token_sha256: token
                .map(|sha256| sha256.as_bytes().to_vec().into())
                .unwrap_or_default(),
            id: 0,
            repo: repo.into(),
            revision: revision.into(),
            kind: kind.into(),
            path: file.map_or_default(|file| file.path.clone()),
            pinned: None,
        };
        Self(
            request,
            (
                repo.to_ascii_lowercase(),
                revision.into(),
                kind,
                set,
                token.filter(|_| caller.scope.is_some()),
            ),
        )
    }

    /// Asks whether this version of a pin has the file.
    pub(super) fn for_pinned_file(
        caller: &Caller,
        repo: &str,
        commit: &str,
        model: &ModelRef,
        path: &str,
    ) -> Self {
        let Self(mut request, mut key) = Self::new(caller, repo, commit, PullKind::StoredTree, None);
        (request.pinned, request.path, key.3) =
            (Some(model.clone().into()), path.into(), format!("{model} {path}"));
        Self(request, key)
    }
}

impl Hub {
    /// Whether an optional pull is worth trying: the leader is connected, and the same pull has not failed recently.
    pub(super) fn is_promising(&self, Pull(_, key): &Pull) -> bool {
        let failed = self.pulls.lock().failed.get(key).copied();
        self.leader.pulls.is_connected() && failed.is_none_or(|until| until < Instant::now())
    }

    /// Starts or joins a pull. Returns when it ends or when `is_done` is true, because the masters may go down after
    /// this node has staged the files.
    pub(super) async fn pull(
        self: &Arc<Self>,
        pull: Pull,
        is_done: impl Fn() -> bool,
    ) -> Result<Option<Arc<CommitTree>>, Reply> {
        let (repo, revision) = (pull.0.repo.clone(), pull.0.revision.clone());
        if repo.len().max(revision.len()) > MAX_MODEL_COMPONENT_BYTES {
            return Err(Reply::malformed(format!(
                "a name is limited to {MAX_MODEL_COMPONENT_BYTES} bytes"
            )));
        }
        let (mut outcome, mut catalog) = (self.join_pull(pull)?, self.publisher.catalog());
        let staged = async { while catalog.changed().await.is_ok() && !is_done() {} };
        tokio::select! {
            () = staged => Ok(None),
            ended = outcome.wait_for(Option::is_some) => match ended.as_deref() {
                Ok(Some(Err(failure))) => Err(refusal(failure, &repo, &revision)),
                Ok(Some(Ok(tree))) => Ok(tree.clone()),
                _ => Ok(None),
            },
        }
    }

    fn join_pull(self: &Arc<Self>, Pull(request, key): Pull) -> Result<Outcome, Reply> {
        let open = &mut self.pulls.lock().open;
        if let Some(outcome) = open.get(&key) {
            return Ok(outcome.clone());
        }
        if open.len() >= MAX_PULLS {
            return Err(Reply::unavailable(format!(
                "{MAX_PULLS} pulls are running. Try again later"
            )));
        }
        let (done, outcome) = watch::channel(None);
        open.insert(key.clone(), outcome.clone());
        let hub = self.clone();
        spawn(async move {
            let pb::Pull {
                repo, revision, path, ..
            } = &request;
            if request.kind() != PullKind::OutageTree && request.pinned.is_none() {
                tracing::info!(?repo, ?revision, ?path, "pulling for the hub endpoint");
            }
            let late = |_| {
                Err(TaskFailure::transient(
                    Code::Unavailable,
                    "the job is still running. See `mooncakectl jobs list`",
                ))
            };
            let result = tokio::time::timeout(MAX_PULL_TIME, hub.ask_leader(&request)).await;
            let result = result.unwrap_or_else(late);
            let mut pulls = hub.pulls.lock();
            pulls.open.remove(&key);
            pulls
                .failed
                .retain(|other, until| *other != key && *until >= Instant::now());
            if let Err(failure) = &result {
                tracing::warn!(?repo, ?revision, ?path, %failure, "the pull failed");
                if pulls.failed.len() < MAX_FAILURES {
                    // Only a file pull names a fixed commit. A branch can move to a commit with another signature.
                    let is_final = failure.is(Code::SignatureRefused) && request.kind() == PullKind::File;
                    pulls.failed.insert(
                        key,
                        Instant::now() + if is_final { REFUSAL_TTL } else { FAILURE_TTL },
                    );
                }
            }
            done.send_replace(Some(result));
        });
        Ok(outcome)
    }

    async fn ask_leader(&self, request: &pb::Pull) -> Result<Option<Arc<CommitTree>>, TaskFailure> {
        let pulled = self.leader.pulls.pull(request, |model| {
            let (publisher, revision) = (self.publisher.clone(), request.revision.clone());
            self.blocking(move || publisher.pulled(&revision, &model))
        });
        let (json, publisher) = (pulled.await?, self.publisher.clone());
        let stored = self.blocking(move || {
            let tree = Arc::new(serde_json::from_slice(&json).ok()?);
            publisher.trees.put(&tree);
            Some(tree)
        });
        Ok(stored.await.ok().flatten())
    }
}

fn refusal(failure: &TaskFailure, repo: &str, revision: &str) -> Reply {
    let message = format!("cannot pull {repo:?} at {revision:?}: {failure}");
    match Code::parse(&failure.code) {
        Some(Code::SourceNotFound) if revision != MAIN => Reply::not_found("RevisionNotFound", message),
        Some(Code::SourceNotFound | Code::InvalidRequest | Code::SourceInvalid) => {
            Reply::not_found("RepoNotFound", message)
        }
        Some(Code::SourceForbidden | Code::SourceNotAllowed | Code::SignatureRefused) => {
            Reply::denied(StatusCode::FORBIDDEN, message)
        }
        Some(Code::Unavailable | Code::Overloaded) => Reply::unavailable(message),
        // Not a 5xx: the job has used up its attempts, and each retry by the client would start another.
        _ => Reply::error(StatusCode::FAILED_DEPENDENCY, message),
    }
}
