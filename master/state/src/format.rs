//! The stored formats of log entries and snapshots: a version byte, and then numbered [`fields`].

#[macro_use]
pub(crate) mod fields;
mod stream;

use crate::{Applied, SUPPORTED_CLUSTER_VERSION, State, history, log::Entry};
use mooncake_proto::{
    MAX_COMMAND_BYTES,
    codec::{self, CodecError},
    digest::{Algorithm, Digest},
};
use std::io::{self, BufRead, BufWriter, Write};

/// The version bytes of entries and snapshots. Lower values are the earlier formats that [`history`] reads.
const ENTRY_VERSION: u8 = 2;
const SNAPSHOT_VERSION: u8 = 11;

/// An encoded entry exceeds [`MAX_COMMAND_BYTES`].
#[derive(Debug, PartialEq, Eq)]
pub struct EntryTooLarge {
    /// The encoded size.
    pub bytes: usize,
}

impl Entry {
    /// Encodes the entry for the log.
    pub fn encode(&self) -> Result<Vec<u8>, EntryTooLarge> {
        let encoded = codec::encode(ENTRY_VERSION, self);
        match encoded.len() {
            ..=MAX_COMMAND_BYTES => Ok(encoded),
            bytes => Err(EntryTooLarge { bytes }),
        }
    }

    /// The inverse of [`Entry::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        codec::decode(ENTRY_VERSION, bytes)
    }
}

impl State {
    /// Applies a log entry of any release. An error means that a newer release wrote it, or that it is damaged. A master must
    /// then stop, because skipping the entry would make its state differ from the others'.
    pub fn apply_encoded(&mut self, index: u64, bytes: &[u8]) -> Result<Applied, CodecError> {
        Ok(match history::decode_command(bytes) {
            Some(command) => self.apply(index, &command?),
            None => self.execute(index, &Entry::decode(bytes)?),
        })
    }

    /// Applies an entry at log index `index`. Every entry gets a reply. One that is refused changes nothing, not even the time.
    pub fn apply_entry(&mut self, index: u64, entry: Entry) -> Applied {
        self.execute(index, &entry)
    }

    /// Writes the canonical encoding: two states are equal if and only if these bytes are. `to` should be buffered.
    pub fn write_snapshot(&self, to: &mut dyn Write) -> io::Result<()> {
        stream::write(SNAPSHOT_VERSION, &self.data, to)
    }

    /// [`State::write_snapshot`] into memory, which is only for small states.
    pub fn encode_snapshot(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.write_snapshot(&mut bytes)
            .expect("plain data always encodes");
        bytes
    }

    /// The size of the canonical encoding.
    pub fn snapshot_bytes(&self) -> u64 {
        let size = postcard::experimental::serialized_size(&(SNAPSHOT_VERSION, &self.data));
        size.expect("plain data always encodes") as u64
    }

    /// Reads a snapshot of any release, to the end of the stream. The caller has checked its integrity; this checks the
    /// version and the form.
    pub fn read_snapshot(from: &mut dyn BufRead) -> Result<Self, CodecError> {
        let unreadable = |error: io::Error| CodecError::Damaged(error.to_string());
        let start = from.fill_buf().map_err(unreadable)?;
        let data = if start.first() == Some(&SNAPSHOT_VERSION) {
            let newer = newer_version(start);
            from.consume(1);
            stream::read(from).map_err(|error| newer.unwrap_or(error))
        } else {
            let mut bytes = Vec::new();
            from.read_to_end(&mut bytes).map_err(unreadable)?;
            history::decode_snapshot(&bytes).unwrap_or_else(|| codec::decode(SNAPSHOT_VERSION, &bytes))
        };
        data.map(Self::of)
    }

    /// [`State::read_snapshot`] from memory.
    pub fn decode_snapshot(mut bytes: &[u8]) -> Result<Self, CodecError> {
        Self::read_snapshot(&mut bytes)
    }

    /// SHA-256 of the canonical encoding. It takes time in proportion to the state.
    pub fn digest(&self) -> Digest {
        let mut hasher = Algorithm::Sha256.hasher();
        self.write_snapshot(&mut BufWriter::new(&mut hasher))
            .expect("hashing does not fail");
        hasher.finish()
    }
}

/// The error to report if an undecodable snapshot starts with a cluster version that is newer than this build supports.
fn newer_version(snapshot: &[u8]) -> Option<CodecError> {
    let ((format, _fields, _number, cluster_version), _) =
        postcard::take_from_bytes::<(u8, u32, u32, u32)>(snapshot).ok()?;
    (format == SNAPSHOT_VERSION && cluster_version > SUPPORTED_CLUSTER_VERSION).then(|| {
        CodecError::UnknownVersion {
            found: u8::try_from(cluster_version).unwrap_or(u8::MAX),
            known: SUPPORTED_CLUSTER_VERSION as u8,
        }
    })
}

/// Encodes a job followed by its priority, which the job's own encoding omits.
pub(crate) mod job_with_priority {
    use crate::Job;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(crate) fn serialize<S: Serializer>(job: &Job, serializer: S) -> Result<S::Ok, S::Error> {
        (job, job.priority).serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Job, D::Error> {
        let (job, priority) = Deserialize::deserialize(deserializer)?;
        Ok(Job { priority, ..job })
    }
}

/// Encodes a pin followed by its queued update, which the pin's own encoding omits.
pub(crate) mod pin_with_queued_update {
    use crate::Pin;
    use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

    pub(crate) fn serialize<S: Serializer>(pin: &Pin, serializer: S) -> Result<S::Ok, S::Error> {
        (pin, pin.queued()).serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Pin, D::Error> {
        let (mut pin, queued): (Pin, _) = Deserialize::deserialize(deserializer)?;
        match (&mut pin.pending, queued) {
            (Some(pending), queued) => pending.next = queued,
            (None, Some(_)) => return Err(Error::custom("a queued update without a pending one")),
            (None, None) => {}
        }
        Ok(pin)
    }
}
