// The job list and the details of one job.

import { cancelJob, retryJob } from "./actions.js";
import { h } from "./dom.js";
import { prose, warningTexts } from "./messages.js";
import { fragmentFor, may, state } from "./state.js";
import { waitGroups, waitLine } from "./waiting.js";
import {
  ACTIONS,
  action,
  ago,
  badge,
  bar,
  byUrgency,
  bytes,
  count,
  duration,
  empty,
  errorText,
  facts,
  fullName,
  link,
  liveBadge,
  modelLink,
  number,
  outcome,
  pagedTable,
  row,
  sourceText,
  took,
  words,
} from "./widgets.js";

/**
 * Only the leader knows the bytes of an unfinished copy, and only while its job runs.
 * @param {Pick<JobBase, "status" | "progress" | "cost">} job
 */
export function progress(
  { status, progress: { bytes_staged, bytes_total, bytes_per_second }, cost },
  label = "Job progress",
) {
  if (status === "completed") {
    const text = bytes(bytes_total) + (cost ? ` in ${took(cost.duration_ms)}` : "");
    return h("div.row", {}, bar(label, 1, status), h("small", {}, text));
  }
  if (hasEnded({ status })) return h("p.muted", {}, "Stopped before it finished");
  if (state.problem) return h("p.muted", {}, "Progress unknown");
  const parts = [`${bytes(bytes_staged)} of ${bytes(bytes_total)}`];
  if (bytes_per_second > 0) {
    parts.push(`${bytes(bytes_per_second)}/s`, `${duration((bytes_total - bytes_staged) / bytes_per_second)} left`);
  }
  return h("div.row", {}, bar(label, bytes_staged / (bytes_total || 1), status), h("small", {}, parts.join(" · ")));
}

/** @param {{status: string}} job */
const hasEnded = (job) => ["completed", "failed", "canceled"].includes(job.status);

/** @param {JobBase} job */
const statusBadge = (job) => (hasEnded(job) ? badge : liveBadge)(job.status);

/** @param {JobBase} job */
function jobAction(job) {
  if (job.status === "completed" || job.read_only) return null;
  return hasEnded(job) ? action("Retry", () => retryJob(job)) : action("Cancel job", () => cancelJob(job));
}

/**
 * Leaves out the failed jobs that a newer job of the same pin and version stands for.
 * @param {JobEntry[]} jobs Newest first.
 * @returns {(JobEntry & {retries: number})[]}
 */
function foldRetries(jobs) {
  const groups = Map.groupBy(jobs, (job) => (job.pin ? JSON.stringify([job.pin, job.model_ref]) : job.job_id));
  const folded = new Set(
    [...groups.values()].flatMap((group) => group.slice(1).filter((job) => job.status === "failed")),
  );
  const retries = new Map(
    [...groups.values()].map((group) => [group[0], group.filter((job) => folded.has(job)).length]),
  );
  return jobs.filter((job) => !folded.has(job)).map((job) => ({ ...job, retries: retries.get(job) ?? 0 }));
}

/**
 * @param {"jobs" | "related"} list
 * @param {(JobEntry & {retries?: number})[]} jobs
 */
export const jobTable = (list, jobs) =>
  h(
    "div.jobs",
    {},
    pagedTable(list, 5, ["Job", "Model", "Status", "Progress", "Nodes", "Started", ACTIONS], jobs, (job) =>
      row(
        job.job_id,
        h(
          "div",
          {},
          h("p.id", { title: job.job_id }, link({ job: job.job_id }, job.job_id)),
          h("small", {}, [job.kind, job.created_by].filter(Boolean).join(" by ")),
          job.retries ? h("p.muted", {}, link({ pin: job.pin }, count(job.retries, "earlier failure"))) : null,
        ),
        modelLink(job.model_ref),
        statusBadge(job),
        job.status === "failed"
          ? errorText(job.last_error)
          : h("div", {}, progress(job), job.wait && waitLine(job.wait, true)),
        `${number(job.progress.placements_staged)} / ${number(job.progress.placements_total)}`,
        ago(job.created_at),
        jobAction(job),
      ),
    ),
  );

/** @param {string} options Those that select the same jobs on the command line. */
export const omissionNote = (options) =>
  h("p.muted", {}, ...prose(`Older jobs are left out. To list them, run \`mooncakectl jobs ${options}\`.`));

/** @param {Data} data */
export function jobList({ jobs, omits_jobs }) {
  const options = state.filters.jobs ? "--status failed --limit 1000" : "--limit 1000";
  if (jobs.length > 0) return h("div", {}, jobTable("jobs", foldRetries(jobs)), omits_jobs && omissionNote(options));
  if (state.filters.jobs) return empty("No failed jobs.");
  return empty(`No jobs yet.${may("download") ? " Choose Distribute to put a model on your nodes." : ""}`);
}

