//! Small files that are replaced atomically and durably: write a temporary file, sync it, rename it, sync the directory.
//! The format is magic, version, length, payload, and the SHA-256 of all those.

use super::{
    crash::step,
    error::{StoreError, io_error},
};
use mooncake_proto::digest::Digest;
use std::{
    fs::{self, File},
    io::{self, Write},
    path::Path,
};

const HEADER_BYTES: usize = 8 + 4 + 8;
const DIGEST_BYTES: usize = 32;

/// A file type. Its magic and version are part of the stored format.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Kind {
    pub(crate) magic: &'static [u8; 8],
    pub(crate) version: u32,
    /// The failpoints before each system call of a replacement, and after the last.
    pub(crate) points: Points,
}

/// The failpoint names for [`Kind::points`]: create, write, sync, rename, sync of the directory, done.
pub(crate) type Points = [&'static str; 6];

/// The failpoints of files that have no crash test of their own.
pub(crate) const ANY_POINTS: Points = ["durable::any"; 6];

/// Makes a directory's entries durable.
pub(crate) fn sync_dir(path: &Path) -> Result<(), StoreError> {
    File::open(path)
        .and_then(|f| f.sync_all())
        .map_err(io_error("sync directory", path))
}

/// Encodes a file of this kind: header, payload and digest.
fn frame(kind: Kind, payload: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(HEADER_BYTES + payload.len() + DIGEST_BYTES);
    bytes.extend(kind.magic);
    bytes.extend(kind.version.to_le_bytes());
    bytes.extend((payload.len() as u64).to_le_bytes());
    bytes.extend(payload);
    let digest = Digest::sha256(&bytes);
    bytes.extend(digest.as_bytes());
    bytes
}

/// Atomically replaces the file at `path`. The new content is durable when this returns.
pub(crate) fn write(path: &Path, kind: Kind, payload: &[u8]) -> Result<(), StoreError> {
    let directory = path.parent().expect("own files are in a folder");
    let partial = directory.join({
        let mut name = path.file_name().expect("own files have a name").to_owned();
        name.push(".partial");
        name
    });
    step(kind.points[0]);
    let mut file = File::create(&partial).map_err(io_error("create", &partial))?;
    step(kind.points[1]);
    file.write_all(&frame(kind, payload))
        .map_err(io_error("write", &partial))?;
    step(kind.points[2]);
    file.sync_all().map_err(io_error("sync", &partial))?;
    step(kind.points[3]);
    fs::rename(&partial, path).map_err(io_error("rename into place", path))?;
    step(kind.points[4]);
    sync_dir(directory)?;
    step(kind.points[5]);
    Ok(())
}

/// Returns the verified payload, or `None` if the file does not exist.
pub(crate) fn read(path: &Path, kind: Kind) -> Result<Option<Vec<u8>>, StoreError> {
    let mut bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(io_error("read", path)(e)),
    };
    let damaged = |why: String| StoreError::Damaged {
        path: path.to_owned(),
        why,
    };
    if bytes.len() < HEADER_BYTES + DIGEST_BYTES || bytes[..8] != *kind.magic {
        return Err(damaged("its header is missing or invalid".into()));
    }
    let version = u32::from_le_bytes(bytes[8..12].try_into().expect("4 bytes"));
    if version != kind.version {
        let known = kind.version;
        return Err(damaged(format!(
            "it has format version {version}, this program knows {known}: was it written by a newer one?"
        )));
    }
    let len = u64::from_le_bytes(bytes[12..20].try_into().expect("8 bytes"));
    let content = bytes.len() - DIGEST_BYTES;
    if len != (content - HEADER_BYTES) as u64
        || Digest::sha256(&bytes[..content]).as_bytes()[..] != bytes[content..]
    {
        return Err(damaged(
            "its length or checksum does not match its content".into(),
        ));
    }
    bytes.truncate(content);
    bytes.drain(..HEADER_BYTES);
    Ok(Some(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIND: Kind = Kind {
        magic: b"MCTEST00",
        version: 3,
        points: ANY_POINTS,
    };

    #[test]
    fn file_round_trips_and_any_flipped_bit_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        assert_eq!(read(&path, KIND).unwrap(), None);
        write(&path, KIND, b"first").unwrap();
        write(&path, KIND, b"second").unwrap();
        assert_eq!(read(&path, KIND).unwrap().unwrap(), b"second");
        let good = fs::read(&path).unwrap();
        for bit in 0..good.len() * 8 {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            fs::write(&path, &bad).unwrap();
            assert!(
                matches!(read(&path, KIND), Err(StoreError::Damaged { .. })),
                "bit {bit}"
            );
        }
        for len in 0..good.len() {
            fs::write(&path, &good[..len]).unwrap();
            assert!(
                matches!(read(&path, KIND), Err(StoreError::Damaged { .. })),
                "{len} bytes"
            );
        }
    }
}
