//! Frees disk space for a task. It removes quarantined files first, then staging directories that no job needs, and
//! then (with `--evict`) unused models.

use super::{Executor, Outcome, run::Shared, store_failure};
use crate::{
    store::LocalCopy,
    task::{TaskFailure, blocking},
};
use mooncake_proto::{MAX_SESSION_FRAME_BYTES, ids::ModelRef, pb::session as pb};
use prost::Message;
use std::{sync::Arc, time::Duration};
use tokio::sync::{Mutex, watch};

/// The size limit for the eviction candidates in one request, which must fit into a frame.
const MAX_CANDIDATES_BYTES: usize = MAX_SESSION_FRAME_BYTES * 3 / 4;
/// How often the store's usage is compared with its limits. `LIMIT_RETRY` is the pause after nothing could be freed.
const LIMIT_INTERVAL: Duration = Duration::from_secs(2);
const LIMIT_RETRY: Duration = Duration::from_secs(30);

/// Carries requests for space to the leader, and its responses. The session sends `request`, again after each
/// reconnect, and sets `response`.
#[derive(Default)]
pub(crate) struct Reclaimer {
    pub(crate) request: watch::Sender<Option<pb::Reclaim>>,
    pub(crate) response: watch::Sender<pb::Reclaimed>,
    /// Held by the one task that is freeing space, until it has allocated that space.
    pub(super) lock: Mutex<()>,
}

/// Withdraws the request when its task ends or is canceled.
struct Withdraw<'a>(&'a Reclaimer);

impl Drop for Withdraw<'_> {
    fn drop(&mut self) {
        self.0.request.send_replace(None);
    }
}

impl Executor {
    /// With `--evict`, frees space whenever the store is beyond its limits, for example because other programs filled
    /// the disk. Never returns.
    pub(crate) async fn keep_within_limits(self) {
        let shared = &self.shared;
        let step = async || {
            let _guard = shared.reclaimer.lock.lock().await;
            let store = shared.store.clone();
            match blocking(move || store.deficit_bytes()).await? {
                0 => Ok(true),
                deficit_bytes => shared.reclaim(deficit_bytes, true).await,
            }
        };
        while shared.store.evicts() {
            tokio::time::sleep(LIMIT_INTERVAL).await;
            if !step().await.unwrap_or(false) {
                tokio::time::sleep(LIMIT_RETRY).await;
            }
        }
        std::future::pending().await
    }
}

impl Shared {
    /// Runs one round of freeing `needed_bytes`, and returns whether another round may help. Waits for as long as the
    /// leader takes, which can include rereading a copy on another node. The caller holds [`Reclaimer::lock`].
    pub(super) async fn reclaim(
        self: &Arc<Self>,
        needed_bytes: u64,
        best_effort: bool,
    ) -> Result<bool, TaskFailure> {
        self.reclaimer.response.send_replace(pb::Reclaimed::default());
        let this = self.clone();
        let survey = move || (!this.store.clear_quarantine()).then(|| this.candidates());
        let candidates = match blocking(survey).await? {
            None => return Ok(true),
            Some(None) => return Ok(false),
            Some(Some(candidates)) => candidates,
        };
        let id = rand::random();
        let mut responses = self.reclaimer.response.subscribe();
        let _withdraw = Withdraw(&self.reclaimer);
        self.reclaimer.request.send_replace(Some(pb::Reclaim {
            id,
            needed_bytes,
            candidates,
            best_effort,
        }));
        let response = responses.wait_for(|response| response.id == id).await;
        let response = response.expect("the sender is in `self`").clone();
        let progress = response.progress;
        let this = self.clone();
        let remove = move || {
            let mut models = response.staging.into_iter().map(ModelRef::from);
            models.try_for_each(|model| {
                tracing::info!(%model, "removing unwanted staging to free space");
                this.store.remove_staging(&model)
            })
        };
        blocking(remove).await?.map_err(|error| store_failure(&error))?;
        Ok(progress)
    }