/** @param {NonNullable<Job["transfer"]>} transfer */
function transfer({ wire_bytes, content_bytes, bases }) {
  const deltas = bases.length > 0 ? `, as deltas against ${bases.map(fullName).join(", ")}` : "";
  return h("small", {}, `On the wire: ${bytes(wire_bytes)} for ${bytes(content_bytes)} from peers${deltas}`);
}

/** @param {JobCost} cost */
function costFacts({ duration_ms, source_bytes, peer_bytes, cross_zone_bytes, slowest_node: node, slowest_node_ms }) {
  const [source, peers, zones] = [source_bytes, peer_bytes, cross_zone_bytes].map((size) =>
    size === null ? "unknown" : bytes(size),
  );
  const entries = {
    Took: took(duration_ms),
    "From the source": source,
    "From peers": peers,
    "Across zones": zones,
    "Slowest node": node && [link({ node }, node), slowest_node_ms !== null && `, ${took(slowest_node_ms)}`],
  };
  return h("section", { "aria-label": "Cost" }, facts(entries));
}

/**
 * The API has no rate for a placement, so this uses its progress over the last polls.
 * @param {string} node
 * @param {number} size
 */
function timeLeft(node, size) {
  const samples = state.details.samples ?? [];
  const [first, last] = [samples[0], samples[samples.length - 1]];
  const [before, now] = [first, last].map((sample) => sample.bytes.get(node) ?? 0);
  const seconds = (((size - now) / (now - before)) * (last.at - first.at)) / 1000;
  return now > before && now < size && `${duration(seconds)} left`;
}

/** @param {Job} job */
function placementTable(job) {
  const size = job.progress.bytes_total / job.progress.placements_total || 1;
  const waits = new Map(job.waiting?.map((wait, rank) => [wait.node_id, { ...wait, rank }]));
  const { reason } = state.filters;
  /** @param {Placement} placement */
  const rank = ({ node_id, state }) => (state === "failed" ? -1 : (waits.get(node_id)?.rank ?? waits.size));
  const shown = byUrgency(job.placements)
    .filter(({ node_id }) => !reason || waits.get(node_id)?.reason === reason)
    .sort((a, b) => rank(a) - rank(b));
  const placements = pagedTable(
    "details",
    12,
    ["Node", "State", "Progress", "Reason, path or error"],
    shown,
    (placement) => {
      const { node_id: node } = placement;
      const wait = waits.get(node);
      // A job that has ended keeps the last state of each node.
      const isFinal = ["staged", "failed"].includes(placement.state);
      const status = hasEnded(job) && !isFinal ? "stopped" : placement.state;
      return row(
        node,
        h("span", {}, link({ node }, node), node === job.seed_node_id && h("small", {}, " seed")),
        (isFinal || hasEnded(job) ? badge : liveBadge)(status),
        (status === "staged" || !(isFinal || hasEnded(job) || state.problem)) &&
          h(
            "div.row",
            {},
            bar(node, placement.staged_bytes / size, status),
            h("small", {}, status === "acquiring" && timeLeft(node, size)),
          ),
        wait ? waitLine(wait, false) : outcome(placement),
      );
    },
  );
  const showAll = h("a", { href: fragmentFor(state.selected) }, "Show all nodes");
  return h(
    "section.scroll.placements",
    { "aria-label": "Placements" },
    reason && h("p.muted", {}, `Only nodes with the reason “${words(reason)}”. `, showAll),
    placements,
  );
}

/** @param {Job} job */
export const jobDetails = (job) => [
  h(
    "div.row",
    {},
    h("span", { role: "status" }, statusBadge(job)),
    h("span.push", {}, link({ model: job.model_ref }, fullName(job.model_ref))),
    jobAction(job),
  ),
  progress(job),
  facts({
    Kind: job.kind,
    Pin: job.pin && link({ pin: job.pin }, job.pin),
    "Created by": job.created_by,
    Source: sourceText(job),
    Started: job.transitions.planned && ago(job.transitions.planned),
    Priority: job.priority !== 0 && String(job.priority),
  }),
  job.cost && costFacts(job.cost),
  job.transfer && transfer(job.transfer),
  job.status === "failed" && h("p.notice", {}, ...prose(job.last_error ?? "")),
  // A stale read has only the text.
  job.waiting
    ? waitGroups(job.waiting)
    : job.waiting_for && h("p.notice.warn", {}, ...prose(`Waiting: ${job.waiting_for}`)),
  h("p.notice.warn", {}, ...prose(warningTexts(job.warnings).join("\n"))),
  placementTable(job),
];
