// Requests to the service, with the session. src/routes.rs has the paths.

import { pause, persistentStore, RETRY_DELAY_MS, store } from "../state.js";

/** `{sealed, name, roles, renewable, since}`, or null. */
export const session = persistentStore("session", null);
/** Why the last session has ended. */
export const signOutReason = store("");
/** False while the service does not answer. */
export const connected = store(true);

export class ApiError extends Error {
  constructor(code, message) {
    super(message);
    this.code = code;
    this.isTransient = code === 0 || code === 429 || code >= 500;
  }
}

const MAX_ATTEMPTS = 10;

/** Runs an idempotent `action`, and repeats it after a conflict or a failure that may pass. */
export async function withRetries(action) {
  for (let attempt = 1; ; attempt++) {
    try {
      return await action();
    } catch (error) {
      if (attempt === MAX_ATTEMPTS || !(error.isTransient || error.code === 409)) throw error;
      // Unlike `pause`, this goes on in a hidden tab, because a trial can run out meanwhile.
      await new Promise((resolve) => setTimeout(resolve, RETRY_DELAY_MS));
    }
  }
}

const lost = () => new ApiError(0, "The connection to the control plane was lost.");
const HEARTBEAT_INTERVAL_MS = 5000;
let connection = new AbortController();

/** A machine that loses its power closes no connection, so its streams would stay silent for minutes. */
export async function monitorConnection() {
  for (;;) {
    const answer = await fetch("/api/session", { signal: AbortSignal.timeout(2 * HEARTBEAT_INTERVAL_MS) }).catch(
      () => null,
    );
    await answer?.text().catch(() => null);
    if (!answer?.ok) {
      connection.abort();
      connection = new AbortController();
    }
    connected.set(Boolean(answer?.ok));
    await pause(answer?.ok ? HEARTBEAT_INTERVAL_MS : RETRY_DELAY_MS);
  }
}

/** Refuses a number that has lost digits in being read, or that JSON would turn into null. */
function exact(field, value) {
  if (typeof value !== "number" || Math.abs(value) <= Number.MAX_SAFE_INTEGER) return value;
  throw new Error(`The number in the field ${field} is beyond what a browser keeps exactly. Use kubectl.`);
}

async function send(path, { method = "GET", body, type = "application/json", accept, signal }, sealed) {
  const headers = { accept: accept ?? "application/json, */*" };
  if (sealed) headers.authorization = `Session ${sealed}`;
  if (body) headers["content-type"] = type;
  const text = body && JSON.stringify(body, exact);
  signal = AbortSignal.any([connection.signal, signal].filter(Boolean));
  const response = await fetch(path, { method, headers, signal, body: text }).catch(() => {
    throw lost();
  });
  if (response.ok) return response;
  const status = await response.json().catch(() => ({}));
  throw new ApiError(response.status, status.message ?? `The server answered with the status ${response.status}.`);
}

export const ask = async (path) => (await send(path, {})).json();

/** `proof` is a `Proof` of src/sign_in.rs. */
export async function signIn(proof) {
  const answer = await (await send("/api/session", { method: "POST", body: proof })).json();
  session.set({ ...answer, since: proof.renew ? session.get().since : Date.now() });
  signOutReason.set("");
}

export async function signOut() {
  await send("/api/session", { method: "DELETE" }, session.get().sealed);
  signOutReason.set("You have signed out.");
  session.set(null);
}

/** Tabs take turns, because a refresh token may work only once. */
const renew = (sealed) =>
  navigator.locks.request("session", () => session.get()?.sealed === sealed && signIn({ renew: sealed }));

export async function request(path, options = {}, mayRenew = true) {
  const { sealed, renewable } = session.get() ?? {};
  try {
    return await send(path, options, sealed).catch(async (error) => {
      if (error.code !== 401 || !renewable || !mayRenew) throw error;
      await renew(sealed);
      return request(path, options, false);
    });
  } catch (error) {
    if (error.code === 401 && sealed && session.get()?.sealed === sealed) {
      signOutReason.set(
        /^Unauthorized$|accept this token/.test(error.message) ? "Your token is no longer valid." : error.message,
      );
      session.set(null);
    }
    throw error;
  }
}

export const kubernetes = (path, options) => request(`/api/kubernetes${path}`, options);

export async function json(path, options) {
  return (await kubernetes(path, options)).json().catch(() => {
    throw lost();
  });
}

export const patch = (path, body, type = "merge-patch") =>
  json(path, { method: "PATCH", type: `application/${type}+json`, body });

/** Yields the lines of a response, as many at a time as have arrived. */
export async function* lines(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  try {
    for (let chunk; !(chunk = await reader.read()).done;) {
      const whole = (rest + chunk.value).split("\n");
      rest = whole.pop();
      yield whole;
    }
  } catch {
    throw lost();
  } finally {
    reader.cancel().catch(() => {});
  }
}

export function socket(path, protocol) {
  const url = `wss://${location.host}/api/kubernetes${path}`;
  return new WebSocket(url, [protocol, `session.corten.dev.${session.get().sealed}`]);
}
