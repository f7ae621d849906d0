//! Takes a backup of the applied state, and encodes it as the file of [`mooncake_proto::backup`] while it is being
//! sent.
//!
//! A backup is the state at one log index, with the membership of that index. It is not guaranteed to be current:
//! confirm a read index first where that matters.

use bytes::Bytes;
use mooncake_proto::backup::{self, BackupInfo};
use mooncake_raft_store::{SnapshotMeta, encode_snapshot_meta};
use mooncake_state::State;
use std::io;
use tokio::sync::mpsc;

use crate::consensus::{Handle, SOFTWARE};

/// The maximum size of one piece of the file that is handed to the connection.
pub(crate) const PIECE_BYTES: usize = 256 << 10;
/// How many pieces the encoder may get ahead of the caller.
const QUEUED_PIECES: usize = 16;

/// A backup, ready to be sent.
pub(crate) struct Taken {
    /// The index of the last log entry that the backup includes.
    pub(crate) index: u64,
    /// The size of the whole backup file.
    pub(crate) size_bytes: u64,
    head: Vec<u8>,
    state: State,
}

/// Takes a backup. This blocks, because it computes the encoded size of the state.
pub(crate) fn take(consensus: &Handle) -> Taken {
    // Copying the state is cheap, and the copy is encoded without holding the lock.
    let (meta, state) = consensus.copy_state();
    let (info, state_bytes) = (describe(&meta, &state, consensus), state.snapshot_bytes());
    let head = backup::head(&info, &encode_snapshot_meta(&meta), state_bytes);
    Taken {
        index: info.index,
        size_bytes: backup::size_bytes(&head, state_bytes),
        head,
        state,
    }
}

impl Taken {
    /// Encodes the file on a blocking thread, until it is complete or the receiver is dropped.
    pub(crate) fn pieces(self) -> mpsc::Receiver<Bytes> {
        let (pieces, receiver) = mpsc::channel(QUEUED_PIECES);
        let write = move || backup::write(Pieces(pieces), &self.head, |to| self.state.write_snapshot(to));
        tokio::task::spawn_blocking(write);
        receiver
    }
}

struct Pieces(mpsc::Sender<Bytes>);

impl io::Write for Pieces {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let piece = &bytes[..bytes.len().min(PIECE_BYTES)];
        let sent = self.0.blocking_send(Bytes::copy_from_slice(piece));
        sent.map(|()| piece.len()).map_err(io::Error::other)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn describe(meta: &SnapshotMeta, state: &State, consensus: &Handle) -> BackupInfo {
    let identity = consensus.identity();
    let last = meta.last_log_id.as_ref();
    let now_ms = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .map_or(0, |since| since.as_millis() as u64);
    BackupInfo {
        cluster_id: identity.cluster_id.clone(),
        taken_at: mooncake_proto::time::rfc3339(now_ms),
        taken_by: identity.node_id,
        software: SOFTWARE.into(),
        term: last.map_or(0, |id| id.committed_leader_id().term),
        index: last.map_or(0, |id| id.index()),
        cluster_version: state.cluster_version(),
        recovery_epoch: state.recovery_epoch(),
        members: meta
            .last_membership
            .nodes()
            .map(|(id, node)| format!("{id}={}/{}", node.rpc_address, node.http_address))
            .collect(),
        jobs: state.jobs().count() as u64,
        live_jobs: state.live_job_count() as u64,
        nodes: state.nodes().count() as u64,
        models: state.model_versions().count() as u64,
    }
}
