//! The SHA-256 of staged files whose manifests declare no digest, such as a bucket's.
//!
//! Computing them during a transfer would limit each file to one core. So a version is hashed when it is first listed, and
//! while no request waits for that, it runs at a low priority. The results are stored by the digests of a file's blocks, so
//! the next version of a model needs only its changed files hashed.

use crate::{
    checksum::Hasher,
    store::{
        LocalCopy, Store,
        durable::{self, ANY_POINTS, Kind},
    },
    task::blocking,
};
use futures_util::{StreamExt, stream};
use mooncake_proto::digest::Digest;
use mooncake_runtime::task::spawn;
use parking_lot::Mutex;
use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    thread,
};
use tokio::{
    sync::{Semaphore, watch},
    time::Instant,
};

/// The number of blocks that are hashed concurrently, per four cores. This module's other blocking work uses the same
/// slots.
pub(super) const BLOCKING_CALLS: usize = 4;
const FILE: &str = ".mooncake/hashes";
const KIND: Kind = Kind {
    magic: b"MCHASHES",
    version: 1,
    points: ANY_POINTS,
};
/// Added to the niceness while no request waits. Hashing then gets all of an idle core, and a tenth of a busy one.
const BACKGROUND_NICENESS: i32 = 10;

pub(super) struct Hashes {
    store: Store,
    /// The computed SHA-256 of each file, by [`content_key`]. A leaf lock.
    known: Mutex<HashMap<Digest, Digest>>,
    /// The copies that are being hashed, by id: when hashing began, and a channel that closes when it ends. A leaf
    /// lock.
    running: Mutex<HashMap<u64, (Instant, watch::Sender<()>)>>,
    threads: Semaphore,
    /// Held while the file is written.
    writer: Mutex<()>,
}

/// A handle for waiting on the hashing of one version. The hashing runs at normal priority while such a handle exists.
pub(super) struct Pending {
    pub(super) started: Instant,
    end: watch::Receiver<()>,
}

impl Pending {
    pub(super) async fn finished(mut self) {
        let _ = self.end.changed().await;
    }
}

/// Identifies a published file's content. `None` if its manifest has a digest, or the copy has gone.
fn content_key(copy: &LocalCopy, index: usize) -> Option<Digest> {
    if copy.manifest().files[index].checksum.is_digest() {
        return None;
    }
    let mut digests = Vec::new();
    for block in copy.blocks().of_file(index) {
        digests.extend_from_slice(copy.sealed_digest(block)?.as_bytes());
    }
    Some(Digest::sha256(&digests))
}

fn content_keys(copy: &LocalCopy) -> impl Iterator<Item = (usize, Digest)> {
    (0..copy.manifest().files.len()).filter_map(|index| Some((index, content_key(copy, index)?)))
}

fn thread_count(store: &Store) -> usize {
    BLOCKING_CALLS * store.resources().limits.scale
}

/// Runs `work` at low priority. It uses a new thread, because an unprivileged thread cannot raise its priority again.
/// `None` if no thread can be started.
fn at_low_priority<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let run = move || {
        // On Linux this applies to the calling thread alone.
        let _ = rustix::process::nice(BACKGROUND_NICENESS);
        work()
    };
    thread::Builder::new().spawn(run).ok()?.join().ok()
}

impl Hashes {
    /// Loads the stored hashes. Blocking.
    pub(super) fn open(store: Store) -> Arc<Self> {
        let read = || -> anyhow::Result<_> {
            let bytes = durable::read(&store.root().join(FILE), KIND)?;
            Ok(bytes.map(|bytes| postcard::from_bytes(&bytes)).transpose()?)
        };
        let known = read().inspect_err(|error| tracing::warn!(%error, "cannot read the stored hashes of files; they will be computed again"));
        Arc::new(Self {
            known: Mutex::new(known.ok().flatten().unwrap_or_default()),
            threads: Semaphore::new(thread_count(&store)),
            store,
            running: Mutex::default(),
            writer: Mutex::default(),
        })
    }

    /// The file's SHA-256, if its manifest has no digest and it has been computed.
    pub(super) fn get(&self, copy: &LocalCopy, index: usize) -> Option<Digest> {
        let key = content_key(copy, index)?;
        self.known.lock().get(&key).copied()
    }

    /// Starts or joins the hashing of the version. `None` if all of its hashes are known. Blocking.
    pub(super) fn compute(self: &Arc<Self>, copy: &Arc<LocalCopy>) -> Option<Pending> {
        let missing =
            Vec::from_iter(content_keys(copy).filter(|(_, key)| !self.known.lock().contains_key(key)));
        if missing.is_empty() {
            return None;
        }
        let mut running = self.running.lock();
        let (started, end) = running.entry(copy.id).or_insert_with(|| {
            let end = watch::Sender::new(());
            spawn(self.clone().run(copy.clone(), missing, end.clone()));
            (Instant::now(), end)
        });
        Some(Pending {
            started: *started,
            end: end.subscribe(),
        })
    }

    async fn run(
        self: Arc<Self>,
        copy: Arc<LocalCopy>,
        files: Vec<(usize, Digest)>,
        waiters: watch::Sender<()>,
    ) {
        let hash = async |(index, key)| {
            if let Some(digest) = self.hash(&copy, index, &waiters).await {
                self.known.lock().insert(key, digest);
            }
        };
        stream::iter(files)
            .for_each_concurrent(thread_count(&self.store), hash)
            .await;
        let (_slot, this) = (self.threads.acquire().await, self.clone());
        let _ = blocking(move || this.save()).await;
        self.running.lock().remove(&copy.id);
    }

    /// Computes one file's SHA-256. `None` if the copy is damaged or gone.
    async fn hash(&self, copy: &Arc<LocalCopy>, index: usize, waiters: &watch::Sender<()>) -> Option<Digest> {
        let (mut hasher, mut bytes) = (Hasher::new(&aws_lc_rs::digest::SHA256), Vec::new());
        for block in copy.blocks().of_file(index) {
            let (_slot, copy) = (self.threads.acquire().await, copy.clone());
            let step = move || {
                if !copy.read_published(block, &mut bytes) {
                    copy.suspect(block);
                    return None;
                }
                hasher.update(&bytes);
                Some((hasher, bytes))
            };
            let is_awaited = !waiters.is_closed();
            (hasher, bytes) = blocking(move || {
                if is_awaited {
                    step()
                } else {
                    at_low_priority(step)?
                }
            })
            .await
            .ok()??;
        }
        crate::checksum::hex(hasher).parse().ok()
    }

    /// Forgets the files that the store no longer has, and stores the rest. Blocking.
    fn save(&self) {
        let _writer = self.writer.lock();
        let copies = self.store.copies();
        let keys = HashSet::<_>::from_iter(
            copies
                .iter()
                .flat_map(|copy| content_keys(copy))
                .map(|(_, key)| key),
        );
        let bytes = {
            let mut known = self.known.lock();
            known.retain(|key, _| keys.contains(key));
            postcard::to_stdvec(&*known).expect("digests serialize")
        };
        if let Err(error) = durable::write(&self.store.root().join(FILE), KIND, &bytes) {
            tracing::warn!(%error, "cannot store the hashes of files; they will be computed again after a restart");
        }
    }
}
