//! What the planner asks of the driver, and the commands that follow from each result.

use super::{networks::Supply, rank::Candidates};
use crate::leader::CallError;
use mooncake_proto::{
    failure::Code,
    ids::{JobId, ModelRef, NodeId},
};
use mooncake_state::{
    BlobRef, CreateJob, JobOptions, Purpose, ReportId, State, Tombstone,
    log::{Entry, JobRequest, Mutation},
};

/// The maximum number of jobs that one log entry confirms or fails.
const MAX_JOBS_PER_ENTRY: usize = 1024;

/// The key under which actions are serialized: only one action runs in each lane at a time.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ActionLane {
    Call(NodeId, Call, ModelRef),
    /// Changes to the set of a model's copies.
    Model(ModelRef),
    Repair(NodeId, ModelRef),
    /// The search for suppliers for a model's isolated targets.
    Network(ModelRef),
    Pin(String),
    /// The search for a node that can connect to the given node.
    Reach(NodeId),
    Space(NodeId),
}

/// A kind of request to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Call {
    Check,
    Reread,
    Purge,
    Inspect,
}

#[derive(Clone, Debug)]
pub(super) enum Action {
    Check(Check),
    Purge(Purge),
    /// Fetches the manifest of a model that only the node knows, and records the model.
    Adopt {
        node: NodeId,
        model: ModelRef,
    },
    /// Proposes the commands in order.
    Commit(Vec<Entry>),
    Start(Vec<NewJob>),
    Supply(Supply),
    /// Asks the receivers to connect to the holder, the node that has the copy. Stops at the first receiver that can.
    Reach {
        holder: NodeId,
        receivers: Vec<NodeId>,
    },
    /// Responds to a request for space.
    Respond {
        node: NodeId,
        id: u64,
        /// Unwanted partial transfers, which the node removes.
        staging: Vec<ModelRef>,
        progress: bool,
        /// Some of the candidates that stay because they are protected last copies.
        last_copies: Vec<ModelRef>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Done,
    /// An [`Action::Supply`] has started a download on this node.
    Downloads(NodeId),
    /// The receivers of an [`Action::Reach`], each with whether it can connect.
    Reached(Vec<(NodeId, bool)>),
    /// The node disconnected, or the state changed so that the action no longer applies.
    Interrupted,
    Failed(String),
}

#[derive(Clone, Debug)]
pub(super) struct Check {
    pub copy: ReportId,
    pub reread: bool,
    /// The jobs that wait for this check. Empty if the planner itself relies on the copy.
    pub jobs: Vec<JobId>,
}

impl Check {
    /// Turns the node's response into the mutations to commit, and the outcome to report if they take effect.
    pub fn conclude(self, result: Result<(), CallError>) -> (Vec<Mutation>, Outcome) {
        let Self { copy, jobs, .. } = self;
        let confirm = |jobs| Mutation::ConfirmCopy {
            report: copy.clone(),
            jobs,
            checked: true,
        };
        match result {
            Ok(()) => (per_entry(&jobs, confirm), Outcome::Done),
            Err(CallError::Disconnected) => (Vec::new(), Outcome::Interrupted),
            Err(CallError::Failed { message, cause, .. }) if cause.is(Code::CopyLost) => {
                let operation = Mutation::ReportLost {
                    report: copy,
                    damage: Some(message),
                };
                (vec![operation], Outcome::Interrupted)
            }
            Err(error) => {
                let reason = format!("node {} cannot check its copy: {error}", copy.node);
                let operations = fail_placements(&copy.node, &jobs, &reason);
                (operations, Outcome::Failed(reason))
            }
        }
    }
}

#[derive(Clone, Debug)]
pub(super) struct Purge {
    pub node: NodeId,
    pub model: ModelRef,
    pub tombstone: Tombstone,
}

impl Purge {
    /// The mutation that removes the tombstone.
    pub fn confirmation(self) -> Mutation {
        Mutation::ConfirmDeletion {
            node: self.node,
            model: self.model,
            attempt: self.tombstone.attempt,
        }
    }

    /// Like [`Check::conclude`]. A deletion that fails also fails the jobs that wait for it.
    pub fn conclude(self, state: &State, result: Result<(), CallError>) -> (Vec<Mutation>, Outcome) {
        let (node, model) = (self.node.clone(), self.model.clone());
        let reason = match result {
            Ok(()) => return (vec![self.confirmation()], Outcome::Done),
            Err(CallError::Disconnected) => return (Vec::new(), Outcome::Interrupted),
            Err(error) => format!("node {node} cannot delete its copy of {model}: {error}"),
        };
        let has_supply = state
            .model_version(&model)
            .is_some_and(|a| a.acquiring.is_some() || state.is_available(a));
        let blocked = state
            .live_jobs_of(&model)
            .filter(|(_, job)| job.is_open(&node) || (job.seed == node && !has_supply));
        let jobs: Vec<_> = blocked.map(|(id, _)| id.clone()).collect();
        (fail_placements(&node, &jobs, &reason), Outcome::Failed(reason))
    }
}

fn fail_placements(node: &NodeId, jobs: &[JobId], reason: &str) -> Vec<Mutation> {
    per_entry(jobs, |jobs| Mutation::FailPlacements {
        node: node.clone(),
        jobs,
        reason: reason.to_owned(),
    })
}

fn per_entry(jobs: &[JobId], operation: impl Fn(Vec<JobId>) -> Mutation) -> Vec<Mutation> {
    jobs.chunks(MAX_JOBS_PER_ENTRY)
        .map(<[_]>::to_vec)
        .map(operation)
        .collect()
}

/// A job whose seeds are not confirmed yet.
#[derive(Clone, Debug)]
pub(super) struct NewJob {
    pub owner: Owner,
    pub create: Box<CreateJob>,
    pub priority: i8,
    pub options: JobOptions,
    pub candidates: Candidates,
    /// Whether to keep the seed named in `create`. The candidates then only become spare seeds.
    pub keep_seed: bool,
}

#[derive(Clone, Debug)]
pub(super) enum Owner {
    /// A pin's name and generation.
    Pin(String, u64),
    Planner(Purpose),
}

impl NewJob {
    /// The source that the candidate seeds must be able to read.
    pub fn source(&self, state: &State) -> Option<String> {
        match &self.create.sources {
            BlobRef::Stored(digest) => state.first_source(digest),
            BlobRef::Inline(_) => None,
        }
    }

    /// Builds the log entry that creates the job. `seeds` are the candidates that may read the source. If there are
    /// none, the job is still created, so that its download fails and records the reason.
    pub fn command(mut self, seeds: Vec<NodeId>) -> Entry {
        let mut seeds = self.candidates.arrange(seeds);
        if !self.keep_seed && !seeds.is_empty() {
            self.create.seed = seeds.remove(0);
        }
        seeds.retain(|node| *node != self.create.seed);
        if self.keep_seed && self.options.extra_seeds > 0 {
            seeds.retain(|node| self.create.targets.contains(node));
            seeds.truncate(self.options.extra_seeds as usize);
        }
        self.options.spare_seeds = seeds;
        let now_ms = self.create.now_ms;
        match self.owner {
            Owner::Planner(purpose) => JobRequest {
                priority: self.priority,
                options: self.options,
                intent: purpose.into(),
                ..JobRequest::new(self.create)
            }
            .into(),
            Owner::Pin(name, generation) => Mutation::StartPinJob {
                name,
                generation,
                create: self.create,
                priority: self.priority,
                options: self.options,
            }
            .at(now_ms),
        }
    }
}
