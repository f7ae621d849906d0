//! Why placements are unfinished, condensed so that a whole fleet stays readable.

use mooncake_proto::{
    api::{Progress, Wait, WaitReason},
    ids::NodeId,
};
use std::collections::{BTreeMap, HashSet};

/// The most lines that are shown for one reason, and the most nodes that one line names.
const SHOWN: usize = 3;

/// Describes why a placement waits, without naming its node.
pub(crate) fn cause(wait: &Wait) -> String {
    match &wait.behind_job {
        Some(job) => format!("{}; behind job {job}", wait.detail),
        None => wait.detail.clone(),
    }
}

/// Describes why a placement waits, after the id of its node.
pub(crate) fn describe(wait: &Wait) -> String {
    format!("{}: {}", wait.node_id, cause(wait))
}

/// Describes the waits in unescaped lines, the most important first. Nodes with the same reason share a line.
pub(crate) fn lines(waits: &[Wait]) -> Vec<String> {
    groups(waits).into_iter().map(|(_, line)| line).collect()
}

/// Returns each line with one of the waits that it describes, or with `None` if the line only counts omitted ones.
fn groups(waits: &[Wait]) -> Vec<(Option<&Wait>, String)> {
    let mut reasons = BTreeMap::<_, BTreeMap<_, Vec<_>>>::new();
    for wait in waits {
        reasons
            .entry(wait.reason)
            .or_default()
            .entry(cause(wait))
            .or_default()
            .push(wait);
    }
    let mut lines = Vec::new();
    for (reason, causes) in reasons {
        let mut causes = Vec::from_iter(causes);
        causes.sort_by_key(|(_, waits)| std::cmp::Reverse(waits.len()));
        for (cause, waits) in causes.iter().take(SHOWN) {
            let named = Vec::from_iter(waits.iter().take(SHOWN).map(|wait| wait.node_id.as_str())).join(", ");
            let line = match waits.len().saturating_sub(SHOWN) {
                0 => format!("{named}: {cause}"),
                more => format!("{named} and {more} more: {cause}"),
            };
            lines.push((Some(waits[0]), line));
        }
        if let rest @ 1.. = causes
            .iter()
            .skip(SHOWN)
            .map(|(_, waits)| waits.len())
            .sum::<usize>()
        {
            lines.push((
                None,
                format!("{rest} more with reason {} (--json lists all)", reason.as_str()),
            ));
        }
    }
    lines
}

/// The reasons that a watch has printed.
#[derive(Default)]
pub(crate) struct Reported(HashSet<(String, Option<NodeId>)>);

impl Reported {
    /// Returns the lines whose reasons have not been printed yet. Counters in a text, and the peer that supplies a
    /// healthy transfer, change too often to count as new.
    pub(crate) fn news(&mut self, waits: &[Wait]) -> Vec<String> {
        let mut lines = Vec::new();
        for (wait, line) in groups(waits) {
            let Some(wait) = wait.filter(|wait| wait.reason != WaitReason::Starting) else {
                continue;
            };
            let text = format!("{} {:?}", without_digits(&wait.detail), wait.behind_job);
            if self
                .0
                .insert((text, wait.peer.clone().filter(|_| wait.reason.is_blocked())))
            {
                lines.push(line);
            }
        }
        lines
    }
}

pub(crate) fn without_digits(text: &str) -> String {
    text.replace(|c: char| c.is_ascii_digit(), "")
}

/// Estimates the remaining time, such as `3m 20s left`, if bytes are arriving.
pub(crate) fn time_left(progress: &Progress) -> Option<String> {
    let bytes = progress.bytes_total.saturating_sub(progress.bytes_staged);
    (bytes > 0 && progress.bytes_per_second > 0)
        .then(|| format!("{} left", duration(bytes.div_ceil(progress.bytes_per_second))))
}

pub(crate) fn duration(seconds: u64) -> String {
    match seconds {
        ..60 => format!("{seconds}s"),
        60..3600 => format!("{}m {}s", seconds / 60, seconds % 60),
        _ => format!("{}h {}m", seconds / 3600, seconds / 60 % 60),
    }
}
