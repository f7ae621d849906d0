// The fields that jobs and pins share, and their part of a request.

import { h } from "./dom.js";
import { FieldError, field } from "./forms.js";
import { state } from "./state.js";

/** @import {Values} from "./forms.js" */

/** @param {boolean} required */
export function sourceField(required) {
  const below = state.data?.caller.scope?.sources.join(", ");
  const hint = below ? `Below ${below}` : "hf://org/name, s3://bucket/prefix, a URL or a path on a node";
  return field("Source", "source", hint, { required });
}

export const targetsField = (value = "") =>
  field("Targets", "targets", "Empty for all nodes; or labels (pool=a) or node ids", { value });

/** The fields that select and name a source's files. */
export const contentFields = ({ model_id = "", include = "", exclude = "", weights = "" } = {}) => [
  pair(
    field("Model name", "model_id", "Taken from the source", { value: model_id }),
    field("Revision", "revision", "Branch, tag or commit; or a name"),
  ),
  pair(
    field("Include", "include", "All files; or *.safetensors *.json", { value: include }),
    field("Exclude", "exclude", "No files", { value: exclude }),
  ),
  field("Weights", "weights", "All formats; or auto, safetensors, gguf:Q4_K_M", { value: weights }),
];

/** @param {...Node} fields */
export const pair = (...fields) => h("div.pair", {}, ...fields);

/** @param {string} text */
export function parseTargets(text) {
  const terms = text
    .split(",")
    .map((term) => term.trim())
    .filter(Boolean);
  const labels = terms.map((term) => term.match(/^(.+?)\s*=\s*(.*)$/)).filter((match) => match !== null);
  const selector = Object.fromEntries(labels.map(([, key, value]) => [key, value]));
  if (labels.length > 0 && Object.keys(selector).length < terms.length) {
    throw new FieldError("targets", "Give either node ids or labels with distinct keys, such as pool=a, rack=r1");
  }
  const unknown = labels.length === 0 && terms.find((term) => !/:\d+$/.test(term));
  if (unknown) {
    const advice = "Leave Targets empty for all nodes, and separate several with commas";
    throw new FieldError("targets", `“${unknown}” is no label like pool=a, and no node id like gpu1:50052. ${advice}`);
  }
  return labels.length === terms.length ? { selector } : { target_nodes: terms };
}

/** @param {string} text Patterns between spaces. One that contains a space is in double quotes. */
const parsePatterns = (text) =>
  [...text.matchAll(/"((?:[^"\\]|\\.)*)"|\S+/g)].map(([word, quoted]) => quoted?.replace(/\\(.)/g, "$1") ?? word);

/** Each pattern captures a repository, the revision that the source already names, and the rest. */
const VERSIONED_SOURCES = [
  { pattern: /^(hf:\/\/[^/]+\/[^/@]+)(?:@(refs\/(?:pr|convert)\/[^/]+|[^/]*))?(.*)$/i, separator: "@" },
  {
    pattern:
      /^(https?:\/\/(?:(?:www\.)?huggingface|hf)\.co\/[^/]+\/[^/?#]+?)(?:\.git)?(?:\/(?:tree|blob|resolve|commit)\/([^/?#]+)|\/?(?=[?#]|$))(.*)$/i,
    separator: "/tree/",
  },
  { pattern: /^(oci:\/\/[^/]+\/[^:@]+?)(?:[:@]([^/]+))?\/?()$/i, separator: ":" },
];

/**
 * A hub's or registry's source that selects `revision`, or null for other sources, whose revision is only a name.
 * @param {string} source
 * @param {string} revision
 */
function atRevision(source, revision) {
  for (const { pattern, separator } of VERSIONED_SOURCES) {
    const [, repository, named, rest] = source.match(pattern) ?? [];
    if (!repository) continue;
    if (!named && separator === ":" && revision.startsWith("sha256:")) return `${repository}@${revision}`;
    if (!named) return repository + separator + encodeURIComponent(revision) + rest;
    if ([revision, encodeURIComponent(revision)].includes(named)) return source;
    throw new FieldError(
      "revision",
      `The source names the revision ${named}, but Revision is ${revision}. Remove one of them`,
    );
  }
  return null;
}

/**
 * The request's fields for `sourceField` and `contentFields`.
 * @param {Values} values
 */
export function parseContent({ source, include, exclude, weights, model_id, revision }) {
  const selected = revision ? atRevision(source, revision) : null;
  return {
    source: selected ?? source,
    include: parsePatterns(include),
    exclude: parsePatterns(exclude),
    weights: weights || undefined,
    model: { model_id: model_id || undefined, revision: (!selected && revision) || undefined },
  };
}
