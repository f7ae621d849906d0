//! The stored formats of the state and of log entries. The cluster version selects the one that is written, and all are read.
//!
//! | Cluster version | Log entries | Snapshots |
//! |---|---|---|
//! | 1 to 11 | Version 1: [`commands`], by position | Versions 1 to 10: [`tables`], by position |
//! | From 12 | Version 2: [`Entry`], with numbered [`fields`] | Version 11: the records, with numbered [`fields`] |

#[macro_use]
pub(crate) mod fields;
pub(crate) mod commands;
pub(crate) mod convert;
mod gates;
mod tables;

use crate::{
    AccessChange, Applied, Command, RECORDS_CLUSTER_VERSION, Reply, SUPPORTED_CLUSTER_VERSION, State,
    log::Entry,
};
use mooncake_proto::{
    MAX_COMMAND_BYTES,
    codec::{self, CodecError},
    digest::Digest,
};

/// The version byte of log entries up to cluster version 11.
pub const COMMAND_VERSION: u8 = 1;
/// The version byte of log entries from cluster version 12 on.
const ENTRY_VERSION: u8 = 2;
/// The version byte of snapshots at cluster version 1.
pub const SNAPSHOT_VERSION_1: u8 = 1;
/// The version byte of snapshots at cluster version 2.
pub const SNAPSHOT_VERSION_2: u8 = 2;
/// The version byte of snapshots at cluster version 3.
pub const SNAPSHOT_VERSION_3: u8 = 3;
/// The version byte of snapshots at cluster version 4.
pub const SNAPSHOT_VERSION_4: u8 = 4;
/// The version byte of snapshots at cluster version 5.
pub const SNAPSHOT_VERSION_5: u8 = 5;
/// The version byte of snapshots at cluster version 6.
pub const SNAPSHOT_VERSION_6: u8 = 6;
/// The version byte of snapshots at cluster version 7.
pub const SNAPSHOT_VERSION_7: u8 = 7;
/// The version byte of snapshots at cluster versions 8 and 9.
pub const SNAPSHOT_VERSION_8: u8 = 8;
/// The version byte of snapshots at cluster version 10.
pub const SNAPSHOT_VERSION_9: u8 = 9;
/// The version byte of snapshots at cluster version 11.
pub const SNAPSHOT_VERSION_10: u8 = 10;
/// The version byte of snapshots from cluster version 12 on.
const SNAPSHOT_VERSION_11: u8 = 11;

/// Why a command cannot be put into the log.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum CommandError {
    /// The encoded command exceeds [`MAX_COMMAND_BYTES`].
    #[error(
        "the command has {bytes} bytes, the limit of one log entry is {MAX_COMMAND_BYTES}; name fewer or shorter nodes, or put blobs in parts"
    )]
    TooLarge {
        /// The encoded size.
        bytes: usize,
    },
}

/// Why an entry cannot be stored at a cluster version.
#[derive(Debug, PartialEq, Eq)]
pub enum EncodeError {
    /// The reply of [`Entry::for_version`].
    Refused(Reply),
    /// The encoded entry exceeds [`MAX_COMMAND_BYTES`].
    TooLarge {
        /// The encoded size.
        bytes: usize,
    },
}

impl Entry {
    /// The bytes for the log of a cluster at this version. See [`Entry::for_version`].
    pub fn encode(&self, cluster_version: u32) -> Result<Vec<u8>, EncodeError> {
        let entry = self.clone().for_version(cluster_version);
        let entry = entry.map_err(EncodeError::Refused)?;
        let bytes = match cluster_version {
            RECORDS_CLUSTER_VERSION.. => bounded(codec::encode(ENTRY_VERSION, &entry)),
            _ => Command::from(entry).encode(),
        };
        bytes.map_err(|CommandError::TooLarge { bytes }| EncodeError::TooLarge { bytes })
    }
}

impl Command {
    /// The bytes of the log entry.
    pub fn encode(&self) -> Result<Vec<u8>, CommandError> {
        if let Self::Access { change, .. } = self
            && let AccessChange::Extended { entry, .. } = &**change
        {
            return bounded(codec::encode(ENTRY_VERSION, entry));
        }
        bounded(codec::encode(COMMAND_VERSION, self))
    }

