// The dialogs that change pins.

import { asApiError, get, post, remove } from "./api.js";
import { h } from "./dom.js";
import { contentFields, pair, parseContent, parseTargets, sourceField, targetsField } from "./fields.js";
import { FieldError, field, openForm, previewRow, warningTexts } from "./forms.js";
import { may } from "./state.js";
import { count, fullName, labelText } from "./widgets.js";

/** @import {Values} from "./forms.js" */

/** @param {PinSettings} settings */
const targetsText = ({ target_nodes, selector }) => target_nodes?.join(", ") ?? labelText(selector ?? {});

const NEW_PIN = { targets: "", count: "", keep: "", max_reloading: "" };

/** @param {typeof NEW_PIN} values */
const settingsFields = ({ targets, count, keep, max_reloading }) => [
  targetsField(targets),
  pair(
    field("Number of nodes", "count", "All targets", { type: "number", min: 1, value: count }),
    field("Versions to keep", "keep", "2", { type: "number", min: 1, value: keep }),
  ),
  field("Engines that reloads may take", "max_reloading", "25%", { value: max_reloading }),
];

/** @param {Values} values */
function parseMaxReloading({ max_reloading }) {
  if (!max_reloading) return undefined;
  if (/^([1-9]\d{0,5}|([1-9]\d?|100)%)$/.test(max_reloading)) return max_reloading;
  throw new FieldError("max_reloading", "Give a number of engines such as 2, or a share from 1% to 100%");
}

/**
 * The API replaces all settings, so this repeats those that the form does not show.
 * @param {Values} values
 * @param {PinSettings} before
 */
function parseSettings(values, before) {
  const { target_nodes, selector, ...others } = before;
  // A label's value can contain a comma, so unchanged text is not parsed.
  const isUnchanged = (target_nodes || selector) && values.targets === targetsText(before).trim();
  return {
    ...others,
    ...(isUnchanged ? { target_nodes, selector } : parseTargets(values.targets)),
    count: values.count ? Number(values.count) : null,
    keep: values.keep ? Number(values.keep) : null,
  };
}

/**
 * What the pin has for the fields that apply to a source.
 * @param {PinDetails} pin
 */
