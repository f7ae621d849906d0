//! Raft log, vote, metadata and snapshots on RocksDB, for any state machine.
//!
//! ```text
//! <dir>/db/            RocksDB: column families `log` (index → entry) and `meta` (identity, vote, committed, purged)
//! <dir>/acknowledged   sequence number of the last acknowledged write (distinguishes lost writes from a torn one)
//! <dir>/snapshots/     the newest snapshot, one file
//! ```
//!
//! [`Store::open`] opens and checks a data directory. [`Store::take_log_store`] and [`Store::state_machine`] return
//! the arguments for `openraft::Raft::new`. [`StateReader`] reads the state, and [`Store::fatal`] reports when the
//! process must exit.
//!
//! **Guaranteed.** Acknowledged writes survive `kill -9` and power loss (on a disk that honours fsync), in order.
//! A directory of another cluster or node id is refused. So are a damaged or missing record, a snapshot that does not
//! match its digest, and a write-ahead log that has lost acknowledged writes. These are never skipped: startup fails
//! with a message that names the damage and the remedy. A snapshot is replaced atomically. After a storage error,
//! nothing is acknowledged any more.
//!
//! **Not guaranteed.** That the applied state is on disk: it is rebuilt from the snapshot and the log. That the saved
//! committed index is the latest one. That a directory restored from an old copy is detected: openraft cannot tell
//! either, so never do that to one master of a running cluster. That several entries are written atomically: they
//! become durable in order, which is all that Raft needs.

mod codec;
mod database;
pub mod engine;
mod error;
mod frame;
mod log_store;
mod machine;
mod meta;
mod offline;
mod private_dir;
mod probe;
mod records;
mod runtime;
pub mod sabotage;
mod snapshot;
mod snapshot_file;
mod state_machine;
mod store;
mod tail;
#[cfg(test)]
mod tests;
mod torn_log;
mod types;
mod writer;

pub use codec::{
    DecodeError, decode_entry, decode_log_id, decode_snapshot_meta, decode_vote, encode_entry, encode_log_id,
    encode_snapshot_meta, encode_vote,
};
pub use error::{Fatal, OpenError};
pub use log_store::{LogReader, LogStore, MAX_READ_BYTES};
pub use machine::StateMachine;
pub use meta::Identity;
pub use offline::{
    FORMER_MEMBERS_FILE, IDENTITY_FILE, NewLife, Offline, create_directory, create_directory_on, is_vacant,
};
pub use private_dir::create_private_dir;
pub use probe::DiskProbe;
pub use runtime::{CALL_TIMEOUT, Runtime};
pub use snapshot::MAX_SNAPSHOT_BYTES;
pub use snapshot_file::{Encoder, SnapshotData, SnapshotFileError, SnapshotReceiver};
pub use state_machine::{Applied, SnapshotBuilder, StateMachineStore, StateReader};
pub use store::{LogEnd, OpenOptions, SnapshotInbox, Store, WriteCounts};
pub use types::{
    Command, CommittedLeaderId, Entry, LeaderId, LogId, Membership, Node, NodeId, Reply, Snapshot,
    SnapshotMeta, StoredMembership, TypeConfig, Vote, log_id,
};
