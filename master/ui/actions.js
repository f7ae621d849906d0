// The dialogs that change jobs and models.

import { JOBS, asApiError, get, newJobId, post } from "./api.js";
import { h } from "./dom.js";
import { contentFields, parseContent, parseTargets, sourceField, targetsField } from "./fields.js";
import { openForm } from "./forms.js";
import { warningTexts } from "./messages.js";
import { previewRow } from "./preview.js";
import { otherHolders, state } from "./state.js";
import { bytes, count, fullName, link } from "./widgets.js";

const LOSS = "Without a copy, the model can only be downloaded from its source again, if that still has it.";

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
    return { summary, warnings: warningTexts(job.warnings), fit: job.fit };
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
  const content = [
    h("p", {}, `Cancels this job for ${fullName(job.model_ref)}. Staged copies are kept.`),
    job.pin &&
      h(
        "p.notice.warn",
        {},
        "Its pin retries with a new job. To stop the transfer, roll back or delete the ",
        link({ pin: job.pin }, `pin ${job.pin}`),
        ".",
      ),
  ];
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
 * Resolves to nothing if the model is already gone, as after an attempt that succeeded without a response.
 * @param {{model: ModelRef, generation: number, all?: boolean, nodes?: string[]}} body
 */
async function deleteCopies(body) {
  try {
    return await post("models/delete", body);
  } catch (error) {
    if (asApiError(error).code !== "model_not_found") throw error;
    const [now] = (await get("models", body.model)).models;
    if (now && now.generation !== body.generation)
      throw new Error("The model was deleted and distributed again meanwhile. The new one is kept.", { cause: error });
  }
}

/**
 * Fails if the masters would refuse this deletion, and otherwise says what would keep a prune from making it.
 * @param {{model: ModelRef, generation: number, all?: boolean, nodes?: string[]}} body
 */
async function checkDeletion(body) {
  /** @type {{kept_by?: Hold[]}} */
  const { kept_by = [] } = await post("models/delete", { ...body, dry_run: true });
  const holds = kept_by.map(({ detail }) => detail).join(", ");
  return [holds && h("p.notice.warn", {}, `A prune would keep it: ${holds}.`)];
}

/** @param {GridRow} model */
export function deleteModel({ model_ref, generation, total_size_bytes, states }) {
  const body = { model: model_ref, generation, all: true };
  const content = [
    h("p", {}, `Removes ${fullName(model_ref)}, ${bytes(total_size_bytes)}, from `, h("strong", {}, "every node"), "."),
  ];
  const loss = /[su]/.test(states)
    ? h("p.notice.warn", {}, `No copy will be left. ${LOSS}`)
    : h("p", {}, "No node has a complete copy.");
  const check = async () => [loss, ...(await checkDeletion(body))];
  openForm({ title: "Delete this model?", button: "Delete", destructive: true, content, check }, async () => {
    await deleteCopies(body);
  });
}

/**
 * @param {Model} model
 * @param {Copy} copy
 */
export function deleteCopy(model, { node_id: node, state: phase, node_down }) {
  const { model_ref, generation, total_size_bytes } = model;
  const body = { model: model_ref, generation, nodes: [node] };
  const consequence = h("p.notice.warn");
  /**
   * What the deletion means for the model.
   * @param {Model | undefined} now
   */
  const assess = (now) => {
    const copy = now?.placements.find(({ node_id }) => node_id === node) ?? { state: phase, node_down };
    const others = otherHolders(now, node).length;
    const isLast = others === 0 && (copy.state === "staged" || Boolean(copy.node_down));
    if (isLast) consequence.textContent = `This is the last copy: no other node in service has one. ${LOSS}`;
    else if (others > 0) consequence.textContent = `It stays on ${count(others, "other node")}.`;
    else consequence.textContent = "This copy is incomplete or damaged, and no node in service has a complete one.";
    return isLast;
  };
  let isLast = assess(model);
  const what = `Removes ${fullName(model_ref)}, ${bytes(total_size_bytes)}, from `;
  const content = [h("p", {}, what, h("strong", {}, node), ".")];
  const check = async () => [consequence, ...(await checkDeletion(body))];
  openForm({ title: "Delete this copy?", button: "Delete", destructive: true, content, check }, async () => {
    const [wasLast, [now]] = [isLast, (await get("models", model_ref)).models];
    if (now) isLast = assess(now);
    if (isLast && !wasLast) throw new Error("This has become the last copy meanwhile. Nothing was deleted.");
    const deleted = await deleteCopies(body);
    return state.selected?.model && (deleted?.name_freed ?? true) ? { show: null } : undefined;
  });
}
