// What the page shows, and the polling that keeps it current.

import { JOBS, asApiError, failOver, get, getToken, setMembers, setToken } from "./api.js";
import { parseFragment, toFragment } from "./links.js";

/** @import {Filters, Subject} from "./links.js" */

export const MODELS_PER_PAGE = 20;
const RATE_SAMPLES = 40;
const SIGNERS_MS = 15_000;
/** Polls over which a placement's rate is measured. */
const PROGRESS_SAMPLES = 6;
/** A list of models names every copy, so a node's is reloaded less often in a large fleet. */
const MODEL_LIST_MS_PER_NODE = 15;
/** Data whose reload takes longer than this no longer counts as live. */
const OVERDUE_MS = 5000;

export const state = {
  /** @type {Data | null} */
  data: null,
  /** Why the data is not live; empty if it is. */
  problem: "",
  /** When the leader last supplied the data, in milliseconds since the epoch; 0 if it never has. */
  liveAt: 0,
  needsToken: false,
  tokenError: "",
  /** @type {(number | null)[]} Bytes per second in the last polls; null where that is unknown. */
  rates: Array(RATE_SAMPLES).fill(null),
  ...parseFragment(location.hash),
  pages: { jobs: 0, models: 0, nodes: 0, pins: 0, details: 0, related: 0 },
  /** @type {Details} */
  details: {},
  /**
   * What the last action reported about the selected subject.
   * @type {Note | undefined}
   */
  note: undefined,
  /**
   * The requests whose forms were closed before they ended, by form.
   * @type {Map<object, RequestReport>}
   */
  reports: new Map(),
};

export const changes = new EventTarget();
export const redraw = () => changes.dispatchEvent(new Event("change"));

/**
 * Whether the caller's token allows changes to its models, downloads from a source, or changes to nodes.
 * @param {"change" | "download" | "drain"} what
 */
export function may(what) {
  const { role = "read", scope } = state.data?.caller ?? {};
  return role !== "read" && (!scope || what === "change" || (what === "download" && scope.sources.length > 0));
}

/** Shows what the URL's fragment names. */
export function followFragment() {
  const { selected, filters } = parseFragment(location.hash);
  const before = state.filters;
  const isOtherSubject = JSON.stringify(selected) !== JSON.stringify(state.selected);
  if (isOtherSubject) Object.assign(state, { selected, details: {}, note: undefined });
  state.filters = filters;
  for (const list of /** @type {const} */ (["jobs", "models", "nodes"])) {
    if (filters[list] !== before[list]) state.pages[list] = 0;
  }
  if (filters.sort !== before.sort) state.pages.nodes = 0;
  state.pages.details = state.pages.related = 0;
  redraw();
  if (!state.needsToken && (isOtherSubject || filters.jobs !== before.jobs || filters.models !== before.models))
    refresh();
}

/** @param {Subject | null} subject */
export const fragmentFor = (subject) => toFragment(subject, { ...state.filters, reason: "" });

/**
 * Opens the details of a job, model, pin or node, or closes them.
 * @param {Subject | null} subject
 * @param {Note} [note]
 */
export function select(subject, note) {
  const fragment = fragmentFor(subject);
  if (fragment !== (location.hash || "#")) history.pushState(null, "", fragment);
  else refresh();
  followFragment();
  state.note = note;
  redraw();
}

/**
 * Sets or removes what the page says about a request whose form is closed.
 * @param {object} form
 * @param {RequestReport} [entry]
 */
export function report(form, entry) {
  if (entry && state.data) state.reports.set(form, entry);
  else state.reports.delete(form);
  redraw();
}

/**
 * The nodes in service, other than `node`, that have a complete copy.
 * @param {Model | undefined} model
 * @param {string} node
 */
export function otherHolders(model, node) {
  const holders = new Set(model?.placements.filter((copy) => copy.state === "staged").map((copy) => copy.node_id));
  const inService = (state.data?.nodes ?? []).filter(({ status, draining }) => status === "up" && !draining);
  return inService.map(({ node_id }) => node_id).filter((id) => id !== node && holders.has(id));
}

/**
 * Consecutive edits of one filter, such as keystrokes, share an entry in the browser's history.
 * @param {keyof Filters} name
 * @param {string} value
 */
export function setFilter(name, value) {
  const fragment = toFragment(state.selected, { ...state.filters, [name]: value });
  history[history.state === name ? "replaceState" : "pushState"](name, "", fragment);
  followFragment();
}

/** @param {string} reason Shown on the sign-in form. */
export function signOut(reason) {
  setToken("");
  latestRefresh++;
  clearTimeout(timer);
  state.reports.clear();
  Object.assign(state, { data: null, details: {}, note: undefined, problem: "", needsToken: true, tokenError: reason });
  redraw();
}

/**
 * @param {string} consistency
 * @returns {Promise<Details>}
 */
async function loadDetails(consistency) {
  const { job, pin, node, model } = state.selected ?? {};
  try {
    if (job) return await loadJob(job, consistency);
    if (pin) return await loadPin(pin, consistency);
    if (node) return await loadNode(node, consistency);
    return model ? await loadModel(model, consistency) : {};
  } catch (cause) {
    const error = asApiError(cause);
    if (error.status === 404 || error.code === "invalid_parameter") return { isMissing: true };
    return { ...(error.transient ? state.details : {}), error: error.message };
  }
}

