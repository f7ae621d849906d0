// Whether a draining node can be stopped. The masters say so only when asked, so the page shows as much of their answer
// as its polls confirm.

import { otherHolders, state } from "./state.js";
import { count, fullName, isSame } from "./widgets.js";

const MAX_BLOCKED = 5;
const OUTDATED = "that result may be out of date. Choose Check drain before you stop the node";

/**
 * Names the copies of the open node's models that other nodes in service have.
 * @param {string} node
 */
function spareCopies(node) {
  const { models = [], next_page_token } = state.details.models ?? {};
  // If the list is incomplete, any node may have one.
  const unlisted = next_page_token ? (state.data?.nodes ?? []).filter(({ node_id }) => node_id !== node) : [];
  return new Set([
    ...models.flatMap((model) => otherHolders(model, node).map((holder) => `${fullName(model.model_ref)} ${holder}`)),
    ...unlisted.map(({ node_id, summary, staged_models }) => `${node_id} ${summary} ${staged_models}`),
  ]);
}

/**
 * The obstacles in the masters' answer that are known to remain.
 * @param {DrainProgress} progress
 * @param {Data} data
 */
function remaining({ node_id, jobs, only_copies }, data) {
  const running = new Set(data.running.map((job) => job.job_id));
  const { models = [], next_page_token } = state.details.models ?? {};
  /** @param {ModelRef} name */
  const isOnlyCopy = (name) => {
    const model = models.find(({ model_ref }) => isSame(model_ref, name));
    if (!model) return Boolean(next_page_token);
    return otherHolders(model, node_id).length === 0;
  };
  return {
    jobs: jobs.filter((job) => running.has(job) || running.size < data.active_jobs),
    only_copies: only_copies.filter(isOnlyCopy),
  };
}

/** @param {Omit<DrainProgress, "node_id">} progress */
function obstacles({ jobs, only_copies }) {
  const parts = [
    jobs.length > 0 && count(jobs.length, "unfinished job"),
    only_copies.length > 0 && `${count(only_copies.length, "model")} without a checked copy elsewhere`,
  ];
  return parts.filter(Boolean).join(" and ");
}

/**
 * Checks the drain of the node whose details are open.
 * @param {string} node
 * @param {() => Promise<DrainProgress>} check
 * @returns {Promise<Note>}
 */
export async function drainVerdict(node, check) {
  const original = spareCopies(node);
  let spares = original;
  const progress = await check();
  const checkedAt = Date.now();
  let hasLostSpare = false;
  return () => {
    const { data, details, problem, liveAt } = state;
    if (!data || !details.models || problem || liveAt <= checkedAt) return [];
    if (!data.nodes.some(({ node_id, draining }) => node_id === node && draining)) return [];
    const before = spares;
    spares = spareCopies(node);
    hasLostSpare ||= !before.isSubsetOf(spares);
    const left = obstacles(remaining(progress, data));
    const isSafe = !obstacles(progress) && !hasLostSpare;
    const verdict = isSafe ? "the node can be stopped" : left ? `do not stop the node yet. It has ${left}` : OUTDATED;
    const gained = [...spares.difference(original)];
    const blocked = (progress.blocked ?? [])
      .filter(({ model_ref }) => !gained.some((copy) => copy.startsWith(fullName(model_ref))))
      .slice(0, MAX_BLOCKED);
    return [
      `Checked at ${new Date(checkedAt).toLocaleTimeString()}: ${verdict}.`,
      ...blocked.map(({ model_ref, reason }) => `Blocked by ${fullName(model_ref)}: ${reason}`),
    ];
  };
}
