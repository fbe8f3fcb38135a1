// Numbers and times as people read them.

const DECIMAL = { n: 1e-9, u: 1e-6, m: 1e-3, "": 1, k: 1e3, M: 1e6, G: 1e9, T: 1e12, P: 1e15, E: 1e18 };

/** Reads a Kubernetes quantity; 0 if there is none. */
export function quantity(text) {
  const [, number, suffix] = String(text ?? "").match(/^([-+]?[\d.]+(?:e[-+]?\d+)?)([a-zA-Z]*)$/) ?? [];
  const factor = suffix?.endsWith("i") ? 1024 ** ("KMGTPE".indexOf(suffix[0]) + 1) : DECIMAL[suffix];
  return number * factor || 0;
}

const round = (number) => String(Number(number.toPrecision(number >= 1000 ? 4 : 3)));

export function bytes(value) {
  const power = Math.max(0, Math.min(5, Math.floor(Math.log2(value) / 10)));
  return `${round(value / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB"][power]}`;
}

export const cores = (value) => (value > 0 && value < 1 ? `${round(Math.round(value * 1e5) / 100)}m` : round(value));
export const percent = (share) => `${Math.round(share * 100)}%`;
export const count = (number, noun) => `${number.toLocaleString("en")} ${noun}${number === 1 ? "" : "s"}`;
export const sum = (items, value) => items.reduce((total, item) => total + value(item), 0);

const SECONDS = { y: 31_536_000, d: 86_400, h: 3600, m: 60, s: 1 };

export function duration(seconds) {
  const [unit, length] = Object.entries(SECONDS).find(([, length]) => seconds >= 2 * length) ?? ["s", 1];
  return `${Math.max(0, Math.floor(seconds / length))}${unit}`;
}

/** Bounds a text that others have written, since laying out a megabyte stops the page. */
export const clip = (text, most = 2000) =>
  typeof text === "string" && text.length > most ? `${text.slice(0, most)}…` : text;

/** Makes a message of Go or Rust look like the page's own sentences. */
export function sentence(text) {
  const trimmed = clip(text)
    .trim()
    .replace(/^[a-z]+(?= (?!is forbidden|"))/, (word) => word[0].toUpperCase() + word.slice(1));
  return /[.!?]$/.test(trimmed) ? trimmed : `${trimmed}.`;
}

/** Returns a text that sorts as people expect: `web-2` before `web-10`, `900Mi` before `1Gi`, `9s` before `1m5s`. */
export function sortKey(value) {
  const text = String(value ?? "");
  const seconds = () => sum(text.match(/\d+./g), (part) => parseInt(part) * SECONDS[part.at(-1)]);
  const number = /^(\d+[ydhms])+$/.test(text)
    ? String(seconds())
    : /^[\d.]+[KMGTP]i$/.test(text)
      ? quantity(text).toFixed(0)
      : text;
  return number.toLowerCase().replace(/\d+/g, (digits) => digits.padStart(22, "0"));
}

/** `NetworkPolicy` and `networkpolicies` give `Network Policies`. */
export function title({ name, plural }) {
  // As for PodMetrics, whose resource is `pods`.
  const word = plural.length < name.length ? name.toLowerCase() : plural;
  const cased = [...word].map((letter, at) => (name[at]?.toLowerCase() === letter ? name[at] : letter)).join("");
  return cased.replace(/([a-z])([A-Z])|([A-Z])([A-Z][a-z]{2})/g, "$1$3 $2$4");
}