function contentValues({ request, filters = [], pending, current }) {
  /** @param {string} name A filter is an option such as `--include "*.json"`. */
  const shown = (name) =>
    filters
      .filter((option) => option.startsWith(`--${name} `))
      .map((option) => option.slice(name.length + 3).replace(/^"(.*)"$/, "$1"));
  // Without its request, as after a push, a pin has only its version's name and an abbreviation of its filters.
  const { model, include, exclude, weights } = request ?? {
    model: (pending ?? current).model_ref,
    include: shown("include"),
    exclude: shown("exclude"),
    weights: shown("weights")[0],
  };
  /** @param {string[]} patterns */
  const text = (patterns = []) => patterns.map((it) => (/[\s"]/.test(it) ? JSON.stringify(it) : it)).join(" ");
  const model_id = model?.model_id ?? "";
  return { model_id, revision: "", include: text(include), exclude: text(exclude), weights: weights ?? "" };
}

/** @param {PinDetails} pin */
const settingsValues = ({ settings, max_reloading = "100%" }) => ({
  targets: targetsText(settings),
  count: String(settings.count ?? ""),
  keep: String(settings.keep ?? ""),
  max_reloading,
});

/**
 * Gives the fields that the user has not edited the pin's new values, and returns the labels of those that had changed.
 * @param {HTMLElement} form
 * @param {PinDetails[]} pins Before and after someone else's change.
 */
function rebase(form, ...pins) {
  /** @type {Values[]} */
  const [before, after] = pins.map((pin) => ({ ...contentValues(pin), ...settingsValues(pin) }));
  const changed = [...form.querySelectorAll("input")].filter(({ name }) => before[name] !== after[name]);
  for (const input of changed) if (input.value.trim() === before[input.name].trim()) input.value = after[input.name];
  return changed.map(({ name, labels }) => `${labels?.[0].textContent} is now ${after[name] || "empty"}.`);
}

/** @param {unknown} error */
const isConflict = (error) => asApiError(error).code === "pin_conflict";

/**
 * Changes a pin only if it is still as the confirmation showed it.
 * @param {Pin} pin
 * @param {string} path
 * @param {object} body
 */
async function change(pin, path, body) {
  try {
    return await post(path, { ...body, if_generation: pin.generation });
  } catch (error) {
    if (!isConflict(error)) throw error;
    throw new Error(`${asApiError(error).message}\nClose this form to see the pin as it is now.`, { cause: error });
  }
}

/**
 * @param {string} title
 * @param {string} button
 * @param {import("./dom.js").Child[]} fields
 * @param {(values: Values, dry_run: boolean) => Promise<PinApplied>} apply
 */
function openPinForm(title, button, fields, apply) {
  const preview = previewRow(async (values) => {
    const { outcome, pin, warnings, fit } = await apply(values, true);
    const model = fullName((pin.pending ?? pin.current).model_ref);
    return { summary: `The pin would be ${outcome}: ${model} on ${count(pin.nodes, "node")}`, warnings, fit };
  });
  return openForm({ title, button, content: [...fields, preview] }, async (values) => {
    const { pin, warnings } = await apply(values, false);
    return { show: { pin: pin.name }, notes: warningTexts(warnings) };
  });
}

export function createPin() {
  const name = field("Pin name", "name", "Lowercase, such as chat", { required: true });
  const fields = [name, sourceField(true), ...contentFields(), ...settingsFields(NEW_PIN)];
  openPinForm("Create a pin", "Create pin", fields, async (values, dry_run) => {
    const request = { name: values.name, ...parseContent(values), settings: parseSettings(values, {}), dry_run };
    try {
      return await post("pins", { ...request, max_reloading: parseMaxReloading(values), if_generation: 0 });
    } catch (error) {
      throw isConflict(error)
        ? new FieldError("name", "A pin has this name already. Update it, or choose another")
        : error;
    }
  });
}

/** @param {PinDetails} pin */
export function updatePin(pin) {
  const hint = h("small", {}, "Give a source to deploy another version. Without one, only the settings change.");
  const fields = [
    ...(may("download") ? [hint, sourceField(false), ...contentFields(contentValues(pin))] : []),
    ...settingsFields(settingsValues(pin)),
  ];
  const form = openPinForm(`Update pin ${pin.name}`, "Update pin", fields, async (values, dry_run) => {
    if (!values.source && Object.entries(contentValues(pin)).some(([name, text]) => (values[name] ?? text) !== text)) {
      throw new FieldError("source", "Give the source too: the name, revision and file selection apply to a source");
    }
    const request = {
      name: pin.name,
      ...(values.source && parseContent(values)),
      settings: parseSettings(values, pin.settings),
      max_reloading: parseMaxReloading(values),
    };
    try {
      return await post("pins", { ...request, if_generation: dry_run ? undefined : pin.generation, dry_run });
    } catch (error) {
      const before = pin;
      if (isConflict(error)) pin = await get(`pins/${pin.name}`);
      if (pin.generation === before.generation) throw error;
      const [was, latest] = [before, pin].map(({ pending, current }) => fullName((pending ?? current).model_ref));
      const changes = [...(was === latest ? [] : [`Its version is now ${latest}.`]), ...rebase(form, before, pin)];
      const advice = "What you typed is kept. Check the form, and submit it again.";
      throw new Error(["The pin was changed in the meantime.", ...changes, advice].join(" "), { cause: error });
    }
  });
}

/** @param {PinDetails} pin */
export function deletePin({ name, nodes, engine_health }) {
  const engines = engine_health?.following ?? 0;
  const content = [
    h(
      "p",
      {},
      `Deletes the pin's settings and history, and its links on ${count(nodes, "node")}. Its jobs are canceled.`,
    ),
    h("p", {}, "Its models stay on the nodes until they are deleted or evicted, but it can no longer be rolled back."),
    engines > 0 && h("p.notice.warn", {}, `It is followed by ${count(engines, "engine")}, which will get no updates.`),
    h("p.notice.warn", {}, "An engine that loads the pin's path cannot start afterwards."),
  ];
  openForm({ title: `Delete pin ${name}?`, button: "Delete pin", destructive: true, content }, async () => {
    await remove(`pins/${name}`).catch((error) => {
      // An earlier attempt may have succeeded without a response.
      if (asApiError(error).code !== "pin_not_found") throw error;
    });
    return { show: null };
  });
}

/**
 * @param {Pin} pin
 * @param {PinVersion} version The current version abandons a pending update.
 */
export function rollBackPin(pin, version) {
  const missing = pin.nodes - version.staged_nodes;
  const content = [
    h("p", {}, `Nodes will link to ${fullName(version.model_ref)}. Running engines are not restarted.`),
    pin.pending && h("p", {}, `The update to ${fullName(pin.pending.model_ref)} is abandoned.`),
    missing > 0 &&
      h(
        "p.notice.warn",
        {},
        `It is missing on ${count(missing, "node")}. A node keeps its link until it has this version.`,
      ),
  ];
  openForm({ title: `Roll back pin ${pin.name}?`, button: "Roll back", content }, async () => {
    await change(pin, `pins/${pin.name}/rollback`, { to: version.model_ref });
    return { show: { pin: pin.name } };
  });
}

/** @param {Pin} pin It has a held update. */
export function promotePin(pin) {
  const { model_ref, staged_nodes } = pin.pending ?? pin.current;
  const content = [
    h("p", {}, `Nodes will link to ${fullName(model_ref)}. Running engines are not restarted.`),
    staged_nodes < pin.nodes &&
      h("p.notice.warn", {}, `It is missing on ${count(pin.nodes - staged_nodes, "node")}, so the switch may wait.`),
  ];
  openForm({ title: `Promote the update of pin ${pin.name}?`, button: "Promote", content }, async () => {
    await change(pin, "pins", { name: pin.name, settings: pin.settings, hold: false });
    return { show: { pin: pin.name } };
  });
}

/**
 * Why no further engine reloads, if that is so.
 * @param {PinDetails} pin
 */
export function stopReason({ reloads_stopped, engine_health }) {
  if (reloads_stopped) return `Reloads have stopped after a failure of ${reloads_stopped}`;
  return engine_health?.budget_spent && "Reloads wait, because they have made as many engines unavailable as they may";
}

/** @param {PinDetails} pin Its rollout has stopped or spent its budget. */
export function resumePin(pin) {
  const content = [
    h(
      "p",
      {},
      `Engines will try ${fullName(pin.current.model_ref)} again. If that version is at fault, roll back instead.`,
    ),
    h("p.notice.warn", {}, stopReason(pin)),
  ];
  openForm({ title: `Resume the rollout of pin ${pin.name}?`, button: "Resume", content }, async () => {
    await change(pin, "pins", { name: pin.name, settings: pin.settings, resume_reloads: true });
    return { show: { pin: pin.name } };
  });
}
