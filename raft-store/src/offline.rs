//! Offline work on a master's data directory: recovery after the loss of a quorum, and restore.
//!
//! Guaranteed: a directory that another process has open is refused. A crash at any instant leaves the old contents
//! untouched, the new contents complete, or a directory that [`Store::open`](crate::Store::open) refuses until the same
//! command has run to completion. For that, a marker file exists from before the first change until after the last.
//!
//! Not guaranteed: that no master runs on another copy of the directory.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::database::Database;
use crate::engine::AsyncEngine;
use crate::error::OpenError;
use crate::meta::{self, Identity, Meta};
use crate::private_dir::create_private_dir;
use crate::records;
use crate::snapshot::Snapshots;
use crate::snapshot_file::Encoder;
use crate::store::{SNAPSHOT_DIRECTORY, check_whole};
use crate::types::{Entry, LogId, NodeId, SnapshotMeta, Vote};

/// The marker file that exists while offline work is in progress. Its first line is the command's name. The rest is a
/// note about the directory's previous contents, which the command needs if it is rerun.
const UNFINISHED_FILE: &str = "unfinished";
/// `mkfs` creates this directory at the root of a file system, so it does not make a data directory non-empty.
const LOST_AND_FOUND: &str = "lost+found";
const RECOVER: &str = "`recover --force-new-cluster`";
const RESTORE: &str = "`restore`";
/// The number of steps in a recovery between writing the marker and removing it.
const STEPS: usize = 3;
/// The maximum bytes of log entries that are decoded in one batch.
const READ_BYTES: usize = 4 << 20;

/// The contents of a recovered or restored directory: a snapshot, and a vote whose term is not below that of its last
/// entry.
pub struct NewLife {
    /// The initial vote, in a term that no master of the previous recovery epoch has seen.
    pub vote: Vote,
    /// The snapshot's last log id and membership.
    pub meta: SnapshotMeta,
    /// Writes the state machine's bytes.
    pub state: Box<Encoder>,
}

/// A data directory that is open and checked, and that no master is running on.
pub struct Offline {
    path: PathBuf,
    database: Database,
    snapshots: Snapshots,
    identity: Identity,
    meta: Meta,
    last: Option<LogId>,
    begun: Option<String>,
}

impl Offline {
    /// Opens a data directory that a master has run on, and checks everything, as [`Store::open`](crate::Store::open)
    /// does.
    pub fn open(path: impl AsRef<Path>) -> Result<Self, OpenError> {
        Self::open_on(path.as_ref(), None)
    }

    /// Like [`Self::open`], with the log in `engine` instead of RocksDB.
    pub fn open_on(path: &Path, engine: Option<Arc<dyn AsyncEngine>>) -> Result<Self, OpenError> {
        let unfit = |detail: &str| OpenError::Unfit {
            path: path.to_owned(),
            detail: detail.into(),
        };
        // Check first, because opening would create a missing database.
        if engine.is_none() && !path.join("db").join("CURRENT").exists() {
            return Err(unfit("no master has ever run on it: correct --data-dir"));
        }
        let unfinished_restore = |marker: &Option<Marker>| match marker {
            Some(marker) if marker.what != RECOVER => Err(unfit(
                "a `restore` into it was interrupted: delete the directory and run `restore` again",
            )),
            _ => Ok(()),
        };
        unfinished_restore(&marker(path))?;
        let database = open_database(path, engine)?;
        // Read the marker again: now that the database's lock is held, it cannot change.
        let marker = marker(path);
        unfinished_restore(&marker)?;
        let (identity, meta) = meta::read(&database)?;
        let identity =
            identity.ok_or_else(|| unfit("it holds no master's data yet, so there is nothing to recover"))?;
        let last = records::verify(&database, &meta)?;
        let snapshots = Snapshots::open(&path.join(SNAPSHOT_DIRECTORY))?;
        let covered = snapshots.current().and_then(|snapshot| snapshot.meta.last_log_id);
        check_whole(path, meta.purged, last, meta.committed, covered)?;
        snapshots.tidy()?;
        Ok(Self {
            path: path.to_owned(),
            database,
            snapshots,
            identity,
            meta,
            last,
            begun: marker.map(|marker| marker.note),
        })
    }

    /// The note left by an interrupted recovery, if any. The directory may then already hold part of the new contents.
    pub fn begun(&self) -> Option<&str> {
        self.begun.as_deref()
    }

    /// The cluster and master that the directory belongs to.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The stored vote.
    pub fn vote(&self) -> Option<&Vote> {
        self.meta.vote.as_ref()
    }

    /// The id of the last entry in the log, or in the snapshot if that reaches further.
    pub fn last_log_id(&self) -> Option<LogId> {
        let covered = self.snapshots.current().and_then(|s| s.meta.last_log_id);
        self.last.max(covered)
    }

