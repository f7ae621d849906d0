// Puts the API's errors in a form's words, and decides which field each one is about.

/** @import {ApiError} from "./api.js" */

/** The fields by the part of a request that they fill. The first match counts. */
const FIELDS = Object.entries({
  targets: /^(\/settings)?\/(target_nodes|selector)\b/,
  count: /^\/settings\/count$/,
  keep: /^\/settings\/keep$/,
  max_reloading: /^\/max_reloading$/,
  name: /^\/name$/,
  model_id: /^\/model\/model_id$/,
  revision: /^\/model\/revision$/,
  include: /^\/include\b/,
  exclude: /^\/exclude\b/,
  weights: /^\/weights$/,
  source: /^\/source$/,
});

/** @type {Record<string, string | undefined>} */
const FIELDS_BY_CODE = { no_matching_nodes: "targets", artifact_conflict: "revision" };

/**
 * The field that made a listing fail. The node that lists a source also applies the selection of files, and reports only text.
 * @param {string} message
 * @param {Record<string, string | undefined>} values
 */
function listingField(message, { include, exclude }) {
  const pattern = message.match(/invalid pattern "(.*?)": /)?.[1];
  if (pattern) return exclude?.includes(pattern) ? "exclude" : "include";
  if (message.includes("patterns select no file")) return include ? "include" : "exclude";
  return message.includes('cannot apply "--weights ') ? "weights" : "source";
}

/**
 * What the forms call the API's fields and routes, and the options of mooncakectl.
 * @type {[RegExp, string][]}
 */
const WORDS = [
  [/`?(--model-id|\bmodel\.model_id)\b`?/g, "Model name"],
  [/`?(--revision|\bmodel\.revision)\b`?/g, "Revision"],
  [/`?--include\b`?/g, "Include"],
  [/`?--exclude\b`?/g, "Exclude"],
  [/`?--weights\b`?/g, "Weights"],
  [/`?--keep\b(?!-)`?/g, "Versions to keep"],
  [/\bGET \/api\/v1\/nodes lists them/g, "The Nodes table lists them"],
  [/\bGET \/api\/v1\/models lists/g, "the Models table lists"],
  [/^give either target_nodes.*/g, "Number of nodes applies to labels or to all nodes. Clear it, or the node ids"],
  [/\bset allow_incomplete \(.*?\)/g, "use `mooncakectl` with `--allow-incomplete`"],
  [/\bthe selector \{\}/g, "Targets"],
  [/\bthe selector \{.*?"\}/g, "these labels"],
];

/** @param {string} text A message from the API. */
export const inFormWords = (text) => WORDS.reduce((result, [pattern, words]) => result.replace(pattern, words), text);

/**
 * The messages of an error. `field` is empty for those about the whole request.
 * @param {ApiError} error
 * @param {Record<string, string>} values What the form has.
 * @returns {{field: string, text: string}[]}
 */
export function explain({ code, message, errors }, values) {
  if (code === "source_unavailable") return [{ field: listingField(message, values), text: inFormWords(message) }];
  if (errors.length === 0) return [{ field: FIELDS_BY_CODE[code ?? ""] ?? "", text: inFormWords(message) }];
  return errors.map(({ pointer, detail }) => ({
    field: FIELDS.find(([, pattern]) => pattern.test(pointer))?.[0] ?? "",
    text: inFormWords(detail),
  }));
}
