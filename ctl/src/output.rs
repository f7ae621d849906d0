//! Human-readable output: tables, numbers, colour and progress bars. Colour and bars appear only on a terminal, and
//! `NO_COLOR` is honoured.

mod fit;
mod jobs;
mod lifecycle;
pub(crate) mod meter;
mod models;
mod node;
pub(crate) mod table;
pub(crate) mod unconfirmed;
pub(crate) mod waiting;

pub(crate) use fit::fit_lines;
pub(crate) use jobs::{job, job_details, job_page, total_cost, wire};
pub(crate) use lifecycle::refs;
pub(crate) use lifecycle::{deleted, deletions, drain, preview};
pub(crate) use lifecycle::{manifest_files, model_details};
pub(crate) use models::model_list;
pub(crate) use node::{NodeDetails, node_details, node_list};

pub(crate) use mooncake_proto::text::bytes;

use comfy_table::{Cell, Color};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use mooncake_proto::api::{ClusterReport, ClusterStatus, MembershipAnswer, PlacementState, Warning};
use mooncake_proto::{
    backup::BackupInfo,
    ids::ModelRef,
    text::{escape, escape_json},
};
use serde::Serialize;
use std::{
    fmt::Display,
    io::IsTerminal,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};
use table::{cell, render, table};

/// Which format standard output has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    Table,
    Json,
}

/// Set by `-o wide`. Like colour, it applies to everything that the process prints.
static IS_WIDE: AtomicBool = AtomicBool::new(false);

pub(crate) fn set_wide() {
    IS_WIDE.store(true, Relaxed);
}

pub(crate) fn is_wide() -> bool {
    IS_WIDE.load(Relaxed)
}

/// An RFC 3339 time as a table shows it: how long ago it was, or exactly with `-o wide`.
pub(crate) fn time(text: &str) -> String {
    let Some(time) = text.parse::<jiff::Timestamp>().ok().filter(|_| !is_wide()) else {
        return text.into();
    };
    match jiff::Timestamp::now().duration_since(time).as_secs().max(0) {
        seconds @ ..120 => format!("{seconds}s ago"),
        seconds @ ..7_200 => format!("{}m ago", seconds / 60),
        seconds @ ..172_800 => format!("{}h ago", seconds / 3_600),
        seconds => format!("{}d ago", seconds / 86_400),
    }
}

/// Names a version by the label that the masters gave it, or with `-o wide` by its full name.
pub(crate) fn version(model: &ModelRef, label: &str) -> String {
    match label {
        _ if is_wide() => model.to_string(),
        "" => mooncake_proto::names::label(model, None),
        label => label.into(),
    }
}

/// Makes the program exit silently when its output pipe closes, as in `mooncakectl … | head`.
pub(crate) fn die_on_closed_pipe() {
    std::panic::set_hook({
        let usual = std::panic::take_hook();
        Box::new(move |info| {
            let text = info.payload_as_str().unwrap_or_default();
            if text.starts_with("failed printing to stdout") && text.contains("Broken pipe") {
                std::process::exit(0);
            }
            usual(info);
        })
    });
}

fn no_color() -> bool {
    std::env::var_os("NO_COLOR").is_some_and(|v| !v.is_empty()) || is_dumb_terminal()
}

fn is_dumb_terminal() -> bool {
    std::env::var_os("TERM").is_some_and(|term| term == "dumb")
}

/// Colours the text red, if standard error is a terminal.
pub(crate) fn red_on_stderr(text: &str) -> String {
    if std::io::stderr().is_terminal() && !no_color() {
        format!("\x1b[31;1m{text}\x1b[0m")
    } else {
        text.to_owned()
    }
}

/// Whether standard error is a terminal that can show progress bars.
pub(crate) fn is_live() -> bool {
    std::io::stderr().is_terminal() && !is_dumb_terminal()
}

/// Creates a progress bar that counts bytes. It is hidden unless standard error is a terminal.
pub(crate) fn bytes_bar(total: u64, what: &'static str) -> ProgressBar {
    let bar = ProgressBar::with_draw_target(Some(total), ProgressDrawTarget::stderr());
    let style = "{msg} {bar:30} {bytes}/{total_bytes} {bytes_per_sec} {eta} left";
    bar.set_style(ProgressStyle::with_template(style).expect("a valid template"));
    bar.with_message(what)
}

