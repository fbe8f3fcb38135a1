// Navigation within the page. The URL holds everything that selects a view, such as the namespace and the search text,
// so any view can be bookmarked or shared.

import { persistentStore, store, useStore } from "./state.js";

/** @import { Kind, Query } from "./types.d.ts" */

const currentUrl = () => location.pathname + location.search;
/** The path and query that the address bar shows. */
export const address = store(currentUrl());
addEventListener("popstate", () => address.set(currentUrl()));

/**
 * Navigates without reloading the page. With `replace`, the browser's history gets no new entry.
 * @param {string} url
 */
export function go(url, { replace = false } = {}) {
  history[replace ? "replaceState" : "pushState"](null, "", url);
  address.set(currentUrl());
}

// A click on a link within the dashboard does not reload the page.
addEventListener("click", (event) => {
  const link = event.target instanceof Element && event.target.closest("a[href^='/']");
  if (!link || event.defaultPrevented || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
  event.preventDefault();
  go(link.getAttribute("href") ?? "/");
});

/**
 * Appends a query to `path`. Parameters without a value are left out, and an array repeats its parameter.
 * @param {string} path
 * @param {Query} parameters
 */
export function withQuery(path, parameters) {
  const search = new URLSearchParams();
  for (const [name, values] of Object.entries(parameters)) {
    for (const value of [values].flat()) {
      if (value || value === 0) search.append(name, String(value));
    }
  }
  const query = search.toString();
  return query ? `${path}?${query}` : path;
}

/**
 * Like `useState`, for a parameter of the URL.
 * @param {string} name
 * @returns {[string, (value: string) => void]}
 */
export function useParameter(name, fallback = "") {
  useStore(address);
  const all = () => Object.fromEntries(new URLSearchParams(location.search));
  /** @param {string} value */
  const set = (value) => go(withQuery(location.pathname, { ...all(), [name]: value }), { replace: true });
  return [all()[name] ?? fallback, set];
}

/** Stands for all namespaces in a URL. */
export const ALL_NAMESPACES = "*";
/** The namespaces that the user has chosen, the latest first. */
export const recentNamespaces = persistentStore("namespaces", /** @type {string[]} */ ([]));

/** @param {string} name */
export function rememberNamespace(name) {
  const old = recentNamespaces.get();
  if (old[0] !== name) recentNamespaces.set([name, ...old.filter((other) => other !== name)].slice(0, 20));
}

/**
 * Returns the URL of the page that lists the objects of a kind.
 * @param {Pick<Kind, "id">} kind
 * @param {Query} parameters
 */
export const listUrl = (kind, parameters = {}) => withQuery(`/resources/${kind.id}`, parameters);
/**
 * Returns the URL of an object's page. A cluster-scoped object has `-` in place of a namespace.
 * @param {Kind} kind
 * @param {string | undefined} namespace
 * @param {string} name
 */
export const objectUrl = (kind, namespace, name) =>
  `/resources/${kind.id}/${(kind.namespaced && namespace) || "-"}/${encodeURIComponent(name)}`;
