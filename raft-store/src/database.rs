//! A store's RocksDB database, and the witness file beside it.
//!
//! The witness file detects a loss that checksums cannot. A write-ahead log whose last record was torn by a crash looks
//! just like one whose last *acknowledged* record was damaged, and RocksDB drops the record in both cases. So after
//! every synced write, the database's sequence number is written in place to the witness file. That write is not
//! synced, so after a power loss the number may lag behind, but it never runs ahead. A database that reopens with a
//! lower number has lost acknowledged data, and is refused.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rocksdb::{
    ColumnFamily, ColumnFamilyDescriptor, DB, DBRecoveryMode, Direction, IteratorMode, Options, WriteBatch,
    WriteOptions,
};

use crate::engine::{Change, Engine, Family, Records};
use crate::error::OpenError;
use crate::private_dir::create_private_dir;
use crate::sabotage;

/// The names of the column families. They are stored on disk and must not change.
pub(crate) const CF_LOG: &str = "log";
pub(crate) const CF_META: &str = "meta";

pub(crate) const DB_DIRECTORY: &str = "db";
const WITNESS_FILE: &str = "acknowledged";
const WITNESS_MAGIC: [u8; 8] = *b"MCRACKN\n";
/// The format version of the witness file. There has been only one so far.
const WITNESS_VERSION: u32 = 1;
const WITNESS_BYTES: usize = 24;

/// The size of one RocksDB write buffer. It is small to limit a master's memory: entries are at most half a mebibyte,
/// and are purged soon.
const WRITE_BUFFER_BYTES: usize = 16 * 1024 * 1024;
/// When the write-ahead logs exceed this size, RocksDB flushes the column family that keeps the old ones alive (`meta`,
/// which hardly grows by itself). This bounds both disk usage and the replay at startup.
const MAX_WAL_BYTES: u64 = 64 * 1024 * 1024;
/// A log of a few tens of mebibytes has a handful of files. This limit keeps a faulty database from exhausting file
/// descriptors.
const MAX_OPEN_FILES: i32 = 128;

/// The name of the [`sabotage`] switch that makes this module skip syncs.
pub(crate) const DROP_SYNC: &str = "drop_sync";

/// A storage engine, with counters of its writes and syncs.
pub(crate) struct Database {
    engine: Arc<dyn Engine>,
    path: PathBuf,
    writes: AtomicU64,
    syncs: AtomicU64,
    /// An injected bug: writes are acknowledged without a sync.
    drop_sync: bool,
}

impl Database {
    pub(crate) fn new(engine: Arc<dyn Engine>, path: &Path, drop_sync: bool) -> Self {
        Self {
            engine,
            path: path.to_owned(),
            writes: AtomicU64::new(0),
            syncs: AtomicU64::new(0),
            drop_sync,
        }
    }

    /// Opens RocksDB. Also returns whether the database is new.
    pub(crate) fn open(path: &Path, drop_sync: bool) -> Result<(Self, bool), OpenError> {
        let (engine, created) = Rocks::open(path, drop_sync)?;
        Ok((Self::new(Arc::new(engine), path, drop_sync), created))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// See [`Engine::write`].
    pub(crate) fn write(&self, batch: Vec<Change>, sync: bool) -> io::Result<()> {
        let sync = sync && !self.drop_sync;
        self.engine.write(batch, sync)?;
        self.writes.fetch_add(1, Ordering::Relaxed);
        self.syncs.fetch_add(sync.into(), Ordering::Relaxed);
        Ok(())
    }

    /// The number of batches that were written, and of those that were synced.
    pub(crate) fn counts(&self) -> (u64, u64) {
        (
            self.writes.load(Ordering::Relaxed),
            self.syncs.load(Ordering::Relaxed),
        )
    }

    pub(crate) fn scan(&self, family: Family, from: &[u8]) -> Records<'_> {
        self.engine.scan(family, from)
    }
}

struct Rocks {
    db: DB,
    witness: File,
    /// Whether the witness file also records unsynced writes. Set by the test which checks that it detects dropped
    /// syncs.
    witnesses_unsynced: bool,
}

