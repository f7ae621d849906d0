//! Handles the leader's requests: check, describe or delete a copy, sample usage and space, list a source, connect to a peer.

use super::{Assignment, Executor, Payload, run::undecodable, store_failure, usage};
use crate::{
    signatures::Unchecked,
    source::Comparison,
    store::{Depth, Fence, LocalCopy, Sampled, StoreError},
    task::{SourceFailure, TaskFailure, blocking},
};
use mooncake_proto::{
    api::{ListSource, SourceListing},
    failure::Code,
    ids::ModelRef,
    pb::session as pb,
    pb::session::request::Body,
};
use mooncake_runtime::task::spawn;
use prost::Message;
use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};
use tokio::sync::watch;

/// The concurrency limit for each of: starting checks, inspections and deletions. Each of these occupies a thread.
pub(super) const MAX_CHECKS: usize = 4;
/// The maximum number of models whose file headers are read concurrently to build a summary.
pub(super) const MAX_SUMMARIES: usize = 2;
/// A request fails if the disk makes no progress for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);
/// The timeout for finding a copy's signer or summary. The leader waits only two seconds for an inspection, so a slow
/// detail is omitted.
const DETAILS_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a deletion waits for the model's task to stop, and the polling interval.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
const STOP_POLL: Duration = Duration::from_millis(10);

impl Executor {
    /// Handles one request, and returns the response's data. Dropping the future abandons the request. `progress` is
    /// signaled whenever a check has read something.
    pub(crate) async fn handle(
        &self,
        request: Option<Body>,
        progress: watch::Sender<()>,
    ) -> Result<Vec<u8>, SourceFailure> {
        let transfer = &self.shared.transfer;
        match request {
            Some(Body::Check(check)) => self.check(check, progress).await?,
            Some(Body::Purge(purge)) => self.purge(purge).await?,
            Some(Body::Inspect(inspect)) => return Ok(self.inspect(inspect).await?.encode_to_vec()),
            Some(Body::SampleUsage(model_id)) => {
                self.shared.sample_usage(model_id, Sampled::AllFiles).await?
            }
            Some(Body::Fit(wanted)) => return Ok(self.shared.preview_reclaim(wanted).await?.encode_to_vec()),
            Some(Body::Access(source)) => transfer.check_access(source).await?,
            Some(Body::Dial(peer)) => transfer.dial(peer.into()).await?,
            Some(Body::List(json)) => {
                let request = serde_json::from_slice(&json).map_err(|_| undecodable("list request"))?;
                return Ok(serde_json::to_vec(&self.list(request).await?).expect("plain data"));
            }
            Some(Body::Cancel(_)) | None => return Err(undecodable("request").into()),
        }
        Ok(Vec::new())
    }

    /// Lists a source, and compares its bytes with a sealed version if the request has one.
    async fn list(&self, request: ListSource) -> Result<SourceListing, SourceFailure> {
        let (transfer, version, scope) = (&self.shared.transfer, request.compare_with, request.scope.clone());
        let mut listing = transfer.list(request).await?;
        if let Some(version) = version {
            let mut copies = self.shared.store.copies().into_iter();
            let comparison = Comparison {
                listed: listing.manifest.clone(),
                version,
                copy: copies.find(|copy| copy.manifest_digest() == version.manifest),
                downlink: self.shared.store.resources().downlink.clone(),
            };
            listing.has_sealed_bytes = Some(transfer.compare(comparison, scope).await?);
        }
        Ok(listing)
    }

    /// Text to append to the failure's message, which only callers without a team scope may see.
    pub(crate) fn private_detail(&self, failure: &TaskFailure) -> Option<String> {
        self.shared.private_detail(failure)
    }

    async fn check(&self, check: pb::Check, progress: watch::Sender<()>) -> Result<(), TaskFailure> {
        let (model, mut advanced) = (
            ModelRef::from(check.model.unwrap_or_default()),
            progress.subscribe(),
        );
        let work = async {
            if check.reread {
                self.join_check(&model, Depth::Full, &progress).await?;
            }
            // Check for changed files even after a full reread, because the reread can take hours.
            let local_copy = self.join_check(&model, Depth::Changed, &progress).await?;
            let (copy, slot) = (
                local_copy.clone(),
                self.shared.checks.clone().acquire_owned().await,
            );
            blocking(move || {
                let _slot = slot;
                if let Some((reason, _)) = copy.damage() {
                    return Err(lost(reason));
                }
                if copy.seal_if_whole().map(Into::into) != check.seal {
                    return Err(lost("the copy does not match the seal"));
                }
                if check.for_job {
                    copy.note_use();
                }
                Ok(())
            })
            .await??;
            if let Some(verifier) = self.shared.verifier().filter(|_| check.for_job) {
                let progress = progress.clone();
                let progress = Arc::new(move |_| progress.send_replace(()));
                verifier
                    .verify(&local_copy, Some(&check.origin), Unchecked::Undeclared, progress)
                    .await?;
            }
            Ok(())
        };
        let stalled = async {
            while tokio::time::timeout(STALL_TIMEOUT, advanced.changed())
                .await
                .is_ok()
            {}
        };
        tokio::select! {
            biased;
            result = work => result,
            () = stalled => Err(stall()),
        }
    }