/// Returns a whole percentage, which is 100 only when everything is done.
pub(crate) fn percent(done: u64, total: u64) -> u64 {
    if total == 0 {
        100
    } else {
        (u128::from(done.min(total)) * 100 / u128::from(total)) as u64
    }
}

/// Returns the lower-case name under which the value is serialized to JSON.
pub(crate) fn name(value: impl Serialize) -> String {
    match serde_json::to_value(value) {
        Ok(serde_json::Value::String(name)) => name,
        other => format!("{other:?}"),
    }
}

/// Prints `value` as JSON, or as the text that `table` renders from it.
pub(crate) fn print<T: Serialize>(format: Format, value: &T, table: impl FnOnce(&T) -> String) {
    println!("{}", formatted(format, value, table));
}

/// The text that [`print`] prints, without a final newline.
pub(crate) fn formatted<T: Serialize>(format: Format, value: &T, table: impl FnOnce(&T) -> String) -> String {
    let text = match format {
        Format::Json => {
            escape_json(&serde_json::to_string_pretty(value).expect("plain data always encodes")).into()
        }
        Format::Table => table(value),
    };
    text.trim_end().into()
}

/// Prints one escaped line on standard error.
pub(crate) fn note(text: impl AsRef<str>) {
    to_stderr(format_args!("mooncakectl: {}", escape(text.as_ref())));
}

/// Prints a line on standard error. Unlike `eprintln!`, it lets a command finish after its pipe or terminal is gone.
pub(crate) fn to_stderr(line: impl std::fmt::Display) {
    let _ = std::io::Write::write_all(&mut std::io::stderr(), format!("{line}\n").as_bytes());
}

pub(crate) fn warn(warnings: &[Warning]) {
    for warning in warnings {
        note(format!("warning: {}", warning_text(warning)));
    }
}

fn warning_text(warning: &Warning) -> String {
    match &warning.pointer {
        Some(pointer) => format!("{pointer}: {}", warning.detail),
        None => warning.detail.clone(),
    }
}

fn warning_lines(warnings: &[Warning]) -> String {
    warnings
        .iter()
        .map(|w| line("warning", warning_text(w)))
        .collect()
}

