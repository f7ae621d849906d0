//! Bind mounts and their leases. All calls block, and the caller makes one at a time.
//!
//! A lease is taken before its mount and released after it, so a crash can leave only a lease without a mount.

use mooncake_model_files::lease::Leases;
use rustix::{
    fs::{CWD, Mode, OFlags, ResolveFlags, openat2},
    io::Errno,
    mount::{MoveMountFlags, OpenTreeFlags, UnmountFlags, move_mount, open_tree, unmount},
};
use std::{
    fs::{self, File},
    io::{self, ErrorKind},
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::fs::MetadataExt,
    },
    path::{Path, PathBuf},
};

const LEASE_PREFIX: &str = "pod.";
const MOUNT_DIR: &str = "mount";
/// A marker file that exists beside the mount point while its mount is being replaced, so that an interrupted
/// replacement is finished.
const REMOUNTING: &str = "remounting";

pub(crate) struct Mounts {
    /// The root of the node's store.
    pub root: PathBuf,
    /// The kubelet's directory of pods.
    pub pods: PathBuf,
}

/// One volume of one pod.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Target {
    /// The directory that the kubelet made for the volume.
    dir: PathBuf,
    pub lease: String,
}

impl Mounts {
    /// Parses a volume's target path. It accepts only the paths that the kubelet uses, so that a lease's id identifies
    /// its mount.
    pub(crate) fn target(&self, path: &str) -> Result<Target, String> {
        let mut parts = Path::new(path).strip_prefix(&self.pods).into_iter().flatten();
        let (pod, volume) = (parts.next(), parts.nth(2));
        let target = pod
            .zip(volume)
            .and_then(|(pod, volume)| self.volume(pod.to_str()?, volume.to_str()?));
        target
            .filter(|target| target.dir.join(MOUNT_DIR) == Path::new(path))
            .ok_or_else(|| {
                format!(
                    "{path:?} is not a volume path below {:?}. Correct the chart's csi.kubeletDir",
                    self.pods
                )
            })
    }

    pub(crate) fn volume(&self, pod: &str, volume: &str) -> Option<Target> {
        let is_plain =
            |text: &str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
        (is_plain(pod) && is_plain(volume)).then(|| Target {
            dir: self.pods.join(pod).join("volumes/kubernetes.io~csi").join(volume),
            lease: format!("{LEASE_PREFIX}{pod}.{volume}"),
        })
    }

    /// Mounts the version on the volume. Does nothing if the volume is already mounted, whatever its version.
    pub(crate) fn mount(&self, target: &Target, version: &Path) -> io::Result<()> {
        if target.is_mounted()? {
            return Ok(());
        }
        let mounted = self
            .lease(target, &target.lease, version)
            .and_then(|tree| attach(&tree, &target.path()));
        if mounted.is_err() {
            // Release the lease now, because the kubelet may never call again. If this fails, `maintain` releases it
            // later.
            let _ = Leases::of(&self.root).release(&target.lease);
        }
        mounted
    }

    /// Leases the version, and returns a read-only mount of it that is not attached yet.
    pub(crate) fn lease(&self, target: &Target, id: &str, version: &Path) -> io::Result<OwnedFd> {
        let directory = Leases::of(&self.root).acquire(id, version)?;
        let flags =
            OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
        let tree = open_tree(&directory, "", flags)?;
        restrict(&tree)?;
        // The volume may have been removed while the store hung.
        fs::symlink_metadata(target.path())?;
        Ok(tree)
    }

    /// Renews the mount if the version's directory has been replaced. A mount keeps showing a removed directory, even
    /// after the node has staged the version again.
    fn follow_replacement(&self, target: &Target, version: &Path) -> io::Result<()> {
        let path = target.dir.join(MOUNT_DIR);
        let identity = |path: &Path| fs::symlink_metadata(path).map(|found| (found.dev(), found.ino()));
        if identity(&self.root.join(version))? != identity(&path)? {
            let tree = self.lease(target, &target.lease, version)?;
            fs::write(target.dir.join(REMOUNTING), "")?;
            // Unmount first, because nothing can be mounted on top of a removed directory.
            unmount(&path, UnmountFlags::NOFOLLOW | UnmountFlags::DETACH)?;
            attach(&tree, &path)?;
            fs::remove_file(target.dir.join(REMOUNTING))?;
            tracing::info!(
                lease = target.lease,
                "mounted again, because the directory was replaced"
            );
        }
        Ok(())
    }

