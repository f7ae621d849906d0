//! The result of a whole drill.

use super::verdict::{Round, Status};
use crate::output;
use mooncake_proto::text::escape;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Serialize)]
pub(super) struct Versions {
    pub mooncakectl: &'static str,
    pub cluster: u32,
    /// The release of each master that the endpoint reaches, by master id.
    pub masters: BTreeMap<u64, String>,
    /// The number of nodes in service that run each release.
    pub nodes: BTreeMap<String, u64>,
}

#[derive(Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Verdict {
    Passed,
    /// Nothing has failed, but a round had no job.
    Incomplete,
    Failed,
}

#[derive(Serialize)]
pub(super) struct Report {
    pub passed: bool,
    pub verdict: Verdict,
    /// When the drill began, in RFC 3339.
    pub date: String,
    pub cluster_id: String,
    pub versions: Versions,
    pub rounds: Vec<Round>,
    /// What the drill could not undo.
    pub leftovers: Vec<String>,
}

impl Report {
    pub(super) fn new(cluster_id: String, versions: Versions) -> Self {
        Self {
            passed: false,
            verdict: Verdict::Failed,
            date: format!("{:.0}", jiff::Timestamp::now()),
            cluster_id,
            versions,
            rounds: Vec::new(),
            leftovers: Vec::new(),
        }
    }

    /// Gives the verdict on a drill that has run to its end.
    pub(super) fn conclude(&mut self) {
        self.verdict = match (self.failure(), self.omission()) {
            (Some(_), _) => Verdict::Failed,
            (None, Some(_)) => Verdict::Incomplete,
            (None, None) => Verdict::Passed,
        };
        self.passed = self.verdict == Verdict::Passed;
    }

    /// Why the drill failed, in one line.
    pub(super) fn failure(&self) -> Option<String> {
        let Some(round) = self.rounds.iter().find(|round| round.has_failed()) else {
            return (!self.leftovers.is_empty()).then(|| "the drill could not clean up".into());
        };
        let failed = round.checks.iter().filter(|check| check.status == Status::Failed);
        let failed = Vec::from_iter(failed.map(|check| check.name));
        Some(format!("round {} failed: {}", round.round, failed.join(", ")))
    }

    /// Returns why a round had no job and how to allow one, if there was such a round.
    pub(super) fn omission(&self) -> Option<String> {
        let why = self.rounds.iter().find_map(|round| round.omission.as_ref())?;
        Some(format!("jobs were not tested: {}", escape(why)))
    }

    pub(super) fn text(&self) -> String {
        let releases = BTreeSet::from_iter(self.versions.masters.values().chain(self.versions.nodes.keys()));
        let heading = format!(
            "cluster {} at {}, release {}",
            self.cluster_id,
            self.date,
            output::names(releases)
        );
        let mut text = format!("{}\n", escape(&heading));
        for round in &self.rounds {
            text += &format!("round {}\n", round.round);
            for check in &round.checks {
                let status = output::name(check.status).to_uppercase();
                text += &format!("  {status:8} {:9} {}\n", check.name, escape(&check.detail));
                if let Some(cause) = &check.likely_cause {
                    text += &format!("{:21}likely cause: {}\n", "", escape(cause));
                }
            }
        }
        for leftover in &self.leftovers {
            text += &format!("left behind: {}\n", escape(leftover));
        }
        text += &output::name(self.verdict).to_uppercase();
        text.extend(
            self.omission()
                .filter(|_| self.verdict == Verdict::Incomplete)
                .map(|why| format!(": {why}")),
        );
        text
    }
}
