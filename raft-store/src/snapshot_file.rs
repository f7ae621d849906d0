//! The format of snapshot files, and how they are written, read and received.
//!
//! ```text
//! magic "MCRSNAP\n" | version u32 | meta bytes u32 | state bytes u64 | meta | state | SHA-256 of all before
//! ```
//!
//! All integers are little endian. Masters send each other this file byte for byte, so the receiver checks the same
//! digest that protects it on the sender's disk. A file gets its final name only after its bytes are durable; see
//! [`snapshot`](crate::snapshot) for the order of steps.

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sha2::{Digest as _, Sha256};

use crate::codec;
use crate::types::SnapshotMeta;

const MAGIC: [u8; 8] = *b"MCRSNAP\n";
/// The snapshot file's format version. There has been only one so far.
pub(crate) const VERSION: u32 = 1;
const HEADER_BYTES: u64 = 24;
const DIGEST_BYTES: u64 = 32;
/// The size limit of the metadata. A membership takes a few hundred bytes, so a file with more than this is invalid.
const MAX_META_BYTES: u64 = 16 * 1024 * 1024;
/// The size of the buffers for reading and writing.
const READ_BYTES: usize = 256 * 1024;

/// A function that writes a state machine's bytes. It must write the same bytes on every call.
pub type Encoder = dyn Fn(&mut dyn Write) -> io::Result<()> + Send + Sync;

/// Why a file is not a good snapshot.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotFileError {
    /// Reading failed.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The content is not what was written.
    #[error("{0}")]
    Damaged(String),
    /// Written by a newer program.
    #[error("its format version is {0}, this program knows {VERSION}")]
    Newer(u32),
}

impl From<SnapshotFileError> for io::Error {
    fn from(error: SnapshotFileError) -> Self {
        match error {
            SnapshotFileError::Io(error) => error,
            other => io::Error::new(io::ErrorKind::InvalidData, other.to_string()),
        }
    }
}

fn damaged<T>(what: impl Into<String>) -> Result<T, SnapshotFileError> {
    Err(SnapshotFileError::Damaged(what.into()))
}

/// The handle to a snapshot file that openraft passes around. It is cheap to clone, and never holds the content in
/// memory. It keeps the file open, so that it stays readable after a newer snapshot has replaced it.
#[derive(Clone, Debug)]
pub struct SnapshotData {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    file: File,
    path: PathBuf,
    size_bytes: u64,
    /// Whether this is a received file. Unless it is installed, it is removed when its last handle is dropped.
    partial: bool,
}

