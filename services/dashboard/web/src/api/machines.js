// The machine API. lib/machine/machine-api/proto/machine.proto has its messages.

import { useLoad, useStore } from "../state.js";
import { ApiError, lines, request, session } from "./http.js";

/** Tells whether the user has a role of the machine API, or one above it. */
export function useRole(least) {
  const order = ["os:reader", "os:operator", "os:admin"];
  return useStore(session).roles.some((role) => order.indexOf(role) >= order.indexOf(`os:${least}`));
}

/** Yields the messages of a call. An empty address is that of the control plane which serves the page. */
export async function* stream(address, call, body = {}, signal) {
  const response = await request(`/api/machines/${call}${address && `?${address}`}`, { method: "POST", body, signal });
  for await (const batch of lines(response)) {
    for (const message of batch.map((line) => JSON.parse(line))) {
      if (message.kind === "Status") throw new ApiError(message.code, message.message);
      yield message;
    }
  }
}

export async function call(...parts) {
  let last;
  for await (last of stream(...parts));
  if (!last) throw new ApiError(0, "The machine has not answered.");
  return last;
}

/** Repeats a call, as machines announce no changes. It is off while `address` is undefined or false. */
export function useCall(address, name, every = 10_000) {
  return useLoad(
    typeof address === "string" && ((signal) => call(address, name, {}, signal)),
    `${address} ${name}`,
    every,
  );
}

/** Without the API server, only the members of the store are known. */
async function roster(signal) {
  try {
    return (await call("", "Machines", {}, signal)).machines;
  } catch (error) {
    if (!error.isTransient) throw error;
    const { members } = await call("", "StoreMembers", {}, signal);
    const host = (url) => new URL(url).hostname.replace(/[[\]]/g, "");
    return members.map(({ name, peerUrls }) => ({ name, address: host(peerUrls[0]) }));
  }
}

/** Lists the machines as `{name, address}`. */
export const useMachines = () => useLoad(useRole("reader") && roster, "", 10_000);

/** Protobuf's JSON has bytes in base64. */
export const toBytes = (base64) => Uint8Array.from(atob(base64), (character) => character.charCodeAt(0));
export const decode = (base64) => new TextDecoder().decode(toBytes(base64));
export const toBase64 = (bytes) => btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