    /// Returns a published copy once it has been checked. Fails at the first damage, while the store's check
    /// continues.
    async fn join_check(
        &self,
        model: &ModelRef,
        depth: Depth,
        progress: &watch::Sender<()>,
    ) -> Result<Arc<LocalCopy>, TaskFailure> {
        let (store, model) = (self.shared.store.clone(), model.clone());
        let slot = self.shared.checks.clone().acquire_owned().await;
        let started = blocking(move || {
            let _slot = slot;
            match store.start_check(&model, 0..usize::MAX, depth) {
                Err(StoreError::Closed { .. }) => Ok(None),
                other => other.map_err(|error| store_failure(&error)),
            }
        });
        let gone = || lost("the copy is no longer on the disk");
        let (copy, ticket) = started.await??.ok_or_else(gone)?;
        let report = |bytes| {
            if bytes > 0 {
                progress.send_replace(());
            }
            !copy.has_wrong_file()
        };
        copy.checked(ticket, report).await;
        match copy.damage().filter(|_| copy.has_wrong_file()) {
            Some((reason, _)) => Err(lost(reason)),
            None => copy.is_published().then_some(copy).ok_or_else(gone),
        }
    }

    async fn inspect(
        &self,
        inspect: pb::Inspect,
    ) -> Result<mooncake_proto::pb::session::CopyInfo, TaskFailure> {
        let shared = self.shared.clone();
        let copy = shared.store.find(&inspect.model.unwrap_or_default().into());
        let copy = copy.filter(|copy| copy.is_published());
        let copy =
            copy.ok_or_else(|| TaskFailure::transient(Code::CopyLost, "the copy is no longer on the disk"))?;
        let summary = (!inspect.with_manifest).then(|| {
            let (copy, shared) = (copy.clone(), shared.clone());
            // The read continues after the timeout, so that the next request finds the result.
            let read = spawn(async move {
                let _summary_slot = shared.summaries.try_acquire().ok()?;
                let _slot = shared.inspections.acquire().await;
                blocking(move || copy.summary()).await.ok()?
            });
            tokio::time::timeout(DETAILS_TIMEOUT, read)
        });
        let signer = match shared.verifier().filter(|_| !inspect.with_manifest) {
            Some(verifier) => tokio::time::timeout(DETAILS_TIMEOUT, verifier.signer(&copy))
                .await
                .ok()
                .flatten(),
            None => None,
        };
        let summary = match summary {
            Some(read) => read
                .await
                .ok()
                .and_then(|read| serde_json::to_vec(&read.ok()??).ok()),
            None => None,
        };
        let slot = shared.inspections.clone().acquire_owned().await;
        blocking(move || {
            let _slot = slot;
            copy.sample_usage(Sampled::AllFiles, shared.is_linked(copy.model()));
            let manifest = inspect.with_manifest.then(|| copy.encode_manifest());
            let manifest = manifest
                .transpose()
                .map_err(|error| super::store_failure(&error))?;
            Ok(mooncake_proto::pb::session::CopyInfo {
                manifest: manifest.unwrap_or_default().into(),
                seal: copy.published_seal().map(Into::into),
                holds: shared.holds(&copy).map(Into::into).collect(),
                signer: signer.unwrap_or_default(),
                summary: summary.unwrap_or_default().into(),
            })
        })
        .await?
    }

    async fn purge(&self, purge: pb::Purge) -> Result<(), TaskFailure> {
        let model = ModelRef::from(purge.model.unwrap_or_default());
        let fence = Fence::from(purge.fence.unwrap_or_default());
        let unused_since = purge
            .unless_used_since
            .map(|time| usage::local_time(time, SystemTime::now()));
        let payload = Payload::Revoke("the model is being deleted".into());
        self.assign(Assignment::new(model.clone(), 0, fence, 0, payload));
        // A task that is still running after this fails when the store closes its files.
        let stopped = async {
            while self.wants(&model) {
                tokio::time::sleep(STOP_POLL).await;
            }
        };
        let _ = tokio::time::timeout(STOP_TIMEOUT, stopped).await;
        let shared = self.shared.clone();
        let work = async {
            let slot = self.shared.deletions.clone().acquire_owned().await;
            blocking(move || {
                let _slot = slot;
                let (store, publisher) = (&shared.store, shared.publisher.as_ref());
                let lock = store.find(&model).filter(|_| purge.unless_in_use).map(|copy| {
                    let lock = copy.lock_if_unused();
                    let was_used = unused_since.is_some() && copy.is_published() && copy.last_use() > unused_since;
                    lock.filter(|_| !was_used && !shared.is_linked(&model))
                });
                let exclusion = store.exclude_leases(&model);
                if matches!(lock, Some(None)) || (purge.unless_in_use && exclusion.is_err()) {
                    tracing::info!(%model, "not evicting a model that is in use, or was used since it was pruned");
                    return Ok(());
                }
                let _exclusion = exclusion.map_err(|why| TaskFailure::transient(Code::DeleteFailed, why))?;
                // Refuse if an old pin still links to the copy. The masters cannot check this, because they protect
                // only the pins that they know.
                if let Some(link) = publisher.and_then(|publisher| publisher.inherited_link(&model)) {
                    let why = format!(
                        "a pin inherited from a lost cluster still links to it. Delete {} first",
                        link.display()
                    );
                    return Err(TaskFailure::transient(Code::DeleteFailed, why));
                }
                let delete = || store.delete(&model, fence);
                publisher
                    .map_or_else(delete, |publisher| publisher.unlinked(&model, delete))
                    .map_err(|error| TaskFailure::transient(Code::DeleteFailed, error.to_string()))?;
                tracing::info!(%model, evicted = purge.unless_in_use, "model deleted");
                Ok(())
            })
            .await?
        };
        tokio::time::timeout(STALL_TIMEOUT, work)
            .await
            .map_err(|_| stall())?
    }
}

fn lost(reason: impl Into<String>) -> TaskFailure {
    TaskFailure::transient(Code::CopyLost, reason.into())
}

fn stall() -> TaskFailure {
    let message = format!(
        "no progress for {} s. Check for a hung disk or mount",
        STALL_TIMEOUT.as_secs()
    );
    TaskFailure::transient(Code::DiskError, message)
}