    /// The newest snapshot.
    pub fn snapshot(&self) -> Result<Option<(SnapshotMeta, impl io::BufRead + use<>)>, OpenError> {
        let Some(current) = self.snapshots.current() else {
            return Ok(None);
        };
        current
            .snapshot
            .state()
            .map(Some)
            .map_err(|error| OpenError::Damaged {
                path: current.snapshot.path().to_owned(),
                record: "the snapshot".into(),
                detail: error.to_string(),
            })
    }

    /// Calls `each` with every entry after the snapshot, in order. Stops at the first error.
    pub fn entries<E: From<OpenError>>(&self, mut each: impl FnMut(Entry) -> Result<(), E>) -> Result<(), E> {
        let covered = self.snapshots.current().and_then(|s| s.meta.last_log_id);
        let first = match (covered, self.meta.first) {
            (Some(covered), _) => covered.index() + 1,
            (None, first) => first.unwrap_or(0),
        };
        let Some(last) = self.last.map(|last| last.index()) else {
            return Ok(());
        };
        let mut next = first;
        while next <= last {
            let entries = records::read(&self.database, next, last + 1, READ_BYTES).map_err(|error| {
                OpenError::Damaged {
                    path: self.path.clone(),
                    record: "the log".into(),
                    detail: error.to_string(),
                }
            })?;
            next += entries.len() as u64;
            entries.into_iter().try_for_each(&mut each)?;
        }
        Ok(())
    }

    /// Starts a new recovery epoch: replaces the log with a snapshot, and assigns a new disk id, so that this master
    /// and those that knew the old id refuse each other. Returns the new identity.
    ///
    /// `new` builds the contents from that identity, and its membership must name it. If the work is interrupted,
    /// [`begun`](Self::begun) returns `note`. A rerun keeps the first run's note.
    pub fn begin_new_life(
        self,
        note: &str,
        new: impl FnOnce(&Identity) -> NewLife,
    ) -> Result<Identity, OpenError> {
        let identity = self.new_identity();
        let new = new(&identity);
        self.begin_steps(note, &identity, &new, STEPS)?;
        unmark(&self.path).map_err(self.failed("removing the marker"))?;
        Ok(identity)
    }

    fn new_identity(&self) -> Identity {
        Identity {
            disk_id: meta::new_disk_id(),
            ..self.identity.clone()
        }
    }

    /// Writes the marker, and performs the first `steps` steps of a recovery.
    fn begin_steps(
        &self,
        note: &str,
        identity: &Identity,
        new: &NewLife,
        steps: usize,
    ) -> Result<(), OpenError> {
        if self.begun.is_none() {
            mark(&self.path, RECOVER, note).map_err(self.failed("writing the marker of a recovery"))?;
        }
        if steps >= 1 {
            let mut batch = Vec::new();
            meta::put_disk_id(&mut batch, &identity.disk_id);
            meta::put_vote(&mut batch, &new.vote);
            self.database
                .write(batch, true)
                .map_err(self.failed("writing the new disk id"))?;
        }
        if steps >= 2 {
            self.snapshots
                .store(&new.meta, &new.state)
                .map_err(self.failed("writing the new snapshot"))?;
        }
        if steps >= 3 {
            self.end_log(&new.meta)
                .map_err(self.failed("discarding the old log"))?;
        }
        Ok(())
    }

    fn end_log(&self, meta: &SnapshotMeta) -> io::Result<()> {
        let mut batch = Vec::new();
        if let Some(covered) = &meta.last_log_id {
            records::delete_upto(&mut batch, covered.index());
            meta::put_purged(&mut batch, covered);
        }
        meta::put_committed(&mut batch, meta.last_log_id.as_ref());
        self.database.write(batch, true)
    }

    fn failed(&self, what: &'static str) -> impl FnOnce(io::Error) -> OpenError + use<> {
        directory_error(&self.path, what)
    }
}

/// Stops a recovery after `steps` steps, to simulate a crash.
#[cfg(test)]
pub(crate) fn cut_off_after(
    offline: Offline,
    steps: usize,
    note: &str,
    new: impl FnOnce(&Identity) -> NewLife,
) {
    let identity = offline.new_identity();
    let new = new(&identity);
    offline.begin_steps(note, &identity, &new, steps).unwrap();
}

/// The file with the former members' addresses, which the caller writes in a restored or recovered directory. It may be
/// written before [`create_directory`].
pub const FORMER_MEMBERS_FILE: &str = "former-members";
/// The file with the former members' disk ids. The caller writes it like [`FORMER_MEMBERS_FILE`].
pub const IDENTITY_FILE: &str = "identity";

