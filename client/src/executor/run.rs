//! Runs one task, from its assignment to its outcome.
//!
//! ```text
//! download:  begin -> read source, verify -> ACQUIRED -> (seal) -> publish -> STAGED
//! replicate: begin -> fetch from peers ----------------> (seal) -> publish -> STAGED
//! ```
//! Only the seal needs a master. Without one, a task transfers everything and then waits with no timeout, until it is
//! revoked or the node shuts down.

use super::{
    decide::TaskKind,
    order::{AcquireOrder, Layout, Redacted, ReplicateOrder},
    reclaim::Reclaimer,
    reports::{Live, Outcome, Reports},
    share::Share,
    transfer::{AcquireJob, FetchJob, Transfer},
};
use crate::{
    catalog::Publisher,
    rate::Rate,
    signatures::{self, Unchecked, Verifier},
    store::{
        CopyState, Fence, LocalCopy, NewCopy, PublishError, Rehash, Reusable, Reuse, Salvageable, Store,
        StoreError, crash::broken,
    },
    task::{TaskFailure, blocking},
    transport::PeerAddress,
};
use futures_util::future::join_all;
use mooncake_proto::{
    api::{ListRequest, ListSource},
    failure::Code,
    ids::ModelRef,
    manifest::{Manifest, Seal, Sources},
    pb::session as pb,
};
use std::{
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
};
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;

/// The maximum number of tasks that prepare their staging concurrently. Each blocks a thread, and more would not make
/// the disk faster.
pub(crate) const MAX_BEGINS: usize = 4;
/// The maximum number of concurrent commits. The commit of a repair can take hours, so there must be enough slots left
/// for the others.
pub(crate) const MAX_PUBLISHES: usize = 16;
/// The maximum number of fencing tokens that are persisted concurrently. Each waits for a sync of the same file.
pub(super) const MAX_FENCE_SYNCS: usize = 4;
/// Concurrent removals of staging directories.
pub(super) const MAX_REMOVALS: usize = 2;
/// How often a complete copy that does not reproduce the seal is repaired before the attempt fails. A peer that sends
/// corrupt blocks causes one repair. A second may be bad luck, but a third points to a defect.
const MAX_REPAIRS: u32 = 3;
/// The maximum number of rounds of freeing space for one task. At most `MAX_IDLE_RECLAIMS` of them may make no
/// progress.
pub(super) const MAX_RECLAIMS: u32 = 64;
const MAX_IDLE_RECLAIMS: u32 = 3;

/// The resources and concurrency limits that all tasks of a node share.
pub(super) struct Shared {
    pub(super) store: Store,
    pub(super) transfer: Arc<dyn Transfer>,
    pub(super) reports: Arc<Reports>,
    /// Limits concurrent downloads. They depend only on their sources, so queueing them cannot deadlock. Replications
    /// can wait for each other across nodes, and therefore have no limit.
    pub(super) downloads: Semaphore,
    pub(super) begins: Semaphore,
    pub(super) rehashes: Semaphore,
    pub(super) publishes: Semaphore,
    pub(super) fence_syncs: Semaphore,
    pub(super) removals: Semaphore,
    pub(super) local_copies: Semaphore,
    pub(super) checks: Arc<Semaphore>,
    pub(super) deletions: Arc<Semaphore>,
    pub(super) inspections: Arc<Semaphore>,
    pub(super) summaries: Semaphore,
    pub(super) reclaimer: Reclaimer,
    pub(super) publisher: Option<Arc<Publisher>>,
    pub(super) download_limit: Arc<Rate>,
}

impl Shared {
    pub(super) fn private_detail(&self, failure: &TaskFailure) -> Option<String> {
        failure
            .is(Code::SourceNotAllowed)
            .then(|| self.transfer.allowed_sources())
    }

    /// The signature verifier, if the node has trusted keys.
    pub(super) fn verifier(&self) -> Option<&Arc<Verifier>> {
        self.publisher.as_ref()?.verifier()
    }
}

