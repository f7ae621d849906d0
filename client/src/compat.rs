//! Released functions that the node itself no longer calls.

use crate::{
    executor::{
        Assignment, Cursor, Executor, Head, Live, Order, OrderError, Outcome, Reports, TaskKind, Transfer,
    },
    session::{Facts, Leader, Session, SessionConfig},
    source::{AllowList, Location},
    store::{Fence, Store},
    task::TaskFailure,
};
use bytes::Bytes;
use mooncake_proto::{ids::ModelRef, pb::session as pb, wire};
use std::{io, sync::Arc};

impl Reports {
    /// The outcomes and progress that have changed since `cursor`, and whether any task is still running.
    pub fn due(&self, cursor: &mut Cursor) -> (Vec<pb::TaskReport>, bool) {
        let (reports, any_live) = self.take_due(cursor);
        (reports.iter().map(wire::convert).collect(), any_live)
    }
}

impl AllowList {
    /// The refusal of `location`. Its message names the allowed prefixes.
    pub fn refusal(&self, file: &str, location: &Location) -> TaskFailure {
        let mut failure = self.deny(file, location);
        failure.message += &self.summary();
        failure
    }
}

impl Reports {
    /// Records the start of a task, which replaces the artifact's earlier report.
    pub fn begin(&self, model: &ModelRef, generation: u64, fence: Fence, kind: TaskKind) -> Arc<Live> {
        let live = Arc::<Live>::default();
        self.start(model, generation, fence, kind, live.clone());
        live
    }

    /// Sets the outcome of the task under `fence`. Does nothing if the artifact has another task by now.
    pub fn set(&self, model: &ModelRef, fence: Fence, outcome: Outcome) {
        self.record(model, fence, outcome, "");
    }
}

impl Order {
    /// Decodes the wire form. `blob` looks up a blob by its digest.
    pub fn from_wire(order: pb::Order, blob: impl Fn(&[u8]) -> Option<Bytes>) -> Result<Self, OrderError> {
        let new = Assignment::from_wire(order, blob)?;
        Ok(Self {
            model: new.model,
            generation: new.generation,
            fence: new.fence,
            term: new.term,
            what: new.what,
        })
    }

    /// The input of [`crate::executor::decide`].
    pub fn head(&self) -> Head {
        Assignment::from(self.clone()).head()
    }
}

impl Executor {
    /// Tasks will run on the current runtime.
    pub fn new(store: Store, transfer: Arc<dyn Transfer>, reports: Arc<Reports>) -> Self {
        Self::start(store, transfer, reports, None, Arc::default())
    }

    /// Queues a task assignment. Never blocks on a disk or on a task.
    pub fn submit(&self, order: Order) {
        self.assign(order.into());
    }
}

impl Session {
    /// Starts the session's thread. Call it within the node's main runtime.
    pub fn start(config: SessionConfig, facts: Facts, executor: Executor) -> io::Result<Self> {
        Self::spawn(config, facts, executor, Leader::default())
    }
}
