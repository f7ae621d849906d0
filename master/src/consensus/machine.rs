//! The pure [`State`] behind the Raft store's [`StateMachine`].
//!
//! Guaranteed: every master applies the same commands in the same order, and nothing else. An entry that this build
//! cannot decode ends the process, because skipping it would make the state diverge. So does an unsupported cluster
//! version. [`Machine::too_old`] reports both cases, in which restarting the same build would not help.

use std::io::{self, BufRead, Write};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mooncake_proto::api::JobStatus;
use mooncake_proto::codec;
use mooncake_proto::ids::JobId;
use mooncake_raft_store::{LogId, StateMachine};
use mooncake_state::{Reply, State};
use tokio::sync::broadcast;

use super::Versions;

/// The version byte of an encoded reply. Replies never leave the process that applied the entry.
const REPLY_VERSION: u8 = 1;
/// How many changes a slow subscriber may lag behind before it has to reread the whole state.
const CHANGE_QUEUE: usize = 4096;

/// A notification of what newly applied entries have changed.
#[derive(Clone, Debug)]
pub enum Change {
    /// These jobs changed. Sent under the state's write lock, so any later read of the state sees the change.
    Jobs(Arc<[JobId]>),
    /// The final status and the duration of each job that has ended.
    Ended(Arc<[(JobStatus, Duration)]>),
    /// A snapshot replaced the whole state: everything may have changed.
    Everything,
}

/// The replicated state, as the Raft store drives it.
#[derive(Debug)]
pub struct Machine {
    state: State,
    versions: Versions,
    changes: broadcast::Sender<Change>,
    too_old: OnceLock<Arc<str>>,
    pub(super) lineage: Arc<super::Lineage>,
    /// The state's cluster version, for readers that must not wait for its lock.
    pub(super) cluster_version: Arc<AtomicU32>,
}

impl Machine {
    /// Creates a machine with an empty state, and the channel that announces its changes.
    pub(crate) fn new(versions: Versions) -> (Self, broadcast::Sender<Change>) {
        let (changes, _) = broadcast::channel(CHANGE_QUEUE);
        let state = State::new();
        #[cfg(feature = "sabotage")]
        let state = {
            let mut state = state;
            state.break_fence = mooncake_raft_store::sabotage::is_broken("skip_fence");
            state
        };
        (
            Self {
                cluster_version: Arc::new(state.cluster_version().into()),
                state,
                versions,
                changes: changes.clone(),
                too_old: OnceLock::new(),
                lineage: Arc::default(),
            },
            changes,
        )
    }

    /// The state after the last applied entry.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Why this build is too old to continue with this log, if it is.
    pub fn too_old(&self) -> Option<&Arc<str>> {
        self.too_old.get()
    }

    fn publish(&self) {
        self.lineage.update(&self.state);
        self.cluster_version
            .store(self.state.cluster_version(), Ordering::Release);
    }

    fn give_up(&self, why: String) -> String {
        self.too_old.get_or_init(|| why.as_str().into());
        why
    }
}

/// Decodes the reply that [`Machine`] returned for a command.
pub(crate) fn decode_reply(bytes: &[u8]) -> Result<Reply, codec::CodecError> {
    codec::decode(REPLY_VERSION, bytes)
}

impl StateMachine for Machine {
    type Image = State;

    fn apply(&mut self, log_id: LogId, command: &[u8]) -> Result<Vec<u8>, String> {
        mooncake_raft_store::sabotage::stall("apply");
        let index = log_id.index();
        // The log record's checksum matched, so these are the bytes that were proposed.
        let applied = self.state.apply_encoded(index, command).map_err(|error| {
            self.give_up(format!(
                "log entry {log_id} cannot be read by this program ({error}): it was written by a newer version; \
                 start that version on this master"
            ))
        })?;
        self.versions
            .check(self.state.cluster_version())
            .map_err(|why| self.give_up(format!("log entry {log_id}: {why}")))?;
        self.publish();
        tracing::trace!(index, reply = ?applied.reply, "applied");
        // A job never changes after it has ended, so each ending is announced once.
        let ended = Vec::from_iter(applied.jobs.iter().filter_map(|id| {
            let job = self.state.job(id)?;
            let duration_ms = job.finished_ms()?.saturating_sub(job.created_ms());
            Some((job.status, Duration::from_millis(duration_ms)))
        }));
        // Sending fails only if there is no subscriber, which is fine.
        if !ended.is_empty() {
            let _ = self.changes.send(Change::Ended(ended.into()));
        }
        if !applied.jobs.is_empty() {
            let _ = self.changes.send(Change::Jobs(applied.jobs.into()));
        }
        Ok(codec::encode(REPLY_VERSION, &applied.reply))
    }