impl Drop for Inner {
    fn drop(&mut self) {
        if self.partial {
            // An installed file has been renamed, so this does nothing. A file that cannot be removed now is removed at
            // startup.
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

impl SnapshotData {
    pub(crate) fn open(path: &Path, partial: bool) -> io::Result<Self> {
        let file = File::open(path)?;
        let size_bytes = file.metadata()?.len();
        Ok(Self {
            inner: Arc::new(Inner {
                file,
                path: path.to_owned(),
                size_bytes,
                partial,
            }),
        })
    }

    /// Size of the whole file, which is what a sender has to send.
    pub fn size_bytes(&self) -> u64 {
        self.inner.size_bytes
    }

    /// Reads `length` bytes at `offset`, or fewer at the end of the file. Blocking, and callable from any thread.
    pub fn read_at(&self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let left = self.inner.size_bytes.saturating_sub(offset);
        let length = usize::try_from(left).map_or(length, |left| left.min(length));
        let mut bytes = vec![0; length];
        self.inner.file.read_exact_at(&mut bytes, offset)?;
        Ok(bytes)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.inner.path
    }

    pub(crate) fn is_partial(&self) -> bool {
        self.inner.partial
    }

    /// Checks the whole file, and returns its metadata and a reader of the state's bytes.
    pub(crate) fn state(&self) -> Result<(SnapshotMeta, impl BufRead + use<>), SnapshotFileError> {
        let (meta, offset, state_bytes) = self.header()?;
        self.check_digest()?;
        let data = self.clone();
        let state = Cursor { data, offset }.take(state_bytes);
        Ok((meta, BufReader::with_capacity(READ_BYTES, state)))
    }

    /// Checks the whole file without keeping it in memory, and returns its metadata.
    pub(crate) fn verify(&self) -> Result<SnapshotMeta, SnapshotFileError> {
        let (meta, ..) = self.header()?;
        self.check_digest()?;
        Ok(meta)
    }

    /// Returns the metadata, and the offset and length of the state. The stored lengths must add up to the file's size.
    fn header(&self) -> Result<(SnapshotMeta, u64, u64), SnapshotFileError> {
        let size = self.inner.size_bytes;
        if size < HEADER_BYTES + DIGEST_BYTES {
            return damaged(format!("it is {size} bytes long, shorter than any snapshot"));
        }
        let mut header = [0; HEADER_BYTES as usize];
        self.inner.file.read_exact_at(&mut header, 0)?;
        if header[..8] != MAGIC {
            return damaged("it does not begin with the magic of a snapshot");
        }
        let version = u32::from_le_bytes([header[8], header[9], header[10], header[11]]);
        if version != VERSION {
            // A flipped bit in the version looks like a newer file; the digest tells which it is.
            return match self.check_digest() {
                Ok(()) => Err(SnapshotFileError::Newer(version)),
                Err(error) => Err(error),
            };
        }
        let meta_bytes = u64::from(u32::from_le_bytes([
            header[12], header[13], header[14], header[15],
        ]));
        let mut state_bytes = [0; 8];
        state_bytes.copy_from_slice(&header[16..24]);
        let state_bytes = u64::from_le_bytes(state_bytes);
        let expected = (HEADER_BYTES + meta_bytes + DIGEST_BYTES).checked_add(state_bytes);
        if expected != Some(size) || meta_bytes > MAX_META_BYTES {
            return damaged(format!(
                "its header announces {meta_bytes} bytes of meta and {state_bytes} of state, the file has {size} bytes"
            ));
        }
        let mut meta = vec![0; meta_bytes as usize];
        self.inner.file.read_exact_at(&mut meta, HEADER_BYTES)?;
        match codec::decode_snapshot_meta(&meta) {
            Ok(meta) => Ok((meta, HEADER_BYTES + meta_bytes, state_bytes)),
            Err(error) => damaged(format!("its meta does not decode: {error}")),
        }
    }

    fn check_digest(&self) -> Result<(), SnapshotFileError> {
        let content_bytes = self.inner.size_bytes - DIGEST_BYTES;
        let mut hasher = Sha256::new();
        let mut buffer = vec![0; READ_BYTES];
        let mut offset = 0;
        while offset < content_bytes {
            let length =
                usize::try_from(content_bytes - offset).map_or(READ_BYTES, |left| left.min(READ_BYTES));
            self.inner.file.read_exact_at(&mut buffer[..length], offset)?;
            hasher.update(&buffer[..length]);
            offset += length as u64;
        }
        let mut stored = [0; DIGEST_BYTES as usize];
        self.inner.file.read_exact_at(&mut stored, content_bytes)?;
        if hasher.finalize()[..] != stored {
            return damaged("its SHA-256 does not match its content");
        }
        Ok(())
    }
}

/// Reads a file that other threads may be reading too.
struct Cursor {
    data: SnapshotData,
    offset: u64,
}

impl Read for Cursor {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let read = self.data.inner.file.read_at(into, self.offset)?;
        self.offset += read as u64;
        Ok(read)
    }
}

/// A writer that hands all bytes to a function.
struct WriteWith<F>(F);

impl<F: FnMut(&[u8]) -> io::Result<()>> Write for WriteWith<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        (self.0)(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes a snapshot into `file`, without syncing. The state is encoded twice, because its size is in the header, which
/// is hashed first.
pub(crate) fn write(mut file: &File, meta: &SnapshotMeta, state: &Encoder) -> io::Result<()> {
    let mut state_bytes = 0;
    state(&mut WriteWith(|bytes: &[u8]| {
        state_bytes += bytes.len() as u64;
        Ok(())
    }))?;
    let (meta, mut hasher) = (codec::encode_snapshot_meta(meta), Sha256::new());
    let hashed = WriteWith(|bytes: &[u8]| {
        hasher.update(bytes);
        file.write_all(bytes)
    });
    let mut to = BufWriter::with_capacity(READ_BYTES, hashed);
    to.write_all(&MAGIC)?;
    to.write_all(&VERSION.to_le_bytes())?;
    to.write_all(&u32::try_from(meta.len()).map_err(io::Error::other)?.to_le_bytes())?;
    to.write_all(&state_bytes.to_le_bytes())?;
    to.write_all(&meta)?;
    state(&mut to)?;
    to.flush()?;
    drop(to);
    file.write_all(&hasher.finalize())
}

/// Writes a snapshot from another master to a partial file as it arrives.
///
/// Dropping it without calling [`finish`](Self::finish) removes the file.
#[derive(Debug)]
pub struct SnapshotReceiver {
    file: Option<File>,
    path: PathBuf,
    written_bytes: u64,
    limit_bytes: u64,
}

impl SnapshotReceiver {
    pub(crate) fn create(path: PathBuf, limit_bytes: u64) -> io::Result<Self> {
        let file = File::options().write(true).create_new(true).open(&path)?;
        Ok(Self {
            file: Some(file),
            path,
            written_bytes: 0,
            limit_bytes,
        })
    }

    /// Appends the next bytes. Blocking. Fails if they exceed the announced size.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        let total = self.written_bytes.saturating_add(bytes.len() as u64);
        if total > self.limit_bytes {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!(
                    "the snapshot has more than the {} bytes that were announced",
                    self.limit_bytes
                ),
            ));
        }
        let file = self
            .file
            .as_mut()
            .ok_or_else(|| io::Error::other("the snapshot is finished already"))?;
        file.write_all(bytes)?;
        self.written_bytes = total;
        Ok(())
    }

    /// The number of bytes received so far.
    pub fn written_bytes(&self) -> u64 {
        self.written_bytes
    }

    /// Checks the length, digest and metadata of the received file, and returns the handle to install. Blocking. An
    /// invalid file is removed and refused with [`io::ErrorKind::InvalidData`], and the sender must start again.
    pub fn finish(mut self) -> io::Result<(SnapshotMeta, SnapshotData)> {
        if self.written_bytes != self.limit_bytes {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!(
                    "the snapshot ended after {} of {} bytes",
                    self.written_bytes, self.limit_bytes
                ),
            ));
        }
        let data = SnapshotData::open(&self.path, true)?;
        // From here on, `data` is responsible for removing the file, not the receiver.
        self.file = None;
        let meta = data.verify().map_err(|error| match error {
            SnapshotFileError::Io(error) => error,
            other => io::Error::new(
                io::ErrorKind::InvalidData,
                format!("the received snapshot is damaged: {other}"),
            ),
        })?;
        Ok((meta, data))
    }
}

impl Drop for SnapshotReceiver {
    fn drop(&mut self) {
        if self.file.take().is_some() {
            let _ = std::fs::remove_file(&self.path);
        }
    }
}
