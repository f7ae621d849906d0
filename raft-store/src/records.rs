//! The records of the `log` column family: big-endian index → framed entry. Writing, reading, and the check of the
//! whole log at start.

use std::io;

use crate::codec;
use crate::database::Database;
use crate::engine::{Change, Family};
use crate::error::OpenError;
use crate::frame::{self, FrameError};
use crate::meta::{Meta, database_damaged};
use crate::types::{Entry, LogId};

/// A key that sorts after every 8-byte key.
const END: [u8; 9] = [0xff; 9];

fn key(index: u64) -> [u8; 8] {
    index.to_be_bytes()
}

/// Returns an entry's index and its framed record.
pub(crate) fn seal(entry: &Entry) -> (u64, Vec<u8>) {
    let index = entry.log_id.index();
    (index, frame::seal(&key(index), &codec::encode_entry(entry)))
}

pub(crate) fn put(batch: &mut Vec<Change>, index: u64, record: Vec<u8>) {
    batch.push(Change::Put(Family::Log, key(index).into(), record));
}

/// Removes all entries from `from` on.
pub(crate) fn delete_from(batch: &mut Vec<Change>, from: u64) {
    batch.push(Change::Delete(Family::Log, key(from).into()..END.into()));
}

/// Removes all entries up to and including `upto`.
pub(crate) fn delete_upto(batch: &mut Vec<Change>, upto: u64) {
    let end = upto.checked_add(1).map_or(END.to_vec(), |end| key(end).into());
    batch.push(Change::Delete(Family::Log, key(0).into()..end));
}

/// Why a record cannot be decoded as the entry at its index.
enum RecordError {
    Newer(u8),
    Damaged(String),
}

fn decode(stored_key: &[u8], value: &[u8], expected: u64) -> Result<Entry, RecordError> {
    let Ok(index) = <[u8; 8]>::try_from(stored_key).map(u64::from_be_bytes) else {
        return Err(RecordError::Damaged(format!(
            "its key is {} bytes long, not 8",
            stored_key.len()
        )));
    };
    if index != expected {
        return Err(RecordError::Damaged(format!(
            "it is missing; the next one found is {index}"
        )));
    }
    let payload = frame::open(stored_key, value).map_err(|error| match error {
        FrameError::Version(found) => RecordError::Newer(found),
        other => RecordError::Damaged(other.to_string()),
    })?;
    let entry = codec::decode_entry(payload).map_err(|error| RecordError::Damaged(error.to_string()))?;
    if entry.log_id.index() != expected {
        return Err(RecordError::Damaged(format!(
            "it holds the entry of index {}",
            entry.log_id.index()
        )));
    }
    Ok(entry)
}

/// Reads the entries in `start..end`, all of which must exist, up to `limit_bytes` but at least one entry. Blocking.
pub(crate) fn read(database: &Database, start: u64, end: u64, limit_bytes: usize) -> io::Result<Vec<Entry>> {
    let mut entries = Vec::new();
    let mut bytes = 0;
    let first = key(start);
    let mut records = database.scan(Family::Log, &first);
    for index in start..end {
        let bad = |detail: &str| {
            io::Error::new(
                io::ErrorKind::InvalidData,
                format!("log record {index} in {}: {detail}", database.path().display()),
            )
        };
        let (stored_key, value) = match records.next() {
            None => return Err(bad("it is missing, and so are all later records")),
            Some(Err(error)) => return Err(bad(&error.to_string())),
            Some(Ok(record)) => record,
        };
        // Check the limit before keeping the record, so that the result exceeds it only if the first record alone does.
        bytes += value.len();
        if bytes > limit_bytes && !entries.is_empty() {
            break;
        }
        entries.push(decode(&stored_key, &value, index).map_err(|error| match error {
            RecordError::Newer(found) => bad(&format!("its format version {found} is unknown")),
            RecordError::Damaged(detail) => bad(&detail),
        })?);
    }
    Ok(entries)
}

/// Checks the whole log at startup: every record after the purge point must exist, in order, with a valid checksum and
/// terms that never decrease. Returns the last log id.
pub(crate) fn verify(database: &Database, meta: &Meta) -> Result<Option<LogId>, OpenError> {
    let path = database.path();
    let damaged = |index: u64, detail: String| OpenError::Damaged {
        path: path.to_owned(),
        record: format!("log record {index}"),
        detail,
    };
    let first = match (&meta.purged, meta.first) {
        (Some(purged), _) => purged.index().checked_add(1),
        (None, first) => first,
    };
    let mut last = meta.purged;
    let mut expected = first;
    for record in database.scan(Family::Log, &[]) {
        let (stored_key, value) =
            record.map_err(|error| database_damaged(database, "reading the log", &error))?;
        let Some(index) = expected else {
            return Err(OpenError::Damaged {
                path: path.to_owned(),
                record: "meta record \"first\"".into(),
                detail: "it is missing, though there is a log".into(),
            });
        };
        let entry = decode(&stored_key, &value, index).map_err(|error| match error {
            RecordError::Newer(found) => OpenError::Newer {
                path: path.to_owned(),
                record: format!("log record {index}"),
                found: found.into(),
                known: 1,
            },
            RecordError::Damaged(detail) => damaged(index, detail),
        })?;
        if let Some(last) = &last
            && entry.log_id.committed_leader_id() < last.committed_leader_id()
        {
            return Err(damaged(
                index,
                format!(
                    "its term is lower than that of the entry before it ({} after {last})",
                    entry.log_id
                ),
            ));
        }
        last = Some(entry.log_id);
        expected = index.checked_add(1);
    }
    Ok(last)
}