    /// Decodes a log entry of any version losslessly. An error means that a newer release wrote it, or that it is damaged.
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        if bytes.first() == Some(&COMMAND_VERSION) {
            return codec::decode(COMMAND_VERSION, bytes);
        }
        let entry: Box<Entry> = codec::decode(ENTRY_VERSION, bytes)?;
        let command = Box::new(Self::from(Entry::clone(&entry)));
        if Entry::try_from(Self::clone(&command)).as_ref() == Ok(&entry) {
            return Ok(*command);
        }
        let now_ms = entry.now_ms;
        Ok(AccessChange::Extended { entry, command }.at(now_ms))
    }
}

fn bounded(bytes: Vec<u8>) -> Result<Vec<u8>, CommandError> {
    match bytes.len() {
        ..=MAX_COMMAND_BYTES => Ok(bytes),
        bytes => Err(CommandError::TooLarge { bytes }),
    }
}

impl State {
    /// Applies the log entry with these bytes. After an error a master must stop, because skipping the entry would make
    /// its state differ from the others'.
    pub fn apply_encoded(&mut self, index: u64, bytes: &[u8]) -> Result<Applied, CodecError> {
        Ok(match bytes.first() {
            Some(&COMMAND_VERSION) => self.apply(index, &codec::decode(COMMAND_VERSION, bytes)?),
            _ => self.execute(index, &codec::decode(ENTRY_VERSION, bytes)?),
        })
    }

    /// Applies a released command at log index `index`. Every command gets a reply, whatever the state. One that is
    /// refused changes nothing, not even the time.
    pub fn apply(&mut self, index: u64, command: &Command) -> Applied {
        match command.required_version() {
            required if required > self.cluster_version() => {
                self.conclude(index, Err(Reply::Gated { required }))
            }
            _ => self.conclude(index, Entry::try_from(command.clone())),
        }
    }

    /// Applies an entry as the log would store it at this state's cluster version, for dry runs and simulations.
    pub fn apply_entry(&mut self, index: u64, entry: Entry) -> Applied {
        self.conclude(index, entry.for_version(self.cluster_version()))
    }

    fn conclude(&mut self, index: u64, entry: Result<Entry, Reply>) -> Applied {
        match entry {
            Ok(entry) => self.execute(index, &entry),
            Err(reply) => Applied {
                reply,
                jobs: Vec::new(),
            },
        }
    }

    /// The canonical encoding for the state's cluster version: two states are equal if and only if these bytes are.
    pub fn encode_snapshot(&self) -> Vec<u8> {
        let version = match self.cluster_version() {
            RECORDS_CLUSTER_VERSION.. => return codec::encode(SNAPSHOT_VERSION_11, &self.data),
            ..=1 => SNAPSHOT_VERSION_1,
            version @ 2..=8 => version as u8,
            // Cluster version 9 added no table.
            version => version as u8 - 1,
        };
        tables::encode(&self.data, version)
    }

    /// Reads a snapshot of any version. The caller has checked its integrity; this checks the version and the form.
    pub fn decode_snapshot(bytes: &[u8]) -> Result<Self, CodecError> {
        let data = match bytes {
            [version @ SNAPSHOT_VERSION_1..=SNAPSHOT_VERSION_10, rest @ ..] => tables::decode(rest, *version),
            _ => codec::decode(SNAPSHOT_VERSION_11, bytes)
                .map_err(|error| newer_version(bytes).unwrap_or(error)),
        };
        data.map(Self::of)
    }

    /// SHA-256 of the canonical encoding. It takes time in proportion to the state.
    pub fn digest(&self) -> Digest {
        Digest::sha256(&self.encode_snapshot())
    }
}

/// The error for a snapshot whose first field is a cluster version that may have fields unknown to this program.
fn newer_version(snapshot: &[u8]) -> Option<CodecError> {
    let ((format, _fields, _number, cluster_version), _) =
        postcard::take_from_bytes::<(u8, u32, u32, u32)>(snapshot).ok()?;
    (format == SNAPSHOT_VERSION_11 && cluster_version > SUPPORTED_CLUSTER_VERSION).then(|| {
        CodecError::UnknownVersion {
            found: u8::try_from(cluster_version).unwrap_or(u8::MAX),
            known: SUPPORTED_CLUSTER_VERSION as u8,
        }
    })
}

/// A job followed by its priority, which its own encoding omits.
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

/// A pin followed by its queued update, which its own encoding omits.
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
