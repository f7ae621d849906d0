//! The backup file format, which `mooncakectl cluster snapshot save` writes and `mooncake_master restore` reads.
//!
//! ```text
//! magic "MCBACKUP" | version u32 | info bytes u32 | meta bytes u32 | state bytes u64 | info | meta | state |
//! SHA-256 of all before
//! ```
//!
//! All integers are little-endian. `info` is JSON for people and tools. `meta` and `state` are the encodings of the
//! Raft store and the state machine, which this module treats as opaque. The final digest is the only check of the
//! whole file. It is verified after a download and before a restore, so a truncated or altered file is refused.

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::io::{self, BufWriter, Read, Write};

const MAGIC: [u8; 8] = *b"MCBACKUP";
/// The format version, and the only one so far. Its layout must never change.
const VERSION: u32 = 1;
/// The size of the fixed header that precedes `info`.
const HEADER_BYTES: usize = 28;
const DIGEST_BYTES: usize = 32;
/// The size limit of `info`, and also of `meta`. Each normally takes a few hundred bytes per master.
const MAX_INFO_BYTES: u32 = 1 << 20;
/// The largest state that is read. It equals the limit of the masters' own snapshots.
pub(crate) const MAX_STATE_BYTES: u64 = 8 << 30;
/// The size of the buffers for reading and writing.
const READ_BYTES: usize = 256 << 10;

/// The description that is stored in a backup. A new field needs a default, because older files lack it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupInfo {
    /// The id of the cluster that was backed up.
    pub cluster_id: String,
    /// When the backup was taken, in RFC 3339 format.
    pub taken_at: String,
    /// The id of the master that wrote the backup.
    pub taken_by: u64,
    /// The program that wrote the backup.
    pub software: String,
    /// The Raft term of the last log entry in the backup.
    pub term: u64,
    /// The index of the last log entry in the backup. Every write that was acknowledged up to that entry is included.
    pub index: u64,
    /// The cluster version, which determines the commands and encodings. A program must support it to read the state.
    pub cluster_version: u32,
    /// The recovery epoch at the time of the backup. A restore raises it.
    pub recovery_epoch: u64,
    /// The masters at that time, as `id=rpc/http`.
    pub members: Vec<String>,
    /// The number of jobs in the backup.
    pub jobs: u64,
    /// The number of those jobs that have not ended.
    pub live_jobs: u64,
    /// The number of nodes in the backup.
    pub nodes: u64,
    /// The number of model versions in the backup.
    pub models: u64,
}

/// Why a file is not a usable backup.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// Reading failed.
    #[error("it cannot be read: {0}")]
    Io(#[from] io::Error),
    /// The file is not a backup.
    #[error("it is no backup of Mooncake distribution: {0}")]
    Foreign(String),
    /// The file is truncated or altered.
    #[error("it is damaged: {0}. Take a new backup")]
    Damaged(String),
    /// The file has this unknown format version, so a newer program wrote it.
    #[error(
        "its format version is {0}, this program knows {VERSION}. Use the program that wrote it, or a newer one"
    )]
    Newer(u32),
}

/// Encodes everything that precedes the state in a backup: the header, `info` and `meta`.
pub fn head(info: &BackupInfo, meta: &[u8], state_bytes: u64) -> Vec<u8> {
    let info = serde_json::to_vec(info).expect("plain data always encodes");
    let mut out = Vec::with_capacity(HEADER_BYTES + info.len() + meta.len());
    out.extend_from_slice(&MAGIC);
    out.extend_from_slice(&VERSION.to_le_bytes());
    out.extend_from_slice(&(info.len() as u32).to_le_bytes());
    out.extend_from_slice(&(meta.len() as u32).to_le_bytes());
    out.extend_from_slice(&state_bytes.to_le_bytes());
    out.extend_from_slice(&info);
    out.extend_from_slice(meta);
    out
}

/// Writes a whole backup. `state` must write exactly as many bytes as `head` declares.
pub fn write(
    to: impl Write,
    head: &[u8],
    state: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<()> {
    let mut hashed = BufWriter::with_capacity(READ_BYTES, Hashed(to, Sha256::new()));
    hashed.write_all(head)?;
    state(&mut hashed)?;
    let Hashed(mut to, hasher) = hashed.into_inner()?;
    to.write_all(&hasher.finalize())
}

struct Hashed<W>(W, Sha256);

impl<W: Write> Write for Hashed<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0
            .write(bytes)
            .inspect(|written| self.1.update(&bytes[..*written]))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Size of the whole file.
pub fn size_bytes(head: &[u8], state_bytes: u64) -> u64 {
    head.len() as u64 + state_bytes + DIGEST_BYTES as u64
}

/// A backup that has been verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backup {
    /// The backup's description.
    pub info: BackupInfo,
    /// The Raft store's metadata.
    pub meta: Vec<u8>,
    /// The byte range of the state machine's data in the file.
    pub state: std::ops::Range<u64>,
}

