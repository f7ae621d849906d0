//! Volumes that see their Pin's new versions. Such a volume is a small store of its own: a tmpfs with a catalog, in which
//! each version is mounted at the path that it has on the node. All calls block.

use super::mounts::{Mounts, Target, attach, ignore, is_mounted_below};
use mooncake_model_files::lease::{ENGINE_PREFIX, Leases};
use mooncake_proto::{
    api::ReloadGate,
    catalog,
    digest::Digest,
    names::{Entry, NodeCatalog},
};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, ErrorKind},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

const LEASE_PREFIX: &str = "follow.";
/// The file that holds the namespace and name of the volume's Pin, for a driver that has restarted.
const PIN_FILE: &str = ".mooncake/pin";
const CURRENT: &str = "current";

/// A mounted volume.
pub(crate) struct Following {
    pub target: Target,
    pub namespace: String,
    pub name: String,
    /// The volume's own catalog, as its pod sees it.
    pub catalog: NodeCatalog,
}

/// Returns the prefix of the ids of the volume's leases.
fn lease_prefix(target: &Target) -> String {
    format!("{LEASE_PREFIX}{}.", target.id())
}

fn lease_id(target: &Target, version: &Path) -> String {
    let digest = Digest::sha256(version.as_os_str().as_encoded_bytes()).to_string();
    format!("{}{digest:.16}", lease_prefix(target))
}

impl Mounts {
    /// Mounts a volume that follows its Pin. Does nothing if it is already mounted.
    pub(crate) fn mount_following(
        &self,
        target: &Target,
        pin: (&str, &str),
        cluster_name: &str,
        version: &Entry,
    ) -> io::Result<()> {
        if target.is_mounted()? {
            return Ok(());
        }
        let (path, flags) = (
            target.path(),
            MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC,
        );
        let fill = || {
            // Take the lease first, so that `following` finds the volume if this call is interrupted.
            self.lease(target, &lease_id(target, &version.path), &version.path)?;
            mount("mooncake", &path, "tmpfs", flags, Some(c"size=4m,mode=755"))?;
            fs::create_dir(path.join(".mooncake"))?;
            self.advance(target, cluster_name, version)?;
            fs::write(path.join(PIN_FILE), format!("{}/{}", pin.0, pin.1))
        };
        fill().inspect_err(|_| drop(self.unmount_following(target)))
    }

    /// Mounts the version, and then makes it the pin's current version in the volume's catalog.
    pub(crate) fn advance(&self, target: &Target, cluster_name: &str, version: &Entry) -> io::Result<()> {
        // The pod may have gone since the volume was listed.
        if !target.is_mounted()? {
            return Ok(());
        }
        self.mount_version(target, &version.path)?;
        let (path, mut catalog) = (target.path(), own_catalog(target));
        catalog.versions.retain(|other| other.model != version.model);
        catalog.versions.insert(0, version.clone());
        for (at, entry) in catalog.versions.iter_mut().enumerate() {
            entry.version.pins = Vec::from_iter((at == 0).then(|| cluster_name.to_owned()));
            (entry.commit_path, entry.version.pulled_as) = (None, Vec::new());
        }
        let link = path.join(".mooncake").join(CURRENT);
        ignore(ErrorKind::NotFound, fs::remove_file(&link))?;
        std::os::unix::fs::symlink(&version.path, &link)?;
        fs::rename(link, path.join(CURRENT))?;
        write_catalog(target, &catalog)
    }

    /// Copies the pin's reload gate, which says what its engines must wait for, into the volume's catalog.
    pub(crate) fn set_reload_gate(&self, target: &Target, gate: Option<ReloadGate>) -> io::Result<()> {
        if !target.is_mounted()? {
            return Ok(());
        }
        let mut catalog = own_catalog(target);
        catalog.reload_gates = Vec::from_iter(gate);
        write_catalog(target, &catalog)
    }

    /// Mounts a version inside the volume. If the node has staged the version again, this replaces the stale mount.
    fn mount_version(&self, target: &Target, version: &Path) -> io::Result<()> {
        let point = target.path().join(version);
        let identity = |path: &Path| fs::symlink_metadata(path).map(|found| (found.dev(), found.ino()));
        if identity(&point).ok() == Some(identity(&self.root.join(version))?) {
            return Ok(());
        }
        let tree = self.lease(target, &lease_id(target, version), version)?;
        fs::create_dir_all(&point)?;
        if is_mounted_below(&target.path(), version)? {
            unmount(&point, UnmountFlags::NOFOLLOW | UnmountFlags::DETACH)?;
        }
        attach(&tree, &point)
    }

