// The address bar, which holds all that tells one view from another.

import { persistentStore, store, useStore } from "./state.js";

const here = () => location.pathname + location.search;
export const address = store(here());
addEventListener("popstate", () => address.set(here()));

export function go(url, { replace = false } = {}) {
  history[replace ? "replaceState" : "pushState"](null, "", url);
  address.set(here());
}

addEventListener("click", (event) => {
  const link = event.target.closest("a[href^='/']");
  if (!link || event.defaultPrevented || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
  event.preventDefault();
  go(link.getAttribute("href"));
});

/** Adds those of the parameters that have a value. An array repeats its name. */
export function withQuery(path, parameters) {
  const pairs = Object.entries(parameters).flatMap(([name, values]) => [values].flat().map((value) => [name, value]));
  const query = new URLSearchParams(pairs.filter(([, value]) => value || value === 0)).toString();
  return query ? `${path}?${query}` : path;
}

/** Like `useState`, for a parameter of the URL. */
export function useParameter(name, fallback = "") {
  useStore(address);
  const all = () => Object.fromEntries(new URLSearchParams(location.search));
  const set = (value) => go(withQuery(location.pathname, { ...all(), [name]: value }), { replace: true });
  return [all()[name] ?? fallback, set];
}

/** Stands for all namespaces in a URL. */
export const ALL_NAMESPACES = "*";
/** Those that were chosen, the latest first. */
export const recentNamespaces = persistentStore("namespaces", []);

export function rememberNamespace(name) {
  const old = recentNamespaces.get();
  if (old[0] !== name) recentNamespaces.set([name, ...old.filter((other) => other !== name)].slice(0, 20));
}

export const listUrl = (kind, parameters = {}) => withQuery(`/resources/${kind.id}`, parameters);
export const objectUrl = (kind, namespace, name) =>
  `/resources/${kind.id}/${(kind.namespaced && namespace) || "-"}/${encodeURIComponent(name)}`;