pub(super) struct Task {
    pub(super) shared: Arc<Shared>,
    pub(super) model: ModelRef,
    pub(super) generation: u64,
    pub(super) fence: Fence,
    pub(super) live: Arc<Live>,
    pub(super) peers: watch::Receiver<Vec<PeerAddress>>,
    pub(super) seal: watch::Receiver<Option<Seal>>,
    pub(super) cancel: CancellationToken,
    pub(super) share: Option<Share>,
    pub(super) origin: String,
    /// Whether the task repairs a damaged copy that the node had published before.
    pub(super) is_repair: bool,
    pub(super) bucket_copies: Vec<pb::BucketCopy>,
    /// The data that remains to be copied from other local models.
    pub(super) reuse: parking_lot::Mutex<Option<Reuse>>,
}

pub(super) struct Failure {
    pub(super) public: TaskFailure,
    /// Text to append to the message, only for callers without a team scope, because it can name other teams' models.
    pub(super) private_detail: String,
}

impl From<TaskFailure> for Failure {
    fn from(public: TaskFailure) -> Self {
        Self {
            public,
            private_detail: String::new(),
        }
    }
}

/// The payload of an assignment that starts a task.
pub(super) enum Work {
    Download(AcquireOrder),
    Replicate(ReplicateOrder),
}

impl Work {
    pub(super) fn kind(&self) -> TaskKind {
        match self {
            Self::Download(_) => TaskKind::Acquire,
            Self::Replicate(_) => TaskKind::Replicate,
        }
    }
}

impl Task {
    /// Runs the task to completion. Returns the seal and the copy's final directory.
    pub(super) async fn run(mut self, work: Work) -> Result<(Seal, PathBuf), Failure> {
        self.finish_check().await?;
        self.is_repair = self
            .shared
            .store
            .find(&self.model)
            .is_some_and(|copy| copy.damage().is_some());
        let result = match work {
            Work::Download(work) => self.download(work).await,
            Work::Replicate(work) => self.replicate(work).await,
        };
        *self.reuse.get_mut() = None;
        if let Some(local_copy) = self.live.copy.get().filter(|a| a.damage().is_some()).cloned() {
            blocking(move || local_copy.abandon_repair()).await?;
        }
        let staged = result?;
        self.check_repaired().await?;
        Ok(staged)
    }

    /// Waits until all damage of a published copy is known, so that one repair covers it.
    async fn finish_check(&self) -> Result<(), TaskFailure> {
        let slot = self.slot(&self.shared.begins).await?;
        let (store, model) = (self.shared.store.clone(), self.model.clone());
        let started = blocking(move || store.start_check_for_repair(&model)).await?;
        drop(slot);
        let Some((copy, ticket)) = started.map_err(|error| store_failure(&error))? else {
            return Ok(());
        };
        let checked = copy.checked(ticket, |bytes| {
            self.live.counters.add_checked(bytes);
            true
        });
        self.cancel
            .run_until_cancelled(checked)
            .await
            .ok_or_else(TaskFailure::canceled)
    }

    /// Checks the signature of a copy after its repair. A copy that predates the node's trusted keys is repaired for
    /// the engines that use it, but no job may count it if it is unsigned.
    async fn check_repaired(&mut self) -> Result<(), TaskFailure> {
        let was_repair = std::mem::take(&mut self.is_repair);
        let Some(copy) = self.live.copy.get().filter(|_| was_repair) else {
            return Ok(());
        };
        let checked = self.check_signature(copy, Unchecked::Undeclared).await;
        checked.map_err(|mut failure| {
            failure.message += ". The node has repaired the copy that it already had";
            failure
        })
    }

