// What the page shows, and the polling that keeps it current.

import { JOBS, asApiError, failOver, get, getToken, setMembers, setToken } from "./api.js";

/** @typedef {{jobId: string} | {model: ModelRef} | null} Subject */

export const MODELS_PER_PAGE = 20;
const RATE_SAMPLES = 40;
const SIGNERS_MS = 15_000;

export const state = {
  /** @type {Data | null} */
  data: null,
  /** Why the data is not live; empty if it is. */
  problem: "",
  needsToken: false,
  tokenError: "",
  /** @type {number[]} */
  rates: Array(RATE_SAMPLES).fill(0),
  filters: { job: "", model: "", node: "" },
  pages: { job: 0, model: 0, node: 0, pin: 0, details: 0 },
  nodeOrder: "Status",
  /** @type {Subject} */
  selected: null,
  /** @type {{job?: Job, model?: Model, signers?: string[], signersAt?: number, error?: string}} */
  details: {},
};

export const changes = new EventTarget();
export const redraw = () => changes.dispatchEvent(new Event("change"));

/**
 * Opens the details of a job or model, or closes them.
 * @param {Subject} subject
 */
export function select(subject) {
  state.selected = subject;
  state.details = {};
  state.pages.details = 0;
  redraw();
  refresh();
}

/** @param {string} reason Shown on the sign-in form. */
export function signOut(reason) {
  setToken("");
  latestRefresh++;
  clearTimeout(timer);
  Object.assign(state, { data: null, selected: null, problem: "", needsToken: true, tokenError: reason });
  redraw();
}

/**
 * @param {string} consistency
 * @returns {Promise<typeof state.details>}
 */
async function loadDetails(consistency) {
  const { selected } = state;
  if (!selected) return {};
  try {
    if ("jobId" in selected) return { job: await get(JOBS, { job_id: selected.jobId, consistency }) };
    const [model] = (await get("models", { ...selected.model, consistency })).models;
    return model ? { model, ...(await loadSigners(model)) } : { error: "This model has been deleted." };
  } catch (error) {
    return { ...state.details, error: asApiError(error).message };
  }
}

/**
 * The leader asks every node that has the model, so this is repeated less often than the rest.
 * @param {Model} model
 */
async function loadSigners(model) {
  const { signers, signersAt = 0 } = state.details;
  if (Date.now() < signersAt + SIGNERS_MS) return { signers, signersAt };
  const copies = await get("models/copies", { ...model.model_ref }).catch(() => ({ signers }));
  return { signers: copies.signers, signersAt: Date.now() };
}

/** @param {"linearizable" | "stale"} consistency */
async function load(consistency) {
  // Sent alone, so that a bad token or a dead master costs one request.
  const caller = await get("whoami");
  const [cluster, overview, { pins }, filtered, details] = await Promise.all([
    get(consistency === "stale" ? "cluster" : "cluster/members"),
    get("overview", {
      consistency,
      search: state.filters.model,
      offset: String(state.pages.model * MODELS_PER_PAGE),
      limit: String(MODELS_PER_PAGE),
    }),
    get("pins", { consistency }),
    state.filters.job ? get(JOBS, { consistency, status: state.filters.job }) : null,
    loadDetails(consistency),
  ]);
  /** @type {Data} */
  const data = { ...overview, caller, cluster, pins, jobs: (filtered ?? overview).jobs, time: new Date() };
  return { data, details, problem: "" };
}

/** Reads from the leader if possible, and otherwise the local state of any master. */
async function loadWithFallback() {
  let cause;
  for (let attempt = 0; attempt < 2; attempt++) {
    try {
      return await load("linearizable");
    } catch (error) {
      cause = asApiError(error);
      if (cause.status === 401) throw cause;
      if (!cause.transient) break;
      await failOver();
    }
  }
  const loaded = await load("stale");
  const { has_quorum, served_by } = loaded.data.cluster;
  const reason = has_quorum
    ? `Cannot read from the leader: ${cause?.message}.`
    : "No quorum. Running transfers continue, but nothing can be changed until a majority of the masters is back.";
  return {
    ...loaded,
    problem: `${reason} Showing the last state known to master ${served_by}. Run mooncakectl doctor.`,
  };
}

let latestRefresh = 0;
let timer = 0;

/** Reloads everything and schedules the next reload. Supersedes any refresh in progress. */
export async function refresh() {
  clearTimeout(timer);
  const id = ++latestRefresh;
  const result = await loadWithFallback().catch(asApiError);
  if (id !== latestRefresh) return;
  if (result instanceof Error) {
    if (result.status === 401) return signOut(getToken() && "The token is not valid or has been revoked.");
    const age = state.data ? ` Showing data from ${state.data.time.toLocaleTimeString()}.` : "";
    state.problem = `${result.transient ? "Cannot reach the cluster" : "Cannot load the data"}. ${result.message}.${age} Retrying…`;
  } else {
    Object.assign(state, result, { needsToken: false });
    setMembers(result.data.cluster.members);
    state.rates = [...state.rates.slice(1), result.data.nodes.reduce((sum, node) => sum + node.bytes_per_second, 0)];
  }
  // The response grows with the fleet, so poll a large one less often.
  if (!document.hidden) timer = setTimeout(refresh, Math.max(1000, 2 * (state.data?.nodes.length ?? 0)));
  redraw();
}
