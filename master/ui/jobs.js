// The job list and the details of one job.

import { cancelJob, retryJob } from "./actions.js";
import { h } from "./dom.js";
import { select, state } from "./state.js";
import {
  action,
  badge,
  bar,
  byUrgency,
  bytes,
  duration,
  empty,
  fullName,
  number,
  outcome,
  pagedTable,
  row,
  shortName,
} from "./widgets.js";

/** @param {JobBase} job */
function progress({ status, progress: { bytes_staged, bytes_total, bytes_per_second } }) {
  const parts = [`${bytes(bytes_staged)} of ${bytes(bytes_total)}`];
  if (bytes_per_second > 0) {
    parts.push(`${bytes(bytes_per_second)}/s`, `${duration((bytes_total - bytes_staged) / bytes_per_second)} left`);
  }
  const done = status === "completed" ? 1 : bytes_staged / (bytes_total || 1);
  return h("div.row", {}, bar("Job progress", done, status), h("small", {}, parts.join(" · ")));
}

/** @param {JobBase} job */
function jobAction(job) {
  if (job.status === "completed") return null;
  return ["failed", "canceled"].includes(job.status)
    ? action("Retry", () => retryJob(job))
    : action("Cancel job", () => cancelJob(job));
}

/** @param {Data} data */
export function jobList({ jobs }) {
  if (jobs.length === 0)
    return empty(
      state.filters.job ? "No failed jobs." : "No jobs yet. Choose Distribute to put a model on your nodes.",
    );
  return pagedTable("job", 5, ["Model", "Status", "Progress", "Nodes", "Started", "Actions"], jobs, (job) =>
    row(
      job.job_id,
      h("button.link", { onclick: () => select({ jobId: job.job_id }) }, shortName(job.model_ref)),
      badge(job.status),
      job.status === "failed" ? h("p.error", {}, job.last_error) : progress(job),
      `${number(job.progress.placements_staged)} / ${number(job.progress.placements_total)}`,
      h("small", { title: job.created_at }, `${duration((Date.now() - Date.parse(job.created_at)) / 1000)} ago`),
      jobAction(job),
    ),
  );
}

/** @param {NonNullable<Job["transfer"]>} transfer */
function transfer({ wire_bytes, content_bytes, bases }) {
  const deltas = bases.length > 0 ? `, as deltas against ${bases.map(fullName).join(", ")}` : "";
  return h("small", {}, `On the wire: ${bytes(wire_bytes)} for ${bytes(content_bytes)} from peers${deltas}`);
}

/** @param {Job} job */
export function jobDetails(job) {
  const size = job.progress.bytes_total / job.progress.placements_total || 1;
  const placements = pagedTable(
    "details",
    12,
    ["Node", "State", "Progress", "Path or error"],
    byUrgency(job.placements),
    (placement) =>
      row(
        placement.node_id,
        h("span", {}, placement.node_id, placement.node_id === job.seed_node_id && h("small", {}, " seed")),
        badge(placement.state),
        bar(placement.node_id, placement.staged_bytes / size, placement.state),
        outcome(placement),
      ),
  );
  return [
    h(
      "div.row",
      {},
      h("span", { role: "status" }, badge(job.status)),
      h("span.push", {}, fullName(job.model_ref)),
      jobAction(job),
    ),
    progress(job),
    job.transfer && transfer(job.transfer),
    job.status === "failed" && h("p.notice", {}, job.last_error),
    job.waiting_for && h("p.notice.warn", {}, `Waiting: ${job.waiting_for}`),
    h("div.scroll", {}, placements),
    ...job.warnings.map((warning) => h("small", {}, `Warning: ${warning.detail}`)),
  ];
}
