// The pin table and the details of one pin.

import { h } from "./dom.js";
import { progress } from "./jobs.js";
import { prose } from "./messages.js";
import { confirmPin, deletePin, promotePin, resumePin, rollBackPin, stopReason } from "./pin-actions.js";
import { updatePin } from "./pin-forms.js";
import { state } from "./state.js";
import { waitLine } from "./waiting.js";
import {
  ACTIONS,
  action,
  ago,
  badge,
  bytes,
  count,
  empty,
  errorText,
  facts,
  isSame,
  labelText,
  link,
  liveBadge,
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
export const isDegraded = (pin) => Boolean(pin.engine_health?.degraded || pin.reloads_stopped);

/** @param {PinDetails} pin */
export const statusBadge = (pin) =>
  liveBadge(pin.summary, isDegraded(pin) || pin.unconfirmed ? "bad" : TONES[pin.status]);

/** @param {PinDetails} pin */
const serving = ({ engine_health: health }) =>
  health &&
  !state.problem &&
  h(
    "p.muted",
    {},
    `${number(health.serving)} of ${count(health.following, "engine")} serving`,
    !!health.outdated && `, ${number(health.outdated)} with another version`,
    health.down > 0 && h("span.down", {}, `, ${number(health.down)} down`),
  );

/**
 * A link to one of the pin's versions, which is named as it was requested.
 * @param {PinDetails} pin
 * @param {ModelRef} model
 */
export function versionLink(pin, model) {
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
const originOf = (pin, model) => pin.versions?.find(({ model_ref }) => isSame(model_ref, model));

/** @param {PinDetails} pin */
export function newestFirst(pin) {
  /** @param {PinVersion} version */
  const added = (version) => Date.parse(originOf(pin, version.model_ref)?.created_at ?? "") || 0;
  const versions = [pin.pending ?? [], pin.ahead ?? [], pin.current, pin.previous].flat();
  return versions.sort((a, b) => added(b) - added(a));
}

/**
 * @param {PinDetails} pin
 * @param {PinVersion} version
 */
export const roleBadges = (pin, version) =>
  h(
    "span.row",
    {},
    version === pin.current
      ? badge("current", isDegraded(pin) ? "bad" : "good")
      : pin.previous.includes(version)
        ? badge("previous")
        : badge("pending", "busy"),
    isSame(version.model_ref, pin.good_version) &&
      h("span.badge", { title: "The last version whose rollout finished with the engines up" }, "good"),
  );

/**
 * The buttons for a restored pin, and for a rollout that has stopped or spent its budget. Confirming and resuming change
 * nothing that an owner declares.
 * @param {PinDetails} pin
 */
function remedyButtons(pin) {
  if (pin.unconfirmed) return [pin.team !== "other" && action("Confirm", () => confirmPin(pin))];
  if (!stopReason(pin)) return [];
  const good = pin.previous.find((version) => isSame(version.model_ref, pin.good_version));
  return [
    good && !readOnlyReason(pin) && action("Roll back", () => rollBackPin(pin, good)),
    pin.team !== "other" && action("Resume", () => resumePin(pin)),
  ];
}

/** @param {PinDetails} pin */
const promoteButton = (pin) =>
  pin.held && pin.pending && !readOnlyReason(pin) && action("Promote", () => promotePin(pin));

/** @param {PinDetails} pin */
const updateButton = (pin) => !readOnlyReason(pin) && action("Update", () => updatePin(pin));

/** @param {PinDetails} pin */
const transfer = (pin) => [
  pin.progress && progress({ status: "replicating", progress: pin.progress }, "Pin progress"),
  pin.wait && waitLine(pin.wait, true),
];

const UNCONFIRMED = "This pin was restored from a backup, so its links do not move until it is confirmed or updated.";

/** @param {PinDetails} pin */
const engineTrouble = (pin) => [
  pin.unconfirmed && h("p.error", {}, UNCONFIRMED),
  !!pin.failed_engines && h("p.error", {}, `${count(pin.failed_engines, "engine")} could not load the version`),
  stopReason(pin) && h("p.error", {}, stopReason(pin)),
  pin.vanished_engines &&
    h(
      "p.muted.wrap",
      {},
      "These engines have vanished in their turn, and count against the limit: ",
      ...some(pin.vanished_engines, (engine) => `${engine.name} on ${engine.node_id}`),
    ),
  pin.links_good_version &&
    pin.good_version &&
    h("p.muted.wrap", {}, "Starting engines get the good version, ", versionLink(pin, pin.good_version)),
];

/** @param {Data} data */
export function pinList({ pins }) {
  if (pins.length === 0) return empty("No pins yet. A pin keeps a model on a pool as nodes come and go.");
  const order = ["failing", "waiting_for_nodes", "staging", "ready"];
  /** @param {PinDetails} pin */
  const rank = (pin) =>
    (pin.unconfirmed || pin.failed_engines || pin.engine_health?.down || isDegraded(pin)
      ? 0
      : order.indexOf(pin.status)) - (pin.pending ? 0.5 : 0);
  const sorted = pins.toSorted((a, b) => rank(a) - rank(b));
  return pagedTable("pins", 10, ["Pin", "Status", "Model", "Targets", "Staged", ACTIONS], sorted, (pin) => {
    const { current, pending } = pin;
    const failure = pending?.failures[0] ?? current.failures[0];
    return row(
      pin.name,
      link({ pin: pin.name }, pin.name),
      h("div", {}, statusBadge(pin), serving(pin)),
      h(
        "div",
        {},
        versionLink(pin, current.model_ref),
        pending && " → ",
        pending && versionLink(pin, pending.model_ref),
        ...transfer(pin),
        failure && errorText(`${failure.node_id}: ${failure.error}`),
        ...engineTrouble(pin),
      ),
      h("small.wrap", {}, targets(pin.settings)),
      `${number((pending ?? current).staged_nodes)} / ${number(pin.nodes)}` +
        (pin.unavailable_nodes ? `, ${number(pin.unavailable_nodes)} unavailable` : ""),
      h("div.row", {}, ...remedyButtons(pin), promoteButton(pin), updateButton(pin)),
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
    const canRollBack = !readOnlyReason(pin) && (previous.includes(version) || (version === current && pending));
    return row(
      key,
      h(
        "div",
        {},
        versionLink(pin, version.model_ref),
        origin?.source && h("p.muted", {}, `From ${origin.source}`),
        origin?.checksum_mismatch && h("p.error", {}, origin.checksum_mismatch),
        version.jobs.length > 0 && h("p.muted", {}, "Running: ", ...some(version.jobs, (job) => link({ job }, job))),
        ...version.failures
          .slice(0, 3)
          .map(({ node_id, job_id, error }) =>
            h("p.error", {}, link({ job: job_id }, node_id), ...prose(`: ${error}`)),
          ),
      ),
      roleBadges(pin, version),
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
  return table(["Version", "State", "Size", "Staged", "Added", ACTIONS], rows);
}

/** @type {Record<string, string>} */
const ENGINE_TONES = { loaded: "good", loading: "busy", failed: "bad" };

/** @param {EngineGroup[]} groups */
const engineTable = (groups) =>
  table(
    ["Loaded version", "Status", "Engines", "Nodes"],
    groups.map((group) =>
      row(
        JSON.stringify([group.model_ref, group.status, group.availability, group.wanted]),
        h(
          "div",
          {},
          group.model_ref ? modelLink(group.model_ref) : "Unknown",
          group.detail && h("p.muted", {}, `${group.name}: ${group.detail}`),
        ),
        h(
          "span.row",
          {},
          liveBadge(
            group.status === "needs_restart" ? "needs a restart" : words(group.status),
            ENGINE_TONES[group.status] ?? "warn",
          ),
          group.availability === "starting" && badge("starting", "busy"),
          group.availability === "unavailable" && badge("unavailable", "bad"),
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
      h("div.row.push", {}, h("span", { role: "status" }, statusBadge(pin)), serving(pin)),
      ...remedyButtons(pin),
      promoteButton(pin),
      readOnly ? h("small", {}, readOnly) : updateButton(pin),
      !readOnly && action("Delete", () => deletePin(pin)),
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
      "Engines that reloads may take": pin.max_reloading === "100%" ? null : pin.max_reloading,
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