    fn unmount_following(&self, target: &Target) -> io::Result<()> {
        target.detach()?;
        self.release_following(target)
    }

    /// Releases the versions of a volume that is no longer mounted. Does nothing to another kind of volume.
    pub(crate) fn release_following(&self, target: &Target) -> io::Result<()> {
        let (leases, prefix) = (Leases::of(&self.root), lease_prefix(target));
        let mut own = leases.list()?.into_keys().filter(|id| id.starts_with(&prefix));
        own.try_for_each(|id| leases.release(&id))
    }

    /// Lists the volumes that follow a Pin, and removes from each the versions that are neither current nor in use.
    pub(crate) fn following(&self) -> io::Result<Vec<Following>> {
        let all = Leases::of(&self.root).list()?;
        let mut volumes = BTreeMap::<_, Vec<_>>::new();
        for (id, version) in &all {
            let volume = id
                .strip_prefix(LEASE_PREFIX)
                .and_then(|rest| rest.rsplit_once('.')?.0.split_once('.'));
            if let Some(volume) = volume {
                volumes.entry(volume).or_default().push((id, version));
            }
        }
        let of_engines = all.iter().filter(|(id, _)| id.starts_with(ENGINE_PREFIX));
        let of_engines = Vec::from_iter(of_engines.map(|(_, version)| version));
        let mut following = Vec::new();
        for (target, versions) in volumes
            .into_iter()
            .filter_map(|((pod, name), versions)| Some((self.volume(pod, name)?, versions)))
        {
            let pin = fs::read_to_string(target.path().join(PIN_FILE)).unwrap_or_default();
            let Some((namespace, name)) = pin.split_once('/') else {
                // The volume has leases but is not fully mounted, as after a reboot or an interrupted call.
                self.unmount_following(&target)?;
                continue;
            };
            for (id, version) in versions {
                if let Err(error) = self.review(&target, id, version, of_engines.contains(&version)) {
                    tracing::warn!(lease = id, %error, "cannot update a volume");
                }
            }
            let (namespace, name, catalog) = (namespace.to_owned(), name.to_owned(), own_catalog(&target));
            following.push(Following {
                target,
                namespace,
                name,
                catalog,
            });
        }
        Ok(following)
    }

    /// Keeps a version mounted if it is current or in use, and otherwise removes it from the volume. `mooncakectl
    /// follow` marks its engine's version as in use by locking it, and by having the node lease it.
    fn review(&self, target: &Target, lease: &str, version: &PathBuf, is_loaded: bool) -> io::Result<()> {
        let (mut catalog, point) = (own_catalog(target), target.path().join(version));
        let is_current = catalog
            .versions
            .first()
            .is_some_and(|entry| entry.path == *version);
        let lock = File::open(self.root.join(version)).ok();
        if is_current || is_loaded || lock.as_ref().is_some_and(|lock| lock.try_lock().is_err()) {
            return ignore(ErrorKind::NotFound, self.mount_version(target, version));
        }
        if is_mounted_below(&target.path(), version)? {
            match unmount(&point, UnmountFlags::NOFOLLOW) {
                Err(rustix::io::Errno::BUSY) => return Ok(()),
                other => other?,
            }
        }
        catalog.versions.retain(|entry| entry.path != *version);
        write_catalog(target, &catalog)?;
        for empty in version.ancestors().filter(|path| !path.as_os_str().is_empty()) {
            let _ = fs::remove_dir(target.path().join(empty));
        }
        Leases::of(&self.root).release(lease)
    }
}

fn own_catalog(target: &Target) -> NodeCatalog {
    super::read_catalog(&target.path()).unwrap_or_default()
}

fn write_catalog(target: &Target, catalog: &NodeCatalog) -> io::Result<()> {
    let file = target.path().join(catalog::FILE);
    fs::write(file.with_extension("new"), serde_json::to_vec(catalog)?)?;
    fs::rename(file.with_extension("new"), file)
}
