// HTTP requests to the dashboard's service, which passes them on to the API server or to a machine. This file adds the
// user's session to each request, renews it, and signs in and out. The service's `src/routes.rs` lists the paths.

import { required } from "../model/required.js";
import { pause, persistentStore, RETRY_DELAY_MS, store } from "../state.js";

/**
 * @typedef {object} Session
 * @property {string} sealed The user's credentials, encrypted by the service.
 * @property {string} name The user's name in the machine API, or empty.
 * @property {string[]} roles The user's roles in the machine API.
 * @property {boolean} renewable Whether the session has an OpenID refresh token.
 * @property {number} since The time of the sign-in, which identifies the session across renewals.
 */

/** @typedef {{method?: string, body?: object, type?: string, accept?: string, signal?: AbortSignal}} RequestOptions */

export const session = persistentStore("session", /** @type {Session | null} */ (null));
/** Why the last session has ended. The sign-in page shows it. */
export const signOutReason = store("");
/** False while the service does not answer. */
export const connected = store(true);

/** A failed request. `code` is the HTTP status, or 0 if there was no response. */
export class ApiError extends Error {
  /**
   * @param {number} code
   * @param {string} message
   */
  constructor(code, message) {
    super(message);
    this.code = code;
    this.isTransient = code === 0 || code === 429 || code >= 500;
  }
}

const MAX_ATTEMPTS = 10;

/**
 * Runs an idempotent `action`, and retries it after a conflict or a transient error.
 * @template T
 * @param {() => Promise<T>} action
 */
export async function withRetries(action) {
  for (let attempt = 1; ; attempt++) {
    try {
      return await action();
    } catch (error) {
      const isRetryable = error instanceof ApiError && (error.isTransient || error.code === 409);
      if (attempt === MAX_ATTEMPTS || !isRetryable) throw error;
      // Unlike `pause`, this continues in a hidden tab. The action may be the confirmation of a machine's new
      // configuration, without which the machine soon rolls it back.
      await new Promise((resolve) => setTimeout(resolve, RETRY_DELAY_MS));
    }
  }
}

const connectionLost = () => new ApiError(0, "The connection to the control plane was lost.");
const HEARTBEAT_INTERVAL_MS = 5000;
/** Aborts all requests in flight when a heartbeat fails. */
let connection = new AbortController();

/**
 * Sends heartbeats for as long as the page is open. A machine that loses power does not close its connections, so
 * without heartbeats a watch would hang for minutes.
 */
export async function monitorConnection() {
  for (;;) {
    const response = await fetch("/api/session", { signal: AbortSignal.timeout(2 * HEARTBEAT_INTERVAL_MS) }).catch(
      () => null,
    );
    await response?.text().catch(() => null);
    if (!response?.ok) {
      connection.abort();
      connection = new AbortController();
    }
    connected.set(Boolean(response?.ok));
    await pause(response?.ok ? HEARTBEAT_INTERVAL_MS : RETRY_DELAY_MS);
  }
}

/**
 * A replacer for `JSON.stringify`. It rejects a number that lost digits when it was parsed, or that would become null.
 * @param {string} field
 * @param {unknown} value
 */
function rejectInexactNumber(field, value) {
  if (typeof value !== "number" || Math.abs(value) <= Number.MAX_SAFE_INTEGER) return value;
  throw new Error(`The number in the field ${field} is too large for a browser to represent exactly. Use kubectl.`);
}

/**
 * Sends one request, and throws an `ApiError` unless it succeeds.
 * @param {string} path
 * @param {RequestOptions} options
 * @param {string} [sealed]
 */
async function send(path, { method = "GET", body, type = "application/json", accept, signal }, sealed) {
  /** @type {Record<string, string>} */
  const headers = { accept: accept ?? "application/json, */*" };
  if (sealed) headers.authorization = `Session ${sealed}`;
  if (body) headers["content-type"] = type;
  const text = body && JSON.stringify(body, rejectInexactNumber);
  const signals = signal ? [connection.signal, signal] : [connection.signal];
  const response = await fetch(path, { method, headers, signal: AbortSignal.any(signals), body: text }).catch(() => {
    throw connectionLost();
  });
  if (response.ok) return response;
  const status = await response.json().catch(() => ({}));
  throw new ApiError(response.status, status.message ?? `The server responded with status ${response.status}.`);
}

