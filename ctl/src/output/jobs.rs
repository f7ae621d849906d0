//! Output of jobs.

use super::{
    bytes, line, name, names, percent, placement_cell, shown,
    table::{Table, cell, render, table},
    time, version, waiting, warning_lines,
};
use comfy_table::{Cell, Color};
use mooncake_proto::{
    api::{JobCost, JobDetails, JobEntry, JobKind, JobList, JobStatus, Transfer},
    text::escape,
};
use std::collections::BTreeMap;

/// The number of characters that a narrow table cuts from the end of a UUID. The remaining prefix has the timestamp and
/// twelve random bits, and commands accept it.
const UUID_TAIL: usize = 18;

fn job_cell(status: JobStatus) -> Cell {
    let cell = cell(name(status));
    match status {
        JobStatus::Completed => cell.fg(Color::Green),
        JobStatus::Failed => cell.fg(Color::Red),
        JobStatus::Canceled => cell.fg(Color::Yellow),
        _ => cell.fg(Color::Cyan),
    }
}

pub(crate) fn job_page(page: &JobList) -> String {
    match page.next_page_token {
        None if page.jobs.is_empty() => "no jobs".into(),
        None => job_table(&page.jobs),
        Some(_) => job_table(&page.jobs) + "(there are more: raise --limit)\n",
    }
}

pub(super) fn job_table(jobs: &[JobEntry]) -> String {
    let whole = job_rows(jobs, 0);
    render(if whole.overflows() {
        job_rows(jobs, UUID_TAIL)
    } else {
        whole
    })
}

fn job_rows(jobs: &[JobEntry], cut_from_uuid: usize) -> Table {
    let mut rows = table(&[
        "JOB",
        "STATUS",
        "PRIORITY",
        "MODEL",
        "STAGED",
        "BYTES",
        "CREATED",
        "TOOK",
        "FROM SOURCE",
        "FROM PEERS",
        "ACROSS ZONES",
        "KIND",
        "BY",
        "WAITING",
        "ERROR",
    ])
    .wide(&["FROM SOURCE", "FROM PEERS", "ACROSS ZONES"])
    .optional(&["PRIORITY", "BYTES", "BY"])
    .spare(&["KIND", "BY", "PRIORITY", "BYTES"]);
    for job in jobs {
        let (p, origin, wait, id) = (&job.progress, &job.origin, &job.wait, job.job_id.as_str());
        let share = (job.status != JobStatus::Completed)
            .then(|| format!("{}%", percent(p.bytes_staged, p.bytes_total)));
        let [source, peers, zones] = job.cost.as_ref().map_or(["-"; 3].map(String::from), traffic);
        rows.add_row(vec![
            cell(if job.job_id.is_uuid() {
                &id[..id.len() - cut_from_uuid]
            } else {
                id
            }),
            job_cell(job.status),
            cell(shown(
                (job.priority != 0).then(|| job.priority.to_string()).as_deref(),
            )),
            cell(version(&job.model_ref, &job.model_label)),
            cell(format!("{}/{}", p.placements_staged, p.placements_total)),
            cell(shown(share.as_deref())),
            cell(time(&job.created_at)),
            cell(shown(
                job.cost.as_ref().map(|cost| took(cost.duration_ms)).as_deref(),
            )),
            cell(source),
            cell(peers),
            cell(zones),
            cell(shown(origin.kind.map(name).as_deref())),
            cell(shown(origin.created_by.as_deref())),
            cell(shown(wait.as_ref().map(waiting::describe).as_deref())),
            cell(shown(job.last_error.as_deref())),
        ]);
    }
    rows
}

fn took(ms: u64) -> String {
    match ms {
        ..10_000 => format!("{:.1}s", ms.div_ceil(100) as f64 / 10.0),
        _ => waiting::duration(ms / 1000),
    }
}

/// The bytes from the source, from peers and across zones.
fn traffic(cost: &JobCost) -> [String; 3] {
    [cost.source_bytes, cost.peer_bytes, cost.cross_zone_bytes]
        .map(|size| size.map_or("unknown".into(), bytes))
}

fn describe_cost(cost: &JobCost) -> String {
    let [source, peers, zones] = traffic(cost);
    let slowest = cost.slowest_node.as_ref().zip(cost.slowest_node_ms);
    let slowest = slowest.map_or_default(|(node, ms)| format!(", slowest {node} ({})", took(ms)));
    format!(
        "{}, source {source}, peers {peers}, across zones {zones}{slowest}",
        took(cost.duration_ms)
    )
}

/// Returns a line with the total cost of the listed jobs that have ended, if there are any.
pub(crate) fn total_cost(jobs: &[JobEntry]) -> String {
    let costs = Vec::from_iter(jobs.iter().filter_map(|job| job.cost.as_ref()));
    let Some(&slowest) = costs.iter().max_by_key(|cost| cost.slowest_node_ms) else {
        return String::new();
    };
    let sum = |figure: fn(&JobCost) -> Option<u64>| costs.iter().map(|cost| figure(cost)).sum();
    let total = JobCost {
        duration_ms: costs.iter().map(|cost| cost.duration_ms).sum(),
        source_bytes: sum(|cost| cost.source_bytes),
        peer_bytes: sum(|cost| cost.peer_bytes),
        cross_zone_bytes: sum(|cost| cost.cross_zone_bytes),
        ..slowest.clone()
    };
    format!("\n{}", line("total", describe_cost(&total)))
}

/// Renders a job that was just created.
pub(crate) fn job(job: &JobDetails) -> String {
    job_details(job, true)
}

/// Describes the bytes on the wire, if compression has saved any.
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
        escape(&version(&job.model_ref, &job.model_label)),
        escape(job.seed_node_id.as_str()),
        bytes(p.bytes_staged),
        bytes(p.bytes_total),
        percent(p.bytes_staged, p.bytes_total),
        bytes(p.bytes_per_second),
    );
    text.extend(job.cost.iter().map(|cost| line("cost", describe_cost(cost))));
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
    ])
    .wide(&["PATH"]);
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