    /// Completes an interrupted [`Self::follow_replacement`]. After a failure the lease stays, for the next try.
    fn finish_replacement(&self, target: &Target, version: &Path) -> io::Result<()> {
        let marker = target.dir.join(REMOUNTING);
        if marker.exists() && !target.is_mounted()? {
            attach(&self.lease(target, &target.lease, version)?, &target.path())?;
        }
        ignore(ErrorKind::NotFound, fs::remove_file(marker))
    }

    /// Releases the leases of a volume that was [removed](Target::remove).
    pub(crate) fn release(&self, target: &Target) -> io::Result<()> {
        if target.is_mounted()? {
            return Ok(());
        }
        self.release_following(target)?;
        Leases::of(&self.root).release(&target.lease)
    }

    /// Ends the leases that a crash or a reboot left without a mount, and renews the mounts of replaced directories.
    /// Returns the number of mounts.
    pub(crate) fn maintain(&self) -> io::Result<i64> {
        let (leases, mut mounted) = (Leases::of(&self.root), 0);
        for (id, version) in leases.list()? {
            let parts = id
                .strip_prefix(LEASE_PREFIX)
                .and_then(|rest| rest.split_once('.'));
            let Some(target) = parts.and_then(|(pod, volume)| self.volume(pod, volume)) else {
                continue;
            };
            if let Err(error) = self.finish_replacement(&target, &version) {
                tracing::warn!(lease = id, %error, "cannot mount the repaired model yet");
                continue;
            }
            if !target.is_mounted()? {
                leases.release(&id)?;
                tracing::info!(lease = id, "released a lease without a mount");
                continue;
            }
            mounted += 1;
            if let Err(error) = ignore(ErrorKind::NotFound, self.follow_replacement(&target, &version)) {
                tracing::warn!(lease = id, %error, "cannot mount the repaired model");
            }
        }
        Ok(mounted)
    }
}

impl Target {
    /// Creates the mount point. Returns false if it exists.
    pub(crate) fn create(&self) -> io::Result<bool> {
        match fs::create_dir(self.dir.join(MOUNT_DIR)) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
            other => other.map(|()| true),
        }
    }

    /// Unmounts the volume, and deletes the mount point. Needs nothing from the store, whose drive may have died.
    pub(crate) fn remove(&self) -> io::Result<()> {
        ignore(ErrorKind::NotFound, fs::remove_file(self.dir.join(REMOUNTING)))?;
        self.detach()?;
        ignore(ErrorKind::NotFound, fs::remove_dir(self.path()))
    }

    /// The mount point.
    pub(crate) fn path(&self) -> PathBuf {
        self.dir.join(MOUNT_DIR)
    }

    /// The pod's id and the volume's name, joined by a dot.
    pub(crate) fn id(&self) -> &str {
        &self.lease[LEASE_PREFIX.len()..]
    }

    /// Unmounts the volume, with the mounts inside it if it follows its Pin.
    pub(crate) fn detach(&self) -> io::Result<()> {
        while self.is_mounted()? {
            unmount(self.path(), UnmountFlags::NOFOLLOW | UnmountFlags::DETACH)?;
        }
        Ok(())
    }

    pub(crate) fn is_mounted(&self) -> io::Result<bool> {
        is_mounted_below(&self.dir, Path::new(MOUNT_DIR))
    }
}

pub(crate) fn attach(tree: &OwnedFd, point: &Path) -> io::Result<()> {
    Ok(move_mount(
        tree,
        "",
        CWD,
        point,
        MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH,
    )?)
}

