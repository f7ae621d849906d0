// The pin table and the details of one pin.

import { h } from "./dom.js";
import { rollBackPin, updatePin } from "./pin-actions.js";
import {
  action,
  actionsHeading,
  ago,
  badge,
  bytes,
  count,
  empty,
  facts,
  labelText,
  link,
  modelLink,
  number,
  pagedTable,
  row,
  some,
  table,
  words,
} from "./widgets.js";

/** @type {Record<string, string>} */
const TONES = { ready: "good", staging: "busy", failing: "bad", waiting_for_nodes: "warn" };

/** @param {PinSettings} settings */
function targets(settings) {
  if (settings.target_nodes) return count(settings.target_nodes.length, "named node");
  return (settings.count ? `${settings.count} of ` : "") + (labelText(settings.selector ?? {}) || "all nodes");
}

/** @param {Pin} pin */
const statusBadge = ({ status }) => badge(words(status), TONES[status]);

/** @param {Data} data */
export function pinList({ pins }) {
  if (pins.length === 0) return empty("No pins yet. A pin keeps a model on a pool as nodes come and go.");
  const sorted = pins.toSorted((a, b) => Number(a.status === "ready") - Number(b.status === "ready"));
  return pagedTable("pins", 10, ["Pin", "Status", "Model", "Targets", "Staged"], sorted, (pin) => {
    const { current, pending } = pin;
    const failure = pending?.failures[0] ?? current.failures[0];
    return row(
      pin.name,
      link({ pin: pin.name }, pin.name),
      statusBadge(pin),
      h(
        "div",
        {},
        modelLink(current.model_ref),
        pending && " → ",
        pending && modelLink(pending.model_ref),
        failure && h("p.error", {}, `${failure.node_id}: ${failure.error}`),
      ),
      h("span.wrap", {}, targets(pin.settings)),
      `${number((pending ?? current).staged_nodes)} / ${number(pin.nodes)}` +
        (pin.unavailable_nodes ? `, ${number(pin.unavailable_nodes)} unavailable` : ""),
    );
  });
}

/**
 * Why the caller cannot change the pin, if it cannot.
 * @param {PinDetails} pin
 */
function readOnlyReason({ owner, team }) {
  if (owner) return `Managed by ${owner}. Change it there.`;
  return team === "other" ? "This pin is not your team's, so your token cannot change it." : null;
}

/** @param {PinDetails} pin */
function versionTable(pin) {
  const { current, pending, previous } = pin;
  const rows = [...(pending ? [pending] : []), current, ...previous].map((version) => {
    const key = JSON.stringify(version.model_ref);
    const origin = pin.versions?.find(({ model_ref }) => JSON.stringify(model_ref) === key);
    const [role, tone] =
      version === pending ? ["pending", "busy"] : version === current ? ["current", "good"] : ["previous", ""];
    const canRollBack = !readOnlyReason(pin) && (role === "previous" || (role === "current" && pending));
    return row(
      key,
      h(
        "div",
        {},
        modelLink(version.model_ref),
        version.jobs.length > 0 && h("p.muted", {}, "Running: ", ...some(version.jobs, (job) => link({ job }, job))),
        ...version.failures
          .slice(0, 3)
          .map(({ node_id, job_id, error }) => h("p.error", {}, link({ job: job_id }, node_id), `: ${error}`)),
      ),
      badge(role, tone),
      bytes(version.total_size_bytes),
      `${number(version.staged_nodes)} / ${number(pin.nodes)}`,
      h(
        "span",
        {},
        origin?.created_at ? ago(origin.created_at) : "–",
        origin?.created_by && h("small", {}, ` by ${origin.created_by}`),
      ),
      canRollBack && action("Roll back", () => rollBackPin(pin, version)),
    );
  });
  return table(["Version", "State", "Size", "Staged", "Added", actionsHeading()], rows);
}

/** @type {Record<string, string>} */
const ENGINE_TONES = { loaded: "good", loading: "busy", failed: "bad" };

/** @param {EngineGroup[]} groups */
const engineTable = (groups) =>
  table(
    ["Loaded version", "Status", "Engines", "Nodes"],
    groups.map((group) =>
      row(
        JSON.stringify([group.model_ref, group.status]),
        h(
          "div",
          {},
          group.model_ref ? modelLink(group.model_ref) : "Unknown",
          group.detail && h("p.muted", {}, `${group.name}: ${group.detail}`),
        ),
        badge(
          group.status === "needs_restart" ? "needs a restart" : words(group.status),
          ENGINE_TONES[group.status] ?? "warn",
        ),
        number(group.count),
        h("span.wrap", {}, ...some(group.nodes, (node) => link({ node }, node))),
      ),
    ),
  );

/** @param {PinEvent[]} events */
const historyTable = (events) =>
  pagedTable("details", 8, ["Version", "Change", "By", "Time"], events, (event) =>
    row(
      `${event.time} ${event.action}`,
      modelLink(event.model_ref),
      words(event.action),
      event.by ?? "–",
      h("small", { title: event.time }, new Date(event.time).toLocaleString()),
    ),
  );

/**
 * @param {PinDetails} pin
 * @param {PinEvent[]} history
 */
export function pinDetails(pin, history = []) {
  const { target_nodes, keep, priority, seed_node_id } = pin.settings;
  const [readOnly, engines] = [readOnlyReason(pin), pin.engines ?? []];
  return [
    h(
      "div.row",
      {},
      h("span.push", { role: "status" }, statusBadge(pin)),
      readOnly ? h("small", {}, readOnly) : action("Update", () => updatePin(pin)),
    ),
    facts({
      Targets: target_nodes ? some(target_nodes, (node) => link({ node }, node)) : targets(pin.settings),
      Nodes:
        `${number(pin.nodes)} in service` +
        (pin.unavailable_nodes ? `, ${number(pin.unavailable_nodes)} unavailable` : ""),
      Team: pin.team_name,
      "Versions to keep": String(keep),
      "Switches at": pin.min_ready === "100%" ? null : pin.min_ready && `${pin.min_ready} of its nodes`,
      Update: pin.held ? "Held until it is promoted" : null,
      "Becomes current first": pin.ahead && modelLink(pin.ahead.model_ref),
      Leaving: pin.leaving_nodes?.length ? some(pin.leaving_nodes, (node) => link({ node }, node)) : null,
      Priority: priority ? String(priority) : null,
      Seed: seed_node_id && link({ node: seed_node_id }, seed_node_id),
      Files: pin.filters?.join(" "),
    }),
    h("section.scroll.versions", { "aria-label": "Versions" }, h("h3", {}, "Versions"), versionTable(pin)),
    engines.length > 0 &&
      h("section.scroll.versions", { "aria-label": "Engines" }, h("h3", {}, "Engines"), engineTable(engines)),
    history.length > 0 &&
      h("section.scroll.versions", { "aria-label": "History" }, h("h3", {}, "History"), historyTable(history)),
  ];
}
