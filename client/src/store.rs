//! The models on this node: staging, journal, publishing, inventory.
//!
//! ```text
//! <root>/<provider>/<model_id>/<revision>/<format>/…   published models: plain directories, read-only files
//! <root>/.mooncake/lock                                 one process per store
//! <root>/.mooncake/store                                the store's random id
//! <root>/.mooncake/location                             that directory's inode and birth time, which a copy changes
//! <root>/.mooncake/fences[.recent]                      highest fencing token accepted per model version
//! <root>/.mooncake/staging/<key>/{record,journal,data/} work in progress
//! <root>/.mooncake/staged/<key>                         per published model: manifest, seal, digest list
//! <root>/.mooncake/uses/<hash>                          per published model: an empty file, opened to record a use
//! <root>/.mooncake/private/{policy,revocations}         from the leader; only the node's user can read them
//! <root>/.mooncake/quarantine/                          files that a repair replaced, unreadable records
//! <root>/.mooncake/trash/                               being deleted
//! ```
//!
//! # Guaranteed
//! - A directory gets its final name only when it is complete, durable and verified against a seal (the committed root
//!   digest). A crash leaves either no final directory or a complete one, and only a repair replaces files in it. A
//!   directory without a record is adopted if its files match, and is otherwise left alone.
//! - A block counts as held only after its bytes matched their digest. Blocks held before a restart are rehashed before
//!   they are offered or published again. A verification applies to one inode: see `version`.
//! - Killing the process loses at most [`StoreConfig::unjournaled_limit_bytes`] of verified blocks, across all models.
//! - Two transfers that each fit cannot overflow the disk together: space is preallocated (or only accounted for, if
//!   the file system cannot preallocate) before the first byte is fetched.
//! - One process uses a store at a time. An assignment older than an accepted one is rejected, even after a restart.
//!
//! # Parts of a [`LocalCopy`]
//! `layout` holds its immutable facts, `data_dir` its open directory, and `state` what is known about its files and blocks.
//! `locks` states the lock order. Model data is never read or written under a lock that another model needs.
//!
//! # Not guaranteed
//! - That a published directory stays unchanged: its owner can modify it. `Store::check` detects that.
//! - That a staging directory survives damage to its record: the model is then fetched again.

mod adopt;
mod begin;
mod bulk;
mod check;
mod checker;
mod commit;
mod context;
pub(crate) mod crash;
#[cfg(feature = "failpoints")]
mod crash_points;
mod damage;
mod data_dir;
mod descriptors;
mod direct;
pub(crate) mod durable;
mod error;
mod fault;
mod fences;
mod finished;
mod flush;
#[cfg(test)]
pub(crate) mod held;
mod held_blocks;
mod identity;
mod journal;
mod layout;
mod local_copy;
mod locks;
mod manifests;
mod min_free;
mod model_locks;
mod naming;
mod phase;
mod publish;
mod published_file;
mod read;
mod recent;
mod records;
mod recover;
mod remove;
mod resume;
mod reuse;
mod sample;
mod space;
mod state;
mod sync;
#[cfg(any(test, feature = "failpoints"))]
mod testing;
#[cfg(test)]
mod tests;
mod trash;
mod tree;
mod types;
mod usage;
mod version;
mod write;
mod writers;

pub(crate) use check::Depth;
#[cfg(feature = "failpoints")]
pub use crash_points::{
    BEGIN_FAILPOINTS, DELETE_FAILPOINTS, FLUSH_FAILPOINTS, PUBLISH_FAILPOINTS, REPAIR_FAILPOINTS, kill_at,
};
pub use direct::DirectIo;
pub use error::{EpochError, FenceError, PublishError, StoreError, WriteError};
pub(crate) use finished::{FinishedFiles, Salvageable};
pub(crate) use journal::fuzz as fuzz_journal;
pub use local_copy::LocalCopy;
pub use min_free::MinFree;
pub(crate) use published_file::PublishedFile;
pub(crate) use recent::{Reader, ReaderGuard};
pub(crate) use resume::Rehash;
pub(crate) use reuse::{Reusable, Reuse};
pub(crate) use sample::Sampler;
pub use types::{CopyState, Fence, Holding, NewCopy, SpacePolicy, StoreConfig};
pub(crate) use usage::Sampled;

use crate::resources::Resources;
use checker::Reason;
use context::StoreContext;
use error::io_error;
use fences::Fences;
use layout::{JOURNAL, RECORD};
use model_locks::ModelLocks;
use mooncake_proto::ids::ModelRef;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    fs, io,
    path::Path,
    sync::{Arc, atomic::AtomicBool},
    thread::JoinHandle,
    time::{Duration, Instant, SystemTime},
};
use tokio::sync::watch;