    async fn download(&mut self, work: AcquireOrder) -> Result<(Seal, PathBuf), Failure> {
        let shared = self.shared.clone();
        let (copy, own) = {
            let _slot = self.slot(&shared.downloads).await?;
            let sources = work.sources.0.clone();
            // Drop the decoding error: it could quote the source list, which may hold signed URLs.
            let slot = self.slot(&shared.begins).await?;
            let decoded =
                blocking(move || Sources::decode(&sources).map_err(|_| undecodable("source list"))).await??;
            drop(slot);
            // Prefer this download's own source as the origin, because the masters may have sent that of an earlier
            // download.
            if let Some(own) = decoded.0.iter().find(|url| Sources::is_place(url)) {
                self.origin.clone_from(own);
            }
            let copy = self
                .begin(
                    work.layout,
                    work.require_checksums,
                    &decoded.0,
                    Some(work.sources),
                )
                .await?;
            self.read_local_blocks(&copy).await?;
            if copy.have_count() < copy.blocks().len()
                && !decoded.0.is_empty()
                && decoded.0.iter().all(String::is_empty)
            {
                let message = format!(
                    "no node has an intact copy of {}, and its source is not recorded. Distribute it again",
                    self.model
                );
                return Err(TaskFailure::fatal(Code::SourceInvalid, message).into());
            }
            if let Some(share) = self.share.take() {
                self.collect_shares(&copy, share, &decoded).await;
            }
            let job = AcquireJob {
                copy: copy.clone(),
                sources: decoded,
                expected_seal: work.expected_seal,
                live: self.live.clone(),
            };
            let own = shared.transfer.acquire(job, self.cancel.clone()).await?;
            // The download has verified the declared checksums, unless a seal or a local copy let it skip them.
            let unchecked = match work.expected_seal.is_some() || copy.has_donors() {
                true => Unchecked::All,
                false => Unchecked::Undeclared,
            };
            self.check_signature(&copy, unchecked).await?;
            (copy, own)
        };
        let committed = match work.expected_seal {
            // The seal is already committed, and `Transfer::acquire` has compared the copy with it.
            Some(seal) => seal,
            None => {
                tracing::info!(
                    model = %self.model, fence = %self.fence, root = %own.root,
                    "downloaded; waiting for the seal to be committed"
                );
                self.shared
                    .reports
                    .record(&self.model, self.fence, Outcome::Acquired(own), "");
                self.committed_seal().await?
            }
        };
        if own != committed {
            return Err(TaskFailure::fatal(
                Code::SourceChanged,
                format!(
                    "{} was sealed with root {} but this copy, read from its source, has root {}: the source changed \
                     between two downloads; distribute the new content under another revision",
                    self.model, committed.root, own.root
                ),
            ).into());
        }
        match self.publish(copy, committed).await? {
            Ok(path) => Ok((committed, path)),
            Err(e) => Err(publish_failure(&e).into()),
        }
    }

    async fn replicate(&mut self, work: ReplicateOrder) -> Result<(Seal, PathBuf), Failure> {
        let copy = self
            .begin(
                work.layout,
                false,
                &[],
                self.share.as_ref().map(|share| share.sources.clone()),
            )
            .await?;
        let (shared, origin) = (self.shared.clone(), self.origin.clone());
        let Some(verifier) = shared.verifier().filter(|_| self.verifier(&copy).is_some()) else {
            return Ok(self.fetch_and_publish(copy).await?);
        };
        self.cancel = self.cancel.child_token();
        let stop = self.cancel.clone();
        let mut work = std::pin::pin!(self.fetch_and_publish(copy.clone()));
        tokio::select! {
            result = &mut work => Ok(result?),
            refusal = verifier.early_refusal(&copy, &origin) => {
                stop.cancel();
                work.await.map_err(|_| refusal.into())
            }
        }
    }

