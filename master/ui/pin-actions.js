// The confirmations that change a pin as it was shown: delete, roll back, promote, confirm and resume.

import { asApiError, get, post, remove } from "./api.js";
import { h } from "./dom.js";
import { openForm } from "./forms.js";
import { count, fullName, isSame, some } from "./widgets.js";

const CHANGED =
  "The pin was changed or replaced meanwhile, so nothing was done. Close this form to see it as it is now.";

/**
 * Fails unless the pin is still as a confirmation showed it. A pin that is created again has another generation.
 * @param {Pin} pin
 * @returns {Promise<PinDetails>}
 */
async function unchanged({ name, generation }) {
  const now = await get(`pins/${name}`);
  if (now.generation !== generation) throw new Error(CHANGED);
  return now;
}

/**
 * Changes a pin only if it is still as the confirmation showed it.
 * @param {Pin} pin
 * @param {string} path
 * @param {object} body
 */
async function change(pin, path, body) {
  // The masters ignore `if_generation` in a request that keeps the versions and settings, such as one to resume.
  await unchanged(pin).catch((error) => {
    if (!asApiError(error).transient) throw error;
  });
  try {
    await post(path, { ...body, if_generation: pin.generation });
  } catch (error) {
    if (asApiError(error).code !== "pin_conflict") throw error;
    throw new Error(`${asApiError(error).message}\nClose this form to see the pin as it is now.`, { cause: error });
  }
  return { show: { pin: pin.name } };
}

/** @param {PinDetails} pin */
export function deletePin(pin) {
  const { name, nodes, engine_health } = pin;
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
    await remove(`pins/${name}?if_generation=${pin.generation}`).catch((error) => {
      const { code } = asApiError(error);
      if (code === "pin_conflict") throw new Error(CHANGED, { cause: error });
      // An earlier attempt may have succeeded without a response.
      if (code !== "pin_not_found") throw error;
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
  openForm({ title: `Roll back pin ${pin.name}?`, button: "Roll back", content }, () =>
    change(pin, `pins/${pin.name}/rollback`, { to: version.model_ref }),
  );
}

/** @param {Pin} pin It has a held update. */
export function promotePin(pin) {
  const { model_ref, staged_nodes } = pin.pending ?? pin.current;
  const content = [
    h("p", {}, `Nodes will link to ${fullName(model_ref)}. Running engines are not restarted.`),
    staged_nodes < pin.nodes &&
      h("p.notice.warn", {}, `It is missing on ${count(pin.nodes - staged_nodes, "node")}, so the switch may wait.`),
  ];
  openForm({ title: `Promote the update of pin ${pin.name}?`, button: "Promote", content }, () =>
    change(pin, "pins", { name: pin.name, settings: pin.settings, hold: false }),
  );
}

/**
 * Shows what the nodes link now, which only the pin's own details have.
 * @param {PinDetails} pin It was restored from a backup.
 */
export function confirmPin(pin) {
  const version = (pin.links_good_version && pin.good_version) || pin.current.model_ref;
  const content = [
    h(
      "p",
      {},
      `Nodes will link to the backup's version, ${fullName(version)}, and engines that follow the pin reload.`,
    ),
    pin.pending &&
      h("p", {}, `Its update to ${fullName(pin.pending.model_ref)} ${pin.held ? "stays held" : "goes on"}.`),
    h("p", {}, "To keep a newer version, update the pin instead."),
  ];
  const check = async () => {
    const { links = [], silent_nodes = [] } = (await unchanged(pin)).unconfirmed ?? {};
    return [
      ...links.map(({ model_ref, nodes }) =>
        h(
          isSame(model_ref, version) ? "p" : "p.notice.warn",
          {},
          `${fullName(model_ref)} is linked on `,
          ...some(nodes, String),
        ),
      ),
      silent_nodes.length > 0 && h("p.notice.warn", {}, "The link is unknown on ", ...some(silent_nodes, String)),
    ];
  };
  openForm({ title: `Confirm pin ${pin.name}?`, button: "Confirm", content, check }, () =>
    change(pin, `pins/${pin.name}/confirm`, {}),
  );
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
  openForm({ title: `Resume the rollout of pin ${pin.name}?`, button: "Resume", content }, () =>
    change(pin, "pins", { name: pin.name, settings: pin.settings, resume_reloads: true }),
  );
}
