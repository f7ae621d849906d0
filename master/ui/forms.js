// Modal forms: their fields, previews and errors, and requests that outlast them.

import { asApiError } from "./api.js";
import { h, prose, update } from "./dom.js";
import { explain, inFormWords } from "./form-errors.js";
import { refresh, report, select } from "./state.js";
import { bytes, count } from "./widgets.js";

/** @typedef {Record<string, string>} Values */
/** @typedef {{show: import("./links.js").Subject | null, notes?: string[]}} Outcome The details to show afterwards. */

/** An error that the page itself has found in one field. */
export class FieldError extends Error {
  /**
   * @param {string} field Its name.
   * @param {string} message
   */
  constructor(field, message) {
    super(message);
    this.field = field;
  }
}

/**
 * Shows a modal form, which stays open with the error if `submit` fails. If it is closed meanwhile, the request goes on,
 * and the page reports on it without opening anything.
 * @param {{title: string, button: string, destructive?: boolean, content: import("./dom.js").Child[]}} view
 * @param {(values: Values) => Promise<Outcome | void>} submit
 */
export function openForm({ title, button, destructive, content }, submit) {
  const confirm = h(destructive ? "button.danger" : "button.primary", {}, button);
  // Close comes first, so that it has the focus in a confirmation.
  const buttons = h("footer", {}, h("button", { type: "button", onclick: () => dialog.close() }, "Close"), confirm);
  const general = h("p.notice", { role: "alert", "data-error": "" });
  const form = h("form", {}, h("h2", {}, title), ...content, general, buttons);
  const dialog = /** @type {HTMLDialogElement} */ (h("dialog", { "aria-label": title }, form));
  const open = () => document.body.appendChild(dialog).showModal();
  const name = title.replace(/\?$/, "");
  form.onsubmit = async (event) => {
    event.preventDefault();
    if (form.ariaBusy) return;
    form.ariaBusy = "true";
    confirm.textContent = "Working…";
    clearErrors(form);
    try {
      const outcome = await submit(formValues(form));
      if (dialog.open && outcome) select(outcome.show, outcome.notes);
      else refresh();
      // A verdict may be out of date by the time that it is asked for.
      const show = outcome?.show ? () => select(outcome.show, outcome.show?.node ? [] : outcome.notes) : undefined;
      if (!dialog.open) report(form, { text: `${name}: done.`, tone: "good", show });
      dialog.close();
    } catch (error) {
      showError(form, error);
      if (!dialog.open) report(form, { text: `${name}: failed.`, tone: "bad", show: open });
    }
    form.ariaBusy = null;
    confirm.textContent = button;
  };
  form.addEventListener("input", () => clearErrors(form));
  dialog.onclose = () => {
    dialog.remove();
    if (form.ariaBusy) report(form, { text: `${name}: the request goes on while this tab is open.`, tone: "busy" });
  };
  open();
  return form;
}

/** @param {HTMLElement} form */
const formValues = (form) =>
  Object.fromEntries([...form.querySelectorAll("input")].map(({ name, value }) => [name, value.trim()]));

/** @param {HTMLElement} form */
function clearErrors(form) {
  for (const element of form.querySelectorAll("[data-error]")) element.replaceChildren();
  for (const input of form.querySelectorAll("input")) input.ariaInvalid = null;
}

/**
 * Shows each message beside its field, or at the end if the form has no such field.
 * @param {HTMLElement} form
 * @param {unknown} error
 */
function showError(form, error) {
  const messages =
    error instanceof FieldError
      ? [{ field: error.field, text: error.message }]
      : explain(asApiError(error), formValues(form));
  for (const { field, text } of messages) {
    const input = [...form.querySelectorAll("input")].find(({ name }) => name === field);
    const place = form.querySelector(`[data-error="${input?.name ?? ""}"]`);
    if (place?.hasChildNodes()) place.append("\n");
    place?.append(...prose(text));
    if (input) input.ariaInvalid = "true";
  }
  /** @type {HTMLElement | null} */ (form.querySelector("[aria-invalid]"))?.focus();
}

/**
 * @param {string} label
 * @param {string} name
 * @param {string} placeholder
 */
export const field = (label, name, placeholder, attributes = {}) =>
  h(
    "div.field",
    {},
    h("label", {}, label, h("input", { name, placeholder, spellcheck: "false", ...attributes })),
    h("p.error", { role: "alert", "data-error": name }),
  );

/** Closes forms that were opened for something that the page no longer shows. */
export function closeForms() {
  for (const dialog of document.querySelectorAll("dialog")) if (dialog.id !== "details") dialog.close();
}

/** @param {Warning[]} warnings */
export const warningTexts = (warnings) => warnings.map(({ detail }) => `Warning: ${inFormWords(detail)}`);

/**
 * A Preview button and its result, which is discarded when the form changes.
 * @param {(values: Values) => Promise<{summary: string, warnings: Warning[], fit?: Fit}>} dryRun
 */
export function previewRow(dryRun) {
  const result = h("output.muted");
  const onclick = async () => {
    const form = /** @type {HTMLElement} */ (result.closest("form"));
    let isCurrent = true;
    const discard = () => {
      isCurrent = false;
      update(result);
    };
    for (const event of ["input", "submit"]) form.addEventListener(event, discard, { once: true });
    clearErrors(form);
    update(result, "Checking…");
    try {
      const { summary, warnings, fit } = await dryRun(formValues(form));
      if (isCurrent)
        update(result, ...prose([summary, ...fitTexts(fit), ...warningTexts(warnings.slice(0, 3))].join(". ")));
    } catch (error) {
      if (!isCurrent) return;
      update(result);
      showError(form, error);
    }
  };
  return h("div.row", {}, h("button", { type: "button", onclick }, "Preview"), result);
}

/**
 * What a dry run says about space, unless there is enough without an eviction.
 * @param {Fit} [fit]
 */
function fitTexts(fit) {
  const [short] = fit?.short_nodes ?? [];
  return [
    ...(fit && short
      ? [
          `It fits on ${fit.fitting_nodes} of ${count(fit.nodes, "node")}, and ${short.node_id} lacks ${bytes(short.lacking_bytes)}`,
        ]
      : []),
    ...(fit?.evictions.length ? [`Copies of ${count(fit.evictions.length, "other version")} would be evicted`] : []),
  ];
}
