// Shows the messages of masters and nodes, which are written for the API and the command line, in the page's words.

import { h } from "./dom.js";

/** The page's names for fields of the API and options of mooncakectl. */
const NAMES = new Map([
  ["--model-id", "Model name"],
  ["model.model_id", "Model name"],
  ["--revision", "Revision"],
  ["model.revision", "Revision"],
  ["--include", "Include"],
  ["--exclude", "Exclude"],
  ["--weights", "Weights"],
  ["--keep", "Versions to keep"],
  ["target_nodes", "Targets"],
  ["download_url", "source"],
]);

/** One of `NAMES` as a whole word, and not as a part of a path or of a quoted name. */
const NAME = new RegExp(
  `(?<=^|[ (])(${[...NAMES.keys()].join("|").replaceAll(".", "\\.")})(?=$|[ )]|[.,:;](?: |$))`,
  "g",
);

/** @type {Record<string, string | undefined>} The page's tables by the route that lists the same. */
const TABLES = { nodes: "Nodes", models: "Models", pins: "Pins", "model-distribution/jobs": "Jobs" };

/** A clause that recommends a route. */
const ROUTE_ADVICE = /[.;] (?:Check )?GET \/api\/v1\/([\w/-]+)[^.;]*/g;

/** @type {[RegExp, string][]} Phrases that have no word-for-word counterpart. */
const PHRASES = [
  [/ is already \/\w+\/\d+/g, " is named twice"],
  [/^give either target_nodes.*/g, "Number of nodes applies to labels or to all nodes. Clear it, or the node ids"],
  [/\bset allow_incomplete \(.*?\)/g, "use `mooncakectl` with `--allow-incomplete`"],
  [/--model-id or `model\.model_id`/g, "Model name"],
  [/\bthe selector \{\}/g, "Targets"],
  [/\bthe selector \{.*?"\}/g, "these labels"],
];

/**
 * A message as text. Its commands, which are between backticks, are kept as they are.
 * @param {string} message
 */
export function prose(message) {
  const text = PHRASES.reduce((result, [pattern, words]) => result.replace(pattern, words), message).replace(
    ROUTE_ADVICE,
    (_, route) => (TABLES[route] ? `. The ${TABLES[route]} table lists them` : ""),
  );
  return text
    .split(/`([^`]+)`/)
    .map((part, index) =>
      index % 2 ? (NAMES.get(part) ?? h("code", {}, part)) : part.replace(NAME, (name) => NAMES.get(name) ?? name),
    );
}

/** @param {Warning[]} warnings */
export const warningTexts = (warnings) => warnings.map(({ detail }) => `Warning: ${detail}`);
