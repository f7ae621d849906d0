// The URL fragment, which holds what the page shows so that it can be shared. It never holds the token.

/** The filters by their names in the fragment. `reason` belongs to the selected job. */
const FILTERS = /** @type {const} */ (["jobs", "models", "nodes", "sort", "reason"]);
const MAX_FILTER_LENGTH = 256;

/** @typedef {{job?: string, pin?: string, node?: string, model?: ModelRef}} Subject At most one field is set. */
/** @typedef {Record<typeof FILTERS[number], string>} Filters */

/**
 * @param {URLSearchParams} params
 * @returns {Subject | null}
 */
function parseSubject(params) {
  for (const kind of ["job", "pin", "node"]) if (params.get(kind)) return { [kind]: params.get(kind) };
  const [model_id, revision, format, provider] = ["model", "revision", "format", "provider"].map(
    (name) => params.get(name) ?? "",
  );
  return model_id ? { model: { model_id, revision, format, provider } } : null;
}

/** @param {string} fragment Unknown names are ignored. */
export function parseFragment(fragment) {
  const params = new URLSearchParams(fragment.slice(1));
  const entries = FILTERS.map((name) => [name, params.get(name)?.slice(0, MAX_FILTER_LENGTH) ?? ""]);
  const filters = /** @type {Filters} */ (Object.fromEntries(entries));
  if (filters.jobs !== "failed") filters.jobs = "";
  return { selected: parseSubject(params), filters };
}

/**
 * @param {Subject | null} subject
 * @param {Filters} filters
 */
export function toFragment(subject, filters) {
  const { model, ...named } = subject ?? {};
  const { model_id, ...version } = model ?? {};
  const entries = Object.entries({ ...named, model: model_id, ...version, ...filters }).filter(([, value]) => value);
  const query = new URLSearchParams(/** @type {string[][]} */ (entries));
  // These are common in ids, and need no escaping in a fragment.
  return `#${query}`.replace(/%(2F|3A|40)/g, decodeURIComponent);
}
