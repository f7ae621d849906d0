// Decides which field of a form each of the API's errors is about.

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

/** Stands for the message of the masters' JSON parser. */
const UNREADABLE = "The masters cannot read this value. Check it, or reload the page if they have been upgraded";

/**
 * The messages of an error. `field` is empty for those about the whole request.
 * @param {ApiError} error
 * @param {Record<string, string>} values What the form has.
 * @returns {{field: string, text: string}[]}
 */
export function explain({ code, message, errors }, values) {
  if (code === "source_unavailable") return [{ field: listingField(message, values), text: message }];
  if (errors.length === 0)
    return [{ field: FIELDS_BY_CODE[code ?? ""] ?? "", text: code === "invalid_json" ? UNREADABLE : message }];
  return errors.map(({ pointer, detail }) => ({
    field: FIELDS.find(([, pattern]) => pattern.test(pointer))?.[0] ?? "",
    text: code === "invalid_json" ? UNREADABLE : detail,
  }));
}
