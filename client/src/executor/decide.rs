//! Decides how to handle a task assignment. It is a pure function, so that fencing can be tested as a table.
//!
//! An assignment with a lower fencing token than one already accepted changes nothing, a repeated assignment never
//! restarts work, and a higher token replaces the running task. The store persists the token before an action is
//! carried out, and so refuses a lower one after a restart too.

use crate::store::Fence;

/// The two kinds of task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum TaskKind {
    /// Downloads from the source (the job's `MODEL_DOWNLOAD` task).
    Acquire,
    /// Replicates from peers. One such task covers all of the job's copy tasks for one model version.
    Replicate,
}

impl TaskKind {
    /// The name used in logs and metric labels.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Acquire => "acquire",
            Self::Replicate => "replicate",
        }
    }
}

/// The kind of an assignment, without its payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ask {
    /// Run a task.
    Task(TaskKind),
    /// The task has a new list of peers.
    PeersChanged,
    /// The model version's seal was committed.
    Sealed,
    /// Stop, and keep the verified blocks.
    Revoke,
    /// Stop the task, and remove its staging directory.
    Delete,
}

/// The fields of an assignment that [`decide`] needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Head {
    /// The generation of the model version.
    pub generation: u64,
    /// The attempt's fencing token.
    pub fence: Fence,
    /// The kind of assignment.
    pub ask: Ask,
}

/// The state of the latest task for a model version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Transferring, or waiting for the seal.
    Running,
    /// Staged or failed: the outcome is kept for reports.
    Ended,
    /// Stopped by the leader. The same attempt does not start again.
    Revoked,
}

/// The latest task for a model version since the process started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Current {
    /// The generation of the model version.
    pub generation: u64,
    /// The attempt's fencing token.
    pub fence: Fence,
    /// Download or replication.
    pub kind: TaskKind,
    /// The task's state.
    pub phase: Phase,
}

/// Why an assignment is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// A higher fencing token was accepted.
    StaleFence,
    /// The assignment has the same fencing token, but an older generation of the model version.
    StaleGeneration,
    /// This attempt has been revoked.
    Revoked,
}

/// The result of [`decide`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Nothing runs: start the task.
    Start,
    /// Stop the running task, wait for it, and start the new one, which reuses the verified blocks.
    Replace,
    /// The task is already running: give it the assignment's peers and seal.
    Update,
    /// The task has ended: report its outcome again.
    Repeat,
    /// Give the running task the new peers.
    TakePeers,
    /// Give the running task the seal.
    TakeSeal,
    /// Stop any running task, keep the verified blocks, and forget the outcome.
    Stop,
    /// Stop the task if one runs, then remove staging.
    Remove,
    /// Do nothing, because no running task needs this update. This is not an error.
    Ignore,
    /// Change nothing, and report the reason.
    Refuse(Refusal),
}

impl Action {
    /// Whether the assignment's fencing token must be persisted before this action.
    pub(crate) fn obeys(self) -> bool {
        matches!(self, Self::Start | Self::Replace | Self::Stop | Self::Remove)
    }
}

/// Decides what to do with the assignment `head`. `accepted` is the highest fencing token that the caller knows this
/// node to have accepted for the model version.
pub(crate) fn decide(current: Option<&Current>, accepted: Fence, head: &Head) -> Action {
    let floor = current.map_or(accepted, |c| accepted.max(c.fence));
    if head.fence < floor {
        return Action::Refuse(Refusal::StaleFence);
    }
    let running = current.filter(|c| c.phase == Phase::Running);
    match head.ask {
        Ask::Task(kind) => {
            let start = if running.is_some() {
                Action::Replace
            } else {
                Action::Start
            };
            // Lower tokens were refused above, so a different token means a later attempt.
            let Some(same) = current.filter(|c| c.fence == head.fence) else {
                return start;
            };
            if head.generation < same.generation {
                return Action::Refuse(Refusal::StaleGeneration);
            }
            if same.phase == Phase::Revoked && head.generation == same.generation {
                return Action::Refuse(Refusal::Revoked);
            }
            if head.generation > same.generation || kind != same.kind {
                return start;
            }
            if same.phase == Phase::Running {
                Action::Update
            } else {
                Action::Repeat
            }
        }
        Ask::PeersChanged | Ask::Sealed => match running {
            Some(task) if task.generation == head.generation => {
                if head.ask == Ask::Sealed {
                    Action::TakeSeal
                } else {
                    Action::TakePeers
                }
            }
            _ => Action::Ignore,
        },
        Ask::Revoke => Action::Stop,
        Ask::Delete => Action::Remove,
    }
}

