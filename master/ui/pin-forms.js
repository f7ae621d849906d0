// The forms that create and update pins.

import { asApiError, get, post } from "./api.js";
import { h } from "./dom.js";
import { contentFields, pair, parseContent, parseTargets, sourceField, targetsField } from "./fields.js";
import { FieldError, field, openForm } from "./forms.js";
import { warningTexts } from "./messages.js";
import { previewRow } from "./preview.js";
import { may } from "./state.js";
import { count, fullName, isSame, labelText } from "./widgets.js";

/** @import {Values} from "./forms.js" */

/** @param {PinSettings} settings */
const targetsText = ({ target_nodes, selector }) => target_nodes?.join(", ") ?? labelText(selector ?? {});

const NEW_PIN = { targets: "", count: "", keep: "", max_reloading: "" };

/** @param {typeof NEW_PIN} values */
const settingsFields = ({ targets, count, keep, max_reloading }) => [
  targetsField(targets),
  pair(
    field("Number of nodes", "count", "All targets", { inputmode: "numeric", value: count }),
    field("Versions to keep", "keep", "2", { inputmode: "numeric", value: keep }),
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
 * @param {Values} values
 * @param {string} name
 */
function parseNumber(values, name) {
  if (!values[name]) return null;
  if (/^[1-9]\d{0,8}$/.test(values[name])) return Number(values[name]);
  throw new FieldError(name, "Give a whole number such as 2, or leave this empty");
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
    count: parseNumber(values, "count"),
    keep: parseNumber(values, "keep"),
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
 * A request's warnings, including one if it takes the place of an update that has not gone live.
 * @param {PinApplied} applied
 * @param {PinDetails} [before]
 */
function warningsOf({ pin, warnings }, before) {
  const update = before?.pending?.model_ref;
  const isKept = [pin.current, pin.pending].some((version) => version && isSame(version.model_ref, update));
  const finishesFirst = !before?.ahead && warnings.some(({ code }) => code === "update_queued");
  if (!update || isKept || finishesFirst) return warningTexts(warnings);
  const detail = `this abandons the ${before.held ? "held" : "pending"} update to ${fullName(update)}`;
  return warningTexts([{ detail }, ...warnings]);
}

/**
 * @param {string} title
 * @param {string} button
 * @param {import("./dom.js").Child[]} fields
 * @param {(values: Values, dry_run: boolean) => Promise<PinApplied & {before?: PinDetails}>} apply
 */
function openPinForm(title, button, fields, apply) {
  const preview = previewRow(async (values) => {
    const applied = await apply(values, true);
    const { outcome, pin, fit, before } = applied;
    const model = fullName((pin.pending ?? pin.current).model_ref);
    const summary = `The pin would be ${outcome}: ${model} on ${count(pin.nodes, "node")}`;
    return { summary, warnings: warningsOf(applied, before), fit };
  });
  return openForm({ title, button, content: [...fields, preview] }, async (values) => {
    const applied = await apply(values, false);
    const warnings = warningsOf(applied, applied.before);
    return { show: { pin: applied.pin.name }, note: warnings.length > 0 ? () => warnings : undefined };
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
const heldText = ({ held, pending }) =>
  held && pending
    ? `The update to ${fullName(pending.model_ref)} is held. Another source abandons it, and goes live without a promotion.`
    : "";

/** @param {PinDetails} pin */
export function updatePin(pin) {
  const hint = h("small", {}, "Give a source to deploy another version. Without one, only the settings change.");
  const held = h("p.notice.warn", {}, heldText(pin));
  const fields = [
    ...(may("download") ? [hint, held, sourceField(false), ...contentFields(contentValues(pin))] : []),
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
      // A preview is about the pin as it is now, whatever has happened since the form was opened.
      const before = dry_run ? await get(`pins/${pin.name}`) : pin;
      return {
        ...(await post("pins", { ...request, if_generation: dry_run ? undefined : pin.generation, dry_run })),
        before,
      };
    } catch (error) {
      const before = pin;
      if (isConflict(error)) pin = await get(`pins/${pin.name}`);
      if (pin.generation === before.generation) throw error;
      held.textContent = heldText(pin);
      const [was, latest] = [before, pin].map(({ pending, current }) => fullName((pending ?? current).model_ref));
      const changes = [...(was === latest ? [] : [`Its version is now ${latest}.`]), ...rebase(form, before, pin)];
      const advice = "What you typed is kept. Check the form, and submit it again.";
      throw new Error(
        ["The pin was changed in the meantime.", ...changes, heldText(pin), advice].filter(Boolean).join(" "),
        { cause: error },
      );
    }
  });
}
