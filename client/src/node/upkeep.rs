//! Periodic work on the store: watching its identity and free space, and expiring staging.

use crate::{executor::Executor, session::Status, store::Store};
use mooncake_runtime::task::spawn_blocking;
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::sync::watch;

/// How often the store's identity is checked and its free space is sampled.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum interval between scans for expired staging.
const EXPIRE_INTERVAL: Duration = Duration::from_secs(600);
/// How long the node must have been registered before staging expires. The master needs time to send its task
/// assignments, without which the node cannot tell which staging is still needed.
const EXPIRE_AFTER_REGISTERED: Duration = Duration::from_secs(60);

/// Samples the free space for heartbeats, and frees idle buffers. Fails when the store is removed or replaced.
pub(super) async fn watch_store(store: Store, free_bytes: Arc<AtomicU64>) -> anyhow::Result<()> {
    let mut was_short = false;
    loop {
        let disk = store.clone();
        let sample = move || {
            disk.trim_memory();
            disk.check_identity()?;
            // Nothing fits on a read-only store, so the leader should prefer any other.
            let available = disk
                .available_bytes()
                .map(|bytes| if disk.is_writable() { bytes } else { 0 });
            anyhow::Ok((available, disk.deficit_bytes()))
        };
        let (available, deficit_bytes) = spawn_blocking(sample).await??;
        if let Ok(available) = available {
            free_bytes.store(available, Ordering::Relaxed);
        }
        if deficit_bytes > 0 && !was_short {
            tracing::warn!(
                deficit_bytes,
                "the store is below --min-free or above --max-store-size; new models need space to be freed first"
            );
        }
        was_short = deficit_bytes > 0;
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}

pub(super) async fn expire(
    store: Store,
    executor: Executor,
    max_age: Duration,
    mut status: watch::Receiver<Status>,
) {
    let interval = (max_age / 4).clamp(Duration::from_secs(1), EXPIRE_INTERVAL);
    loop {
        tokio::time::sleep(interval).await;
        if !stays_registered(&mut status, EXPIRE_AFTER_REGISTERED.min(max_age)).await {
            continue;
        }
        let (store, executor) = (store.clone(), executor.clone());
        // `expire_staging` logs what it removes.
        let _ = spawn_blocking(move || store.expire_staging(max_age, |model| executor.wants(model))).await;
    }
}

/// Whether the node is registered and its session status stays unchanged for `time`.
async fn stays_registered(status: &mut watch::Receiver<Status>, time: Duration) -> bool {
    let registered = matches!(*status.borrow_and_update(), Status::Registered { .. });
    registered && tokio::time::timeout(time, status.changed()).await.is_err()
}
