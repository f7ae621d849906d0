// The cards at the top: pins, masters, nodes, transfer rate and space.

import { h } from "./dom.js";
import { prose } from "./messages.js";
import { STATUSES, nodeStatus, spaceBar } from "./nodes.js";
import { isDegraded, statusBadge } from "./pins.js";
import { state } from "./state.js";
import { badge, bytes, count, liveBadge, number } from "./widgets.js";

/** `ALIVE_WITHIN` of the API. */
const ALIVE_WITHIN_MS = 3000;

/**
 * @param {string} title
 * @param {string} value
 * @param {string} note
 * @param {Node} detail
 */
const card = (title, value, note, detail) =>
  h(
    "section.card",
    { "aria-label": title },
    h("h2", {}, title),
    h("p", {}, h("strong", {}, value), " ", h("small", {}, note)),
    detail,
  );

/** @param {Cluster} cluster */
function masters({ members, term, has_quorum, problems = [] }) {
  const sick = problems.filter(({ code }) => !["master_unreachable", "too_few_voters"].includes(code)).map((p) => p.id);
  const alive = members.filter(
    ({ id, role, silent_ms }) => !sick.includes(id) && (role === "leader" || (silent_ms ?? Infinity) < ALIVE_WITHIN_MS),
  );
  const badges = members.map((member) => {
    const title = member.http_address + (member.lag ? `, ${number(member.lag)} entries behind` : "");
    const [role, tone] = alive.includes(member)
      ? [member.role, member.role === "leader" ? "good" : ""]
      : [sick.includes(member.id) ? "sick" : "down", "bad"];
    // Only a leader knows which masters are alive.
    return h("span", { title }, state.problem ? badge(`#${member.id} unknown`) : badge(`#${member.id} ${role}`, tone));
  });
  const detail = h("div.row", {}, ...badges);
  if (state.problem) return card("Masters", has_quorum ? "Unknown" : "No quorum", `term ${term}`, detail);
  return card("Masters", `${alive.length} of ${members.length}`, `in quorum · term ${term}`, detail);
}

/** @param {PinDetails[]} pins */
function pinHealth(pins) {
  const badges = [...Map.groupBy(pins, (pin) => pin.summary).values()].map((group) => {
    const element = statusBadge(group[0]);
    element.prepend(`${number(group.length)} `);
    return element;
  });
  const ready = pins.filter((pin) => pin.status === "ready" && !isDegraded(pin) && !pin.unconfirmed).length;
  const value = pins.length > 0 ? `${number(ready)} of ${number(pins.length)}` : "None";
  if (state.problem) return card("Pin health", "Unknown", "", h("div.row", {}, ...badges));
  return card("Pin health", value, pins.length > 0 ? "ready" : "", h("div.row", {}, ...badges));
}

/** @param {Data} data */
export function summary({ cluster, nodes, pins, active_jobs }) {
  const statuses = STATUSES.toReversed().map((status) => {
    const total = nodes.filter((node) => nodeStatus(node) === status).length;
    const element = liveBadge(status);
    element.prepend(`${number(total)} `);
    return total > 0 && element;
  });
  const up = nodes.filter((node) => node.status === "up");
  const free = up.reduce((sum, node) => sum + node.free_bytes, 0);
  const staged = up.reduce((sum, node) => sum + node.staged_bytes, 0);
  const peak = Math.max(1, ...state.rates.map(Number));
  const history = h(
    "div.history",
    {},
    ...state.rates.map((rate) => (rate === null ? h("span.unknown") : h("span", { fill: rate / peak }))),
  );
  return [
    pinHealth(pins),
    masters(cluster),
    card("Fleet", count(nodes.length, "node"), "", h("div.row", {}, ...statuses)),
    card(
      "Transfer rate",
      state.problem ? "Unknown" : `${bytes(state.rates.at(-1) ?? 0)}/s`,
      count(active_jobs, "active job"),
      history,
    ),
    state.problem
      ? card("Storage", bytes(staged), "staged", h("div"))
      : card("Storage", bytes(staged), `staged · ${bytes(free)} free`, spaceBar(free, staged)),
    ...(cluster.problems ?? []).map(({ cause, remedy }) =>
      h("p.notice.warn", {}, ...prose(`Degraded: ${cause}. ${remedy}.`)),
    ),
  ];
}
