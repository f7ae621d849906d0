//! Downloading with several seeds (nodes that read the source): each reads a share and gets the rest from peers.
//!
//! This is only an accelerator. Whatever an extra seed fails to deliver, the main seed downloads itself.

use super::{
    AcquireJob, FetchJob,
    run::{Task, undecodable},
};
use crate::{
    store::LocalCopy,
    task::{TaskFailure, blocking},
    transport::PeerAddress,
};
use bytes::Bytes;
use mooncake_proto::{listed, manifest::Sources, pb::session as pb};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::watch,
    time::{Instant, timeout_at},
};
use tokio_util::sync::CancellationToken;

/// The main seed stops waiting for the others when no block arrives for this long.
const STALL: Duration = Duration::from_secs(2);

/// The part of a download that is assigned to this node, as one of several seeds.
#[derive(Debug)]
pub(super) struct Share {
    plan: pb::Share,
    pub(super) sources: super::Redacted,
}

impl Share {
    pub(super) fn new(plan: pb::Share, sources: Bytes) -> Option<Self> {
        (plan.index < plan.count).then_some(Self {
            plan,
            sources: super::Redacted(sources),
        })
    }
}

impl Task {
    /// Runs an extra seed's task: it downloads its share from the source while it replicates the rest from peers.
    pub(super) async fn fetch_with_share(
        &self,
        copy: &Arc<LocalCopy>,
        share: Share,
        fetch: FetchJob,
    ) -> Result<(), TaskFailure> {
        let stop = self.cancel.child_token();
        let fetch = async {
            let _stop = stop.drop_guard_ref();
            self.shared.transfer.fetch(fetch, self.cancel.clone()).await
        };
        tokio::join!(fetch, self.download_share(copy, &share, &stop)).0
    }

    /// Runs the main seed's part: it downloads its own share, and collects the other shares from peers. It waits for
    /// those for about as long as its own share took.
    pub(super) async fn collect_shares(&self, copy: &Arc<LocalCopy>, share: Share, sources: &Sources) {
        let files = copy.manifest().files.iter().zip(&sources.0).enumerate();
        let files = Vec::from_iter(files.filter(|(_, (file, source))| listed::can_share(file, source)));
        let blocks = |index: usize| copy.blocks().of_file(index);
        // Some files have no checksum to verify. Of those, only the blocks that the seeds deliver from now on are
        // trusted as coming from the source.
        let objects = files.iter().filter(|(_, (file, _))| !file.checksum.is_digest());
        let objects = objects.flat_map(|(index, _)| blocks(*index));
        let awaited = Vec::from_iter(objects.filter(|block| !copy.has(*block)));
        let stop = self.cancel.child_token();
        let (_peers, peers) =
            watch::channel(share.plan.peers.iter().cloned().map(PeerAddress::from).collect());
        let fetch = FetchJob {
            copy: copy.clone(),
            peers,
            seal: self.seal.clone(),
            live: self.live.clone(),
        };
        let download = async {
            let (_stop, began) = (stop.drop_guard_ref(), Instant::now());
            self.download_share(copy, &share, &stop).await;
            let (mut progress, patience) = (copy.progress(), began.elapsed() + STALL);
            let arrival = async {
                let mut deadline = Instant::now() + patience;
                for block in files.iter().flat_map(|(index, _)| blocks(*index)) {
                    while !copy.has(block) {
                        let arrived =
                            timeout_at(deadline.min(Instant::now() + STALL), progress.changed()).await;
                        if copy.resources().downlink.is_yielding(&self.model) {
                            deadline = Instant::now() + patience;
                        } else if arrived.is_err() {
                            return;
                        }
                    }
                }
            };
            stop.run_until_cancelled(arrival).await;
        };
        let _ = tokio::join!(self.shared.transfer.fetch(fetch, stop.clone()), download);
        copy.take_as_own(&awaited);
    }

    async fn download_share(&self, copy: &Arc<LocalCopy>, share: &Share, stop: &CancellationToken) {
        let pb::Share { index, count, .. } = share.plan;
        let boundary =
            |index: u32| (u64::from(copy.blocks().len()) * u64::from(index) / u64::from(count)) as u32;
        let encoded = share.sources.0.clone();
        let download = async {
            let sources =
                blocking(move || Sources::decode(&encoded).map_err(|_| undecodable("source list"))).await??;
            let job = AcquireJob {
                copy: copy.clone(),
                sources,
                expected_seal: None,
                live: self.live.clone(),
            };
            self.shared
                .transfer
                .download_blocks(job, boundary(index)..boundary(index + 1), stop.clone())
                .await
        };
        if let Err(error) = download.await {
            tracing::warn!(model = %self.model, %error, "cannot download this node's share; the main seed takes it over");
        }
    }
}