/// Lists the first few items, escaped, followed by the number of the others.
pub(crate) fn names(items: impl IntoIterator<Item = impl Display>) -> String {
    const SHOWN: usize = 10;
    let mut items = items.into_iter();
    let first: Vec<_> = items
        .by_ref()
        .take(SHOWN)
        .map(|item| escape(&item.to_string()).into_owned())
        .collect();
    match items.count() {
        _ if first.is_empty() => "none".into(),
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}

/// Formats a line with a label and its escaped value.
pub(crate) fn line(label: &str, value: impl Display) -> String {
    format!("{label:7} {}\n", escape(&value.to_string()))
}

fn placement_cell(state: PlacementState) -> Cell {
    let cell = cell(name(state));
    match state {
        PlacementState::Staged => cell.fg(Color::Green),
        PlacementState::Failed => cell.fg(Color::Red),
        PlacementState::Acquiring => cell.fg(Color::Cyan),
        PlacementState::Planned => cell,
    }
}

fn shown(text: Option<&str>) -> &str {
    text.unwrap_or("-")
}

/// Renders the output of `cluster status`.
pub(crate) fn cluster(status: &ClusterStatus) -> String {
    let leader = status
        .leader_id
        .map_or_else(|| "none".to_owned(), |id| id.to_string());
    let text = format!(
        "cluster  {}\nleader   {leader}\nterm     {}\napplied  {} of {}, the last of term {} (on master {})\nversion  {}\nepoch    {}\n",
        escape(&status.cluster_id),
        status.term,
        status.applied_index,
        status.last_log_index,
        status.last_log_term,
        status.served_by,
        status.cluster_version,
        status.recovery_epoch,
    );
    let mut t = table(&["MASTER", "ROLE", "HTTP", "RPC", "LAG", "SILENT", "DISK"]).spare(&["DISK", "RPC"]);
    for member in &status.members {
        t.add_row(vec![
            cell(member.id),
            cell(&member.role),
            cell(&member.http_address),
            cell(&member.rpc_address),
            cell(member.lag.map_or_else(|| "-".to_owned(), |lag| lag.to_string())),
            silence_cell(member.silent_ms),
            cell(&member.disk_id),
        ]);
    }
    text + "\n" + &render(t)
}

/// Renders the output of `cluster status`, followed by each problem and its remedy.
pub(crate) fn cluster_report(report: &ClusterReport) -> String {
    let mut text = cluster_health(report).trim_end().to_owned();
    match report.failure_tolerance {
        Some(0) => text += "\n\nFailure tolerance: 0. No voter can stop without costing the quorum.",
        Some(count) => text += &format!("\n\nFailure tolerance: {count}."),
        None => {}
    }
    text += &cut_off_nodes(report);
    for problem in &report.problems {
        text += &format!(
            "\n\nDEGRADED: {}.\n{}.",
            escape(&problem.cause),
            escape(&problem.remedy)
        );
    }
    let version = report.status.cluster_version;
    for hold in &report.version_holds {
        let (id, max) = (hold.id, hold.max_cluster_version);
        if max <= version {
            text += &format!(
                "\n\nHELD: master {id} allows cluster versions up to {max} (--max-cluster-version)."
            );
        }
        if max < version {
            text += &format!("\nThe cluster is already at {version}: only a restore can return it to {max}.");
        }
    }
    text
}

/// A paragraph about the nodes that cannot reach the leader, if there are any.
pub(crate) fn cut_off_nodes(report: &ClusterReport) -> String {
    if report.cut_off_nodes.is_empty() {
        return String::new();
    }
    format!(
        "\n\nCUT OFF: these nodes are running and reach another master, but not the leader, master {}: {}.\n\
         Check the firewall and the route to its RPC port, or run `mooncakectl cluster transfer {}`.",
        report.status.served_by,
        escape(&names(report.cut_off_nodes.iter().map(|node| &node.node_id))),
        report.cut_off_nodes[0].reaches_master,
    )
}

/// Renders the output of `cluster status`, headed by a warning if there is no quorum.
fn cluster_health(report: &ClusterReport) -> String {
    let status = &report.status;
    if report.has_quorum != Some(false) {
        return cluster(status);
    }
    let cause = match status.members.iter().filter(|member| member.role != "learner").count() {
        0 => "has not joined a cluster.\nStart all masters with --bootstrap, or add it with `mooncakectl cluster add`".into(),
        voters => format!(
            "cannot reach a leader backed by {} of {voters} voters, so it rejects writes.\n\
             Start the missing masters or check the network. The roles below may be out of date",
            voters / 2 + 1
        ),
    };
    format!(
        "NO QUORUM: master {} {cause}.\n\n{}",
        status.served_by,
        cluster(status)
    )
}

/// Shows how long a master has been silent, in red from one second on. Less is normal, because a busy machine sometimes
/// delays its heartbeats.
fn silence_cell(silent_ms: Option<u64>) -> Cell {
    match silent_ms {
        None => cell("-"),
        Some(ms) if ms < 1000 => cell(format!("{ms} ms")),
        Some(ms) => cell(format!("{} s", ms / 1000)).fg(Color::Red),
    }
}

/// Describes a backup, for `cluster snapshot status` and `cluster snapshot save`.
pub(crate) fn backup(info: &BackupInfo) -> String {
    format!(
        "cluster   {}\ntaken     {} by master {} ({})\nlog       index {}, term {}\njobs      {} ({} not ended)\n\
         models    {}\nnodes     {}\nversion   {}\nepoch     {}\nmasters   {}\n",
        escape(&info.cluster_id),
        escape(&info.taken_at),
        info.taken_by,
        escape(&info.software),
        info.index,
        info.term,
        info.jobs,
        info.live_jobs,
        info.models,
        info.nodes,
        info.cluster_version,
        info.recovery_epoch,
        escape(&info.members.join(", ")),
    )
}

/// Renders the result of a membership change, followed by the cluster's status.
pub(crate) fn membership(answer: &MembershipAnswer) -> String {
    format!("{}\n\n{}", escape(&answer.detail), cluster(&answer.cluster))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_sizes_percentages_and_state_names_are_formatted_for_display() {
        assert_eq!(
            [0, 1023, 1024, 1536 << 20].map(bytes),
            ["0 B", "1023 B", "1.0 KiB", "1.5 GiB"]
        );
        assert_eq!(bytes(u64::MAX), "16384.0 PiB");
        assert_eq!(percent(999, 1000), 99, "100 % is all of it");
        assert_eq!((percent(0, 0), percent(5, 5), percent(7, 5)), (100, 100, 100));
        assert_eq!(percent(u64::MAX / 2, u64::MAX), 49);
        assert_eq!(name(PlacementState::Acquiring), "acquiring");
    }
}
