//! Keeps everything that names published models in step with the store and the policy: the catalog, the pins'
//! links, the directories of pulled commits and the hub cache.
//!
//! All of it is derived again after a restart. Links are removed before the model that they point to.

mod commits;
mod hub_cache;
mod links;
mod pins;
mod signed_links;
mod trees;
mod uses;

pub(crate) use links::replace_via;
pub(crate) use pins::is_reserved;
pub(crate) use trees::Trees;

use crate::{
    policy::Policy,
    signatures::Verifier,
    store::{
        Depth, LocalCopy, Sampler, Store,
        durable::{self, ANY_POINTS, Kind},
    },
};
use anyhow::Context;
use mooncake_model_files::uses::marker;
use mooncake_proto::{
    catalog::{self, MAIN, Version},
    digest::Algorithm,
    ids::ModelRef,
    names::{self, Entry, NodeCatalog},
    pb::session as pb,
    time::batch_interval,
};
use mooncake_runtime::task::spawn_blocking;
use parking_lot::Mutex;
use signed_links::SignedLinks;
use std::{cmp::Reverse, collections::BTreeSet, sync::Arc, time::Duration};
use tokio::{
    sync::{Notify, watch},
    time::sleep,
};

/// The number of concurrent blocking calls: one update, one check of the pinned copies, one record of uses, and one
/// write of the transfers.
pub(crate) const BLOCKING_CALLS: usize = 4;
/// Changes within this time are handled together.
const BATCH_INTERVAL: Duration = Duration::from_millis(50);
/// The interval of the periodic update, which retries failures and restores links that someone removed.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
const PIN_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The number of files per check, across all pinned copies. Every copy's directory is checked each time.
const PIN_CHECK_FILES: usize = 256;
const PULLS_FILE: &str = ".mooncake/pulls";
const PULLS: Kind = Kind {
    magic: b"MCPULLED",
    version: 1,
    points: ANY_POINTS,
};
/// The maximum number of pulled names that are remembered. The oldest are dropped first.
const MAX_PULLED_NAMES: usize = 4096;
/// The maximum number of passed-over versions that are reported, so that they fit into a session frame.
const MAX_PASSED_OVER: usize = 128;

pub(crate) struct Publisher {
    store: Store,
    policy: Policy,
    hub_cache: bool,
    catalog: watch::Sender<Arc<NodeCatalog>>,
    /// See [`NodeCatalog::passed_over`].
    pub(crate) passed_over: watch::Sender<Vec<ModelRef>>,
    /// The name of each pin that is unconfirmed after a restore of the masters, and the version that this node links
    /// for it.
    pub(crate) unconfirmed_links: watch::Sender<Vec<(String, ModelRef)>>,
    sampler: Sampler,
    pub(crate) trees: Trees,
    signed_links: Option<SignedLinks>,
    may_link: Arc<Notify>,
    markers: Option<uses::Markers>,
    /// Held for the whole of an update.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The store's change counter at the last update.
    store_changes: u64,
    /// The policy at the last update.
    policy: Option<Arc<pb::Policy>>,
    hub_cache: hub_cache::HubCache,
    commits: commits::Commits,
    deleting: Vec<ModelRef>,
    /// The revision that each pull asked for, oldest first.
    pulled: Vec<(String, ModelRef)>,
    /// The errors of the last update, kept so that each is logged only once.
    errors: Vec<String>,
}

impl Publisher {
    /// Finds a link to the model that belongs to a pin inherited from a lost cluster.
    pub(crate) fn inherited_link(&self, model: &mooncake_proto::ids::ModelRef) -> Option<std::path::PathBuf> {
        let (policy, catalog) = (self.policy.current()?, self.catalog().borrow().clone());
        let version = catalog.versions.iter().find(|version| version.model == *model)?;
        version
            .pins
            .iter()
            .filter(|pin| policy.inherited_pins.contains(pin))
            .map(|pin| self.store.root().join("pins").join(pin))
            .find(|link| link.exists())
    }

