// The cluster, by way of ../mod.rs.

import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

/** `{nodes, virtualIP, screenshots}` */
export const site = JSON.parse(process.argv[2]);
/** In milliseconds, for a busy host. */
export const TIMEOUT = 90_000;

const answers = createInterface({ input: process.stdin })[Symbol.asyncIterator]();

async function ask(request) {
  console.log(`@ ${JSON.stringify(request)}`);
  const { output, error } = JSON.parse((await answers.next()).value);
  if (error) throw new Error(error);
  return output.trim();
}

const words = (line) => (Array.isArray(line) ? line : line.split(" "));
export const kubectl = (line, input = "") => ask({ kubectl: [words(line), input] });
export const cortenctl = (line, file) => ask(file ? { cortenctlAs: [file, words(line)] } : { cortenctl: words(line) });
export const power = (node, isOn) => ask({ power: [site.nodes.indexOf(node), isOn] });
export const useApiServerOf = (node) => ask({ use: site.nodes.indexOf(node) });
export const get = async (line) => JSON.parse(await kubectl(`get -o json ${line}`));

export const origin = (address = site.virtualIP) => `https://${address}:10443`;

/** Repeats `check` until it throws nothing. */
export async function eventually(check) {
  for (const deadline = Date.now() + TIMEOUT; ; await sleep(300)) {
    try {
      return await check();
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
  }
}