/// The store's internal directory under the root. No model directory can have this name.
const OWN: &str = ".mooncake";
const STAGING: &str = "staging";
const STAGED: &str = "staged";
const QUARANTINE: &str = "quarantine";
const TRASH: &str = "trash";
/// How long node startup waits for changed files to be reread.
const OPEN_WAIT: Duration = Duration::from_secs(2);

/// A cheaply cloned handle to the store. Dropping the last one flushes pending blocks and stops the store's threads.
#[derive(Clone, Debug)]
pub struct Store {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    context: Arc<StoreContext>,
    store_id: String,
    fences: Fences,
    /// The copies in the store. This lock is held briefly, and never across I/O.
    copies: Mutex<BTreeMap<ModelRef, Arc<LocalCopy>>>,
    /// Held while a model's directories are created or removed.
    models: ModelLocks,
    /// Makes checking for space and reserving it atomic.
    space: Mutex<()>,
    /// Set once a file was left sparse.
    has_sparse_files: AtomicBool,
    threads: Vec<JoinHandle<()>>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.context.stop();
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

impl Store {
    /// Takes the directory's lock and recovers its content. Published models are checked by size and time. Staging,
    /// and files that changed while the store was closed, are reread in the background. Blocking.
    pub(crate) fn new(config: StoreConfig, resources: Arc<Resources>) -> Result<Store, StoreError> {
        let (context, store_id) = recover::open_root(config, resources)?;
        let context = Arc::new(context);
        let fences = Fences::open(context.own.join("fences")).map_err(StoreError::with_remedy)?;
        let copies = recover::copies(&context)?;

        let mut threads = Vec::new();
        let mut spawn = |name: &str, run: Box<dyn FnOnce() + Send>| {
            let thread = std::thread::Builder::new().name(name.into()).spawn(run);
            threads.push(thread.map_err(io_error("start a thread for", &context.own))?);
            Ok(())
        };
        let flusher = context.clone();
        spawn("store-flusher", Box::new(move || flusher.run_flusher()))?;
        for _ in 0..context
            .config
            .checkers
            .unwrap_or(context.resources.limits.disk_workers())
        {
            let context = context.clone();
            spawn("store-checker", Box::new(move || context.checkers.run()))?;
        }
        copies.values().for_each(|copy| context.checkers.wake(copy));
        let rescan: Vec<_> = copies.values().cloned().collect();
        let stop = context.clone();
        spawn(
            "store-rescan",
            Box::new(move || {
                for copy in rescan {
                    copy.rescan(&|| stop.stopped());
                }
            }),
        )?;
        Ok(Store {
            inner: Arc::new(Inner {
                context,
                store_id,
                fences,
                copies: Mutex::new(copies),
                models: ModelLocks::default(),
                space: Mutex::default(),
                has_sparse_files: AtomicBool::new(false),
                threads,
            }),
        })
    }

    /// Waits briefly for the reread of files that changed while the store was closed. Until it ends, their copies are
    /// not staged. Blocking.
    pub(crate) fn wait_for_rereads(&self) {
        let deadline = Instant::now() + OPEN_WAIT;
        for copy in self.copies() {
            let ticket = copy.checker.ticket(Reason::Doubt);
            copy.checker.wait_until(ticket, deadline);
        }
    }

    /// Frees the recent blocks, manifests and buffers that are no longer used. Call it every few seconds.
    pub(crate) fn trim_memory(&self) {
        self.inner.context.recent.expire(Instant::now());
        self.inner.context.manifests.expire(Instant::now());
        self.resources().buffers.trim();
    }

    pub(crate) fn resources(&self) -> &Arc<Resources> {
        &self.inner.context.resources
    }

    /// The random id that the store was given when it was first opened.
    pub(crate) fn store_id(&self) -> &str {
        &self.inner.store_id
    }

    /// The absolute path of the store's directory.
    pub fn root(&self) -> &Path {
        &self.config().root
    }

    fn config(&self) -> &StoreConfig {
        &self.inner.context.config
    }

    /// Bytes currently available to this process on the file system.
    pub fn free_bytes(&self) -> io::Result<u64> {
        space::free_bytes(self.root())
    }

    /// Size of the filesystem.
    pub(crate) fn capacity_bytes(&self) -> io::Result<u64> {
        space::capacity_bytes(self.root())
    }

    /// The highest fencing token ever accepted, across all model versions.
    pub(crate) fn highest_fence(&self) -> Fence {
        self.inner.fences.highest()
    }

    /// Durably records the recovery epoch of a master that this node has a session with. Masters and task assignments
    /// from a lower epoch are rejected afterwards. Blocking.
    pub(crate) fn enter_epoch(&self, epoch: u64) -> Result<(), EpochError> {
        self.inner.fences.enter_epoch(epoch)
    }

