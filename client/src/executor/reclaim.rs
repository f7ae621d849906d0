//! Frees space for a task: first quarantine, then staging that no job needs, then (with `--evict`) unused models.

use super::{
    Outcome,
    run::{Shared, blocking},
    store_failure,
};
use crate::task::TaskFailure;
use mooncake_proto::{ids::ModelRef, pb::session as pb};
use std::{sync::Arc, time::Duration};
use tokio::sync::{Mutex, watch};

/// Time for the leader to decide and evict, including a failover.
const LEADER_TIMEOUT: Duration = Duration::from_secs(120);
/// Candidates per request, which must fit into one frame.
const MAX_CANDIDATES: usize = 512;

/// The exchange with the leader. The session sends `request`, again after each reconnect, and sets `response`.
#[derive(Default)]
pub(crate) struct Reclaimer {
    pub(crate) request: watch::Sender<Option<pb::Reclaim>>,
    pub(crate) response: watch::Sender<pb::Reclaimed>,
    /// Held by the one task that is freeing space, until it has taken that space.
    pub(super) turn: Mutex<()>,
}

/// Withdraws the request when its task ends or is canceled.
struct Withdraw<'a>(&'a Reclaimer);

impl Drop for Withdraw<'_> {
    fn drop(&mut self) {
        self.0.request.send_replace(None);
    }
}

impl Shared {
    /// Takes one step towards `needed_bytes` more free space. The caller holds [`Reclaimer::turn`].
    pub(super) async fn reclaim(self: &Arc<Self>, needed_bytes: u64) -> Result<(), TaskFailure> {
        let this = self.clone();
        let survey = move || (!this.store.clear_quarantine()).then(|| this.candidates());
        let Some(candidates) = blocking(survey).await?.flatten() else {
            return Ok(());
        };
        let id = rand::random();
        let mut responses = self.reclaimer.response.subscribe();
        let _withdraw = Withdraw(&self.reclaimer);
        self.reclaimer.request.send_replace(Some(pb::Reclaim {
            id,
            needed_bytes,
            candidates,
        }));
        let response = async {
            Some(
                responses
                    .wait_for(|response| response.id == id)
                    .await
                    .ok()?
                    .clone(),
            )
        };
        let Ok(Some(response)) = tokio::time::timeout(LEADER_TIMEOUT, response).await else {
            let message = format!(
                "not enough space: {needed_bytes} more bytes are needed, and the leader did not free them in time. Check the masters"
            );
            return Err(TaskFailure::retryable("disk_full", message));
        };
        let this = self.clone();
        let remove = move || {
            let mut models = response.staging.into_iter().map(ModelRef::from);
            models.try_for_each(|model| {
                tracing::info!(%model, "removing unwanted staging to free space");
                this.store.remove_staging(&model)
            })
        };
        blocking(remove).await?.map_err(|error| store_failure(&error))
    }

    /// Staging first, then models by last use. `None` if the store is empty.
    fn candidates(&self) -> Option<Vec<pb::Reclaimable>> {
        let mut artifacts = Some(self.store.artifacts()).filter(|all| !all.is_empty())?;
        artifacts.retain(|artifact| {
            let busy = self.reports.outcome(artifact.model()) == Some(Outcome::Running);
            !artifact.is_published() || (self.store.evicts() && !busy && artifact.lock_if_unused().is_some())
        });
        artifacts.sort_by_cached_key(|artifact| (artifact.is_published(), artifact.last_use()));
        let candidates = artifacts
            .iter()
            .take(MAX_CANDIDATES)
            .map(|artifact| pb::Reclaimable {
                model: Some(artifact.model().clone().into()),
                size_bytes: artifact.blocks().total_bytes(),
                published: artifact.is_published(),
            });
        Some(candidates.collect())
    }
}
