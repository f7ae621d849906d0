//! Opens a store's directory, and recovers the copies in it.

use super::{
    OWN, QUARANTINE, STAGED, STAGING, TRASH,
    begin::check_layout,
    context::StoreContext,
    create_dir,
    damage::Origin,
    data_dir::DataDir,
    durable::{self, ANY_POINTS, Kind, sync_dir},
    error::{RESTORE_OR_EMPTY, StoreError, io_error},
    fault::{is_elsewhere, unexamined},
    journal::Journal,
    layout::{JOURNAL, Layout, RECORD},
    local_copy::LocalCopy,
    naming,
    records::{DirectoryIdentity, StagedRecord, StagingRecord},
    trash::{discard, move_to_quarantine, remove},
    tree::{list, open_dir},
    types::StoreConfig,
};
use crate::resources::Resources;
use mooncake_proto::ids::ModelRef;
use rustix::fs::FlockOperation;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{self, Read},
    path::Path,
    sync::Arc,
};

/// File names in the store's internal directory.
pub(super) const LOCK: &str = "lock";
pub(super) const ID: &str = "store";
const LOCATION: &str = "location";

const IDENTITY: Kind = Kind {
    magic: b"MCSTOREI",
    version: 1,
    points: ANY_POINTS,
};

/// Creates or opens the store's directory and locks it. Also returns the store's id.
pub(super) fn open_root(
    mut config: StoreConfig,
    resources: Arc<Resources>,
) -> Result<(StoreContext, String), StoreError> {
    let root = std::path::absolute(&config.root).map_err(io_error("find", &config.root))?;
    fs::create_dir_all(&root).map_err(io_error("create", &root))?;
    config.root = root.clone();
    let own = root.join(OWN);
    create_dir(&own)?;
    let lock = lock(&root, &own.join(LOCK))?;

    let path = own.join(ID);
    let store_id = match durable::read(&path, IDENTITY).map_err(StoreError::with_remedy)? {
        Some(bytes) => String::from_utf8(bytes).map_err(|_| StoreError::Damaged {
            path: path.clone(),
            why: format!("its id is not text; {RESTORE_OR_EMPTY}"),
        })?,
        None => {
            // The id is written before this directory is created, so the id must have been removed.
            if own.join(STAGED).exists() {
                tracing::warn!(path = %path.display(), "the store's id was removed; registering as a new disk");
            }
            let id = uuid::Uuid::new_v4().to_string();
            durable::write(&path, IDENTITY, id.as_bytes())?;
            id
        }
    };
    for name in [TRASH, QUARANTINE, STAGING, STAGED] {
        create_dir(&own.join(name))?;
    }
    sync_dir(&own)?;
    sync_dir(&root)?;
    if let Some(parent) = root.parent() {
        match File::open(parent) {
            // A directory without read permission cannot be synced. On journaling file systems, syncing the root has
            // already made its entry durable.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
            opened => opened
                .and_then(|parent| parent.sync_all())
                .map_err(io_error("sync directory", parent))?,
        }
    }
    for entry in list(&own.join(TRASH))? {
        if let Err(error) = remove(&entry) {
            tracing::warn!(%error, "cannot empty the trash; retrying at the next start");
        }
    }
    let context = StoreContext::new(config, own, lock, resources);
    Ok((context, store_id))
}

fn lock(root: &Path, path: &Path) -> Result<File, StoreError> {
    // The lock file is kept open read-only, so that the filesystem can be, or become, read-only.
    if !path.exists() {
        File::create(path).map_err(io_error("create", path))?;
    }
    let mut file = File::open(path).map_err(io_error("open", path))?;
    let mut locked = rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive);
    if locked == Err(rustix::io::Errno::BADF) {
        // NFS grants an exclusive lock only to a writer.
        file = File::options()
            .read(true)
            .write(true)
            .open(path)
            .map_err(io_error("open", path))?;
        locked = rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive);
    }
    match locked {
        Ok(()) => {}
        Err(rustix::io::Errno::WOULDBLOCK) => {
            let mut text = String::new();
            let _ = file.read_to_string(&mut text);
            let holder = match text.trim().parse::<u32>() {
                Ok(pid) => format!("process {pid}"),
                Err(_) => "another process".into(),
            };
            return Err(StoreError::Locked {
                root: root.to_owned(),
                holder,
            });
        }
        Err(e) => return Err(io_error("lock", path)(e.into())),
    }
    if let Err(error) = fs::write(path, format!("{}\n", std::process::id())) {
        tracing::warn!(root = %root.display(), %error, "the store is not writable: it can only serve the models it has");
    }
    Ok(file)
}

