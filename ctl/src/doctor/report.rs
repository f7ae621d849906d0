//! The results of the checks, as JSON and as text.

use crate::output;
use mooncake_proto::text::escape;
use serde::Serialize;
use std::{cmp::Reverse, fmt::Display};

/// How many findings of one kind the text output shows. The JSON output has all of them.
const SHOWN: usize = 5;

/// The result of a check, in increasing order of severity.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
enum Status {
    #[default]
    Ok,
    /// Nothing was found, but all or part of the check could not run.
    Skipped,
    Warning,
    Failed,
}

#[derive(Serialize)]
struct Finding {
    /// The finding's machine-readable code, which is stable across releases.
    code: &'static str,
    status: Status,
    cause: String,
    remedy: String,
}

#[derive(Default, Serialize)]
pub(super) struct Check {
    name: &'static str,
    status: Status,
    /// What the check established; cleared unless it passed.
    pub(super) summary: String,
    findings: Vec<Finding>,
    not_checked: Vec<String>,
}

impl Check {
    pub(super) fn run(name: &'static str, inspect: impl FnOnce(&mut Self)) -> Self {
        let mut check = Self {
            name,
            ..Self::default()
        };
        inspect(&mut check);
        check
            .findings
            .sort_by_cached_key(|finding| (Reverse(finding.status), finding.remedy.clone()));
        check.status = match check.findings.first() {
            Some(worst) => worst.status,
            None if check.not_checked.is_empty() => return check,
            None => Status::Skipped,
        };
        check.summary.clear();
        check
    }

    pub(super) fn fail(&mut self, code: &'static str, cause: String, remedy: &str) {
        self.findings.push(Finding {
            code,
            status: Status::Failed,
            cause,
            remedy: remedy.into(),
        });
    }

    pub(super) fn warn(&mut self, code: &'static str, cause: String, remedy: &str) {
        self.findings.push(Finding {
            code,
            status: Status::Warning,
            cause,
            remedy: remedy.into(),
        });
    }

    pub(super) fn skip(&mut self, reason: impl Display) {
        self.not_checked.push(reason.to_string());
    }

    /// Returns an input of the check, or records why `subject` could not be checked.
    pub(super) fn require<'a, T>(
        &mut self,
        subject: &str,
        input: &'a Result<T, impl Display>,
    ) -> Option<&'a T> {
        input
            .as_ref()
            .inspect_err(|error| self.skip(format!("{subject}: {error}")))
            .ok()
    }

    fn lines(&self) -> Vec<String> {
        if self.status == Status::Ok {
            return vec![self.summary.clone()];
        }
        let mut lines = Vec::new();
        for group in self.findings.chunk_by(|a, b| a.remedy == b.remedy) {
            lines.extend(abridged(group.iter().map(|finding| finding.cause.clone())));
            lines.push(format!("  remedy: {}", group[0].remedy));
        }
        lines.extend(abridged(
            self.not_checked
                .iter()
                .map(|reason| format!("not checked: {reason}")),
        ));
        lines
    }
}

fn abridged(lines: impl ExactSizeIterator<Item = String>) -> impl Iterator<Item = String> {
    let more = (lines.len() > SHOWN).then(|| format!("and {} more (--json lists all)", lines.len() - SHOWN));
    lines.take(SHOWN).chain(more)
}

#[derive(Serialize)]
pub(super) struct Report {
    status: Status,
    checks: Vec<Check>,
}

impl Report {
    pub(super) fn new(checks: Vec<Check>) -> Self {
        let status = checks.iter().map(|check| check.status).max().unwrap_or_default();
        Self { status, checks }
    }

    pub(super) fn failed(&self) -> Vec<&str> {
        let failed = self.checks.iter().filter(|check| check.status == Status::Failed);
        failed.map(|check| check.name).collect()
    }

    pub(super) fn text(&self) -> String {
        let mut text = String::new();
        for check in &self.checks {
            let mut heading = format!("{:8} {}", output::name(check.status).to_uppercase(), check.name);
            for line in check.lines() {
                text += &format!("{heading:22} {}\n", escape(&line));
                heading.clear();
            }
        }
        text
    }
}
