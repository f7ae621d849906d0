// The dialogs that change jobs, models and nodes.

import { JOBS, asApiError, newJobId, post } from "./api.js";
import { h } from "./dom.js";
import { contentFields, openForm, parseContent, parseTargets, previewRow, sourceField, targetsField } from "./forms.js";
import { bytes, count, fullName } from "./widgets.js";

/**
 * @param {string} path
 * @param {object} body
 */
const startJob = async (path, body) => ({ show: { job: (await post(path, body)).job_id } });

/** @param {import("./forms.js").Values} values */
const jobRequest = (values) => ({ ...parseContent(values), ...parseTargets(values.targets) });

export function distribute() {
  let jobId = newJobId();
  const preview = previewRow(async (values) => {
    /** @type {Preview} */
    const job = await post(JOBS, { ...jobRequest(values), dry_run: true });
    const size = `${count(Object.keys(job.files).length, "file")}, ${bytes(job.total_size_bytes)}`;
    const summary = `${fullName(job.model_ref)}: ${size} to ${count(job.target_nodes.length, "node")}`;
    return { summary, warnings: job.warnings };
  });
  const content = [sourceField(true), targetsField(), ...contentFields(), preview];
  const form = openForm({ title: "Distribute a model", button: "Start job", content }, (values) =>
    startJob(JOBS, { ...jobRequest(values), job_id: jobId }),
  );
  // Resubmitting an unchanged form must not create a second job.
  form.oninput = () => (jobId = newJobId());
}

/** @param {JobBase} job */
export function cancelJob(job) {
  const content = [h("p", {}, `Stops distributing ${fullName(job.model_ref)}. Staged copies are kept.`)];
  openForm({ title: `Cancel ${job.job_id}?`, button: "Cancel job", destructive: true, content }, async () => {
    await post(`${JOBS}/${job.job_id}/cancel`, {});
  });
}

/** @param {JobBase} job */
export function retryJob(job) {
  const body = { job_id: newJobId() };
  const content = [h("p", {}, `Starts a new job for ${fullName(job.model_ref)} on the same nodes.`)];
  openForm({ title: `Retry ${job.job_id}?`, button: "Start job", content }, () =>
    startJob(`${JOBS}/${job.job_id}/retry`, body),
  );
}

/** @param {ModelBase} model */
export function verifyModel({ model_ref }) {
  const body = { model: model_ref, job_id: newJobId() };
  const content = [h("p", {}, `Every node rereads its copy of ${fullName(model_ref)} and repairs any damage.`)];
  openForm({ title: "Verify this model?", button: "Start job", content }, () => startJob("models/verify", body));
}

/**
 * @param {ModelBase} model
 * @param {string} [node] Default: every node.
 */
export function deleteModel({ model_ref, generation, total_size_bytes }, node) {
  const content = [
    h(
      "p",
      {},
      `Removes ${fullName(model_ref)}, ${bytes(total_size_bytes)}, from `,
      h("strong", {}, node ?? "every node"),
      ".",
    ),
    h(
      "p",
      {},
      "This cannot be undone. Once the last copy is gone, the model must be downloaded from its source again.",
    ),
  ];
  openForm(
    { title: node ? "Delete this copy?" : "Delete this model?", button: "Delete", destructive: true, content },
    async () => {
      try {
        await post("models/delete", { model: model_ref, generation, ...(node ? { nodes: [node] } : { all: true }) });
      } catch (error) {
        // An earlier attempt may have succeeded without a response.
        if (asApiError(error).code !== "model_not_found") throw error;
      }
    },
  );
}

/** @param {DrainProgress} progress */
function drainNotes({ jobs, only_copies, blocked = [] }) {
  const remaining = [
    jobs.length > 0 && count(jobs.length, "unfinished job"),
    only_copies.length > 0 && `${count(only_copies.length, "model")} without a checked copy elsewhere`,
  ].filter(Boolean);
  const verdict =
    remaining.length > 0 ? `do not stop the node yet. It has ${remaining.join(" and ")}` : "the node can be stopped";
  return [
    `Checked at ${new Date().toLocaleTimeString()}: ${verdict}.`,
    ...blocked.slice(0, 5).map(({ model_ref, reason }) => `Blocked by ${fullName(model_ref)}: ${reason}`),
  ];
}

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
    notes: drainNotes(await post(`nodes/${encodeURIComponent(node_id)}/drain`, {})),
  }));
}

/** @param {NodeView} node */
export function undrainNode({ node_id }) {
  const content = [h("p", {}, "Returns the node to service, so that jobs and pins can target it again.")];
  openForm({ title: `Undrain ${node_id}?`, button: "Undrain", content }, async () => {
    await post(`nodes/${encodeURIComponent(node_id)}/undrain`, {});
    return { show: { node: node_id } };
  });
}
