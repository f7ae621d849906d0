//! What people see: tables, numbers, colour, progress bars. Colour and bars only on a terminal; `NO_COLOR` is
//! honoured.

mod lifecycle;
pub(crate) mod meter;
mod node;
pub(crate) mod table;
pub(crate) mod unconfirmed;
pub(crate) mod waiting;

pub(crate) use lifecycle::refs;
pub(crate) use lifecycle::{deleted, deletions, drain, preview};
pub(crate) use lifecycle::{manifest_files, model_details};
pub(crate) use node::{NodeDetails, node_details};

pub(crate) use mooncake_proto::text::bytes;

use clap::ValueEnum;
use comfy_table::{Cell, Color};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use mooncake_proto::api::{
    ClusterReport, ClusterStatus, JobDetails, JobEntry, JobKind, JobList, JobStatus, MembershipAnswer,
    ModelList, NodeList, NodeStatus, PlacementState, Transfer, Warning,
};
use mooncake_proto::{
    backup::BackupInfo,
    text::{escape, escape_json},
    transport::RDMA,
};
use serde::Serialize;
use std::{collections::BTreeMap, fmt::Display, io::IsTerminal};
use table::{cell, render, table};

/// Which format standard output has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Human-readable tables
    Table,
    /// The API response
    Json,
}

/// A reader that has seen enough (`mooncakectl … | head`) ends this program silently, as it ends others.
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

/// Red where standard error is a terminal.
pub(crate) fn red_on_stderr(text: &str) -> String {
    if std::io::stderr().is_terminal() && !no_color() {
        format!("\x1b[31;1m{text}\x1b[0m")
    } else {
        text.to_owned()
    }
}

/// Whether somebody looks at standard error.
pub(crate) fn is_live() -> bool {
    std::io::stderr().is_terminal() && !is_dumb_terminal()
}

/// A bar over bytes; hidden where nobody looks.
pub(crate) fn bytes_bar(total: u64, what: &'static str) -> ProgressBar {
    let bar = ProgressBar::with_draw_target(Some(total), ProgressDrawTarget::stderr());
    let style = "{msg} {bar:30} {bytes}/{total_bytes} {bytes_per_sec} {eta} left";
    bar.set_style(ProgressStyle::with_template(style).expect("a valid template"));
    bar.with_message(what)
}

/// Whole per cent, 100 only when everything is there.
pub(crate) fn percent(done: u64, total: u64) -> u64 {
    if total == 0 {
        100
    } else {
        (u128::from(done.min(total)) * 100 / u128::from(total)) as u64
    }
}

/// The lower-case name that JSON has.
pub(crate) fn name(value: impl Serialize) -> String {
    match serde_json::to_value(value) {
        Ok(serde_json::Value::String(name)) => name,
        other => format!("{other:?}"),
    }
}

/// Prints `value` as JSON or as what `table` makes of it.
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

/// The first few items, escaped, and the number of the others.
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

/// A label and its escaped value.
pub(crate) fn line(label: &str, value: impl Display) -> String {
    format!("{label:7} {}\n", escape(&value.to_string()))
}

