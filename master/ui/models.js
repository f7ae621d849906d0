// The grid of models and nodes, and the copies of one model.

import { deleteModel, verifyModel } from "./actions.js";
import { copyTable, keptBy, lastUse } from "./copies.js";
import { h } from "./dom.js";
import { matchesFilter } from "./nodes.js";
import { newestFirst, roleBadges, versionLink } from "./pins.js";
import { MODELS_PER_PAGE, refresh, state } from "./state.js";
import {
  ACTIONS,
  action,
  bytes,
  count,
  empty,
  facts,
  fullName,
  isSame,
  link,
  modelLink,
  number,
  pager,
  row,
  sourceText,
  table,
} from "./widgets.js";

/** With more nodes, each cell stands for several. */
const MAX_COLUMNS = 40;
const MAX_NAMED_COLUMNS = 12;

/** The characters of `GridRow.states`. A cell shows the first kind that any of its nodes has. */
const KINDS = [
  { pattern: /f/g, name: "failed", tone: "bad", symbol: "✕" },
  { pattern: /\d/g, name: "transferring", tone: "busy", symbol: "↓" },
  { pattern: /p/g, name: "waiting", tone: "", symbol: "…" },
  { pattern: /u/g, name: "node down", tone: "warn", symbol: "!" },
  { pattern: /s/g, name: "staged", tone: "good", symbol: "✓" },
];

export const legend = () =>
  KINDS.toReversed().map(({ name, tone, symbol }) =>
    h("span", {}, h(`span.cell.${tone}`, { fill: 0.5 }, symbol), name),
  );

/** @param {string} states */
function describe(states) {
  const parts = KINDS.flatMap(({ pattern, name }) => {
    const found = states.match(pattern);
    return found ? [`${number(found.length)} ${name}`] : [];
  });
  return parts.join(", ") || "no copy";
}

/** @typedef {{name: string, indexes: number[]}} Column */

/**
 * @param {GridRow} model
 * @param {Column} column
 */
function cell(model, { name, indexes }) {
  const states = indexes.map((index) => model.states[index]).join("");
  const kind = KINDS.find(({ pattern }) => states.match(pattern));
  const tenths = Math.min(10, ...(states.match(/\d/g) ?? []).map(Number));
  const partial = kind?.name === "staged" && states.includes(".");
  return h(
    `span.cell.${kind?.tone ?? ""}`,
    { title: `${name}: ${describe(states)}`, fill: tenths / 10 },
    partial ? "◐" : kind?.symbol,
  );
}

/**
 * The ids without the parts that all of them start or end with, such as a domain, a subnet or a port.
 * @param {string[]} ids
 */
function distinctParts(ids) {
  let parts = ids.map((id) => id.split(/(?<=[.:-])/));
  /** @type {(at: number) => boolean} */
  const isShared = (at) => parts.every((own) => own.length > 1 && own.at(at) === parts[0].at(at));
  while (isShared(-1)) parts = parts.map((own) => own.slice(0, -1));
  while (isShared(0)) parts = parts.map((own) => own.slice(1));
  return ids.length > 1 ? parts.map((own) => own.join("").replace(/[.:-]$/, "")) : ids;
}

/** @param {NodeView[]} nodes */
function gridColumns(nodes) {
  const shown = [...nodes.keys()].filter((index) => matchesFilter(nodes[index]));
  const width = Math.ceil(shown.length / MAX_COLUMNS);
  /** @type {Column[]} */
  const columns = [];
  for (let start = 0; start < shown.length; start += width) {
    const indexes = shown.slice(start, start + width);
    const ids = indexes.map((index) => nodes[index].node_id);
    columns.push({ indexes, name: ids.length > 1 ? `${ids[0]} to ${ids.at(-1)}` : ids[0] });
  }
  if (shown.length === 0 || shown.length > MAX_NAMED_COLUMNS) {
    return {
      columns,
      heading:
        count(shown.length, state.filters.nodes ? "matching node" : "node") + (width > 1 ? `, ${width} per cell` : ""),
    };
  }
  const short = distinctParts(columns.map(({ name }) => name));
  const names = columns.map(({ name }, i) => h("span", { title: name }, short[i]));
  return { columns, heading: h("div.cells", {}, ...names) };
}

