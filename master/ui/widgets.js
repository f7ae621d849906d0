// Formatting and the elements that several views share.

import { h } from "./dom.js";
import { prose } from "./messages.js";
import { fragmentFor, may, redraw, state } from "./state.js";

/** @import {Child} from "./dom.js" */

/** @type {Record<string, string | undefined>} */
const TONES = {
  up: "good",
  staged: "good",
  completed: "good",
  seeding: "busy",
  replicating: "busy",
  acquiring: "busy",
  suspected: "warn",
  draining: "warn",
  cordoned: "warn",
  "node down": "warn",
  down: "bad",
  revoked: "bad",
  failed: "bad",
};

export const number = new Intl.NumberFormat("en").format;

/**
 * @param {number} value
 * @param {string} noun
 */
export const count = (value, noun) => `${number(value)} ${noun}${value === 1 ? "" : "s"}`;

/** @param {number} value */
export function bytes(value) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
  const power = Math.min(Math.floor(Math.log2(Math.max(value, 1)) / 10), units.length - 1);
  return `${(value / 1024 ** power).toFixed(power ? 1 : 0)} ${units[power]}`;
}

/** @param {number} seconds */
export function duration(seconds) {
  if (seconds < 90) return `${Math.max(0, Math.round(seconds))} s`;
  if (seconds < 90 * 60) return `${Math.round(seconds / 60)} min`;
  return seconds < 48 * 3600 ? `${Math.round(seconds / 3600)} h` : `${Math.round(seconds / 86_400)} d`;
}

/** @param {number} ms */
export const took = (ms) => (ms < 10_000 ? `${(ms / 1000).toFixed(1)} s` : duration(ms / 1000));

/** @param {{source?: string, source_file?: string}} origin A job or a model. */
export const sourceText = ({ source, source_file = "" }) => source && source + source_file;

/** @param {string} time RFC 3339. */
export const ago = (time) => h("small", { title: time }, `${duration((Date.now() - Date.parse(time)) / 1000)} ago`);

/** @param {string} name A name from the API, such as `rolled_back`. */
export const words = (name) => name.replaceAll("_", " ");

/**
 * The first few items, and the number of the others.
 * @template T
 * @param {T[]} items
 * @param {(item: T) => Child} show
 */
export const some = (items, show, limit = 3) => [
  ...items.slice(0, limit).flatMap((item, index) => [index > 0 && ", ", show(item)]),
  items.length > limit && ` and ${number(items.length - limit)} more`,
];

/**
 * A link to the details of a job, model, pin or node.
 * @param {import("./links.js").Subject} subject
 * @param {Child} text
 */
export const link = (subject, text) =>
  h("a", { href: fragmentFor(subject), "data-key": JSON.stringify(subject) }, text);

/**
 * @param {ModelRef} model
 * @param {string} [label] The version as it was requested.
 */
export const modelLink = (model, label) =>
  link({ model }, label ? h("span.wrap", { title: fullName(model) }, label) : shortName(model));

/** @param {Record<string, Child | Child[]>} entries Those without a value are omitted. */
export const facts = (entries) =>
  h(
    "dl",
    {},
    ...Object.entries(entries).map(
      ([name, value]) => value && h("div", { "data-key": name }, h("dt", {}, name), h("dd", {}, ...[value].flat())),
    ),
  );

/** @param {Record<string, string>} labels */
export const labelText = (labels) =>
  Object.entries(labels)
    .map((pair) => pair.join("="))
    .join(", ");

/** @param {ModelRef} model */
export const fullName = (model) => `${model.model_id}@${model.revision} (${model.provider}, ${model.format})`;

/** @type {(a: ModelRef, b: ModelRef | undefined) => boolean} */
export const isSame = (a, b) =>
  a.revision === b?.revision && a.model_id === b.model_id && a.format === b.format && a.provider === b.provider;

/**
 * Abbreviates a commit hash and the digest of a file selection that may follow it.
 * @param {ModelRef} model
 */
const shortName = (model) =>
  h(
    "span.wrap",
    { title: fullName(model) },
    model.model_id,
    " ",
    h("small", {}, model.revision.replace(/^([\da-f]{7})[\da-f]{33}(?:(-[\da-f]{4})[\da-f]{8})?$/, "$1$2")),
  );

/** @param {string} text */
export const badge = (text, tone = TONES[text] ?? "") => h(`span.badge.${tone}`, {}, text);

/**
 * A status that can change without the page learning of it while its data is not live.
 * @param {string} text
 * @param {string} [tone]
 */
