// The pin table and the details of one pin.

import { h } from "./dom.js";
import { progress } from "./jobs.js";
import { promotePin, rollBackPin, updatePin } from "./pin-actions.js";
import { waitLine } from "./waiting.js";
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

/** @param {PinDetails} pin */
export const statusBadge = ({ status, summary }) => badge(summary ?? words(status), TONES[status]);

/**
 * A link to one of the pin's versions, which is named as it was requested.
 * @param {PinDetails} pin
 * @param {ModelRef} model
 */
function versionLink(pin, model) {
  const origin = originOf(pin, model);
  return withStep(modelLink(model, origin?.label), origin?.step);
}

/**
 * @param {HTMLElement} version
 * @param {number | undefined} step
 */
const withStep = (version, step) =>
  step === undefined ? version : h("span", {}, version, h("small", {}, ` step ${step}`));

/**
 * @param {PinDetails} pin
 * @param {ModelRef} model
 */
const originOf = (pin, model) =>
  pin.versions?.find(({ model_ref }) => JSON.stringify(model_ref) === JSON.stringify(model));

/** @param {PinDetails} pin */
const promoteButton = (pin) =>
  pin.held && pin.pending && !readOnlyReason(pin) && action("Promote", () => promotePin(pin));

/** @param {PinDetails} pin */
const transfer = (pin) => [
  pin.progress && progress({ status: "replicating", progress: pin.progress }, "Pin progress"),
  pin.wait && waitLine(pin.wait, true),
];

/** @param {PinDetails} pin */
const engineTrouble = ({ failed_engines, reloads_stopped }) => [
  !!failed_engines && h("p.error", {}, `${count(failed_engines, "engine")} could not load the version`),
  reloads_stopped && h("p.error", {}, `Reloads have stopped after a failure of ${reloads_stopped}`),
];

/** @param {Data} data */
export function pinList({ pins }) {
  if (pins.length === 0) return empty("No pins yet. A pin keeps a model on a pool as nodes come and go.");
  const order = ["failing", "waiting_for_nodes", "staging", "ready"];
  /** @param {PinDetails} pin */
  const rank = (pin) =>
    (pin.failed_engines || pin.reloads_stopped ? 0 : order.indexOf(pin.status)) - (pin.pending ? 0.5 : 0);
  const sorted = pins.toSorted((a, b) => rank(a) - rank(b));
  return pagedTable("pins", 10, ["Pin", "Status", "Model", "Targets", "Staged", actionsHeading()], sorted, (pin) => {
    const { current, pending } = pin;
    const failure = pending?.failures[0] ?? current.failures[0];
    return row(
      pin.name,
      link({ pin: pin.name }, pin.name),
      statusBadge(pin),
      h(
        "div",
        {},
        versionLink(pin, current.model_ref),
        pending && " → ",
        pending && versionLink(pin, pending.model_ref),
        ...transfer(pin),
        failure && h("p.error", {}, `${failure.node_id}: ${failure.error}`),
        ...engineTrouble(pin),
      ),
      h("span.wrap", {}, targets(pin.settings)),
      `${number((pending ?? current).staged_nodes)} / ${number(pin.nodes)}` +
        (pin.unavailable_nodes ? `, ${number(pin.unavailable_nodes)} unavailable` : ""),
      promoteButton(pin),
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
    const origin = originOf(pin, version.model_ref);
    const [role, tone] =
      version === pending ? ["pending", "busy"] : version === current ? ["current", "good"] : ["previous", ""];
    const canRollBack = !readOnlyReason(pin) && (role === "previous" || (role === "current" && pending));
    return row(
      key,
      h(
        "div",
        {},
        versionLink(pin, version.model_ref),
        origin?.source && h("p.muted", {}, `From ${origin.source}`),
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
        JSON.stringify([group.model_ref, group.status, group.wanted]),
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
      withStep(modelLink(event.model_ref, event.label), event.step),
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
      promoteButton(pin),
      readOnly ? h("small", {}, readOnly) : action("Update", () => updatePin(pin)),
    ),
    ...transfer(pin),
    ...engineTrouble(pin),
    facts({
      Targets: target_nodes ? some(target_nodes, (node) => link({ node }, node)) : targets(pin.settings),
      Nodes:
        `${number(pin.nodes)} in service` +
        (pin.unavailable_nodes ? `, ${number(pin.unavailable_nodes)} unavailable` : ""),
      Team: pin.team_name,
      "Versions to keep": String(keep),
      "Switches at": pin.min_ready === "100%" ? null : pin.min_ready && `${pin.min_ready} of its nodes`,
      "Engines reloading at a time": pin.max_reloading === "100%" ? null : pin.max_reloading,
      Update: pin.held ? "Held until it is promoted" : null,
      "Becomes current first": pin.ahead && versionLink(pin, pin.ahead.model_ref),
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
