// Modal forms, and the fields that jobs and pins share.

import { asApiError } from "./api.js";
import { h } from "./dom.js";
import { refresh, select, state } from "./state.js";

/** @typedef {Record<string, string>} Values */
/** @typedef {{show: import("./links.js").Subject, notes?: string[]}} Outcome The details to open afterwards. */

/**
 * Shows a modal form, which stays open with the error if `submit` fails.
 * @param {{title: string, button: string, destructive?: boolean, content: import("./dom.js").Child[]}} view
 * @param {(values: Values) => Promise<Outcome | void>} submit
 */
export function openForm({ title, button, destructive, content }, submit) {
  const error = h("p.notice", { role: "alert" });
  const confirm = h(destructive ? "button.danger" : "button.primary", {}, button);
  // Close comes first, so that it has the focus in a confirmation.
  const buttons = h("footer", {}, h("button", { type: "button", onclick: () => dialog.close() }, "Close"), confirm);
  const form = h("form", {}, h("h2", {}, title), ...content, error, buttons);
  const dialog = /** @type {HTMLDialogElement} */ (h("dialog", { "aria-label": title }, form));
  form.onsubmit = async (event) => {
    event.preventDefault();
    if (form.ariaBusy) return;
    form.ariaBusy = "true";
    confirm.textContent = "Working…";
    error.textContent = "";
    try {
      const outcome = await submit(formValues(form));
      dialog.close();
      if (outcome) select(outcome.show, outcome.notes);
      else refresh();
    } catch (cause) {
      error.textContent = asApiError(cause).message;
      if (!dialog.open && state.data) document.body.appendChild(dialog).showModal();
    }
    form.ariaBusy = null;
    confirm.textContent = button;
  };
  form.addEventListener("input", () => error.replaceChildren());
  dialog.onclose = () => dialog.remove();
  document.body.appendChild(dialog).showModal();
  return form;
}

/** @param {HTMLElement} form */
const formValues = (form) =>
  Object.fromEntries([...form.querySelectorAll("input")].map(({ name, value }) => [name, value.trim()]));

/**
 * @param {string} label
 * @param {string} name
 * @param {string} placeholder
 */
export const field = (label, name, placeholder, attributes = {}) =>
  h("label", {}, label, h("input", { name, placeholder, spellcheck: "false", ...attributes }));

/** Closes forms that were opened for something that the page no longer shows. */
export function closeForms() {
  for (const dialog of document.querySelectorAll("dialog")) if (dialog.id !== "details") dialog.close();
}

/**
 * A Preview button and its result, which is discarded when the form changes.
 * @param {(values: Values) => Promise<{summary: string, warnings: Warning[]}>} dryRun
 */
export function previewRow(dryRun) {
  const result = h("output.muted");
  const onclick = async () => {
    const form = /** @type {HTMLElement} */ (result.closest("form"));
    let isCurrent = true;
    const discard = () => {
      isCurrent = false;
      result.textContent = "";
    };
    form.addEventListener("input", discard, { once: true });
    result.textContent = "Checking…";
    let text;
    try {
      const { summary, warnings } = await dryRun(formValues(form));
      text = [summary, ...warnings.slice(0, 3).map((warning) => warning.detail)].join(". Warning: ");
    } catch (error) {
      text = asApiError(error).message;
    }
    if (isCurrent) result.textContent = text;
  };
  return h("div.row", {}, h("button", { type: "button", onclick }, "Preview"), result);
}

/** @param {boolean} required */
export function sourceField(required) {
  const below = state.data?.caller.scope?.sources.join(", ");
  const hint = below ? `Below ${below}` : "hf://org/name, s3://bucket/prefix, a URL or a path on a node";
  return field("Source", "source", hint, { required });
}

export const targetsField = (value = "") =>
  field("Targets", "targets", "All nodes; or comma-separated labels (pool=a) or node ids", { value });

/** The fields that select and name a source's files. */
export const contentFields = ({ include = "", exclude = "", weights = "" } = {}) => [
  pair(
    field("Model name", "model_id", "Taken from the source"),
    field("Revision", "revision", "Branch, tag or commit; or a name"),
  ),
  pair(
    field("Include", "include", "All files; or *.safetensors *.json", { value: include }),
    field("Exclude", "exclude", "No files", { value: exclude }),
  ),
  field("Weights", "weights", "All formats; or auto, safetensors, gguf:Q4_K_M", { value: weights }),
];

/** @param {...Node} fields */
export const pair = (...fields) => h("div.pair", {}, ...fields);

/** @param {string} text */
export function parseTargets(text) {
  const terms = text
    .split(",")
    .map((term) => term.trim())
    .filter(Boolean);
  const labels = terms.map((term) => term.match(/^(.+?)\s*=\s*(.*)$/)).filter((match) => match !== null);
  const selector = Object.fromEntries(labels.map(([, key, value]) => [key, value]));
  if (labels.length > 0 && Object.keys(selector).length < terms.length) {
    throw new Error("Targets must be either node ids or labels with distinct keys, such as pool=a, rack=r1");
  }
  return labels.length === terms.length ? { selector } : { target_nodes: terms };
}

/** @param {string} text Patterns between spaces. One that contains a space is in double quotes. */
const parsePatterns = (text) =>
  [...text.matchAll(/"((?:[^"\\]|\\.)*)"|\S+/g)].map(([word, quoted]) => quoted?.replace(/\\(.)/g, "$1") ?? word);

/** Each pattern captures a repository, the revision that the source already names, and the rest. */
const VERSIONED_SOURCES = [
  { pattern: /^(hf:\/\/[^/]+\/[^/@]+)(?:@(refs\/(?:pr|convert)\/[^/]+|[^/]*))?(.*)$/i, separator: "@" },
  {
    pattern:
      /^(https?:\/\/(?:(?:www\.)?huggingface|hf)\.co\/[^/]+\/[^/?#]+?)(?:\.git)?(?:\/(?:tree|blob|resolve|commit)\/([^/?#]+)|\/?(?=[?#]|$))(.*)$/i,
    separator: "/tree/",
  },
  { pattern: /^(oci:\/\/[^/]+\/[^:@]+?)(?:[:@]([^/]+))?\/?()$/i, separator: ":" },
];

/**
 * A hub's or registry's source that selects `revision`, or null for other sources, whose revision is only a name.
 * @param {string} source
 * @param {string} revision
 */
function atRevision(source, revision) {
  for (const { pattern, separator } of VERSIONED_SOURCES) {
    const [, repository, named, rest] = source.match(pattern) ?? [];
    if (!repository) continue;
    if (!named && separator === ":" && revision.startsWith("sha256:")) return `${repository}@${revision}`;
    if (!named) return repository + separator + encodeURIComponent(revision) + rest;
    if ([revision, encodeURIComponent(revision)].includes(named)) return source;
    throw new Error(`The source names the revision ${named}, but Revision is ${revision}. Remove one of them`);
  }
  return null;
}

/**
 * The request's fields for `sourceField` and `contentFields`.
 * @param {Values} values
 */
export function parseContent({ source, include, exclude, weights, model_id, revision }) {
  const selected = revision ? atRevision(source, revision) : null;
  return {
    source: selected ?? source,
    include: parsePatterns(include),
    exclude: parsePatterns(exclude),
    weights: weights || undefined,
    model: { model_id: model_id || undefined, revision: (!selected && revision) || undefined },
  };
}