    /// Creates the publisher, and runs its first update. Blocking.
    pub(crate) fn open(
        store: Store,
        policy: Policy,
        hub_cache: bool,
        verifier: Option<Arc<Verifier>>,
    ) -> Arc<Self> {
        let read = || -> anyhow::Result<_> {
            let bytes = durable::read(&store.root().join(PULLS_FILE), PULLS)?;
            Ok(serde_json::from_slice(bytes.as_deref().unwrap_or(b"[]"))?)
        };
        let pulled = read().unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the names of pulled branches and tags; they will be resolved again");
            Vec::new()
        });
        let may_link = Arc::<Notify>::default();
        let publisher = Self {
            signed_links: verifier.map(|verifier| SignedLinks::new(verifier, may_link.clone())),
            may_link,
            markers: uses::Markers::new(),
            trees: Trees::new(store.root()),
            store,
            policy,
            hub_cache,
            catalog: watch::Sender::default(),
            passed_over: watch::Sender::default(),
            unconfirmed_links: watch::Sender::default(),
            sampler: Sampler::default(),
            state: Mutex::new(State {
                pulled,
                ..State::default()
            }),
        };
        publisher.update();
        Arc::new(publisher)
    }

    pub(crate) fn catalog(&self) -> watch::Receiver<Arc<NodeCatalog>> {
        self.catalog.subscribe()
    }

    /// The signature verifier, if the node has trusted keys.
    pub(crate) fn verifier(&self) -> Option<&Arc<Verifier>> {
        self.signed_links.as_ref().map(|links| &links.verifier)
    }

    pub(crate) async fn run(self: Arc<Self>) {
        let (mut holdings, mut policy) = (self.store.changed(), self.policy.subscribe());
        let updates = async {
            loop {
                holdings.mark_unchanged();
                policy.mark_unchanged();
                let this = self.clone();
                let _ = spawn_blocking(move || this.update()).await;
                sleep(BATCH_INTERVAL).await;
                let rest =
                    batch_interval(self.catalog.borrow().versions.len()).saturating_sub(BATCH_INTERVAL);
                tokio::select! {
                    _ = async { sleep(rest).await; holdings.changed().await } => {}
                    _ = policy.changed() => {}
                    () = self.may_link.notified() => {}
                    () = sleep(REFRESH_INTERVAL) => {}
                }
            }
        };
        let checks = async {
            loop {
                sleep(PIN_CHECK_INTERVAL).await;
                let this = self.clone();
                let _ = spawn_blocking(move || this.check_pinned()).await;
            }
        };
        let uses = async {
            if let Err(error) = self.record_uses().await {
                tracing::warn!(%error, "cannot watch for uses of models, so eviction and pruning rely on access times");
            }
        };
        tokio::join!(updates, checks, uses);
    }

    /// Records a use of each version whose marker is opened.
    async fn record_uses(self: &Arc<Self>) -> std::io::Result<()> {
        let Some(markers) = &self.markers else {
            return Ok(());
        };
        let events = markers.events()?;
        loop {
            let (opened, this) = (events.opened().await?, self.clone());
            let record = move || {
                // Wait for any running update, because the catalog's file can be newer than `self.catalog` until it
                // ends.
                drop(this.state.lock());
                let catalog = this.catalog.borrow().clone();
                let used = catalog
                    .versions
                    .iter()
                    .filter(|version| opened.contains(&marker(&version.path)));
                used.filter_map(|version| this.store.find(&version.model))
                    .for_each(|copy| copy.note_use());
            };
            let _ = spawn_blocking(record).await;
            sleep(BATCH_INTERVAL).await;
        }
    }

    /// Checks the pinned copies, to find lost and edited ones sooner than the scrub does. The inventory then reports
    /// them to the leader.
    fn check_pinned(&self) {
        let catalog = self.catalog.borrow().clone();
        let pinned = catalog.versions.iter().filter(|v| !v.pins.is_empty());
        let mut models = BTreeSet::<ModelRef>::from_iter(pinned.map(|v| v.model.clone()));
        // Also check the versions that the pins name but do not link yet, because a link never moves to a missing
        // directory.
        let policy = self.policy.current();
        let pins = policy.iter().flat_map(|policy| &policy.pins);
        models.extend(pins.filter_map(|pin| pin.model.clone().map(ModelRef::from)));
        let copies = models.iter().filter_map(|model| self.store.find(model)).collect();
        for (copy, files) in self.sampler.next(copies, PIN_CHECK_FILES) {
            if let Err(error) = self.store.start_check(copy.model(), files, Depth::Changed) {
                tracing::debug!(model = %copy.model(), %error, "cannot check a pinned copy");
            }
        }
    }

    /// Runs `delete` while no link points to `model`. Blocking.
    pub(crate) fn unlinked<T>(&self, model: &ModelRef, delete: impl FnOnce() -> T) -> T {
        self.state.lock().deleting.push(model.clone());
        self.update();
        let result = delete();
        let mut state = self.state.lock();
        if let Some(index) = state.deleting.iter().position(|other| other == model) {
            state.deleting.swap_remove(index);
        }
        if self.store.find(model).is_none()
            && state.pulled.extract_if(.., |(_, other)| other == model).count() > 0
        {
            self.save_pulls(&state);
        }
        drop(state);
        self.update();
        result
    }

    /// Records that the model is on this node because `revision` was pulled. It then does not count as `main` unless
    /// the cluster says so. Blocking.
    pub(crate) fn pulled(&self, revision: &str, model: &ModelRef) {
        let mut state = self.state.lock();
        let catalog = self.catalog.borrow().clone();
        let stays_main = catalog
            .versions
            .iter()
            .any(|v| v.model == *model && v.can_be_main());
        for name in stays_main.then_some(MAIN).into_iter().chain([revision]) {
            let entry = (name.to_owned(), model.clone());
            if !state.pulled.contains(&entry) {
                if state.pulled.len() >= MAX_PULLED_NAMES {
                    state.pulled.remove(0);
                }
                state.pulled.push(entry);
                self.save_pulls(&state);
            }
        }
        drop(state);
        self.update();
    }

    fn save_pulls(&self, state: &State) {
        let bytes = serde_json::to_vec(&state.pulled).expect("plain data");
        if let Err(error) = durable::write(&self.store.root().join(PULLS_FILE), PULLS, &bytes) {
            tracing::warn!(%error, "cannot store the names of pulled branches and tags");
        }
    }

    /// Updates now if the store or the policy has changed: a job can complete before the next batch. Blocking.
    pub(crate) fn catch_up(&self) {
        let state = self.state.lock();
        let is_current = state.store_changes == *self.store.changed().borrow()
            && state.policy.as_ref().map(Arc::as_ptr) == self.policy.current().as_ref().map(Arc::as_ptr);
        drop(state);
        if !is_current {
            self.update();
        }
    }

    fn update(&self) {
        let mut state = self.state.lock();
        (state.store_changes, state.policy) = (*self.store.changed().borrow(), self.policy.current());
        let root = self.store.root();
        let mut copies = self.store.copies();
        copies.retain(|a| a.is_published() && !state.deleting.contains(a.model()));
        copies.sort_by_cached_key(|a| {
            Reverse(
                a.dir_metadata()
                    .and_then(|meta| meta.created().or_else(|_| meta.modified()))
                    .ok(),
            )
        });
        let mut catalog = NodeCatalog {
            root: root.to_string_lossy().into_owned(),
            versions: copies.iter().filter_map(|a| self.version(a, &state)).collect(),
            repositories: state
                .policy
                .as_ref()
                .map_or_default(|policy| policy.repositories.clone()),
            ..Default::default()
        };
        catalog
            .reload_gates
            .extend(state.policy.iter().flat_map(|policy| policy.reload_gates.clone()));
        let mut errors = pins::update(
            &self.store,
            state.policy.as_deref(),
            self.signed_links.as_ref(),
            &mut catalog.versions,
        );
        let pins = state.policy.iter().flat_map(|policy| &policy.pins);
        catalog.unlinked_pins = pins
            .filter(|pin| catalog.pin(&pin.name).is_none())
            .filter_map(|pin| Some((pin.name.clone(), pin.model.clone()?.into())))
            .collect();
        errors.extend(state.commits.update(&self.store, &self.trees, &mut catalog));
        catalog.versions.sort_by_key(|version| version.pins.is_empty());
        errors.extend(
            state
                .hub_cache
                .update(&self.store, self.hub_cache.then_some(&catalog)),
        );
        self.trees.retain(&catalog);
        if let Some(markers) = &self.markers {
            let updated = markers.update(root, &catalog.versions);
            errors.extend(updated.context(mooncake_model_files::uses::DIR).err());
        }
        let json = serde_json::to_vec(&catalog).expect("plain data");
        // If the write fails, as on a full disk, remove the old catalog and retry. Having none is better than having
        // one that names the wrong version.
        let write = || links::write(&root.join(catalog::FILE), &json);
        let written = write().or_else(|error| {
            std::fs::remove_file(root.join(catalog::FILE))
                .or(Err(error))
                .and_then(|()| write())
        });
        errors.extend(written.context(catalog::FILE).err());
        let mut passed_over = catalog.passed_over();
        passed_over.truncate(MAX_PASSED_OVER);
        if *self.passed_over.borrow() != passed_over {
            self.passed_over.send_replace(passed_over);
        }
        let pins = state.policy.iter().flat_map(|policy| &policy.pins);
        let links = pins
            .filter(|pin| pin.is_unconfirmed)
            .filter_map(|pin| Some((pin.name.clone(), catalog.pin(&pin.name)?.model.clone())));
        let links = Vec::from_iter(links);
        if *self.unconfirmed_links.borrow() != links {
            self.unconfirmed_links.send_replace(links);
        }
        // Keep 53 bits of the digest, so that JavaScript's numbers can represent it.
        let digest = Algorithm::Blake3.digest(&json);
        catalog.version = digest
            .as_bytes()
            .first_chunk()
            .map(|start| u64::from_le_bytes(*start) >> 11);
        self.catalog.send_replace(Arc::new(catalog));

        let errors: Vec<_> = errors.iter().map(|error| format!("{error:#}")).collect();
        for error in errors.iter().filter(|error| !state.errors.contains(error)) {
            tracing::warn!(root = %root.display(), "cannot update {error}; retrying");
        }
        state.errors = errors;
    }

    /// Builds a copy's catalog entry. `None` if the copy was removed meanwhile.
    fn version(&self, copy: &LocalCopy, state: &State) -> Option<Entry> {
        let model = copy.model();
        let pulls = state.pulled.iter().filter(|(_, other)| other == model);
        let version = Version {
            model: model.clone(),
            path: copy.final_path().strip_prefix(self.store.root()).ok()?.to_owned(),
            intact: copy.damage().is_none(),
            commit: names::version_id(model, &copy.published_seal()?.root),
            pins: Vec::new(),
            pulled_as: pulls.map(|(name, _)| name.clone()).collect(),
        };
        Some(Entry::new(version, false))
    }
}