/// Recovers the published copies, then those in staging. An entry that cannot be read now stays where it is, until the
/// next task for its model. It does not affect the others.
pub(crate) fn copies(context: &Arc<StoreContext>) -> Result<BTreeMap<ModelRef, Arc<LocalCopy>>, StoreError> {
    let mut found = BTreeMap::new();
    let mut unknown = BTreeSet::new();
    let own = DirectoryIdentity::of(&context.own.metadata().map_err(unexamined(&context.own))?);
    let (location_path, location) = (context.own.join(LOCATION), format!("{own}\n"));
    let earlier = fs::read_to_string(&location_path).unwrap_or_default();
    let new_location = (!earlier.is_empty() && earlier != location).then_some(own);
    for path in list(&context.own.join(STAGED))? {
        if path.extension().is_some_and(|e| e == "partial") {
            if let Err(e) = fs::remove_file(&path) {
                tracing::warn!(path = %path.display(), error = %e, "cannot remove an unfinished record");
            }
            continue;
        }
        match staged(context, &path, new_location) {
            Ok(Some(copy)) => {
                found.insert(copy.model().clone(), Arc::new(copy));
            }
            Ok(None) => {}
            Err(error @ StoreError::Damaged { .. }) => {
                tracing::error!(%error, "quarantining a published model's damaged record; the model is not served");
                if let Err(error) = move_to_quarantine(&context.own, &path) {
                    tracing::error!(%error, "cannot quarantine the record");
                }
            }
            Err(error) => {
                tracing::error!(record = %path.display(), %error, "a published model is not offered for now");
                unknown.extend(path.file_name().map(ToOwned::to_owned));
            }
        }
    }
    // Keep the old location until every record names its new directory, so that the next start still detects the move.
    let is_settled = unknown.is_empty() && found.values().all(|copy| !copy.has_failed_to_record());
    if earlier != location && (is_settled || new_location.is_none()) {
        let _ = fs::write(location_path, location);
    }
    for path in list(&context.own.join(STAGING))? {
        if path.file_name().is_some_and(|name| unknown.contains(name)) {
            continue; // It may be left over from publishing that model.
        }
        let discarded = match staging(context, &path) {
            Ok(Some(copy)) if !found.contains_key(copy.model()) => {
                found.insert(copy.model().clone(), Arc::new(copy));
                Ok(())
            }
            Ok(_) => discard(&context.own, &path),
            Err(error @ StoreError::Damaged { .. }) => {
                tracing::warn!(%error, "removing a damaged staging directory; its model must be fetched again");
                discard(&context.own, &path)
            }
            Err(error) => {
                tracing::error!(path = %path.display(), %error, "cannot open a staging directory; skipping it");
                Ok(())
            }
        };
        if let Err(error) = discarded {
            tracing::error!(path = %path.display(), %error, "cannot remove a staging directory");
        }
    }
    Ok(found)
}

/// Opens a staging directory. `None` if it has no record.
pub(super) fn staging(context: &Arc<StoreContext>, path: &Path) -> Result<Option<LocalCopy>, StoreError> {
    let record_path = path.join(RECORD);
    let Some((record, manifest)) = StagingRecord::read(&record_path)? else {
        return Ok(None);
    };
    let damaged = |why: String| StoreError::Damaged {
        path: record_path.clone(),
        why,
    };
    let key = naming::key(&record.model);
    if path.file_name().is_none_or(|name| name != key.as_str()) {
        return Err(damaged(format!("it belongs in the directory {key}")));
    }
    check_layout(&manifest, record.block_size).map_err(damaged)?;
    let root = &context.config.root;
    let layout = Layout::new(
        root,
        record.model,
        Arc::new(manifest),
        record.block_size,
        record.algorithm,
    );
    let data = layout.data_path();
    create_dir(&data)?;
    let dir = File::open(&data).map_err(io_error("open", &data))?;
    let (journal, recorded) = Journal::open(&path.join(JOURNAL), &layout.journal_binding())?;
    tracing::info!(model = %layout.model(), blocks = recorded.len(), "staging found; its blocks are re-hashed");
    let dir = DataDir::new(layout, dir);
    Ok(Some(LocalCopy::staging(
        context.clone(),
        dir,
        record.generation,
        journal,
        recorded,
    )))
}

/// Loads the published copy that the record at `path` describes. `None` if it is not, or no longer, published.
/// `new_location` identifies the store's internal directory, if the store was copied there.
pub(crate) fn staged(
    context: &Arc<StoreContext>,
    path: &Path,
    new_location: Option<DirectoryIdentity>,
) -> Result<Option<LocalCopy>, StoreError> {
    let Some((record, manifest)) = StagedRecord::read(path)? else {
        return Ok(None);
    };
    let damaged = |why: String| StoreError::Damaged {
        path: path.to_owned(),
        why,
    };
    let key = naming::key(&record.model);
    if path.file_name().is_none_or(|name| name != key.as_str()) {
        return Err(damaged(format!("it should have the name {key}")));
    }
    check_layout(&manifest, record.seal.block_size_bytes).map_err(damaged)?;
    let layout = Layout::new(
        &context.config.root,
        record.model.clone(),
        Arc::new(manifest),
        record.seal.block_size_bytes,
        record.seal.algorithm,
    );
    let final_path = layout.final_path();
    let dir = match open_dir(final_path) {
        Ok(dir) => dir,
        Err(e)
            if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
                || is_elsewhere(&e) =>
        {
            if layout.data_path().exists() {
                tracing::info!(model = %record.model, "publishing was interrupted; the copy stays in staging");
            } else {
                tracing::warn!(model = %record.model, path = %final_path.display(), "the published directory is gone");
            }
            fs::remove_file(path).map_err(io_error("remove", path))?;
            return Ok(None);
        }
        Err(source) => return Err(unexamined(final_path)(source)),
    };
    let identity = DirectoryIdentity::of(&dir.metadata().map_err(unexamined(final_path))?);
    let origin = match identity == record.directory {
        true => Origin::Published,
        false if new_location.is_some_and(|own| own.is_younger_than(record.directory)) => Origin::Copied,
        false => Origin::Foreign,
    };
    let dir = DataDir::new(layout, dir);
    let copy = LocalCopy::staged(context.clone(), dir, record.generation, &record.digests);
    copy.load(&record, origin)?;
    if copy.is_disowned() {
        return Ok(None);
    }
    // A crash may have followed the publishing rename before it was synced.
    sync_dir(copy.final_path().parent().expect("four components"))?;
    if copy.layout.staging_path().exists()
        && let Err(error) = discard(&context.own, copy.layout.staging_path())
    {
        tracing::warn!(%error, "cannot remove leftover staging");
    }
    Ok(Some(copy))
}