    /// Returns the remedy to append to an error after [`Shared::reclaim`] has freed too little, and further detail that
    /// only callers without a team scope may see.
    pub(super) fn space_advice(&self) -> (String, String) {
        if !self.store.evicts() {
            return (
                ". To delete unused models automatically, enable --evict".into(),
                String::new(),
            );
        }
        let last_copies = self.reclaimer.response.borrow().last_copies.clone();
        let names = Vec::from_iter(
            last_copies
                .into_iter()
                .map(|model| ModelRef::from(model).to_string()),
        );
        let why = ". Eviction cannot free enough: it keeps last copies and models that are pinned or in use";
        match names.is_empty() {
            true => (format!("{why}. See `mooncakectl models get`"), String::new()),
            false => (
                // The names go in the private detail, because they may belong to another team.
                format!("{why}. Look for unneeded versions with `mooncakectl models list`"),
                format!("{}{}", mooncake_proto::scope::LAST_COPIES, names.join(", ")),
            ),
        }
    }

    /// The local reasons not to evict a published copy. Blocking.
    pub(super) fn holds(&self, copy: &LocalCopy) -> impl Iterator<Item = pb::LocalHold> {
        use pb::LocalHold::{EvictionDisabled, InUse, Linked};
        [EvictionDisabled, Linked, InUse]
            .into_iter()
            .filter(move |hold| match hold {
                EvictionDisabled => !self.store.evicts(),
                Linked => self.is_linked(copy.model()),
                _ => copy.lock_if_unused().is_none(),
            })
    }

    /// Whether a pin's link points to this version. A link stays on an old version until the node has the pin's current
    /// one.
    pub(super) fn is_linked(&self, model: &ModelRef) -> bool {
        self.publisher.as_ref().is_some_and(|publisher| {
            let catalog = publisher.catalog().borrow().clone();
            let mut versions = catalog.versions.iter();
            versions.any(|version| version.model == *model && !version.pins.is_empty())
        })
    }

    /// Returns the request for space that staging this version would cause now. Its `needed_bytes` is 0 if the version
    /// fits.
    pub(super) async fn preview_reclaim(
        self: &Arc<Self>,
        wanted: pb::Reclaimable,
    ) -> Result<pb::Reclaim, TaskFailure> {
        let (this, slot) = (self.clone(), self.inspections.clone().acquire_owned().await);
        let preview = move || {
            let _slot = slot;
            let needed_bytes = match this.store.find(&wanted.model.unwrap_or_default().into()) {
                Some(_) => 0,
                None if !this.store.is_writable() => {
                    return Ok(pb::Reclaim {
                        needed_bytes: wanted.size_bytes.max(1),
                        ..Default::default()
                    });
                }
                None => this
                    .store
                    .shortage_bytes(wanted.size_bytes)
                    .map_err(|error| store_failure(&error))?,
            };
            Ok(pb::Reclaim {
                needed_bytes,
                candidates: (needed_bytes > 0)
                    .then(|| this.candidates())
                    .flatten()
                    .unwrap_or_default(),
                ..Default::default()
            })
        };
        blocking(preview).await?
    }

    /// Lists the copies that could be removed: staging copies first, then published ones, least recently used first.
    /// Returns `None` if the store is empty.
    fn candidates(&self) -> Option<Vec<pb::Reclaimable>> {
        if let Some(publisher) = &self.publisher {
            publisher.catch_up();
        }
        let mut copies = Some(self.store.copies()).filter(|all| !all.is_empty())?;
        copies.retain(|copy| {
            let busy = self.reports.outcome(copy.model()) == Some(Outcome::Running);
            !copy.is_published() || (!busy && self.holds(copy).next().is_none())
        });
        copies.sort_by_cached_key(|copy| (copy.is_published(), copy.last_use()));
        let candidates = copies.iter().map(|copy| pb::Reclaimable {
            model: Some(copy.model().clone().into()),
            size_bytes: copy.blocks().total_bytes(),
            published: copy.is_published(),
        });
        let mut bytes = 0;
        let fits = |candidate: &pb::Reclaimable| {
            bytes += candidate.encoded_len() + 8;
            bytes <= MAX_CANDIDATES_BYTES
        };
        Some(candidates.take_while(fits).collect())
    }
}
