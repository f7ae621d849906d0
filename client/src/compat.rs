//! Released functions that the node itself no longer calls.

use crate::{
    executor::{Cursor, Reports},
    source::{AllowList, Location},
    task::TaskFailure,
};
use mooncake_proto::{pb::session as pb, wire};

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
