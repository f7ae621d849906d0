// The dialogs that change jobs and models.

import { JOBS, asApiError, get, newJobId, post } from "./api.js";
import { h } from "./dom.js";
import { contentFields, parseContent, parseTargets, sourceField, targetsField } from "./fields.js";
import { openForm, previewRow } from "./forms.js";
import { state } from "./state.js";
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
    return { summary, warnings: job.warnings, fit: job.fit };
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
 * A notice that appears once the masters have said what would keep a prune from making this deletion.
 * @param {{model: ModelRef, all?: boolean, nodes?: string[]}} body
 */
function holdsNotice(body) {
  const notice = h("div", { "aria-live": "polite" });
  post("models/delete", { ...body, dry_run: true }).then(
    (/** @type {{kept_by?: Hold[]}} */ { kept_by = [] }) => {
      const holds = kept_by.map(({ detail }) => detail).join(", ");
      if (holds) notice.append(h("p.notice.warn", {}, `A prune would keep it: ${holds}.`));
    },
    // The deletion itself reports a refusal.
    () => {},
  );
  return notice;
}

/** @param {ModelBase} model */
export function deleteModel({ model_ref, generation, total_size_bytes }) {
  const content = [
    h("p", {}, `Removes ${fullName(model_ref)}, ${bytes(total_size_bytes)}, from `, h("strong", {}, "every node"), "."),
    h("p.notice.warn", {}, `No copy will be left. ${LOSS}`),
    holdsNotice({ model: model_ref, all: true }),
  ];
  openForm({ title: "Delete this model?", button: "Delete", destructive: true, content }, () =>
    deleteCopies({ model: model_ref, generation, all: true }).then(() => {}),
  );
}

/**
 * The complete copies on other nodes in service.
 * @param {Model | undefined} model
 * @param {string} node
 */
function otherCopies(model, node) {
  const holders = new Set(model?.placements.filter((copy) => copy.state === "staged").map((copy) => copy.node_id));
  const nodes = state.data?.nodes ?? [];
  return nodes.filter((it) => it.node_id !== node && holders.has(it.node_id) && it.status === "up" && !it.draining)
    .length;
}

/**
 * @param {Model} model
 * @param {string} node
 */
export function deleteCopy(model, node) {
  const { model_ref, generation, total_size_bytes } = model;
  const consequence = h("p.notice.warn", { "aria-live": "polite" });
  let others = otherCopies(model, node);
  const describe = () =>
    (consequence.textContent = others
      ? `It stays on ${count(others, "other node")}.`
      : `This is the last copy on a node in service. ${LOSS}`);
  describe();
  const what = `Removes ${fullName(model_ref)}, ${bytes(total_size_bytes)}, from `;
  const content = [
    h("p", {}, what, h("strong", {}, node), "."),
    consequence,
    holdsNotice({ model: model_ref, nodes: [node] }),
  ];
  openForm({ title: "Delete this copy?", button: "Delete", destructive: true, content }, async () => {
    const promised = others;
    others = otherCopies((await get("models", model_ref)).models[0], node);
    describe();
    if (promised && !others) throw new Error("The other copies have gone meanwhile. Nothing was deleted.");
    const body = { model: model_ref, generation, nodes: [node] };
    const deleted = await deleteCopies(body);
    return state.selected?.model && (deleted?.name_freed ?? true) ? { show: null } : undefined;
  });
}