/** @type {(key: string, title: Node | string) => HTMLElement} */
const groupRow = (key, title) => h("tr", { "data-key": key }, h("th", { colspan: 7 }, title));

/**
 * The masters refuse to delete a version that a pin or an unfinished job needs.
 * @param {ModelBase} model
 */
const isNeeded = ({ usage }) => usage?.kept_by.some(({ kind }) => kind === "pin" || kind === "job");

/** @param {Data} data */
export function modelGrid({ models, matching_models, nodes, pins }) {
  if (matching_models === 0) return empty(state.filters.models ? "No model matches the filter." : "No models yet.");
  const { columns, heading } = gridColumns(nodes);
  /** @type {(model: GridRow, group: string, name: Node) => HTMLElement} */
  const modelRow = (model, group, name) =>
    row(
      `${group} ${fullName(model.model_ref)}`,
      name,
      bytes(model.total_size_bytes),
      number(model.states.match(/s/g)?.length ?? 0),
      lastUse(model),
      keptBy(model, true),
      h(
        "div.cells",
        { role: "img", "aria-label": describe(model.states) },
        ...columns.map((column) => cell(model, column)),
      ),
      h(
        "div.row",
        {},
        model.states.includes("s") && action("Verify", () => verifyModel(model)),
        !isNeeded(model) && action("Delete", () => deleteModel(model)),
      ),
    );
  const unpinned = new Set(models);
  const rows = pins.flatMap((pin) => {
    const own = newestFirst(pin).flatMap((version) => {
      const model = models.find(({ model_ref }) => isSame(model_ref, version.model_ref));
      if (!model) return [];
      unpinned.delete(model);
      const name = h("span.push", {}, versionLink(pin, model.model_ref));
      return modelRow(model, pin.name, h("div.row", {}, name, roleBadges(pin, version)));
    });
    return own.length > 0 ? [groupRow(pin.name, link({ pin: pin.name }, `Pin ${pin.name}`)), ...own] : [];
  });
  if (rows.length > 0 && unpinned.size > 0) rows.push(groupRow("", "Other models"));
  for (const model of unpinned) rows.push(modelRow(model, "", modelLink(model.model_ref)));
  return h(
    "div",
    {},
    table(["Model", "Size", "Copies", "Last use", "Kept by", heading, ACTIONS], rows),
    pager("models", MODELS_PER_PAGE, matching_models, refresh),
  );
}

/** @param {Model} model */
export function modelDetails(model) {
  const copies = model.placements.map((copy) => ({ ...copy, model }));
  const digest = model.root ? `root digest ${model.root}` : "not fully downloaded";
  return [
    h("small", {}, `${count(model.files, "file")} · ${bytes(model.total_size_bytes)} · ${digest}`),
    facts({ Source: sourceText(model), "Last use": lastUse(model), "Kept by": keptBy(model, false) }),
    ...description().map((text) => h("small", {}, text)),
    ...(state.details.signers ?? []).map((signer) => h("small", {}, `signed by ${signer}`)),
    h("div.scroll", {}, copyTable("Node", 12, copies)),
  ];
}

/**
 * What the open model's files say about it.
 * @returns {string[]}
 */
function description() {
  const { architecture, components = [], incomplete = [] } = state.details.summary ?? {};
  const compact = new Intl.NumberFormat("en", { notation: "compact", maximumFractionDigits: 1 });
  const parts = components.map(({ name, format, parameters, precision }) => {
    const facts = [parameters && `${compact.format(parameters)} parameters`, precision, format];
    return `${name}: ${facts.filter(Boolean).join(", ")}`;
  });
  const warnings = [...incomplete.map((why) => `incomplete: ${why}`), state.details.checksum_mismatch];
  return [architecture, ...parts, ...warnings].flatMap((text) => text ?? []);
}
