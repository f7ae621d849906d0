//! Builds and encodes the commands of cluster versions 1 to 11, as those releases did.

use super::*;
use crate::{
    history::{COMMAND_VERSION, decode_command},
    log::Mutation,
};
use mooncake_proto::codec::{self, CodecError};

macro_rules! wrapped_in {
    ($($payload:ident => $variant:ident { $field:ident },)*) => {$(
        impl $payload {
            pub(crate) fn at(self, now_ms: u64) -> Command {
                Command::$variant { $field: self.into(), now_ms }
            }
        }
    )*};
}

wrapped_in! {
    Operation => Lifecycle { operation },
    PolicyChange => Policy { change },
    PlacementChange => Placement { change },
    NameChange => Names { change },
    MetadataChange => Metadata { change },
    AccessChange => Access { change },
}

impl Command {
    pub(crate) fn encode(&self) -> Vec<u8> {
        codec::encode(COMMAND_VERSION, self)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        decode_command(bytes).unwrap_or_else(|| codec::decode(COMMAND_VERSION, bytes))
    }

    pub(crate) fn entry(&self) -> log::Entry {
        self.clone().try_into().unwrap()
    }

    pub(crate) fn created(&self) -> Option<CreateJob> {
        self.entry().mutation.created().cloned()
    }
}

/// The commands that store a blob.
pub(crate) fn blob_parts(bytes: &[u8], now_ms: u64) -> Vec<Command> {
    let command = |part| match part {
        Mutation::PutBlobPart {
            digest,
            index,
            count,
            total_bytes,
            bytes,
        } => Command::PutBlobPart {
            digest,
            index,
            count,
            total_bytes,
            bytes,
            now_ms,
        },
        _ => unreachable!("a blob has only parts"),
    };
    Mutation::put_blob(bytes).map(command).collect()
}

impl State {
    /// The command with its author, if there is one and the cluster version can record it.
    pub(crate) fn attributed(&self, command: Command, author: Option<&Author>) -> Command {
        match author.filter(|_| self.has_access()).cloned() {
            Some(author) => {
                let (now_ms, command) = (command.now_ms(), Box::new(command));
                AccessChange::By { author, command }.at(now_ms)
            }
            None => command,
        }
    }

    /// The command with the cause of the failure that it reports, if the cluster version can record that.
    pub(crate) fn with_cause(&self, command: Command, cause: Cause) -> Command {
        if self.cluster_version() < CAUSES_CLUSTER_VERSION {
            return command;
        }
        let (now_ms, command) = (command.now_ms(), Box::new(command));
        AccessChange::Because { cause, command }.at(now_ms)
    }
}
