//! Runs the blocking changes of mounts and leases one at a time.

use super::mounts::{Mounts, Target};
use mooncake_runtime::task::spawn_blocking;
use std::{io, sync::Arc, time::Duration};
use tokio::{sync::Mutex, time::timeout};

/// An unmount waits this long for anything that uses the store, whose drive may hang.
const STORE_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct MountQueue {
    pub mounts: Arc<Mounts>,
    /// This lock is fair, so an unmount does not overtake a mount whose caller has given up.
    lock: Arc<Mutex<()>>,
}

impl MountQueue {
    pub(crate) fn new(mounts: Mounts) -> Self {
        Self {
            mounts: Arc::new(mounts),
            lock: Arc::default(),
        }
    }

    /// Runs `change` after all earlier ones. Once it has begun, it runs to its end, even if this future is dropped.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        change: impl FnOnce(&Mounts) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (guard, mounts) = (self.lock.clone().lock_owned().await, self.mounts.clone());
        spawn_blocking(move || (change(&mounts), guard).0).await?
    }

    /// Unmounts a volume, even if the store hangs. A change that the unmount then overtakes fails, because its mount
    /// point is gone, and [`Mounts::maintain`] or [`Mounts::following`] releases the leases later.
    pub(crate) async fn unmount(&self, target: Target) -> io::Result<()> {
        let (guard, volume) = (timeout(STORE_TIMEOUT, self.lock.lock()).await, target.clone());
        spawn_blocking(move || volume.remove()).await??;
        drop(guard);
        let lease = target.lease.clone();
        let released = timeout(STORE_TIMEOUT, self.run(move |mounts| mounts.release(&target))).await;
        if let Err(error) = released.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            tracing::warn!(lease, %error, "cannot release the lease yet");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mooncake_model_files::lease::Leases;
    use std::{fs, path::Path};

    fn with_volume(dir: &Path) -> (MountQueue, Target) {
        let (root, pods) = (dir.join("store"), dir.join("pods"));
        let queue = MountQueue::new(Mounts { root, pods });
        let volume = queue.mounts.volume("a", "x").unwrap();
        fs::create_dir_all(volume.path()).unwrap();
        (queue, volume)
    }

    #[tokio::test]
    async fn a_volume_is_removed_although_the_store_cannot_be_read() {
        let dir = tempfile::tempdir().unwrap();
        let (queue, volume) = with_volume(dir.path());
        fs::write(&queue.mounts.root, "not a directory").unwrap();
        assert!(Leases::of(&queue.mounts.root).list().is_err());
        queue.unmount(volume.clone()).await.unwrap();
        assert!(!volume.path().exists());
    }

    #[tokio::test(start_paused = true)]
    async fn unmount_succeeds_while_another_mount_operation_hangs_and_releases_its_lease_later() {
        let dir = tempfile::tempdir().unwrap();
        let (queue, volume) = with_volume(dir.path());
        for path in [".mooncake", "m/v"] {
            fs::create_dir_all(queue.mounts.root.join(path)).unwrap();
        }
        let leases = Leases::of(&queue.mounts.root);
        leases.acquire(&volume.lease, Path::new("m/v")).unwrap();
        let hung_change = queue.lock.lock().await;
        queue.unmount(volume.clone()).await.unwrap();
        assert_eq!((volume.path().exists(), leases.list().unwrap().len()), (false, 1));
        drop(hung_change);
        queue.run(Mounts::maintain).await.unwrap();
        assert!(leases.list().unwrap().is_empty());
    }
}