/// Checks a whole backup, without keeping its state in memory.
pub fn verify(mut from: impl Read) -> Result<Backup, BackupError> {
    let mut header = [0; HEADER_BYTES];
    take(&mut from, &mut header, "header").map_err(|error| match error {
        BackupError::Damaged(why) => BackupError::Foreign(why),
        other => other,
    })?;
    if header[..8] != MAGIC {
        return Err(BackupError::Foreign("it does not begin with MCBACKUP".into()));
    }
    let number = |at: usize| u32::from_le_bytes(header[at..at + 4].try_into().expect("four bytes"));
    let version = number(8);
    if version != VERSION {
        return Err(BackupError::Newer(version));
    }
    let (info_bytes, meta_bytes) = (number(12), number(16));
    let state_bytes = u64::from_le_bytes(header[20..28].try_into().expect("eight bytes"));
    if info_bytes > MAX_INFO_BYTES || meta_bytes > MAX_INFO_BYTES || state_bytes > MAX_STATE_BYTES {
        return Err(BackupError::Damaged(format!(
            "its header announces {info_bytes}, {meta_bytes} and {state_bytes} bytes"
        )));
    }
    let mut hasher = Sha256::new().chain_update(header);
    let mut info = vec![0; info_bytes as usize];
    take(&mut from, &mut info, "description")?;
    let mut meta = vec![0; meta_bytes as usize];
    take(&mut from, &mut meta, "meta")?;
    hasher.update(&info);
    hasher.update(&meta);
    let mut buffer = vec![0; READ_BYTES];
    let mut left = state_bytes;
    while left > 0 {
        let piece = &mut buffer[..usize::try_from(left).map_or(READ_BYTES, |left| left.min(READ_BYTES))];
        take(&mut from, piece, "state")?;
        hasher.update(&*piece);
        left -= piece.len() as u64;
    }
    let mut stored = [0; DIGEST_BYTES];
    take(&mut from, &mut stored, "checksum")?;
    if hasher.finalize()[..] != stored {
        return Err(BackupError::Damaged(
            "its SHA-256 does not match its content".into(),
        ));
    }
    if from.read(&mut [0])? != 0 {
        return Err(BackupError::Damaged("it has extra bytes after its end".into()));
    }
    let info = serde_json::from_slice(&info)
        .map_err(|error| BackupError::Damaged(format!("its description does not decode: {error}")))?;
    let start = HEADER_BYTES as u64 + u64::from(info_bytes + meta_bytes);
    let state = start..start + state_bytes;
    Ok(Backup { info, meta, state })
}

fn take(from: &mut impl Read, into: &mut [u8], what: &str) -> Result<(), BackupError> {
    from.read_exact(into).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => BackupError::Damaged(format!("it is truncated in its {what}")),
        _ => error.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn info() -> BackupInfo {
        BackupInfo {
            cluster_id: "c".into(),
            taken_at: "2026-01-01T00:00:00.000Z".into(),
            taken_by: 2,
            software: "test".into(),
            term: 3,
            index: 40,
            cluster_version: 1,
            recovery_epoch: 0,
            members: vec!["1=h:1/h:2".into()],
            jobs: 5,
            live_jobs: 1,
            nodes: 2,
            models: 3,
        }
    }

    fn file() -> Vec<u8> {
        let (meta, state) = (b"meta", vec![7; 3 * READ_BYTES / 2]);
        let head = head(&info(), meta, state.len() as u64);
        let size = size_bytes(&head, state.len() as u64);
        let mut file = Vec::new();
        write(&mut file, &head, |to| to.write_all(&state)).unwrap();
        assert_eq!(file.len() as u64, size);
        file
    }

    #[test]
    fn written_backup_verifies_and_returns_its_contents() {
        let file = file();
        let backup = verify(&file[..]).unwrap();
        assert_eq!((backup.info, &backup.meta[..]), (info(), &b"meta"[..]));
        let state = &file[backup.state.start as usize..backup.state.end as usize];
        assert_eq!(state, vec![7; 3 * READ_BYTES / 2]);
    }

    #[test]
    fn flipped_bits_truncation_trailing_bytes_and_foreign_files_are_rejected() {
        let good = file();
        for at in (0..HEADER_BYTES + 400).chain(good.len() - 40..good.len()) {
            let mut bad = good.clone();
            bad[at] ^= 1;
            assert!(verify(&bad[..]).is_err(), "a flipped bit in byte {at}");
        }
        for length in [0, 5, HEADER_BYTES, good.len() / 2, good.len() - 1] {
            assert!(verify(&good[..length]).is_err(), "cut off after {length}");
        }
        std::assert_matches!(
            verify(&[good, vec![0]].concat()[..]),
            Err(BackupError::Damaged(_))
        );
        std::assert_matches!(
            verify(&b"something else entirely, and long"[..]),
            Err(BackupError::Foreign(_))
        );
    }
}