#[cfg(test)]
mod tests {
    use super::{Action::*, Ask::*, Phase::*, TaskKind::*, *};
    use proptest::prelude::*;

    const fn fence(recovery_epoch: u64, attempt: u64) -> Fence {
        Fence {
            recovery_epoch,
            attempt,
        }
    }

    fn current(attempt: u64, kind: TaskKind, phase: Phase) -> Option<Current> {
        Some(Current {
            generation: 5,
            fence: fence(1, attempt),
            kind,
            phase,
        })
    }

    #[test]
    fn action_for_an_assignment_depends_on_the_current_task_fencing_token_and_generation() {
        type Row = (Option<Current>, Fence, u64, Fence, Ask, Action);
        let f = fence;
        #[rustfmt::skip]
        let rows: &[Row] = &[
            // Columns: current task, accepted token, generation, assignment's token, kind of assignment, expected
            // action. In the first group, the node has no task for the model version.
            (None,                              f(0, 0), 5, f(1, 1), Task(Acquire),    Start),
            (None,                              f(1, 1), 5, f(1, 1), Task(Acquire),    Start), // after a restart
            (None,                              f(1, 2), 5, f(1, 1), Task(Acquire),    Refuse(Refusal::StaleFence)),
            (None,                              f(2, 0), 5, f(1, 9), Task(Replicate),  Refuse(Refusal::StaleFence)),
            (None,                              f(1, 1), 5, f(1, 1), PeersChanged,     Ignore),
            (None,                              f(1, 1), 5, f(1, 1), Sealed,           Ignore),
            (None,                              f(1, 1), 5, f(1, 1), Revoke,           Stop),
            (None,                              f(1, 2), 5, f(1, 1), Revoke,           Refuse(Refusal::StaleFence)),
            (None,                              f(1, 1), 5, f(1, 2), Delete,           Remove),
            // A repeated assignment, after a reconnect or from the next leader.
            (current(3, Acquire, Running),      f(1, 3), 5, f(1, 3), Task(Acquire),    Update),
            (current(3, Replicate, Running),    f(1, 3), 5, f(1, 3), Task(Replicate),  Update),
            (current(3, Acquire, Ended),        f(1, 3), 5, f(1, 3), Task(Acquire),    Repeat),
            (current(3, Acquire, Revoked),      f(1, 3), 5, f(1, 3), Task(Acquire),    Refuse(Refusal::Revoked)),
            // A later attempt.
            (current(3, Acquire, Running),      f(1, 3), 5, f(1, 4), Task(Acquire),    Replace),
            (current(3, Acquire, Running),      f(1, 3), 5, f(1, 4), Task(Replicate),  Replace),
            (current(3, Replicate, Ended),      f(1, 3), 5, f(1, 4), Task(Replicate),  Start),
            (current(3, Replicate, Revoked),    f(1, 3), 5, f(1, 4), Task(Replicate),  Start),
            (current(3, Acquire, Running),      f(1, 3), 5, f(2, 1), Task(Acquire),    Replace), // a new epoch
            // Another task kind or generation under the same fencing token.
            (current(3, Acquire, Running),      f(1, 3), 5, f(1, 3), Task(Replicate),  Replace),
            (current(3, Acquire, Ended),        f(1, 3), 5, f(1, 3), Task(Replicate),  Start),
            (current(3, Acquire, Running),      f(1, 3), 6, f(1, 3), Task(Acquire),    Replace),
            (current(3, Acquire, Revoked),      f(1, 3), 6, f(1, 3), Task(Acquire),    Start),
            (current(3, Acquire, Running),      f(1, 3), 4, f(1, 3), Task(Acquire),    Refuse(Refusal::StaleGeneration)),
            // An earlier attempt.
            (current(3, Acquire, Running),      f(1, 3), 5, f(1, 2), Task(Acquire),    Refuse(Refusal::StaleFence)),
            (current(3, Acquire, Running),      f(1, 3), 5, f(1, 2), PeersChanged,     Refuse(Refusal::StaleFence)),
            (current(3, Acquire, Running),      f(1, 3), 5, f(1, 2), Revoke,           Refuse(Refusal::StaleFence)),
            (current(3, Acquire, Running),      f(1, 3), 5, f(0, 9), Delete,           Refuse(Refusal::StaleFence)),
            // Revoking a later attempt that never ran here also raises the token.
            (current(3, Acquire, Running),      f(1, 4), 5, f(1, 3), Task(Acquire),    Refuse(Refusal::StaleFence)),
            // Peer lists and the seal.
            (current(3, Replicate, Running),    f(1, 3), 5, f(1, 3), PeersChanged,     TakePeers),
            (current(3, Replicate, Running),    f(1, 3), 5, f(1, 3), Sealed,           TakeSeal),
            (current(3, Acquire, Running),      f(1, 3), 5, f(1, 3), Sealed,           TakeSeal),
            (current(3, Acquire, Running),      f(1, 3), 6, f(1, 3), Sealed,           Ignore),
            (current(3, Acquire, Ended),        f(1, 3), 5, f(1, 3), Sealed,           Ignore),
            (current(3, Acquire, Ended),        f(1, 3), 5, f(1, 3), PeersChanged,     Ignore),
            // Revoke and delete.
            (current(3, Replicate, Running),    f(1, 3), 5, f(1, 3), Revoke,           Stop),
            (current(3, Replicate, Running),    f(1, 3), 5, f(1, 4), Revoke,           Stop),
            (current(3, Replicate, Ended),      f(1, 3), 5, f(1, 3), Revoke,           Stop),
            (current(3, Replicate, Running),    f(1, 3), 5, f(1, 3), Delete,           Remove),
        ];
        for (row, (current, accepted, generation, fence, ask, action)) in rows.iter().enumerate() {
            let head = Head {
                generation: *generation,
                fence: *fence,
                ask: *ask,
            };
            assert_eq!(
                decide(current.as_ref(), *accepted, &head),
                *action,
                "row {row}: {head:?} on {current:?}"
            );
        }
    }