fn job_cell(status: JobStatus) -> Cell {
    let cell = cell(name(status));
    match status {
        JobStatus::Completed => cell.fg(Color::Green),
        JobStatus::Failed => cell.fg(Color::Red),
        JobStatus::Canceled => cell.fg(Color::Yellow),
        _ => cell.fg(Color::Cyan),
    }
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

pub(crate) fn job_page(page: &JobList) -> String {
    match page.next_page_token {
        None if page.jobs.is_empty() => "no jobs".into(),
        None => job_table(&page.jobs),
        Some(_) => job_table(&page.jobs) + "(there are more: raise --limit)\n",
    }
}

fn job_table(jobs: &[JobEntry]) -> String {
    let mut t = table(&[
        "JOB", "STATUS", "PRIORITY", "MODEL", "STAGED", "BYTES", "CREATED", "KIND", "BY", "WAITING", "ERROR",
    ]);
    for job in jobs {
        let (p, origin, wait) = (&job.progress, &job.origin, &job.wait);
        t.add_row(vec![
            cell(&job.job_id),
            job_cell(job.status),
            cell(job.priority),
            cell(&job.model_ref),
            cell(format!("{}/{}", p.placements_staged, p.placements_total)),
            cell(format!("{}%", percent(p.bytes_staged, p.bytes_total))),
            cell(&job.created_at),
            cell(shown(origin.kind.map(name).as_deref())),
            cell(shown(origin.created_by.as_deref())),
            cell(shown(wait.as_ref().map(waiting::describe).as_deref())),
            cell(shown(job.last_error.as_deref())),
        ]);
    }
    render(t)
}

/// A job that was just created.
pub(crate) fn job(job: &JobDetails) -> String {
    job_details(job, true)
}

/// The bytes on the wire, if compression has saved any.
pub(crate) fn wire(transfer: &Transfer) -> Option<String> {
    let (wire_bytes, content_bytes) = (transfer.wire_bytes, transfer.content_bytes);
    let share = 100.0 * wire_bytes as f64 / content_bytes as f64;
    (wire_bytes < content_bytes)
        .then(|| format!("{} for {} ({share:.1}%)", bytes(wire_bytes), bytes(content_bytes)))
}

pub(crate) fn job_details(job: &JobDetails, with_error: bool) -> String {
    let (transfer, origin) = (job.transfer.as_ref(), &job.origin);
    let p = &job.progress;
    let left = waiting::time_left(p).filter(|_| !job.status.is_terminal());
    let left = left.map_or_default(|left| format!(", {left}"));
    let mut text = format!(
        "job     {}\nstatus  {}\nmodel   {}\nseed    {}\nbytes   {} of {} ({}%), {}/s{left}\n",
        escape(job.job_id.as_str()),
        name(job.status),
        escape(&job.model_ref.to_string()),
        escape(job.seed_node_id.as_str()),
        bytes(p.bytes_staged),
        bytes(p.bytes_total),
        percent(p.bytes_staged, p.bytes_total),
        bytes(p.bytes_per_second),
    );
    if let Some(wire) = transfer.and_then(wire) {
        text += &line("wire", format!("{wire} from peers"));
    }
    for base in transfer.iter().flat_map(|transfer| &transfer.bases) {
        text += &line("base", base.to_string());
    }
    for (status, at) in &job.transitions {
        text += &line("", format!("{at} {}", name(status)));
    }
    for (label, value) in [
        ("kind", &origin.kind.map(name)),
        ("pin", &origin.pin),
        ("by", &origin.created_by),
        ("source", &origin.source),
    ] {
        text.extend(value.iter().map(|value| line(label, value)));
    }
    // A verification has tasks only for its repairs.
    if origin.kind == Some(JobKind::Verify) && !job.tasks.is_empty() {
        text += &line("repair", names(job.tasks.iter().map(|task| &task.node_id)));
    }
    if origin.kind == Some(JobKind::Verify) && job.status == JobStatus::Completed {
        text += &line(
            "result",
            if job.tasks.is_empty() {
                "every copy is intact"
            } else {
                "every copy is intact after its repair"
            },
        );
    }
    if job.priority != 0 {
        text.push_str(&format!("priority {}\n", job.priority));
    }
    if with_error && let Some(error) = &job.last_error {
        text += &line("error", error);
    }
    text.extend(
        waiting::lines(&job.waiting)
            .iter()
            .map(|reason| line("waits", reason)),
    );
    text += &warning_lines(&job.warnings);
    let is_job_error = |error: &str| {
        let cause = error.trim_start_matches("seed failed: ");
        job.last_error.as_ref().is_some_and(|e| e.contains(cause))
    };
    let mut first_with_error = BTreeMap::new();
    let mut t = table(&[
        "NODE", "STATE", "BYTES", "VERIFIED", "FAILURES", "BY", "PATH", "ERROR",
    ]);
    for placement in &job.placements {
        let error = match &placement.last_error {
            None => "-".into(),
            Some(error) if is_job_error(error) => "see job error".into(),
            Some(error) => match *first_with_error.entry(error).or_insert(&placement.node_id) {
                first if *first == placement.node_id => error.clone(),
                first => format!("same as {first}"),
            },
        };
        let remark = if placement.requested { "" } else { " (seed only)" };
        t.add_row(vec![
            cell(format!("{}{remark}", placement.node_id)),
            placement_cell(placement.state),
            cell(bytes(placement.staged_bytes)),
            cell(if placement.checksum_verified { "yes" } else { "no" }),
            cell(placement.failures),
            cell(match placement.transports.is_empty() {
                true => "-".into(),
                false => placement.transports.join(","),
            }),
            cell(shown(placement.local_path.as_deref())),
            cell(error),
        ]);
    }
    text + "\n" + &render(t)
}

/// `nodes`.
pub(crate) fn node_list(list: &NodeList) -> String {
    let mut t = table(&[
        "NODE",
        "STATUS",
        "SINCE",
        "FREE",
        "CAPACITY",
        "MODELS",
        "TRANSPORTS",
        "LABELS",
        "VERSION",
    ]);
    for node in &list.nodes {
        let status = cell(&node.summary).fg(match node.status {
            NodeStatus::Up => Color::Green,
            NodeStatus::Suspected => Color::Yellow,
            NodeStatus::Down => Color::Red,
        });
        let labels: Vec<_> = node.labels.iter().map(|(k, v)| format!("{k}={v}")).collect();
        t.add_row(vec![
            cell(&node.node_id),
            status,
            cell(&node.since),
            cell(bytes(node.free_bytes)),
            cell(bytes(node.capacity_bytes)),
            cell(node.staged_models),
            cell(node.transports.join(",")),
            cell(if labels.is_empty() {
                "-".into()
            } else {
                labels.join(",")
            }),
            cell(&node.version),
        ]);
    }
    if list.nodes.is_empty() {
        return "no nodes: start mooncake_client on some".into();
    }
    render(t) + &transport_problems(list)
}

/// Nodes that are named one by one where several have the same problem.
const MAX_NAMED: usize = 3;

/// What is the matter with nodes' RDMA, below the table: each once, for a fleet often has it everywhere.
fn transport_problems(list: &NodeList) -> String {
    let mut whose = BTreeMap::<(bool, &str), Vec<&str>>::new();
    for node in &list.nodes {
        let works = node.transports.iter().any(|t| t == RDMA);
        for problem in &node.transport_problems {
            whose
                .entry((works, problem))
                .or_default()
                .push(node.node_id.as_str());
        }
    }
    let lines = whose.into_iter().map(|((works, problem), nodes)| {
        let more = match nodes.len().saturating_sub(MAX_NAMED) {
            0 => String::new(),
            n => format!(" and {n} more"),
        };
        let named = nodes[..nodes.len().min(MAX_NAMED)].join(", ");
        let verdict = if works { "RDMA works, but" } else { "no RDMA:" };
        format!("\n{}{more}: {verdict} {}\n", escape(&named), escape(problem))
    });
    lines.collect()
}

/// `models`.
pub(crate) fn model_list(list: &ModelList) -> String {
    let mut t = table(&[
        "MODEL",
        "REVISION",
        "FORMAT",
        "PROVIDER",
        "SIZE",
        "FILES",
        "SEALED",
        "STAGED ON",
        "CREATED",
        "SOURCE",
    ]);
    for model in &list.models {
        let staged: Vec<_> = model
            .placements
            .iter()
            .filter(|p| p.state == PlacementState::Staged)
            .map(|p| p.node_id.as_str())
            .collect();
        t.add_row(vec![
            cell(&model.model_ref.model_id),
            cell(&model.model_ref.revision),
            cell(&model.model_ref.format),
            cell(&model.model_ref.provider),
            cell(bytes(model.total_size_bytes)),
            cell(model.files),
            cell(if model.sealed { "yes" } else { "no" }),
            cell(if staged.is_empty() {
                "-".into()
            } else {
                staged.join(",")
            }),
            cell(shown(model.created_at.as_deref())),
            cell(shown(model.source.as_deref())),
        ]);
    }
    if list.models.is_empty() {
        "no models".into()
    } else {
        render(t)
    }
}

/// `cluster status`.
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
    let mut t = table(&["MASTER", "ROLE", "HTTP", "RPC", "LAG", "SILENT", "DISK"]);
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

/// `cluster status`, followed by each problem and its remedy.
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

/// `cluster status`, headed by a warning if there is no quorum.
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

/// A second is nothing: it is many heartbeats, but a busy machine is late now and then.
fn silence_cell(silent_ms: Option<u64>) -> Cell {
    match silent_ms {
        None => cell("-"),
        Some(ms) if ms < 1000 => cell(format!("{ms} ms")),
        Some(ms) => cell(format!("{} s", ms / 1000)).fg(Color::Red),
    }
}

/// `cluster snapshot status`, and the end of `save`.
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

/// The end of every change of the masters.
pub(crate) fn membership(answer: &MembershipAnswer) -> String {
    format!("{}\n\n{}", escape(&answer.detail), cluster(&answer.cluster))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers() {
        assert_eq!(
            [0, 1023, 1024, 1536 << 20].map(bytes),
            ["0 B", "1023 B", "1.0 KiB", "1.5 GiB"]
        );
        assert_eq!(bytes(u64::MAX), "16384.0 PiB");
        assert_eq!(percent(999, 1000), 99, "100 % is all of it");
        assert_eq!((percent(0, 0), percent(5, 5), percent(7, 5)), (100, 100, 100));
        assert_eq!(percent(u64::MAX / 2, u64::MAX), 49);
        assert_eq!(name(JobStatus::Replicating), "replicating");
    }

    #[test]
    fn what_keeps_nodes_from_rdma_is_said_once() {
        let node = |n: usize, problem: Option<&str>| {
            serde_json::json!({
                "node_id": format!("n{n}:25001"), "status": "up", "data_address": "", "http_address": "",
                "transports": ["tcp"], "transport_problems": Vec::from_iter(problem), "labels": {}, "incarnation": 1,
                "version": "", "capacity_bytes": 0, "free_bytes": 0, "staged_models": 0, "since": "",
            })
        };
        let mut nodes: Vec<_> = (1..=5).map(|n| node(n, Some("too little; raise it"))).collect();
        nodes.extend([node(6, Some("it is down; pull it up")), node(7, None)]);
        nodes.push(node(8, Some("its MTU is small; raise it")));
        nodes[7]["transports"] = serde_json::json!(["tcp", "rdma"]);
        let list = serde_json::from_value(serde_json::json!({ "nodes": nodes })).unwrap();
        let said = node_list(&list);
        for line in [
            "\nn1:25001, n2:25001, n3:25001 and 2 more: no RDMA: too little; raise it\n",
            "\nn6:25001: no RDMA: it is down; pull it up\n",
            "\nn8:25001: RDMA works, but its MTU is small; raise it\n",
        ] {
            assert!(said.contains(line), "{said}");
        }
        assert!(!said.contains("n7:25001: "), "{said}");
    }
}
