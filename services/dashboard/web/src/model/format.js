// Parses and formats quantities, sizes, durations and messages for display.

/** @import { Kind } from "../types.d.ts" */

/** @type {Record<string, number>} */
const DECIMAL = { n: 1e-9, u: 1e-6, m: 1e-3, "": 1, k: 1e3, M: 1e6, G: 1e9, T: 1e12, P: 1e15, E: 1e18 };

/**
 * Parses a Kubernetes quantity such as `250m` or `1Gi`. Returns 0 if the text is missing or invalid.
 * @param {string | undefined} text
 */
export function quantity(text) {
  const [, number, suffix] = String(text ?? "").match(/^([-+]?[\d.]+(?:e[-+]?\d+)?)([a-zA-Z]*)$/) ?? [];
  const factor = suffix?.endsWith("i") ? 1024 ** ("KMGTPE".indexOf(suffix[0]) + 1) : DECIMAL[suffix];
  return Number(number) * factor || 0;
}

/** @param {number} number */
const round = (number) => String(Number(number.toPrecision(number >= 1000 ? 4 : 3)));

/** @param {number} value */
export function bytes(value) {
  const power = Math.max(0, Math.min(5, Math.floor(Math.log2(value) / 10)));
  return `${round(value / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB"][power]}`;
}

/**
 * Formats an amount of CPU, in millicores if it is below one core.
 * @param {number} value
 */
export const cores = (value) => (value > 0 && value < 1 ? `${round(Math.round(value * 1e5) / 100)}m` : round(value));
/** @param {number} share */
export const percent = (share) => `${Math.round(share * 100)}%`;
/** @type {(number: number, noun: string) => string} */
export const count = (number, noun) => `${number.toLocaleString("en")} ${noun}${number === 1 ? "" : "s"}`;
/** @type {<T>(items: T[], value: (item: T) => number) => number} */
export const sum = (items, value) => items.reduce((total, item) => total + value(item), 0);

/** @type {Record<string, number>} */
const SECONDS = { y: 31_536_000, d: 86_400, h: 3600, m: 60, s: 1 };

/**
 * Formats a duration in the largest unit that fits at least twice, such as `90s` or `2h`.
 * @param {number} seconds
 */
export function duration(seconds) {
  const [unit, length] = Object.entries(SECONDS).find(([, length]) => seconds >= 2 * length) ?? ["s", 1];
  return `${Math.max(0, Math.floor(seconds / length))}${unit}`;
}

/**
 * Truncates a string, and returns any other value unchanged. Other users can write texts of a megabyte, whose layout
 * would freeze the page.
 * @template T
 * @param {T} text
 */
export const clip = (text, maxLength = 2000) =>
  typeof text === "string" && text.length > maxLength ? `${text.slice(0, maxLength)}…` : text;

/**
 * Turns an error message from a server into a sentence, with a capital letter and a full stop.
 * @param {string} text
 */
export function sentence(text) {
  const trimmed = clip(text)
    .trim()
    .replace(/^[a-z]+(?= (?!is forbidden|"))/, (word) => word[0].toUpperCase() + word.slice(1));
  return /[.!?]$/.test(trimmed) ? trimmed : `${trimmed}.`;
}

/**
 * Returns a text that sorts as people expect: `web-2` before `web-10`, `900Mi` before `1Gi`, `9s` before `1m5s`.
 * @param {string} value
 */
export function sortKey(value) {
  const text = String(value ?? "");
  let comparable = text;
  if (/^(\d+[ydhms])+$/.test(text)) {
    const parts = text.match(/\d+./g) ?? [];
    comparable = String(sum(parts, (part) => parseInt(part, 10) * SECONDS[part.slice(-1)]));
  } else if (/^[\d.]+[KMGTP]i$/.test(text)) {
    comparable = quantity(text).toFixed(0);
  }
  return comparable.toLowerCase().replace(/\d+/g, (digits) => digits.padStart(22, "0"));
}

/**
 * Returns the plural of a kind as a heading: `NetworkPolicy` and `networkpolicies` give `Network Policies`.
 * @param {Pick<Kind, "name" | "plural">} kind
 */
export function title({ name, plural }) {
  // A shorter plural is not derived from the kind: the resource of PodMetrics is `pods`.
  const word = plural.length < name.length ? name.toLowerCase() : plural;
  const cased = [...word]
    .map((letter, index) => (name[index]?.toLowerCase() === letter ? name[index] : letter))
    .join("");
  return cased.replace(/([a-z])([A-Z])|([A-Z])([A-Z][a-z]{2})/g, "$1$3 $2$4");
}