export const liveBadge = (text, tone) => (state.problem ? badge(`last seen ${text}`, "") : badge(text, tone));

/** @param {number} bytesPerSecond */
export const rate = (bytesPerSecond) => (bytesPerSecond && !state.problem ? `${bytes(bytesPerSecond)}/s` : "–");

/** @param {string | null | undefined} text */
export const errorText = (text) => h("p.error", {}, ...prose(text ?? ""));

/** @param {string} text */
export const empty = (text) => h("p.empty", {}, text);

/**
 * @param {string} label
 * @param {number} fill 0 to 1.
 * @param {string} status A status or a tone.
 */
export const bar = (label, fill, status) =>
  h(`div.bar.${TONES[status] ?? status}`, {
    role: "progressbar",
    "aria-label": label,
    "aria-valuenow": Math.floor(fill * 100),
    fill,
  });

/**
 * A button that changes the cluster. It is absent if the token does not allow it, and disabled while the cluster cannot
 * carry it out.
 * @param {string} label
 * @param {() => void} onclick
 * @param {Parameters<typeof may>[0]} needs
 */
export function action(label, onclick, needs = "change", style = "") {
  const lacksNode = needs === "download" && !state.data?.nodes.some(({ status }) => status === "up");
  const problem = state.problem || (lacksNode ? "No node is up to read a source." : "");
  const attributes = { onclick, "data-key": label, disabled: Boolean(problem), title: problem || undefined };
  return may(needs) && h(`button.${style}`, attributes, label);
}

/** The heading of a column of actions, which is left out while no row has one. */
export const ACTIONS = "Actions";

/**
 * @param {string} key
 * @param {...Child} cells
 */
export const row = (key, ...cells) => h("tr", { "data-key": key }, ...cells.map((cell) => h("td", {}, cell)));

/**
 * @param {Child[]} headings
 * @param {HTMLElement[]} rows
 */
export function table(headings, rows) {
  const cells = headings.map((heading) => {
    if (heading === ACTIONS && !rows.some((row) => row.querySelector("button"))) return h("td");
    return heading instanceof HTMLTableCellElement ? heading : h("th", {}, heading);
  });
  // A narrow screen has no headings, and plain values would mean nothing without them.
  for (const { children } of rows) {
    for (const [column, cell] of [...children].entries())
      if (cell.firstChild instanceof Text || (cell.textContent && cell.firstChild?.nodeName === "SMALL"))
        cell.setAttribute("data-label", cells[column].textContent ?? "");
  }
  return h("table", {}, h("thead", {}, h("tr", {}, ...cells)), h("tbody", {}, ...rows));
}

/**
 * Page controls. Moves to the last page if the list has shrunk below the current one.
 * @param {keyof typeof state.pages} list
 * @param {number} size Rows per page.
 * @param {number} total
 * @param {() => void} onchange
 */
export function pager(list, size, total, onchange) {
  const last = Math.max(0, Math.ceil(total / size) - 1);
  const page = Math.min(state.pages[list], last);
  state.pages[list] = page;
  /** @type {(label: string, target: number) => HTMLElement} */
  const button = (label, target) => {
    const onclick = () => {
      state.pages[list] = target;
      onchange();
    };
    return h("button", { onclick, disabled: target < 0 || target > last }, label);
  };
  const range = `${number(page * size + 1)}–${number(Math.min(total, (page + 1) * size))} of ${number(total)}`;
  return last > 0 && h("footer", {}, h("small", {}, range), button("Previous", page - 1), button("Next", page + 1));
}

/**
 * @template T
 * @param {keyof typeof state.pages} list
 * @param {number} size Rows per page.
 * @param {Child[]} headings
 * @param {T[]} items
 * @param {(item: T) => HTMLElement} toRow
 */
export function pagedTable(list, size, headings, items, toRow) {
  const controls = pager(list, size, items.length, redraw);
  const start = state.pages[list] * size;
  return h("div", {}, table(headings, items.slice(start, start + size).map(toRow)), controls);
}

/**
 * Placements in the order an operator needs them: failures first.
 * @template {Placement} T
 * @param {T[]} placements
 */
export function byUrgency(placements) {
  const order = ["failed", "acquiring", "planned", "staged"];
  return placements.toSorted((a, b) => order.indexOf(a.state) - order.indexOf(b.state));
}

/** @param {Placement} placement */
export const outcome = ({ last_error, local_path }) =>
  last_error ? errorText(last_error) : h("p.muted.wrap", {}, local_path);
