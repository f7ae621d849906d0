// Copies of models: their state and use, as the views of a model and of a node show them.

import { deleteCopy } from "./actions.js";
import { h } from "./dom.js";
import { state } from "./state.js";
import {
  ACTIONS,
  action,
  ago,
  badge,
  byUrgency,
  bytes,
  count,
  link,
  liveBadge,
  modelLink,
  outcome,
  pagedTable,
  row,
} from "./widgets.js";

/** @type {Record<string, string | undefined>} The holds whose details name nodes or jobs, in a word. */
const SHORT_HOLDS = { job: "job", in_use: "use", link: "link", unknown_use: "unknown use" };

const unknown = () => h("small", {}, "unknown");

/**
 * Only the leader knows the usage.
 * @param {ModelBase} model
 */
const usageOf = ({ usage }) => (state.problem ? undefined : usage);

/** @param {ModelBase} model */
export function lastUse(model) {
  const { nodes_in_use, last_used_at } = usageOf(model) ?? {};
  if (nodes_in_use) return h("small", {}, `now, on ${count(nodes_in_use, "node")}`);
  return last_used_at ? ago(last_used_at) : unknown();
}

/**
 * What keeps a version from being pruned.
 * @param {ModelBase} model
 * @param {boolean} isShort
 */
export function keptBy(model, isShort) {
  const holds = usageOf(model)?.kept_by;
  if (!holds) return unknown();
  const title = holds.map(({ detail }) => detail).join(", ");
  // A pin's version usually has a branch or tag too, which adds nothing.
  const isPinned = holds.some(({ kind }) => kind === "pin");
  const short = holds
    .filter(({ kind }) => !isPinned || kind !== "name")
    .map(({ kind, detail }) => SHORT_HOLDS[kind] ?? detail)
    .join(", ");
  return h("small.wrap", { title }, (isShort ? short : title) || "nothing");
}

/** @param {Copy} copy */
function stateBadge(copy) {
  if (copy.node_down) return badge("node down");
  if (copy.stopped) return badge("stopped");
  return (["planned", "acquiring"].includes(copy.state) ? liveBadge : badge)(copy.state);
}

/** @param {Copy} copy */
function copyUse({ state: phase, in_use, last_used_at }) {
  if (phase !== "staged") return null;
  if (state.problem || !last_used_at) return unknown();
  return in_use ? h("small", {}, "now") : ago(last_used_at);
}

/**
 * @param {"Node" | "Model"} by What tells the copies apart.
 * @param {number} size Rows per page.
 * @param {(Copy & {model: Model})[]} copies
 */
export function copyTable(by, size, copies) {
  const headings = [...(by === "Node" ? [by] : [by, "Size"]), "State", "Last use", "Path or error", ACTIONS];
  return pagedTable("details", size, headings, byUrgency(copies), ({ model, ...copy }) =>
    row(
      JSON.stringify([model.model_ref, copy.node_id]),
      ...(by === "Node"
        ? [link({ node: copy.node_id }, copy.node_id)]
        : [modelLink(model.model_ref), bytes(model.total_size_bytes)]),
      stateBadge(copy),
      copyUse(copy),
      outcome(copy),
      !copy.needed && action("Delete", () => deleteCopy(model, copy)),
    ),
  );
}
