//! The names that engines on a node are waiting for.
//!
//! A waiter may have only a read-only mount of the store. So it takes a read lock on one byte of its root directory, whose
//! offset is the hash of the name. The kernel releases the lock when the waiter exits. The node reports the hashes, and the
//! leader compares them with those of the node's pins and jobs.

use mooncake_proto::{
    catalog::MAIN,
    ids::ModelRef,
    mesh::hash_id,
    names::{Reading, short_ref},
};
use serde::{Deserialize, Serialize};
use std::{fs::File, io, ops::Range, os::fd::AsRawFd, path::Path};

/// The maximum number of keys that are reported for one node.
pub const MAX_KEYS: usize = 1024;

/// How many digits of a commit id a key covers, so that all abbreviations of the id have the same key.
const COMMIT_DIGITS: usize = 7;

/// The hash of a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Key(i64);

impl Key {
    /// The key of a pin's name.
    pub fn of_pin(name: &str) -> Self {
        Self::hash(name)
    }

    /// The key of exactly one version.
    pub fn of_version(model: &ModelRef) -> Self {
        Self::hash(&model.to_string())
    }

    /// The key of a model id with a branch, tag, commit or revision.
    pub fn of_revision(id: &str, revision: &str) -> Self {
        let revision = short_ref(revision);
        let is_commit = revision.bytes().all(|b| b.is_ascii_hexdigit() || b == b'-');
        let revision = revision
            .get(..COMMIT_DIGITS)
            .filter(|_| is_commit)
            .unwrap_or(revision);
        Self::hash(&format!("{id}@{revision}").to_ascii_lowercase())
    }

    /// The key of one interpretation of a name that a user typed.
    pub fn of_reading(reading: &Reading<'_>) -> Self {
        Self::of_revision(reading.id, reading.revision.unwrap_or(MAIN))
    }

    fn hash(text: &str) -> Self {
        Self((hash_id(text) >> 2) as i64)
    }
}

/// One awaited name, as a node reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Waiter {
    /// The name.
    pub key: Key,
    /// Whether the waiting caller has a scoped token.
    pub is_scoped: bool,
}

impl Waiter {
    /// Creates a waiter for `key`.
    pub fn new(key: Key, is_scoped: bool) -> Self {
        Self { key, is_scoped }
    }
}

/// Tells the node at `root` that an engine waits for a pin or model, until the returned file is closed. Blocking.
pub fn announce(root: &Path, name: &str) -> io::Result<File> {
    let directory = File::open(root)?;
    for Key(offset) in Reading::all(name)
        .iter()
        .map(Key::of_reading)
        .chain([Key::of_pin(name)])
    {
        range_lock(&directory, libc::F_OFD_SETLK, libc::F_RDLCK, offset..offset + 1)?;
    }
    Ok(directory)
}

/// The keys that are announced at `root`, at most [`MAX_KEYS`]. Blocking.
pub fn announced(root: &Path) -> io::Result<Vec<Key>> {
    let directory = File::open(root)?;
    let (mut keys, mut unsearched) = (Vec::new(), Vec::from_iter(Some(0..i64::MAX)));
    while let Some(range) = unsearched.pop().filter(|_| keys.len() < MAX_KEYS) {
        let found = range_lock(&directory, libc::F_OFD_GETLK, libc::F_WRLCK, range.clone())?;
        if found.l_type != libc::F_UNLCK as libc::c_short && found.l_len == 1 {
            keys.push(Key(found.l_start));
            let around = [range.start..found.l_start, found.l_start + 1..range.end];
            unsearched.extend(around.into_iter().filter(|range| !range.is_empty()));
        }
    }
    Ok(keys)
}

fn range_lock(
    file: &File,
    command: libc::c_int,
    kind: libc::c_int,
    range: Range<i64>,
) -> io::Result<libc::flock> {
    let mut lock = libc::flock {
        l_type: kind as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: range.start,
        l_len: range.end - range.start,
        l_pid: 0,
    };
    // SAFETY: both commands take a pointer to a `flock`. `lock` is a local that outlives the call and has no other
    // references, and the borrowed `file` keeps the descriptor open.
    match unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut lock) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(lock),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn awaited_model_name_stays_listed_until_its_last_waiter_is_dropped() {
        let dir = tempfile::tempdir().unwrap();

        let mut waiters = Vec::from(
            ["chat", "hf://Org/M@0123ABCD", "chat"].map(|name| announce(dir.path(), name).unwrap()),
        );
        let keys = [
            Key::of_pin("chat"),
            Key::of_revision("org/m", &"0123abcd".repeat(5)),
        ];
        for expected in [[true, true], [true, true], [true, false], [false, false]] {
            let found = announced(dir.path()).unwrap();
            assert_eq!(keys.map(|key| found.contains(&key)), expected);
            waiters.pop();
        }
    }
}