/// Whether `point`, which is relative to `dir`, is a mount point. Unlike a comparison of device numbers, this also
/// detects a bind mount within one file system.
pub(crate) fn is_mounted_below(dir: &Path, point: &Path) -> io::Result<bool> {
    let dir = match File::open(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        other => other?,
    };
    match openat2(
        &dir,
        point,
        OFlags::PATH | OFlags::CLOEXEC,
        Mode::empty(),
        ResolveFlags::NO_XDEV,
    ) {
        Err(Errno::XDEV) => Ok(true),
        Ok(_) | Err(Errno::NOENT) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Makes a detached mount read-only before anything can see it. Linux before 5.12 cannot; there only the containers'
/// own mounts are read-only, which is why a volume must say `readOnly`.
fn restrict(tree: &OwnedFd) -> io::Result<()> {
    let attributes = libc::mount_attr {
        attr_set: libc::MOUNT_ATTR_RDONLY | libc::MOUNT_ATTR_NOSUID | libc::MOUNT_ATTR_NODEV,
        attr_clr: 0,
        propagation: 0,
        userns_fd: 0,
    };
    // SAFETY: `tree` is borrowed, so its descriptor stays open, and the path is a static C string. `attributes` is a
    // local that outlives the call, and the kernel only reads it, up to the size that is passed.
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            tree.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH,
            &raw const attributes,
            size_of_val(&attributes),
        )
    };
    match result {
        0 => Ok(()),
        _ => ignore(ErrorKind::Unsupported, Err(io::Error::last_os_error())),
    }
}

pub(crate) fn ignore(kind: ErrorKind, result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == kind { Ok(()) } else { Err(error) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_paths_that_the_kubelet_uses_are_accepted_as_targets() {
        let (root, pods) = (PathBuf::new(), "/k/pods".into());
        let mounts = Mounts { root, pods };
        let target = mounts.target("/k/pods/u-1/volumes/kubernetes.io~csi/model/mount");
        assert_eq!(target.unwrap().lease, "pod.u-1.model");
        for path in [
            "/etc",
            "/k/pods/u-1",
            "/k/pods/../volumes/kubernetes.io~csi/model/mount",
            "/k/pods/u-1/volumes/kubernetes.io~secret/model/mount",
            "/k/pods/u-1/volumes/kubernetes.io~csi/model/mount/../..",
        ] {
            assert!(mounts.target(path).is_err(), "{path}");
        }
    }

    #[test]
    fn a_lease_without_a_mount_is_released_unless_another_program_took_it() {
        let dir = tempfile::tempdir().unwrap();
        let (root, pods) = (dir.path().join("store"), dir.path().join("pods"));
        for path in [
            root.join(".mooncake"),
            root.join("m/v"),
            pods.join("a/volumes/kubernetes.io~csi/x/mount"),
        ] {
            fs::create_dir_all(path).unwrap();
        }
        let mounts = Mounts { root, pods };
        let leases = Leases::of(&mounts.root);
        for id in ["pod.a.x", "pod.gone.x", "backup"] {
            leases.acquire(id, Path::new("m/v")).unwrap();
        }
        assert_eq!(mounts.maintain().unwrap(), 0);
        assert!(leases.list().unwrap().into_keys().eq(["backup"]));

        // Imitate a remount that was interrupted, and that fails again.
        leases.acquire("pod.a.x", Path::new("m/v")).unwrap();
        let volume = mounts.volume("a", "x").unwrap();
        fs::write(volume.dir.join(REMOUNTING), "").unwrap();
        fs::remove_dir(mounts.root.join("m/v")).unwrap();
        assert_eq!(mounts.maintain().unwrap(), 0);
        assert!(leases.list().unwrap().into_keys().eq(["backup", "pod.a.x"]));
        volume.remove().unwrap();
        mounts.release(&volume).unwrap();
        assert!(leases.list().unwrap().into_keys().eq(["backup"]));
    }
}