/**
 * @param {string} job_id
 * @param {string} consistency
 */
async function loadJob(job_id, consistency) {
  /** @type {Job} */
  const job = await get(JOBS, { job_id, consistency });
  const sample = { at: Date.now(), bytes: new Map(job.placements.map((copy) => [copy.node_id, copy.staged_bytes])) };
  return { job, samples: [...(state.details.samples ?? []), sample].slice(-PROGRESS_SAMPLES) };
}

/**
 * @param {string} name
 * @param {string} consistency
 */
async function loadPin(name, consistency) {
  const path = `pins/${encodeURIComponent(name)}`;
  const [pin, { events }] = await Promise.all([get(path, { consistency }), get(`${path}/history`, { consistency })]);
  return { pin, history: events };
}

/**
 * @param {string} node
 * @param {string} consistency
 */
async function loadNode(node, consistency) {
  const { jobs, next_page_token } = await get(JOBS, { node, consistency, limit: "50" });
  const recent = { jobs, omitsJobs: Boolean(next_page_token) };
  const { models, modelsAt = 0 } = state.details;
  if (Date.now() < modelsAt + MODEL_LIST_MS_PER_NODE * (state.data?.nodes.length ?? 0))
    return { ...recent, models, modelsAt };
  return { ...recent, models: await get("models", { node, consistency }), modelsAt: Date.now() };
}

/**
 * @param {ModelRef} name
 * @param {string} consistency
 */
async function loadModel(name, consistency) {
  const [model] = (await get("models", { ...name, consistency })).models;
  return model ? { model, ...(await loadSigners(model)) } : { isMissing: true };
}

/**
 * The leader asks every node that has the model, so this is repeated less often than the rest.
 * @param {Model} model
 */
async function loadSigners(model) {
  const { signersAt = 0 } = state.details;
  const isRecent = Date.now() < signersAt + SIGNERS_MS;
  const load = () => get("models/copies", { ...model.model_ref }).catch(() => state.details);
  const copies = isRecent ? state.details : await load();
  const { signers, summary, checksum_mismatch } = copies;
  return { signers, summary, checksum_mismatch, signersAt: isRecent ? signersAt : Date.now() };
}

/** @param {"linearizable" | "stale"} consistency */
async function load(consistency) {
  // Sent alone, so that a bad token or a dead master costs one request.
  const caller = await get("whoami");
  const grid = {
    consistency,
    search: state.filters.models,
    offset: String(state.pages.models * MODELS_PER_PAGE),
    limit: String(MODELS_PER_PAGE),
    pins_first: "true",
  };
  const [cluster, overview, { pins }, filtered, details] = await Promise.all([
    get(consistency === "stale" ? "cluster" : "cluster/members"),
    get("overview", grid),
    get("pins", { consistency }),
    state.filters.jobs ? get(JOBS, { consistency, status: state.filters.jobs }) : null,
    loadDetails(consistency),
  ]);
  /** @type {Data} */
  const data = { ...overview, caller, cluster, pins, running: [] };
  data.running = data.jobs.filter((job) => !job.finished_at);
  if (filtered) Object.assign(data, { jobs: filtered.jobs, omits_jobs: Boolean(filtered.next_page_token) });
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
    problem: `${reason} Showing the last state known to master ${served_by}. Run \`mooncakectl doctor\`.`,
  };
}

let latestRefresh = 0;
let timer = 0;

/** Reloads everything and schedules the next reload. Supersedes any refresh in progress. */
export async function refresh() {
  clearTimeout(timer);
  const id = ++latestRefresh;
  timer = setTimeout(() => {
    state.problem ||= "The masters are slow to respond.";
    redraw();
  }, OVERDUE_MS);
  const result = await loadWithFallback().catch(asApiError);
  if (id !== latestRefresh) return;
  clearTimeout(timer);
  if (result instanceof Error) {
    if (result.status === 401) return signOut(getToken() && `Not signed in: ${result.message}.`);
    state.problem = `${result.transient ? "Cannot reach the cluster" : "Cannot load the data"}. ${result.message}. Retrying…`;
  } else {
    const { data, details, problem } = result;
    Object.assign(state, { data, details, problem, needsToken: false });
    if (!problem) state.liveAt = Date.now();
    setMembers(data.cluster.members);
  }
  const rate = state.data?.nodes.reduce((sum, node) => sum + node.bytes_per_second, 0) ?? null;
  state.rates = [...state.rates.slice(1), state.problem ? null : rate];
  // The response grows with the fleet, so poll a large one less often.
  if (!document.hidden) timer = setTimeout(refresh, Math.max(1000, 2 * (state.data?.nodes.length ?? 0)));
  redraw();
}

/** Starts polling again after a pause. */
export function resume() {
  if (state.data && Date.now() > state.liveAt + OVERDUE_MS) state.problem ||= "Reloading after a pause.";
  redraw();
  refresh();
}
