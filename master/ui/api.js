// Requests to the masters: the token, errors and failover.

export const JOBS = "model-distribution/jobs";

const READ_TIMEOUT_MS = 8000;
/** A request waits up to 50 s for the listing of its source. */
const WRITE_TIMEOUT_MS = 70_000;
const PROBE_TIMEOUT_MS = 2000;
const WRITE_ATTEMPTS = 6;
/** The leader gives up on a listing earlier, unless it changes. */
const LISTING_TIMEOUT_MS = 3_600_000;
const TOKEN_KEY = "mooncake-token";

const home = new URL("..", location.href);
let current = home;
/** @type {Member[]} */
let alternatives = [];

export class ApiError extends Error {
  /**
   * @param {number} status 0 if there was no response.
   * @param {Problem} problem
   */
  constructor(status, { code, detail, errors = [] }) {
    super(errors.map((error) => error.detail).join("\n") || detail || `The server responded with status ${status}`);
    this.status = status;
    this.code = code;
    this.errors = errors;
    this.stillListing = errors.some((error) => error.code === "still_listing");
    this.transient = status === 0 || status === 429 || status >= 502;
  }
}

/** @param {unknown} error */
export const asApiError = (error) =>
  error instanceof ApiError
    ? error
    : new ApiError(500, { detail: error instanceof Error ? error.message : String(error) });

export const getToken = () => sessionStorage.getItem(TOKEN_KEY) ?? "";

/** @param {string} token */
export const setToken = (token) => sessionStorage.setItem(TOKEN_KEY, token);

/**
 * Enables failover if a member served this page directly. Behind a proxy, the members' addresses may lead elsewhere.
 * @param {Member[]} members
 */
export function setMembers(members) {
  const host = home.host.replace(/^localhost:/, "127.0.0.1:");
  alternatives = members.some((member) => [host, home.host].includes(member.http_address)) ? members : [];
}

/** Switches to a ready master, or else to any that responds. The probes carry no token. */
export async function failOver() {
  for (const path of ["readyz", "livez"]) {
    const probes = alternatives.map(async (member) => {
      const base = new URL(`${home.protocol}//${member.http_address}/`);
      const response = await fetch(new URL(path, base), { signal: AbortSignal.timeout(PROBE_TIMEOUT_MS) });
      if (response.ok && response.headers.get("x-mooncake-served-by") === String(member.id)) return base;
      throw new Error(`master ${member.id} is unavailable`);
    });
    const found = await Promise.any(probes).catch(() => null);
    current = found ?? home;
    if (found) return;
  }
}

/**
 * @param {string} method
 * @param {string} path
 * @param {object} [body]
 */
async function request(method, path, body) {
  const headers = new Headers();
  if (getToken()) headers.set("Authorization", `Bearer ${getToken()}`);
  if (body) headers.set("Content-Type", "application/json");
  const url = new URL(`api/v1/${path}`, current);
  let response;
  try {
    response = await fetch(url, {
      method,
      headers,
      body: JSON.stringify(body),
      redirect: "error",
      signal: AbortSignal.timeout(method === "GET" ? READ_TIMEOUT_MS : WRITE_TIMEOUT_MS),
    });
    if (response.ok) return await response.json();
  } catch {
    throw new ApiError(0, { detail: `No response from ${url.host}` });
  }
  throw new ApiError(response.status, await response.json().catch(() => ({})));
}

/**
 * @param {string} path
 * @param {Record<string, string>} [query]
 */
export const get = (path, query) => request("GET", `${path}?${new URLSearchParams(query)}`);

/** @type {(path: string, body: object) => Promise<any>} */
export const post = (path, body) => write("POST", path, body);

/** @type {(path: string) => Promise<any>} */
export const remove = (path) => write("DELETE", path);

/**
 * Retries through a leader change, so the request must be idempotent.
 * @param {string} method
 * @param {string} path
 * @param {object} [body]
 */
async function write(method, path, body) {
  const deadline = Date.now() + LISTING_TIMEOUT_MS;
  for (let attempt = 0; ;) {
    try {
      return await request(method, path, body);
    } catch (error) {
      if (asApiError(error).stillListing && Date.now() < deadline) continue;
      if (!asApiError(error).transient || ++attempt === WRITE_ATTEMPTS) throw error;
    }
    await new Promise((resolve) => setTimeout(resolve, 500 * attempt));
    await failOver();
  }
}

/** `crypto.randomUUID` is not available over plain HTTP. */
export const newJobId = () => `ui-${crypto.getRandomValues(new BigUint64Array(1))[0].toString(36)}`;