    fn any_ask() -> impl Strategy<Value = Ask> {
        prop_oneof![
            Just(Task(Acquire)),
            Just(Task(Replicate)),
            Just(PeersChanged),
            Just(Sealed),
            Just(Revoke),
            Just(Delete)
        ]
    }

    proptest! {
        /// In any sequence of assignments, the task's fencing token never falls, and a repeated assignment does not
        /// restart its task.
        #[test]
        fn accepted_fencing_token_never_decreases_in_any_sequence_of_assignments(heads in prop::collection::vec((0u64..2, 0u64..4, 0u64..3, any_ask()), 1..40)) {
            let mut current: Option<Current> = None;
            let mut accepted = Fence::default();
            for (epoch, attempt, generation, ask) in heads {
                let head = Head { generation, fence: fence(epoch, attempt), ask };
                let before = current;
                let action = decide(current.as_ref(), accepted, &head);
                if action.obeys() {
                    prop_assert!(head.fence >= accepted);
                    accepted = head.fence;
                }
                match action {
                    Start | Replace => {
                        let Task(kind) = ask else { panic!("{ask:?} starts nothing") };
                        prop_assert_eq!(action == Replace, before.is_some_and(|c| c.phase == Running));
                        current = Some(Current { generation, fence: head.fence, kind, phase: Running });
                        prop_assert_eq!(decide(current.as_ref(), accepted, &head), Update);
                    }
                    Stop | Remove => {
                        if let Some(c) = &mut current {
                            *c = Current { fence: head.fence, phase: Revoked, ..*c };
                        }
                    }
                    _ => {}
                }
                if let (Some(was), Some(is)) = (before, current) {
                    prop_assert!(is.fence >= was.fence);
                }
            }
        }
    }
}
