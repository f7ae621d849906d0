// Why placements are not finished.

import { h } from "./dom.js";
import { toFragment } from "./links.js";
import { prose } from "./messages.js";
import { state } from "./state.js";
import { badge, count, duration, link, row, some, table, words } from "./widgets.js";

/** `WaitReason::is_blocked` of the API. */
const BLOCKED = [
  "peer_certificate",
  "peer_refused",
  "peer_connection",
  "source_backoff",
  "node_offline",
  "space",
  "retry",
];
/** Shorter pauses are normal. */
const MIN_IDLE_S = 10;

/** @param {string} reason */
const reasonBadge = (reason) => badge(words(reason), BLOCKED.includes(reason) ? "warn" : "");

/** @param {string} job */
const jobLink = (job) => link({ job }, job);

/**
 * The first detail of these waits, and what they have in common.
 * @param {Wait[]} waits
 */
function explain(waits) {
  const [{ detail, reason, node_id }] = waits;
  // The badge already says this.
  const text = detail.startsWith(`${reason}: `) ? detail.slice(reason.length + 2) : detail;
  const behind = [...new Set(waits.flatMap((wait) => wait.behind_job ?? []))];
  const idle = Math.max(...waits.map((wait) => wait.idle_s));
  return [
    ...prose(waits.some((wait) => wait.detail !== detail) ? `For example, ${node_id}: ${text}` : text),
    ...(behind.length > 0 ? [" · behind ", ...some(behind, jobLink)] : []),
    idle >= MIN_IDLE_S && ` · no progress for ${waits.length > 1 ? "up to " : ""}${duration(idle)}`,
  ];
}

/**
 * @param {Wait} wait
 * @param {boolean} namesNode
 */
export const waitLine = (wait, namesNode) =>
  h(
    "p.wait",
    {},
    reasonBadge(wait.reason),
    h("small.wrap", {}, ...(namesNode ? [link({ node: wait.node_id }, wait.node_id), ": "] : []), ...explain([wait])),
  );

/**
 * One row for each reason, however many nodes there are. Each row can filter the job's placements.
 * @param {Wait[]} waits The most important first.
 */
export function waitGroups(waits) {
  const rows = [...new Set(waits.map((wait) => wait.reason))].map((reason) => {
    const group = waits.filter((wait) => wait.reason === reason);
    const href = toFragment(state.selected, { ...state.filters, reason });
    return row(
      reason,
      reasonBadge(reason),
      h("a", { href, title: "List only these nodes" }, count(group.length, "node")),
      h("p.muted.wrap", {}, ...explain(group)),
    );
  });
  return h(
    "section.scroll.reasons",
    { "aria-label": "Waiting" },
    table(["Reason for waiting", "Nodes", "Detail"], rows),
  );
}
