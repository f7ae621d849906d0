//! Chooses among the commands that different cluster versions have for one purpose, and reads them back.

use crate::{
    AccessChange, Author, CAUSES_CLUSTER_VERSION, Cause, Command, CreateJob, JobIntent, JobOptions,
    NameChange, Operation, PlacementChange, PolicyChange, State,
};

impl State {
    /// The command that creates the job and keeps as much about it as the cluster version allows.
    pub fn create_command(
        &self,
        create: Box<CreateJob>,
        priority: i8,
        options: JobOptions,
        intent: JobIntent,
    ) -> Command {
        let now_ms = create.now_ms;
        if self.has_placement() && intent != JobIntent::default() {
            let change = PlacementChange::CreateJob {
                create,
                priority,
                options,
                intent,
            };
            change.at(now_ms)
        } else if options != JobOptions::default() {
            let operation = Operation::CreateJob {
                create,
                priority,
                options,
            };
            operation.at(now_ms)
        } else if priority != 0 {
            Command::CreateJobWithPriority { create, priority }
        } else {
            Command::CreateJob(create)
        }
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

impl Command {
    /// The command without any author, cause or push around it.
    pub fn inner(&self) -> &Self {
        match self {
            Self::Access { change, .. } => match &**change {
                AccessChange::By { command, .. }
                | AccessChange::Because { command, .. }
                | AccessChange::Push { command, .. } => command.inner(),
                _ => self,
            },
            _ => self,
        }
    }

    /// The job that it creates.
    pub fn created(&self) -> Option<&CreateJob> {
        match self.inner() {
            Self::CreateJob(create)
            | Self::CreateJobWithPriority { create, .. }
            | Self::Lifecycle {
                operation: Operation::CreateJob { create, .. },
                ..
            } => Some(create),
            Self::Policy { change, .. } => match &**change {
                PolicyChange::StartPinJob { create, .. } => Some(create),
                _ => None,
            },
            Self::Placement { change, .. } => match &**change {
                PlacementChange::CreateJob { create, .. } => Some(create),
                _ => None,
            },
            Self::Names { change, .. } => match &**change {
                NameChange::Request {
                    change: PlacementChange::CreateJob { create, .. },
                    ..
                } => Some(create),
                _ => None,
            },

            _ => None,
        }
    }
}