/**
 * Fetches JSON that needs no session.
 * @template T
 * @param {string} path
 * @returns {Promise<T>}
 */
export const getPublic = async (path) => (await send(path, {})).json();

/**
 * Starts or renews a session. `proof` is one variant of `Proof` in the service's `src/sign_in.rs`.
 * @param {{link?: string, token?: string, code?: object, renew?: string}} proof
 */
export async function signIn(proof) {
  const response = await (await send("/api/session", { method: "POST", body: proof })).json();
  session.set({ ...response, since: proof.renew ? required(session.get()).since : Date.now() });
  signOutReason.set("");
}

export async function signOut() {
  await send("/api/session", { method: "DELETE" }, session.get()?.sealed);
  signOutReason.set("You have signed out.");
  session.set(null);
}

/**
 * Renews the session, unless another tab has done so. The lock is needed because a refresh token may work only once.
 * @param {string} sealed
 */
function renew(sealed) {
  return navigator.locks.request("session", async () => {
    if (session.get()?.sealed === sealed) await signIn({ renew: sealed });
  });
}

/**
 * Sends a request with the session. After a 401, it renews the session once if it can, and otherwise signs out.
 * @param {string} path
 * @param {RequestOptions} options
 * @returns {Promise<Response>}
 */
export async function request(path, options = {}, { mayRenew = true } = {}) {
  const { sealed, renewable } = session.get() ?? {};
  try {
    return await send(path, options, sealed).catch(async (error) => {
      if (error.code !== 401 || !sealed || !renewable || !mayRenew) throw error;
      await renew(sealed);
      return request(path, options, { mayRenew: false });
    });
  } catch (error) {
    if (error instanceof ApiError && error.code === 401 && sealed && session.get()?.sealed === sealed) {
      const isTokenRejected = /^Unauthorized$|accept this token/.test(error.message);
      signOutReason.set(isTokenRejected ? "Your token is no longer valid." : error.message);
      session.set(null);
    }
    throw error;
  }
}

/**
 * Sends a request to the Kubernetes API server.
 * @param {string} path
 * @param {RequestOptions} [options]
 */
export const kubernetes = (path, options) => request(`/api/kubernetes${path}`, options);

/**
 * Sends a request to the Kubernetes API server, and parses the response.
 * @template [T=unknown]
 * @param {string} path
 * @param {RequestOptions} [options]
 * @returns {Promise<T>}
 */
export async function json(path, options) {
  return (await kubernetes(path, options)).json().catch(() => {
    throw connectionLost();
  });
}

/**
 * @param {string} path
 * @param {object} body
 * @param {"merge-patch" | "json-patch"} type
 */
export const patch = (path, body, type = "merge-patch") =>
  json(path, { method: "PATCH", type: `application/${type}+json`, body });

/**
 * Yields the complete lines of a streamed response, in batches as they arrive.
 * @param {Response} response
 */
export async function* lines(response) {
  const reader = required(response.body).pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  try {
    for (;;) {
      const chunk = await reader.read();
      if (chunk.done) return;
      const complete = (rest + chunk.value).split("\n");
      rest = complete.pop() ?? "";
      yield complete;
    }
  } catch {
    throw connectionLost();
  } finally {
    reader.cancel().catch(() => {});
  }
}

/**
 * Opens a WebSocket to the API server. The session travels as a subprotocol, since a WebSocket cannot set headers.
 * @param {string} path
 * @param {string} protocol
 */
export function socket(path, protocol) {
  const url = `wss://${location.host}/api/kubernetes${path}`;
  return new WebSocket(url, [protocol, `session.corten.dev.${session.get()?.sealed}`]);
}