impl Rocks {
    fn open(path: &Path, drop_sync: bool) -> Result<(Self, bool), OpenError> {
        let directory = path.join(DB_DIRECTORY);
        let failed = |what| {
            move |error| OpenError::Directory {
                path: path.to_owned(),
                what,
                error,
            }
        };
        create_private_dir(path).map_err(failed("creating it"))?;
        create_private_dir(&directory).map_err(failed("creating the database"))?;
        let witness_path = path.join(WITNESS_FILE);
        let exists = |path: &Path| path.try_exists();
        // RocksDB writes its CURRENT file last when it creates a database, so without that file there is no data to
        // lose.
        let has_db = exists(&directory.join("CURRENT")).map_err(failed("looking for the database"))?;
        let has_witness = exists(&witness_path).map_err(failed("looking for the witness file"))?;
        if has_db && !has_witness {
            let detail = "the file is missing, although the database exists".to_owned();
            return Err(OpenError::Damaged {
                path: path.to_owned(),
                record: format!("file {WITNESS_FILE}"),
                detail,
            });
        }
        if !has_witness {
            create_witness(path, &witness_path).map_err(failed("creating the witness file"))?;
        }
        let witness = File::options()
            .read(true)
            .write(true)
            .open(&witness_path)
            .map_err(failed("opening the witness file"))?;
        let acknowledged = read_witness(&witness).map_err(|detail| OpenError::Damaged {
            path: path.to_owned(),
            record: format!("file {WITNESS_FILE}"),
            detail,
        })?;
        let lost = |detail| OpenError::Damaged {
            path: path.to_owned(),
            record: "the database".into(),
            detail,
        };
        if !has_db && acknowledged > 0 {
            return Err(lost(format!(
                "it is missing, but {acknowledged} changes were acknowledged"
            )));
        }

        let mut options = Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        options.set_paranoid_checks(true);
        // Tolerate only a torn record at the very end of a write-ahead log; the witness file shows whether it was
        // acknowledged. Any other damage is refused, whereas RocksDB's default would silently drop everything after it.
        options.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
        options.set_track_and_verify_wals_in_manifest(true);
        options.set_max_total_wal_size(MAX_WAL_BYTES);
        options.set_max_open_files(MAX_OPEN_FILES);
        options.set_write_buffer_size(WRITE_BUFFER_BYTES);
        options.set_keep_log_file_num(2);
        options.set_max_log_file_size(1024 * 1024);
        options.set_manual_wal_flush(drop_sync);
        let column_family = |name| {
            let mut options = Options::default();
            options.set_write_buffer_size(WRITE_BUFFER_BYTES);
            // A prebuilt RocksDB compresses by default, and one built from source could not read its files.
            options.set_compression_type(rocksdb::DBCompressionType::None);
            ColumnFamilyDescriptor::new(name, options)
        };
        let open = || {
            DB::open_cf_descriptors(
                &options,
                &directory,
                ["default", CF_LOG, CF_META].map(column_family),
            )
        };
        let db = open().or_else(|error| match error.kind() {
            rocksdb::ErrorKind::Corruption => {
                crate::torn_log::open_shortened(&directory, || open().ok()).ok_or(error)
            }
            _ => Err(error),
        });
        let db = db.map_err(|error| {
            let detail = error.to_string();
            match error.kind() {
                rocksdb::ErrorKind::Corruption => lost(detail),
                rocksdb::ErrorKind::IOError if is_lock_conflict(&detail) => OpenError::Locked {
                    path: path.to_owned(),
                    detail,
                },
                _ => OpenError::Database {
                    path: path.to_owned(),
                    what: "opening the database",
                    detail,
                },
            }
        })?;
        if !has_db {
            // Sync the new directory entries, which must be as durable as the data that will be acknowledged inside
            // them.
            let sync = |directory: &Path| File::open(directory)?.sync_all();
            sync(path).map_err(failed("syncing the new directory"))?;
            match sync(&path.join("..")) {
                // An unreadable parent cannot be synced. On journaling file systems, syncing the directory has already
                // stored its name.
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
                result => result.map_err(failed("syncing the new directory's parent"))?,
            }
        }
        let found = db.latest_sequence_number();
        if found < acknowledged {
            return Err(lost(format!(
                "it has {found} changes, but {acknowledged} were acknowledged: the end of its write-ahead log is gone"
            )));
        }
        let witnesses_unsynced = drop_sync && !sabotage::is_broken(DROP_SYNC);
        Ok((
            Self {
                db,
                witness,
                witnesses_unsynced,
            },
            !has_db,
        ))
    }

    fn family(&self, family: Family) -> &ColumnFamily {
        let name = match family {
            Family::Log => CF_LOG,
            Family::Meta => CF_META,
        };
        self.db.cf_handle(name).expect("it was opened with the database")
    }
}