    async fn fetch_and_publish(
        &mut self,
        local_copy: Arc<LocalCopy>,
    ) -> Result<(Seal, PathBuf), TaskFailure> {
        let mut last = None;
        for _ in 0..=MAX_REPAIRS {
            let staged = matches!(local_copy.state(), CopyState::Staged { .. });
            if !staged && !broken("fetch::skip") {
                let job = FetchJob {
                    copy: local_copy.clone(),
                    peers: self.peers.clone(),
                    seal: self.seal.clone(),
                    live: self.live.clone(),
                };
                match self.share.take() {
                    Some(share) => {
                        self.read_local_blocks(&local_copy).await?;
                        self.fetch_with_share(&local_copy, share, job).await?;
                    }
                    None => {
                        let fetch = self.shared.transfer.fetch(job, self.cancel.clone());
                        let (fetched, rehashed) = tokio::join!(fetch, self.read_local_blocks(&local_copy));
                        fetched.and(rehashed)?;
                    }
                }
            }
            let committed = self.committed_seal().await?;
            if self.verifier(&local_copy).is_some() {
                // A copy that does not match the seal is not published, and its wrong blocks are fetched again.
                let copy = local_copy.clone();
                let slot = self.slot(&self.shared.publishes).await?;
                let is_sealed = blocking(move || copy.seal_if_whole()).await? == Some(committed);
                drop(slot);
                if !is_sealed {
                    continue;
                }
                self.check_signature(&local_copy, Unchecked::All).await?;
            }
            match self.publish(local_copy.clone(), committed).await? {
                Ok(path) => return Ok((committed, path)),
                // Fetch again. The fetch knows the seal by now, and finds out which blocks are wrong.
                Err(e @ (PublishError::RootMismatch { .. } | PublishError::NotWhole { .. }))
                    if !matches!(local_copy.state(), CopyState::Staged { .. }) =>
                {
                    tracing::warn!(model = %self.model, fence = %self.fence, error = %e, "the copy does not reproduce the seal yet");
                    last = Some(e);
                }
                Err(e) => return Err(publish_failure(&e)),
            }
        }
        let unsealed = || {
            let message = "the copy does not reproduce the seal; a retry fetches the blocks that differ";
            TaskFailure::transient(Code::RootMismatch, message)
        };
        Err(last.as_ref().map_or_else(unsealed, publish_failure))
    }

    fn verifier(&self, copy: &LocalCopy) -> Option<&Verifier> {
        self.shared
            .verifier()
            .filter(|_| !(self.is_repair && copy.is_published()))
            .map(Arc::as_ref)
    }

    /// Refuses a model before it takes any space, if it has no signature or if the signature read from its source is
    /// invalid.
    async fn check_source_signature(
        &self,
        manifest: &Arc<Manifest>,
        sources: &[String],
    ) -> Result<(), TaskFailure> {
        let Some(verifier) = self.shared.verifier().filter(|_| !self.is_repair) else {
            return Ok(());
        };
        let index = signatures::find(manifest)?;
        let Some(source) = sources.get(index) else {
            return Ok(());
        };
        let check = async {
            // Ignore read errors here. The download reports an unreadable source itself, and may not need to read it at
            // all.
            let read = self
                .shared
                .transfer
                .read_signature(source.clone(), manifest.files[index].size_bytes);
            let Ok(bundle) = read.await else { return Ok(()) };
            verifier
                .check_bundle(bundle.into(), manifest.clone(), Some(&self.origin))
                .await
                .map(drop)
        };
        self.cancel
            .run_until_cancelled(check)
            .await
            .ok_or_else(TaskFailure::canceled)?
    }

    async fn check_signature(&self, copy: &Arc<LocalCopy>, unchecked: Unchecked) -> Result<(), TaskFailure> {
        let Some(verifier) = self.verifier(copy) else {
            return Ok(());
        };
        let counters = self.live.counters.clone();
        let progress = Arc::new(move |bytes| counters.add_checked(bytes));
        let verify = verifier.verify(copy, Some(&self.origin), unchecked, progress);
        match self
            .cancel
            .run_until_cancelled(verify)
            .await
            .ok_or_else(TaskFailure::canceled)?
        {
            Ok(signer) => tracing::info!(model = %self.model, signer, "signature verified"),
            Err(failure) => {
                if failure.is(Code::ChecksumMismatch) && !copy.is_published() {
                    // Discard the blocks, so that a retry does not resume from them. If discarding fails, the retry
                    // rejects them again.
                    let copy = copy.clone();
                    let _ = blocking(move || copy.forget(&Vec::from_iter(0..copy.blocks().len()))).await?;
                }
                return Err(failure);
            }
        }
        Ok(())
    }

    /// Awaits `requests`, and meanwhile reports the source's failures as the task's reason for waiting.
    async fn observed<T>(&self, requests: impl Future<Output = T>) -> T {
        let result = crate::activity::BEFORE_FILES
            .scope(self.live.before_files.clone(), requests)
            .await;
        self.live.before_files.clear_obstacle();
        result
    }

