// Modal forms: their fields and errors, and requests that outlast them.

import { asApiError } from "./api.js";
import { h, reveal } from "./dom.js";
import { explain } from "./form-errors.js";
import { prose } from "./messages.js";
import { refresh, report, select } from "./state.js";

/** @typedef {Record<string, string>} Values */
/** @typedef {{show: import("./links.js").Subject | null, note?: Note}} Outcome The details to show afterwards. */

/**
 * @typedef {object} FormView
 * @property {string} title
 * @property {string} button
 * @property {boolean} [destructive]
 * @property {import("./dom.js").Child[]} content
 * @property {() => Promise<import("./dom.js").Child[]>} [check] Asks the masters for the rest of the content. The button
 *   waits for it, and is replaced by the error if it fails.
 */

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
 * @param {FormView} view
 * @param {(values: Values) => Promise<Outcome | void>} submit
 */
export function openForm({ title, button, destructive, content, check }, submit) {
  const confirm = h(destructive ? "button.danger" : "button.primary", { disabled: Boolean(check) }, button);
  // Close comes first, so that it has the focus in a confirmation.
  const buttons = h("footer", {}, h("button", { type: "button", onclick: () => dialog.close() }, "Close"), confirm);
  const general = h("p.notice", { role: "alert", "data-error": "" });
  const form = h("form", {}, h("h2", {}, title), ...content, general, buttons);
  const dialog = /** @type {HTMLDialogElement} */ (h("dialog", { "aria-label": title }, form));
  const open = () => document.body.appendChild(dialog).showModal();
  const reopen = () => {
    open();
    revealError(form);
  };
  const name = title.replace(/\?$/, "");
  form.onsubmit = async (event) => {
    event.preventDefault();
    if (form.ariaBusy) return;
    form.ariaBusy = "true";
    confirm.textContent = "Working…";
    clearErrors(form);
    try {
      const outcome = await submit(formValues(form));
      if (dialog.open && outcome) select(outcome.show, outcome.note);
      else refresh();
      const show = outcome?.show ? () => select(outcome.show, outcome.note) : undefined;
      const [text, tone] = outcome?.note ? ["done, with a note to read", "warn"] : ["done", "good"];
      if (!dialog.open) report(form, { text: `${name}: ${text}.`, tone, show });
      dialog.close();
    } catch (error) {
      showError(form, error);
      if (!dialog.open) report(form, { text: `${name}: failed.`, tone: "bad", show: reopen });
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
  check?.().then(
    (found) => {
      general.before(h("div.stack", { "aria-live": "polite" }, ...found));
      confirm.removeAttribute("disabled");
    },
    (error) => {
      confirm.remove();
      showError(form, error);
    },
  );
  return form;
}

/** @param {HTMLElement} form */
export const formValues = (form) =>
  Object.fromEntries([...form.querySelectorAll("input")].map(({ name, value }) => [name, value.trim()]));

/** @param {HTMLElement} form */
export function clearErrors(form) {
  for (const element of form.querySelectorAll("[data-error]")) element.replaceChildren();
  for (const input of form.querySelectorAll("input")) input.ariaInvalid = null;
}

/**
 * Shows each message beside its field, or at the end if the form has no such field.
 * @param {HTMLElement} form
 * @param {unknown} error
 */
export function showError(form, error) {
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
  revealError(form);
}

/** @param {HTMLElement} form */
function revealError(form) {
  /** @type {HTMLElement | null} */ (form.querySelector("[aria-invalid]"))?.focus();
  reveal(form.querySelector("[data-error]:not(:empty)"));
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