    /// Durably records a task assignment's fencing token. Accepts the same token again and rejects a lower one.
    pub(crate) fn obey(&self, model: &ModelRef, fence: Fence) -> Result<(), FenceError> {
        self.inner.fences.obey(model, fence)
    }

    /// Like [`Store::copies`], but takes no copy's lock. It therefore includes disowned copies, whose directory was
    /// replaced by one that does not hold the model.
    fn listed(&self) -> Vec<Arc<LocalCopy>> {
        Vec::from_iter(self.inner.copies.lock().values().cloned())
    }

    /// Every copy, including staging whose handle is closed.
    pub(crate) fn copies(&self) -> Vec<Arc<LocalCopy>> {
        let mut copies = self.listed();
        copies.retain(|copy| !copy.is_disowned());
        copies
    }

    /// The local inventory.
    pub fn holdings(&self) -> Vec<Holding> {
        let copies = self.copies();
        copies
            .iter()
            .filter(|a| a.closed().is_none())
            .map(|a| self.holding_of(a))
            .collect()
    }

    fn holding_of(&self, copy: &LocalCopy) -> Holding {
        // Read this first: if the rehash has ended, the values read below include all of its results.
        let rehashing = !copy.rehashed();
        Holding {
            model: copy.model().clone(),
            generation: copy.generation(),
            manifest_digest: copy.manifest_digest(),
            state: copy.state(),
            verified_bytes: copy.verified_bytes(),
            verified_blocks: copy.have_count(),
            seal: copy.seal_if_whole(),
            fence: self.inner.fences.of(copy.model()),
            rehashing,
        }
    }

    /// The model's copy, in staging or published. `None` if there is none or its handle is closed.
    pub fn find(&self, model: &ModelRef) -> Option<Arc<LocalCopy>> {
        self.inner
            .copies
            .lock()
            .get(model)
            .filter(|a| a.closed().is_none())
            .cloned()
    }

    #[cfg(test)]
    pub(crate) fn waiting_writers(&self) -> usize {
        self.inner.context.waiting_writers()
    }

    /// A counter that increases when a copy is added or removed, becomes whole or staged, or loses blocks.
    pub fn changed(&self) -> watch::Receiver<u64> {
        self.inner.context.changed.subscribe()
    }

    /// Closes a copy whose files are deleted or about to be, and removes it from the store's list. The caller holds the
    /// model's lock.
    fn unlist(&self, copy: &LocalCopy, why: &str) {
        let locks = copy.locks.journal_and_directory();
        let was_published = copy.is_published();
        copy.close_state(why.to_owned());
        drop(locks);
        if was_published {
            copy.abandon_repair();
        }
        self.inner.copies.lock().remove(copy.model());
        self.inner.context.bump();
    }

    /// Removes a model's staging. Does nothing if the model is published or unknown.
    pub fn remove_staging(&self, model: &ModelRef) -> Result<(), StoreError> {
        let _model = self.inner.models.lock(model);
        let Some(copy) = self.inner.copies.lock().get(model).cloned() else {
            return Ok(());
        };
        if copy.close("it was removed") {
            self.inner.copies.lock().remove(model);
            trash::discard(&self.inner.context.own, copy.layout.staging_path())?;
            self.inner.context.bump();
        }
        Ok(())
    }

    /// Removes staging that is not `wanted` and has not been written for `max_age`. Returns the removed models.
    pub(crate) fn expire_staging(
        &self,
        max_age: Duration,
        wanted: impl Fn(&ModelRef) -> bool,
    ) -> Vec<ModelRef> {
        let copies = self.copies();
        let mut removed = Vec::new();
        for copy in copies {
            if copy.is_published() || wanted(copy.model()) {
                continue;
            }
            let touched = |name| {
                fs::metadata(copy.layout.staging_path().join(name))
                    .and_then(|m| m.modified())
                    .ok()
            };
            let last = touched(JOURNAL).into_iter().chain(touched(RECORD)).max();
            // If the clock went backwards, treat the staging as recent.
            let age = last.and_then(|at| SystemTime::now().duration_since(at).ok());
            if age.is_none_or(|age| age < max_age) {
                continue;
            }
            match self.remove_staging(copy.model()) {
                Ok(()) => {
                    tracing::info!(model = %copy.model(), age_s = age.map(|a| a.as_secs()), "staging expired");
                    removed.push(copy.model().clone());
                }
                Err(error) => tracing::warn!(model = %copy.model(), %error, "cannot remove expired staging"),
            }
        }
        removed
    }
}

/// Creates a directory unless it already exists.
fn create_dir(path: &Path) -> Result<(), StoreError> {
    match fs::create_dir(path) {
        Err(e) if e.kind() != io::ErrorKind::AlreadyExists => Err(io_error("create", path)(e)),
        _ => Ok(()),
    }
}
