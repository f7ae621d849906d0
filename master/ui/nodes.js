// The node table and the details of one node.

import { copyTable } from "./copies.js";
import { h } from "./dom.js";
import { jobTable, omissionNote } from "./jobs.js";
import { prose } from "./messages.js";
import { cordonNode, drainNode, uncordonNode, undrainNode } from "./node-actions.js";
import { setFilter, state } from "./state.js";
import {
  action,
  ago,
  bar,
  bytes,
  empty,
  errorText,
  facts,
  labelText,
  link,
  liveBadge,
  number,
  pagedTable,
  rate,
  row,
} from "./widgets.js";

/** @param {NodeView} node */
const isRevoked = ({ summary }) => summary.split(",").includes("revoked");

/** @param {NodeView} node */
export function nodeStatus(node) {
  if (isRevoked(node)) return "revoked";
  return node.status !== "up" ? node.status : node.draining ? "draining" : node.cordoned ? "cordoned" : "up";
}

/** @param {NodeView} node */
const statusBadges = (node) => node.summary.split(",").map((word) => liveBadge(word));

export const STATUSES = ["revoked", "down", "suspected", "draining", "cordoned", "up"];

/**
 * Sort keys by column. Ties keep the order of the response, which is by id.
 * @type {Record<string, {key: (node: NodeView) => number, direction: string}>}
 */
const ORDERS = {
  Node: { key: () => 0, direction: "ascending" },
  Status: { key: (node) => STATUSES.indexOf(nodeStatus(node)), direction: "ascending" },
  Space: { key: (node) => node.free_bytes, direction: "ascending" },
  Receiving: { key: (node) => -node.bytes_per_second, direction: "descending" },
  Models: { key: (node) => -node.staged_models, direction: "descending" },
};

/** @param {NodeView} node */
export function matchesFilter(node) {
  const text = `${node.node_id} ${node.summary} ${labelText(node.labels)}`.toLowerCase();
  return state.filters.nodes
    .toLowerCase()
    .split(/\s+/)
    .every((term) => text.includes(term));
}

/**
 * Not relative to the filesystem, which may be much larger than `--max-store-size`.
 * @param {number} free
 * @param {number} staged
 */
export function spaceBar(free, staged) {
  const used = 1 - free / (free + staged || 1);
  return bar("Space used", used, used > 0.95 ? "bad" : "");
}

/**
 * Only the leader knows how much is free now, and only on a node that is up.
 * @param {NodeView} node
 */
function space({ status, free_bytes, staged_bytes }) {
  const isKnown = status === "up" && !state.problem;
  return h(
    "div.row",
    {},
    isKnown && spaceBar(free_bytes, staged_bytes),
    h("small", {}, `${bytes(staged_bytes)} staged`, isKnown && ` · ${bytes(free_bytes)} free`),
  );
}

/** @param {Data} data */
export function nodeList({ nodes }) {
  if (nodes.length === 0)
    return empty("No nodes yet. Start mooncake_client with --masters set to the masters' RPC addresses.");
  const order = Object.hasOwn(ORDERS, state.filters.sort) ? state.filters.sort : "Status";
  const { key, direction } = ORDERS[order];
  const shown = nodes.filter(matchesFilter).sort((a, b) => key(a) - key(b));
  if (shown.length === 0) return empty("No node matches the filter.");
  const headings = Object.keys(ORDERS).map((name) => {
    const onclick = () => setFilter("sort", name);
    return h("th", { "aria-sort": name === order && direction }, h("button.link", { onclick }, name));
  });
  return pagedTable("nodes", 25, [...headings, "Transport", "Labels"], shown, (node) =>
    row(
      node.node_id,
      link({ node: node.node_id }, node.node_id),
      h("div.row", {}, ...statusBadges(node)),
      space(node),
      rate(node.bytes_per_second),
      number(node.staged_models),
      h("div", {}, node.transports.join(", "), errorText(node.transport_problems?.join(" "))),
      h("small.wrap", {}, labelText(node.labels)),
    ),
  );
}

/**
 * @param {string} node
 * @param {ModelList} list
 */
function modelsOn(node, { models, next_page_token }) {
  const copies = models.flatMap((model) =>
    model.placements.filter((copy) => copy.node_id === node).map((copy) => ({ ...copy, model })),
  );
  return h(
    "section.scroll",
    { "aria-label": "Models on this node" },
    h("h3", {}, "Models"),
    copies.length === 0 ? empty("No models.") : copyTable("Model", 8, copies),
    next_page_token &&
      h("small", {}, `The list is incomplete. For all models, run mooncakectl models list --node ${node}`),
  );
}

/** @param {string} node */
const revokedText = (node) =>
  `Its key is revoked, so it cannot connect. Give it a new key, or run \`mooncakectl certs revoke --undo ${node}\`.`;

/** @param {NodeView} node */
export function nodeDetails(node) {
  const { jobs, omitsJobs, models } = state.details;
  const id = node.node_id;
  return [
    h(
      "div.row",
      {},
      h("span.row.push", { role: "status" }, ...statusBadges(node)),
      action(node.draining ? "Check drain" : "Drain", () => drainNode(node), "drain"),
      node.draining && action("Undrain", () => undrainNode(node), "drain"),
      node.cordoned
        ? action("Uncordon", () => uncordonNode(node), "drain")
        : action("Cordon", () => cordonNode(node), "drain"),
    ),
    isRevoked(node) && h("p.notice", {}, ...prose(revokedText(id))),
    space(node),
    facts({
      Version: node.version,
      "Status changed": ago(node.since),
      Receiving: rate(node.bytes_per_second),
      "Concurrent transfers": node.max_transfers ? `Up to ${number(node.max_transfers)}` : null,
      Transport: node.transports.join(", "),
      "Data address": node.data_address,
      "HTTP address": node.http_address,
      Labels: labelText(node.labels),
    }),
    h("p.notice.warn", {}, node.transport_problems?.join("\n")),
    jobs &&
      h(
        "section.scroll",
        { "aria-label": "Jobs on this node" },
        h("h3", {}, "Recent jobs"),
        jobs.length > 0
          ? jobTable(
              "related",
              jobs.toSorted((a, b) => Number(!!a.finished_at) - Number(!!b.finished_at)),
            )
          : empty("No jobs."),
        omitsJobs && omissionNote(`--node ${id}`),
      ),
    models && modelsOn(id, models),
  ];
}
