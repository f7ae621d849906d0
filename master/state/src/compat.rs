//! Released items that only earlier callers and log entries need.

use crate::{
    AccessChange, Author, CAUSES_CLUSTER_VERSION, Cause, Command, CreateJob, JobIntent, JobOptions, State,
    TaskKind, format::convert::create_job, log::Mutation,
};
use mooncake_proto::api::PlacementState;

/// The failure code with which the leader ends a stalled download, so that another job's sources get a turn.
pub const YIELDED: &str = "yielded";
/// The failure code with which it gives a task's slot to a higher rank.
pub const PREEMPTED: &str = "preempted";
/// The failure code with which it gives a blocked task's slot to a lower rank for a while.
pub const DEFERRED: &str = "deferred";

/// The progress or result of an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The attempt was authorized.
    Started,
    /// The attempt is still running.
    Running,
    /// Downloads only: every byte is stored and verified, and publication follows.
    Acquired,
    /// The copy was published.
    Staged,
    /// The attempt failed.
    Failed {
        /// Another attempt may succeed.
        retryable: bool,
    },
}

/// The new state of one job's view after a task's outcome, or `None` if unchanged. `failures` includes this failure.
///
/// A failed *download* does not affect jobs whose seed is another node. For them the node is only a target, and its
/// placement continues.
pub fn placement_state(
    before: PlacementState,
    kind: TaskKind,
    is_seed: bool,
    outcome: Outcome,
    failures: u32,
    max_attempts: u32,
) -> Option<PlacementState> {
    use PlacementState as P;
    if matches!(before, P::Staged | P::Failed) {
        return None;
    }
    let after = match outcome {
        Outcome::Started | Outcome::Running | Outcome::Acquired => P::Acquiring,
        Outcome::Staged => P::Staged,
        Outcome::Failed { .. } if kind == TaskKind::Acquire && !is_seed => return None,
        Outcome::Failed { retryable: true } if failures < max_attempts => return None,
        Outcome::Failed { .. } => P::Failed,
    };
    (after != before).then_some(after)
}

/// Splits a blob into the commands that store it.
pub fn blob_parts(bytes: &[u8], now_ms: u64) -> Vec<Command> {
    Mutation::put_blob(bytes)
        .map(|part| part.at(now_ms).into())
        .collect()
}

impl State {
    /// The command that creates the job and keeps as much about it as the cluster version allows.
    pub fn create_command(
        &self,
        create: Box<CreateJob>,
        priority: i8,
        options: JobOptions,
        intent: JobIntent,
    ) -> Command {
        let (now_ms, intent) = (create.now_ms, Some(intent).filter(|_| self.has_placement()));
        create_job(create, priority, options, intent.unwrap_or_default())
            .at(now_ms)
            .into()
    }

    /// The command with its author, if there is one and the cluster version can record it.
    pub fn attributed(&self, command: Command, author: Option<&Author>) -> Command {
        match author.filter(|_| self.has_access()).cloned() {
            Some(author) => {
                let (now_ms, command) = (command.now_ms(), Box::new(command));
                AccessChange::By { author, command }.at(now_ms)
            }
            None => command,
        }
    }

    /// The command with the cause of the failure that it reports, if the cluster version can record that.
    pub fn with_cause(&self, command: Command, cause: Cause) -> Command {
        if self.cluster_version() < CAUSES_CLUSTER_VERSION {
            return command;
        }
        let (now_ms, command) = (command.now_ms(), Box::new(command));
        AccessChange::Because { cause, command }.at(now_ms)
    }
}