    /// Waits for a slot, unless the task is canceled.
    async fn slot<'a>(&self, limit: &'a Semaphore) -> Result<tokio::sync::SemaphorePermit<'a>, TaskFailure> {
        tokio::select! {
            biased;
            () = self.cancel.cancelled() => Err(TaskFailure::canceled()),
            permit = limit.acquire() => Ok(permit.expect("never closed")),
        }
    }

    /// Creates or resumes the staging directory. Progress is reported from the first rehashed block on. `to_read` is the
    /// encoded source list, if this node reads the source or a share of it.
    async fn begin(
        &self,
        layout: Layout,
        require_checksums: bool,
        sources: &[String],
        to_read: Option<Redacted>,
    ) -> Result<Arc<LocalCopy>, Failure> {
        let slot = self.slot(&self.shared.begins).await?;
        let (model, generation) = (self.model.clone(), self.generation);
        let new = blocking(move || {
            let manifest = Manifest::decode(&layout.manifest).map_err(|_| undecodable("manifest"))?;
            let without = manifest.files.iter().find(|f| require_checksums && !f.checksum.is_digest());
            if let Some(file) = without {
                return Err(TaskFailure::fatal(Code::ChecksumRequired,
                    format!("'{}' of {model} has no SHA-256 checksum, and the masters run with --require-checksums", file.path),
                ));
            }
            Ok(NewCopy {
                model,
                generation,
                manifest: Arc::new(manifest),
                block_size: layout.block_size,
                algorithm: layout.algorithm,
            })
        })
        .await??;
        let mut reusable = self.reusable(new.manifest.clone(), to_read).await?;
        if !sources.is_empty() {
            reusable.salvageable = Some(self.salvageable(new.manifest.clone(), sources).await?);
        }
        drop(slot);
        self.observed(self.check_source_signature(&new.manifest, sources))
            .await?;
        // Pick a non-empty file as the source to probe: a download never reads an empty file, and a bucket lists an
        // empty object as a directory.
        let mut files = new.manifest.files.iter().zip(sources);
        let source =
            files.find_map(|(file, url)| (file.size_bytes > 0 && Sources::is_place(url)).then_some(url));
        let copy = self.allocate(new, &reusable, source).await?;
        copy.activity.reset();
        self.live.is_copying.store(true, Ordering::Relaxed);
        let _ = self.live.copy.set(copy.clone());
        let slot = self.slot(&self.shared.local_copies).await?;
        let (store, target, cancel) = (self.shared.store.clone(), copy.clone(), self.cancel.clone());
        let counters = self.live.counters.clone();
        let progress = move |bytes| {
            counters.add_checked(bytes);
            !cancel.is_cancelled()
        };
        let reuse = blocking(move || store.reuse_files(&target, &reusable, &progress)).await?;
        *self.reuse.lock() = Some(reuse).filter(|reuse| !reuse.is_empty());
        drop(slot);
        self.live.is_copying.store(false, Ordering::Relaxed);
        copy.activity.reset();
        copy.check_open().map_err(|e| store_failure(&e))?;
        if self.cancel.is_cancelled() {
            return Err(TaskFailure::canceled().into());
        }
        Ok(copy)
    }

    /// Determines which other local models this task may reuse files from.
    async fn reusable(
        &self,
        manifest: Arc<Manifest>,
        to_read: Option<Redacted>,
    ) -> Result<Reusable, TaskFailure> {
        let reads_source = to_read.is_some();
        if let Some(sources) = to_read {
            let transfer = self.shared.transfer.clone();
            let locate = move || transfer.bucket_location(&manifest, &Sources::decode(&sources.0).ok()?);
            if let Some(location) = blocking(locate).await? {
                self.live.bucket_location.get_or_init(|| location);
            }
        }
        let copies = self.bucket_copies.iter();
        let copies =
            copies.filter(|copy| !reads_source || self.live.bucket_location.get() == Some(&copy.location));
        Ok(Reusable {
            scope: self.live.scope.clone(),
            bucket_copies: copies
                .filter_map(|copy| copy.model.clone().map(Into::into))
                .collect(),
            ..Reusable::default()
        })
    }

    /// Determines which files a download from `sources` may reuse from earlier downloads that ended without a seal.
    async fn salvageable(
        &self,
        manifest: Arc<Manifest>,
        sources: &[String],
    ) -> Result<Salvageable, TaskFailure> {
        let (transfer, sources) = (self.shared.transfer.clone(), Sources(sources.to_vec()));
        let (shared, own, scope) = (self.shared.clone(), self.model.clone(), self.live.scope.clone());
        let may_take = move |model: &ModelRef| {
            let is_running = matches!(
                shared.reports.outcome(model),
                Some(Outcome::Running | Outcome::Acquired(_))
            );
            (*model == own || !is_running)
                && scope
                    .as_ref()
                    .is_none_or(|scope| scope.has_model(&model.model_id))
        };
        Ok(Salvageable {
            identities: blocking(move || transfer.file_identities(&manifest, &sources))
                .await?
                .into(),
            may_take: Arc::new(may_take),
        })
    }

    /// Fails if the source certainly refuses this node or lacks the file. Other problems are left to the download.
    async fn probe(&self, source: &str) -> Result<(), TaskFailure> {
        let request = ListSource {
            names_only: true,
            request: ListRequest {
                source: source.to_owned(),
                keep_metadata: true,
                ..ListRequest::default()
            },
            ..Default::default()
        };
        let unreadable = [
            Code::SourceNotFound,
            Code::SourceForbidden,
            Code::SourceRefused,
            Code::SourceUntrusted,
            Code::SourceConfig,
            Code::SourceUnavailable,
        ];
        match self.shared.transfer.list(request).await {
            Err(failure) if failure.is_any(&unreadable) => Err(failure.into()),
            _ => Ok(()),
        }
    }

    /// Allocates the copy's disk space, freeing some first if necessary. A download frees none if it cannot read
    /// `source`.
    async fn allocate(
        &self,
        new: NewCopy,
        reusable: &Reusable,
        source: Option<&String>,
    ) -> Result<Arc<LocalCopy>, Failure> {
        if crate::catalog::is_reserved(&new.model) && self.shared.store.find(&new.model).is_none() {
            let message = format!(
                "the directory of {} is reserved for a pin's link. Choose another provider or revision",
                new.model
            );
            return Err(TaskFailure::fatal(Code::ReservedName, message).into());
        }
        let (mut reclaiming, mut rounds, mut idle_rounds) = (None, 0, 0);
        loop {
            let slot = self.slot(&self.shared.begins).await?;
            let (store, new, reusable) = (self.shared.store.clone(), new.clone(), reusable.clone());
            let error = match blocking(move || store.begin_staging(new, &reusable)).await? {
                Ok(copy) => return Ok(copy),
                Err(error) => error,
            };
            drop(slot);
            let shortage = error.shortage_bytes().ok_or_else(|| store_failure(&error))?;
            if rounds == MAX_RECLAIMS || idle_rounds == MAX_IDLE_RECLAIMS {
                let mut public = store_failure(&error);
                let (advice, private_detail) = self.shared.space_advice();
                public.message += &advice;
                return Err(Failure {
                    public,
                    private_detail,
                });
            }
            let step = async {
                if reclaiming.is_none() {
                    if let Some(source) = source {
                        self.observed(self.probe(source)).await?;
                    }
                    // Mark this task's delta base as used, so that eviction, which removes the least recently used
                    // copies, spares it.
                    let base = self.live.savings.candidates.first();
                    if let Some(base) = base.and_then(|base| self.shared.store.find(base)) {
                        blocking(move || base.note_use()).await?;
                    }
                    // Retry the allocation once the lock is held, because the previous holder may have changed the free
                    // space.
                    reclaiming = Some(self.shared.reclaimer.lock.lock().await);
                    return Ok(());
                }
                rounds += 1;
                idle_rounds += u32::from(!self.shared.reclaim(shortage, false).await?);
                Ok::<_, TaskFailure>(())
            };
            self.cancel
                .run_until_cancelled(step)
                .await
                .ok_or_else(TaskFailure::canceled)??;
        }
    }

    /// Hashes everything that was recorded before a restart, and copies what other local models have.
    async fn read_local_blocks(&self, copy: &Arc<LocalCopy>) -> Result<(), TaskFailure> {
        let reuse = self.reuse.lock().take().map(Arc::new);
        let limits = copy.resources().limits;
        let rehashes = join_all((0..limits.rehashes()).map(|_| self.rehash(copy)));
        let copies = reuse
            .iter()
            .flat_map(|reuse| std::iter::repeat_n(reuse, limits.disk_workers() / 2));
        let copies = Vec::from_iter(copies.map(|reuse| self.copy(reuse.clone())));
        drop(reuse);
        // Await all of them even if one fails, so that nothing touches the copy after the task ends.
        let (rehashes, copies) = tokio::join!(rehashes, join_all(copies));
        rehashes.into_iter().chain(copies).collect::<Result<(), _>>()?;
        copy.check_open().map_err(|e| store_failure(&e))
    }

    async fn copy(&self, reuse: Arc<Reuse>) -> Result<(), TaskFailure> {
        loop {
            let (_slot, reuse) = (self.slot(&self.shared.local_copies).await?, reuse.clone());
            if !blocking(move || reuse.step()).await? {
                return Ok(());
            }
        }
    }

    /// Rehashes the blocks that were stored before a restart. It takes a new slot for each step, so that concurrent
    /// tasks alternate.
    async fn rehash(&self, copy: &Arc<LocalCopy>) -> Result<(), TaskFailure> {
        let mut progress = copy.progress();
        while !copy.rehashed() {
            progress.borrow_and_update();
            let slot = self.slot(&self.shared.rehashes).await?;
            let work = copy.clone();
            let step = blocking(move || work.rehash()).await?;
            drop(slot);
            if step == Rehash::Others {
                tokio::select! {
                    biased;
                    () = self.cancel.cancelled() => return Err(TaskFailure::canceled()),
                    // This cannot fail, because the copy owns the sender.
                    _ = progress.changed() => {}
                }
            }
        }
        Ok(())
    }

    async fn publish(
        &self,
        copy: Arc<LocalCopy>,
        seal: Seal,
    ) -> Result<Result<PathBuf, PublishError>, TaskFailure> {
        let _slot = self.slot(&self.shared.publishes).await?;
        let (counters, cancel) = (self.live.counters.clone(), self.cancel.clone());
        let progress = move |bytes| {
            counters.add_checked(bytes);
            !cancel.is_cancelled()
        };
        match blocking(move || copy.commit(&seal, &progress)).await? {
            Err(_) if self.cancel.is_cancelled() => Err(TaskFailure::canceled()),
            result => Ok(result),
        }
    }

    async fn committed_seal(&mut self) -> Result<Seal, TaskFailure> {
        tokio::select! {
            biased;
            () = self.cancel.cancelled() => Err(TaskFailure::canceled()),
            seal = self.seal.wait_for(Option::is_some) => {
                // The worker that holds the sender outlives its task.
                seal.ok().and_then(|s| *s).ok_or_else(TaskFailure::canceled)
            }
        }
    }
}

pub(super) fn undecodable(what: &str) -> TaskFailure {
    TaskFailure::fatal(
        Code::OrderUnreadable,
        format!(
            "this node cannot read the {what} that the leader sent. It may run an older version than the masters. \
             Upgrade mooncake_client"
        ),
    )
}

/// Converts a store error to a task failure.
pub(crate) fn store_failure(error: &StoreError) -> TaskFailure {
    TaskFailure {
        code: error.code().to_owned(),
        message: error.to_string(),
        retryable: error.retryable(),
    }
}

/// Converts a publishing error to a task failure.
pub(crate) fn publish_failure(error: &PublishError) -> TaskFailure {
    match error {
        PublishError::Store(e) => store_failure(e),
        PublishError::NotWhole { .. } => TaskFailure::retryable(
            error.code(),
            format!(
                "the copy cannot be published: {error}; verified blocks are kept, and a retry fetches the rest"
            ),
        ),
        PublishError::RootMismatch { .. } => TaskFailure::retryable(
            error.code(),
            format!("the copy cannot be published: {error}; a retry fetches the blocks that differ"),
        ),
    }
}