impl Engine for Rocks {
    fn write(&self, changes: Vec<Change>, sync: bool) -> io::Result<()> {
        let mut batch = WriteBatch::default();
        for change in changes {
            match change {
                Change::Put(family, key, value) => batch.put_cf(self.family(family), key, value),
                Change::Delete(family, keys) => {
                    batch.delete_range_cf(self.family(family), keys.start, keys.end)
                }
            }
        }
        if !batch.is_empty() {
            let mut options = WriteOptions::default();
            options.set_sync(sync);
            self.db.write_opt(batch, &options).map_err(io::Error::other)?;
        } else if sync {
            self.db.flush_wal(true).map_err(io::Error::other)?;
        }
        if sync || self.witnesses_unsynced {
            self.witness
                .write_all_at(&encode_witness(self.db.latest_sequence_number()), 0)?;
        }
        Ok(())
    }

    fn scan(&self, family: Family, from: &[u8]) -> Records<'_> {
        let records = self
            .db
            .iterator_cf(self.family(family), IteratorMode::From(from, Direction::Forward));
        Box::new(records.map(|record| {
            record.map_err(|error| match error.kind() {
                rocksdb::ErrorKind::Corruption => io::Error::new(io::ErrorKind::InvalidData, error),
                _ => io::Error::other(error),
            })
        }))
    }
}

/// Whether another process, or another store of this one, holds the database's lock. RocksDB reports that only as text,
/// `IO error: OPERATION: PATH: CAUSE`, in which the path can contain anything.
fn is_lock_conflict(error: &str) -> bool {
    // These are EAGAIN and EACCES. A file system without locks fails the same operation.
    let is_held = error.ends_with("Resource temporarily unavailable") || error.ends_with("Permission denied");
    (error.starts_with("IO error: While lock file: ") && is_held)
        || error.starts_with("IO error: lock hold by current process")
}

/// Encodes the witness file: magic, version u32, sequence number u64, and a CRC-32 of those, all little endian. It fits
/// in one sector, so a crash leaves either the old or the new content.
fn encode_witness(sequence: u64) -> [u8; WITNESS_BYTES] {
    let mut bytes = [0; WITNESS_BYTES];
    bytes[..8].copy_from_slice(&WITNESS_MAGIC);
    bytes[8..12].copy_from_slice(&WITNESS_VERSION.to_le_bytes());
    bytes[12..20].copy_from_slice(&sequence.to_le_bytes());
    let checksum = crc32fast::hash(&bytes[..20]);
    bytes[20..].copy_from_slice(&checksum.to_le_bytes());
    bytes
}

fn create_witness(directory: &Path, path: &Path) -> io::Result<()> {
    // Write a temporary file and rename it, so that a crash cannot leave a torn file that the next start would refuse.
    let partial = path.with_extension("partial");
    std::fs::write(&partial, encode_witness(0))?;
    File::open(&partial)?.sync_all()?;
    std::fs::rename(&partial, path)?;
    File::open(directory)?.sync_all()
}

fn read_witness(file: &File) -> Result<u64, String> {
    let mut bytes = [0; WITNESS_BYTES];
    file.read_exact_at(&mut bytes, 0)
        .map_err(|error| error.to_string())?;
    let mut sequence = [0; 8];
    sequence.copy_from_slice(&bytes[12..20]);
    let sequence = u64::from_le_bytes(sequence);
    if bytes != encode_witness(sequence) {
        return Err("its checksum does not match its content".into());
    }
    Ok(sequence)
}

/// Resets the witness file to sequence number 0, as if nothing had been acknowledged.
#[cfg(test)]
pub(crate) fn reset_witness(directory: &Path) {
    std::fs::write(directory.join(WITNESS_FILE), encode_witness(0)).unwrap();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn io_error_is_not_a_lock_conflict_just_because_the_path_contains_lock() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("block-storage");
        std::fs::create_dir_all(path.join("db/LOCK")).unwrap();
        let error = Database::open(&path, false).err().unwrap();
        assert!(matches!(error, OpenError::Database { .. }), "{error}");
    }

    #[test]
    fn file_system_without_lock_support_is_not_reported_as_a_lock_conflict() {
        let error = |cause| format!("IO error: While lock file: /data/db/LOCK: {cause}");
        assert!(is_lock_conflict(&error("Resource temporarily unavailable")));
        assert!(!is_lock_conflict(&error("No locks available")));
    }
}