    fn image(&self) -> State {
        self.state.clone()
    }

    fn encode(image: &State, to: &mut dyn Write) -> io::Result<()> {
        image.write_snapshot(to)
    }

    fn decode(&self, snapshot: &mut dyn BufRead) -> Result<State, String> {
        let state = State::read_snapshot(snapshot).map_err(|error| match error {
            codec::CodecError::UnknownVersion { .. } => self.give_up(format!(
                "the snapshot cannot be read by this program ({error}): it was written by a newer version; start that \
                 version on this master"
            )),
            error => error.to_string(),
        })?;
        self.versions
            .check(state.cluster_version())
            .map_err(|why| self.give_up(why))?;
        Ok(state)
    }

    fn replace(&mut self, image: State) -> State {
        let old = std::mem::replace(&mut self.state, image);
        self.publish();
        let _ = self.changes.send(Change::Everything);
        old
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mooncake_raft_store::log_id;
    use mooncake_state::log::Mutation;

    fn tick(now_ms: u64) -> Vec<u8> {
        Mutation::ExpireJobs { causes: Vec::new() }
            .at(now_ms)
            .encode()
            .unwrap()
    }

    #[test]
    fn applies_an_entry_and_restores_it_from_a_snapshot() {
        let (mut machine, _changes) = Machine::new(Versions::default());
        let reply = machine.apply(log_id(1, 1), &tick(5_000)).unwrap();
        assert_eq!(decode_reply(&reply).unwrap(), Reply::Done);
        assert_eq!(machine.state().time_ms(), 5_000);

        let (mut other, changes) = Machine::new(Versions::default());
        let mut changes = changes.subscribe();
        let copy = other.decode(&mut &machine.image().encode_snapshot()[..]).unwrap();
        other.replace(copy);
        assert_eq!(other.state().digest(), machine.state().digest());
        std::assert_matches!(changes.try_recv().unwrap(), Change::Everything);
    }

    #[test]
    fn undecodable_snapshot_is_refused_and_leaves_the_state_unchanged() {
        let (mut machine, _changes) = Machine::new(Versions::default());
        machine.apply(log_id(1, 1), &tick(5_000)).unwrap();
        assert!(machine.decode(&mut &[1, 2, 3][..]).is_err());
        assert!(machine.too_old().is_none(), "it is damaged, and not new");
        assert_eq!(machine.state().time_ms(), 5_000);
    }

    #[test]
    fn data_from_a_newer_release_is_refused_and_reported() {
        let (mut machine, _changes) = Machine::new(Versions::default());
        let why = machine.apply(log_id(1, 1), &[200, 1, 2, 3]).unwrap_err();
        assert!(why.contains("written by a newer version"), "{why}");
        assert_eq!(machine.too_old().map(|said| said.to_string()), Some(why));

        let (machine, _changes) = Machine::new(Versions::default());
        let why = machine.decode(&mut &[200, 1, 2, 3][..]).unwrap_err();
        assert!(why.contains("written by a newer version"), "{why}");
        assert_eq!(machine.too_old().map(|said| said.to_string()), Some(why));

        let (mut machine, _changes) = Machine::new(Versions::default());
        let raise = Mutation::SetClusterVersion {
            version: machine.versions.supported + 1,
        }
        .at(1);
        assert!(machine.too_old().is_none());
        let why = machine.apply(log_id(1, 1), &raise.encode().unwrap()).unwrap_err();
        assert!(why.contains("start the version of mooncake_master"), "{why}");
        assert_eq!(machine.too_old().map(|said| said.to_string()), Some(why));
    }
}
