//! Connects the executor to the sources and the swarm.

use crate::{
    executor::{AcquireJob, Boxed, FetchJob, Transfer},
    source::{self, AcquireTask, AllowList, SourceConfig},
    swarm::{BadSource, BadSources, PeerAddress, Swarm},
    task::TaskFailure,
};
use mooncake_proto::{
    api::{ListSource, SourceListing},
    digest::Digest,
    manifest::{Manifest, Seal, Sources},
    scope::Scope,
};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

pub(super) struct Mover {
    pub(super) swarm: Swarm,
    pub(super) allow: AllowList,
    pub(super) source_config: SourceConfig,
    pub(super) sources: Arc<source::Shared>,
    pub(super) inboxes: source::push::Inboxes,
}

impl Mover {
    fn task(&self, job: AcquireJob) -> AcquireTask {
        AcquireTask {
            copy: job.copy,
            sources: job.sources,
            allow: self.allow.clone().within(job.live.scope.clone()),
            expected_seal: job.expected_seal,
            counters: job.live.counters.clone(),
            inboxes: self.inboxes.clone(),
        }
    }
}

impl Transfer for Mover {
    fn acquire(&self, job: AcquireJob, cancel: CancellationToken) -> Boxed<Result<Seal, TaskFailure>> {
        Box::pin(source::download(
            self.task(job),
            self.source_config.clone(),
            self.sources.clone(),
            cancel,
        ))
    }

    fn download_blocks(
        &self,
        job: AcquireJob,
        blocks: std::ops::Range<u32>,
        cancel: CancellationToken,
    ) -> Boxed<Result<(), TaskFailure>> {
        Box::pin(source::share::download(
            self.task(job),
            blocks,
            self.source_config.clone(),
            self.sources.clone(),
            cancel,
        ))
    }

    fn check_access(&self, source: String) -> Boxed<Result<(), TaskFailure>> {
        Box::pin(source::access::check(
            source,
            self.allow.clone(),
            self.sources.clone(),
        ))
    }

    fn bucket_location(&self, manifest: &Manifest, sources: &Sources) -> Option<String> {
        source::bucket_location(manifest, sources, &self.allow)
    }

    fn file_identities(&self, manifest: &Manifest, sources: &Sources) -> Vec<Option<Digest>> {
        source::identities(manifest, sources, &self.allow)
    }

    fn dial(&self, peer: PeerAddress) -> Boxed<Result<(), TaskFailure>> {
        let swarm = self.swarm.clone();
        Box::pin(async move { swarm.dial(&peer).await })
    }

    fn allowed_sources(&self) -> String {
        self.allow.summary()
    }

    fn read_signature(&self, source: String, size_bytes: u64) -> Boxed<Result<bytes::Bytes, TaskFailure>> {
        let (allow, config, shared) = (
            self.allow.clone(),
            self.source_config.clone(),
            self.sources.clone(),
        );
        Box::pin(async move { source::read_signature(&source, size_bytes, &allow, &config, &shared).await })
    }

    fn list(&self, request: ListSource) -> Boxed<Result<SourceListing, crate::task::SourceFailure>> {
        let (allow, config, shared) = (
            self.allow.clone(),
            self.source_config.clone(),
            self.sources.clone(),
        );
        let allow = allow.within(request.scope.clone().map(Arc::new));
        Box::pin(async move { source::list_source(request, &allow, &config, &shared).await })
    }

    fn compare(
        &self,
        comparison: source::Comparison,
        scope: Option<Scope>,
    ) -> Boxed<Result<bool, TaskFailure>> {
        let allow = self.allow.clone().within(scope.map(Arc::new));
        Box::pin(source::has_sealed_bytes(
            comparison,
            allow,
            self.source_config.clone(),
            self.sources.clone(),
        ))
    }

    fn fetch(&self, job: FetchJob, cancel: CancellationToken) -> Boxed<Result<(), TaskFailure>> {
        let swarm = self.swarm.clone();
        let live = job.live.clone();
        let bad: BadSources = Arc::new(move |b: BadSource| live.bad_source(b.node_id, b.reason));
        Box::pin(async move {
            swarm
                .replicate(
                    job.copy,
                    job.peers,
                    job.seal,
                    (job.live.counters.clone(), job.live.savings.clone()),
                    bad,
                    cancel,
                )
                .await
        })
    }
}
