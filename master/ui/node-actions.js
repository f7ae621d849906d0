// The dialogs that change nodes.

import { post } from "./api.js";
import { h } from "./dom.js";
import { drainVerdict } from "./drain-verdict.js";
import { openForm } from "./forms.js";

const CORDONED = "mooncake.distribution/cordoned";

/**
 * Repeating a drain checks the other copies again, and is the only way to learn its progress.
 * @param {NodeView} node
 */
export function drainNode({ node_id, draining }) {
  const text = draining
    ? "Keeps the node draining, and checks whether it can be stopped."
    : "Keeps new jobs off the node, and replicates the models that no other node has. Nothing is deleted.";
  const [title, button] = draining ? [`Check the drain of ${node_id}?`, "Check drain"] : [`Drain ${node_id}?`, "Drain"];
  openForm({ title, button, content: [h("p", {}, text)] }, async () => ({
    show: { node: node_id },
    note: await drainVerdict(node_id, () => post(`nodes/${encodeURIComponent(node_id)}/drain`, {})),
  }));
}

/** @param {NodeView} node */
export function undrainNode({ node_id, cordoned }) {
  const text = cordoned
    ? "Ends the drain. The node is also cordoned, so it takes no new models until you uncordon it."
    : "Returns the node to service, so that jobs and pins can target it again.";
  openForm({ title: `Undrain ${node_id}?`, button: "Undrain", content: [h("p", {}, text)] }, async () => {
    await post(`nodes/${encodeURIComponent(node_id)}/undrain`, {});
    return { show: { node: node_id } };
  });
}

/** @param {NodeView} node */
export function cordonNode({ node_id }) {
  const content = [h("p", {}, "Keeps new models off the node. It keeps those that it has, and none is moved.")];
  openForm({ title: `Cordon ${node_id}?`, button: "Cordon", content }, async () => {
    await post(`nodes/${encodeURIComponent(node_id)}/labels`, { assigned: { [CORDONED]: "true" } });
    return { show: { node: node_id } };
  });
}

/** @param {NodeView} node */
export function uncordonNode({ node_id, draining }) {
  const text = draining
    ? "Lifts the cordon. The node is also draining, so it takes no new models until you undrain it."
    : "Lets the node take new models again.";
  openForm({ title: `Uncordon ${node_id}?`, button: "Uncordon", content: [h("p", {}, text)] }, async () => {
    const path = `nodes/${encodeURIComponent(node_id)}/labels`;
    const { labels, configured } = await post(path, { assigned: { [CORDONED]: null } });
    if (labels[CORDONED] !== "true") return { show: { node: node_id } };
    const origin = CORDONED in configured ? "its own `--label`" : "a controller, such as that for Kubernetes,";
    throw new Error(`The node stays cordoned, because ${origin} sets ${CORDONED}. Lift the cordon there.`);
  });
}
