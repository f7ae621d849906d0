//! Reads and replays what earlier releases have stored. Nothing here writes those formats.
//!
//! Masters take snapshots at different indexes, so each must replay an old entry under the rules of its time, or their
//! states would differ. For the same reason a state is never migrated when it is read, but only by an entry that raises
//! its cluster version.
//!
//! | Module | Has |
//! |---|---|
//! | [`commands`], [`convert`] | The log entries of cluster versions 1 to 11, and their meaning today |
//! | [`tables`] | The snapshots of those versions |
//! | [`versions`] | What versions up to 21 introduced, for the checks inside today's rules |
//! | [`attempts`] | Rules for failed attempts that have been replaced |

pub(crate) mod attempts;
pub(crate) mod commands;
mod convert;
mod tables;
pub(crate) mod versions;

use crate::{Applied, Reply, State, log::Entry, state::Data};
use commands::Command;
use mooncake_proto::codec::{self, CodecError};

/// The version byte of a [`Command`].
pub(crate) const COMMAND_VERSION: u8 = 1;

/// Decodes a snapshot in one of the formats 1 to 10. `None` if it has another format.
pub(crate) fn decode_snapshot(bytes: &[u8]) -> Option<Result<Data, CodecError>> {
    match bytes {
        [version @ 1..=10, rest @ ..] => Some(tables::decode(rest, *version)),
        _ => None,
    }
}

/// Decodes a log entry of cluster versions 1 to 11. `None` if it has another format.
pub(crate) fn decode_command(bytes: &[u8]) -> Option<Result<Command, CodecError>> {
    (bytes.first() == Some(&COMMAND_VERSION)).then(|| codec::decode(COMMAND_VERSION, bytes))
}

impl State {
    /// Applies a command at log index `index`. One that is refused changes nothing, not even the time.
    pub(crate) fn apply(&mut self, index: u64, command: &Command) -> Applied {
        let entry = match command.required_version() {
            required if required > self.cluster_version() => Err(Reply::Gated { required }),
            _ => Entry::try_from(command.clone()),
        };
        match entry {
            Ok(entry) => self.execute(index, &entry),
            Err(reply) => Applied {
                reply,
                jobs: Vec::new(),
            },
        }
    }
}