/// Creates the data directory of a master that starts from a snapshot. `path` must not exist, or must hold nothing but
/// `lost+found`, [`FORMER_MEMBERS_FILE`] and [`IDENTITY_FILE`]. `disk_id` must be the one in the membership of `new`.
pub fn create_directory(
    path: impl AsRef<Path>,
    cluster_id: &str,
    node_id: NodeId,
    disk_id: &str,
    new: &NewLife,
) -> Result<(), OpenError> {
    create_directory_on(path.as_ref(), None, cluster_id, node_id, disk_id, new)
}

fn open_database(path: &Path, engine: Option<Arc<dyn AsyncEngine>>) -> Result<Database, OpenError> {
    Ok(match engine {
        Some(engine) => Database::new(engine, path, false),
        None => Database::open(path, false)?.0,
    })
}

/// Like [`create_directory`], with the log in `engine` instead of RocksDB.
pub fn create_directory_on(
    path: &Path,
    engine: Option<Arc<dyn AsyncEngine>>,
    cluster_id: &str,
    node_id: NodeId,
    disk_id: &str,
    new: &NewLife,
) -> Result<(), OpenError> {
    let failed = |what| directory_error(path, what);
    check_finished(path)?;
    match fs::read_dir(path).map(holds_something) {
        Ok(true) => {
            return Err(OpenError::Unfit {
                path: path.to_owned(),
                detail: "it is not empty, and a restore never writes over anything: give another --data-dir, or move \
                         this one away"
                    .into(),
            });
        }
        Ok(false) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(failed("listing it")(error)),
    }
    create_private_dir(path).map_err(failed("creating it"))?;
    mark(path, RESTORE, "").map_err(failed("writing the marker of a restore"))?;
    let database = open_database(path, engine)?;
    let identity = Identity {
        cluster_id: cluster_id.to_owned(),
        node_id,
        disk_id: disk_id.to_owned(),
    };
    meta::create(&database, &identity)?;
    let snapshots = Snapshots::open(&path.join(SNAPSHOT_DIRECTORY))?;
    snapshots
        .store(&new.meta, &new.state)
        .map_err(failed("writing the snapshot"))?;
    let mut batch = Vec::new();
    meta::put_vote(&mut batch, &new.vote);
    meta::put_committed(&mut batch, new.meta.last_log_id.as_ref());
    if let Some(covered) = &new.meta.last_log_id {
        meta::put_purged(&mut batch, covered);
    }
    database.write(batch, true).map_err(failed("writing the vote"))?;
    unmark(path).map_err(failed("removing the marker"))
}

/// Refuses a directory in which offline work was interrupted.
pub(crate) fn check_finished(path: &Path) -> Result<(), OpenError> {
    let Some(Marker { what, .. }) = marker(path) else {
        return Ok(());
    };
    let advice = match what == RECOVER {
        true => "Run it again: it resumes where it stopped",
        false => "Delete the directory and run it again",
    };
    Err(OpenError::Unfinished {
        path: path.to_owned(),
        what,
        advice,
    })
}

/// Whether the directory has any entry that prevents a restore. An unreadable entry counts as one.
fn holds_something(entries: fs::ReadDir) -> bool {
    let mut entries = entries.map(|entry| entry.map(|entry| entry.file_name()));
    entries.any(|name| {
        !name.is_ok_and(|name| name == LOST_AND_FOUND || name == FORMER_MEMBERS_FILE || name == IDENTITY_FILE)
    })
}

/// Whether `path` is absent or empty enough for [`create_directory`].
pub fn is_vacant(path: &Path) -> bool {
    fs::read_dir(path).map_or_else(
        |error| error.kind() == io::ErrorKind::NotFound,
        |entries| !holds_something(entries),
    )
}

struct Marker {
    /// The name of the interrupted command.
    what: String,
    note: String,
}

fn marker(path: &Path) -> Option<Marker> {
    let text = match fs::read_to_string(path.join(UNFINISHED_FILE)) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
        Err(_) => "offline work".into(),
    };
    let (what, note) = text.split_once('\n').unwrap_or((&text, ""));
    Some(Marker {
        what: what.trim().to_owned(),
        note: note.trim().to_owned(),
    })
}

fn mark(path: &Path, what: &str, note: &str) -> io::Result<()> {
    // Write a temporary file and rename it, so that a crash cannot leave a marker without the command's name.
    let partial = path.join(UNFINISHED_FILE).with_extension("partial");
    let mut file = File::create(&partial)?;
    writeln!(file, "{what}\n{note}")?;
    file.sync_all()?;
    fs::rename(&partial, path.join(UNFINISHED_FILE))?;
    File::open(path)?.sync_all()
}

fn unmark(path: &Path) -> io::Result<()> {
    fs::remove_file(path.join(UNFINISHED_FILE))?;
    File::open(path)?.sync_all()
}

fn directory_error(path: &Path, what: &'static str) -> impl FnOnce(io::Error) -> OpenError + use<> {
    let path = path.to_owned();
    move |error| OpenError::Directory { path, what, error }
}
