// Calls of the machine API, which manages the operating system of each node. The dashboard's service translates them
// between JSON and gRPC. `lib/machine/machine-api/proto/machine.proto` defines the messages.

import { useLoad, useStore } from "../state.js";
import { ApiError, lines, request, session } from "./http.js";

/** @import { Calls } from "./machine-api.d.ts" */
/** @import { Result } from "../types.d.ts" */

/**
 * Tells whether the user has at least this role in the machine API.
 * @param {"reader" | "operator" | "admin"} least
 */
export function useRole(least) {
  const order = ["os:reader", "os:operator", "os:admin"];
  const roles = useStore(session)?.roles ?? [];
  return roles.some((role) => order.indexOf(role) >= order.indexOf(`os:${least}`));
}

/**
 * Yields the response messages of a call. An empty address means the control plane that serves the page.
 * @template {keyof Calls} Name
 * @param {string} address
 * @param {Name} name
 * @param {Calls[Name]["request"]} [body]
 * @param {AbortSignal} [signal]
 * @returns {AsyncGenerator<Calls[Name]["response"]>}
 */
export async function* stream(address, name, body = {}, signal) {
  const response = await request(`/api/machines/${name}${address && `?${address}`}`, { method: "POST", body, signal });
  for await (const batch of lines(response)) {
    for (const message of batch.map((line) => JSON.parse(line))) {
      // The service reports an error in the middle of a stream as a Kubernetes Status.
      if (message.kind === "Status") throw new ApiError(message.code, message.message);
      yield message;
    }
  }
}

/**
 * Makes a call and returns its last response message.
 * @template {keyof Calls} Name
 * @param {string} address
 * @param {Name} name
 * @param {Calls[Name]["request"]} [body]
 * @param {AbortSignal} [signal]
 * @returns {Promise<Calls[Name]["response"]>}
 */
export async function call(address, name, body, signal) {
  let last;
  for await (const message of stream(address, name, body, signal)) last = message;
  if (!last) throw new ApiError(0, "The machine did not respond.");
  return last;
}

/**
 * Polls a call every `interval` milliseconds, since the machine API has no watches. The result is `off` while
 * `address` is undefined or false.
 * @template {keyof Calls} Name
 * @param {string | undefined | false} address
 * @param {Name} name
 * @returns {Result<Calls[Name]["response"]> & {reload: () => void}}
 */
export function useCall(address, name, interval = 10_000) {
  return useLoad(
    typeof address === "string" && ((signal) => call(address, name, {}, signal)),
    `${address} ${name}`,
    interval,
  );
}

/**
 * Lists the cluster's machines. While the API server is down, only the control planes are known, from the members of
 * the store (Corten's etcd).
 * @param {AbortSignal} signal
 * @returns {Promise<{name: string, address: string}[]>}
 */
async function listMachines(signal) {
  try {
    return (await call("", "Machines", {}, signal)).machines;
  } catch (error) {
    if (!(error instanceof ApiError && error.isTransient)) throw error;
    const { members } = await call("", "StoreMembers", {}, signal);
    /** @param {string} url */
    const host = (url) => new URL(url).hostname.replace(/[[\]]/g, "");
    return members.map(({ name, peerUrls }) => ({ name, address: host(peerUrls[0]) }));
  }
}

/** Polls the list of machines. The result is `off` for a user without a role in the machine API. */
export const useMachines = () => useLoad(useRole("reader") && listMachines, "", 10_000);

/**
 * Decodes base64, in which protobuf's JSON and Secrets hold bytes.
 * @param {string} base64
 */
export const toBytes = (base64) => Uint8Array.from(atob(base64), (character) => character.charCodeAt(0));
/** @param {string} base64 */
export const decode = (base64) => new TextDecoder().decode(toBytes(base64));
/** @param {Uint8Array} bytes */
export const toBase64 = (bytes) => btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
