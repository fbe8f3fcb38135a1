// State that several components share, and the hooks with which a component subscribes to it or loads data.

import { useEffect, useLayoutEffect, useState } from "preact/hooks";

/** @import { Falsy, Result, Store } from "./types.d.ts" */

/**
 * Creates a value that notifies its subscribers when it changes.
 * @template T
 * @param {T} value
 * @returns {Store<T>}
 */
export function store(value) {
  /** @type {Set<() => void>} */
  const listeners = new Set();
  return {
    get: () => value,
    set(next) {
      if (next === value) return;
      value = next;
      for (const listener of [...listeners]) listener();
    },
    subscribe(listener) {
      listeners.add(listener);
      return () => listeners.delete(listener);
    },
  };
}

/**
 * Creates a store in `localStorage`, which survives a reload and has the same value in all tabs.
 * @template T
 * @param {string} key
 * @param {T} initial
 * @returns {Store<T>}
 */
export function persistentStore(key, initial) {
  /** @returns {T} */
  const read = () => JSON.parse(localStorage.getItem(key) ?? "null") ?? initial;
  const inner = store(read());
  addEventListener("storage", (event) => {
    if (event.key === key) inner.set(read());
  });
  /** @param {T} value */
  const set = (value) => {
    localStorage.setItem(key, JSON.stringify(value));
    inner.set(value);
  };
  return { ...inner, set };
}

/**
 * Returns a number, and a function that increments it and so renders the component again.
 * @returns {[number, () => void]}
 */
export function useCounter() {
  const [count, setCount] = useState(0);
  return [count, () => setCount((old) => old + 1)];
}

/**
 * Returns the value of a store, and renders the component again whenever the value changes.
 * @template T
 * @param {Store<T>} source
 */
export function useStore(source) {
  const [, redraw] = useCounter();
  const value = source.get();
  // biome-ignore lint/correctness/useExhaustiveDependencies: one subscription for each store is enough.
  useLayoutEffect(() => {
    // The value may have changed between the rendering and this effect.
    if (source.get() !== value) redraw();
    return source.subscribe(redraw);
  }, [source]);
  return value;
}

/**
 * Sleeps, and then waits until the tab is visible, so that a hidden tab makes no requests.
 * @param {number} milliseconds
 */
export async function pause(milliseconds) {
  await new Promise((resolve) => setTimeout(resolve, milliseconds));
  if (document.hidden) await new Promise((resolve) => addEventListener("visibilitychange", resolve, { once: true }));
}

export const RETRY_DELAY_MS = 2000;

/**
 * Calls `load` when `key` changes or `reload` is called, and retries after a transient error. The last data is kept
 * while later calls fail. If `load` is falsy, nothing is loaded and the result is `off`.
 * @template T
 * @param {((signal: AbortSignal) => Promise<T>) | Falsy} load
 * @param {unknown} key Identifies what `load` loads. A new function with the same key is not called.
 * @param {number} [interval] Milliseconds after which to load again.
 * @returns {Result<T> & {reload: () => void}}
 */
export function useLoad(load, key, interval) {
  const [result, setResult] = useState(/** @type {Result<T> & {key?: unknown}} */ ({}));
  const [reloads, reload] = useCounter();
  // biome-ignore lint/correctness/useExhaustiveDependencies: `key` stands for `load`, which is new in each rendering.
  useEffect(() => {
    if (!load) return;
    const stop = new AbortController();
    (async () => {
      while (!stop.signal.aborted) {
        /** @type {Result<T>} */
        const next = await load(stop.signal).then(
          (data) => ({ data }),
          (error) => ({ error }),
        );
        if (stop.signal.aborted) return;
        setResult((old) => ({ key, data: old.key === key ? old.data : undefined, ...next }));
        const delay = next.error?.isTransient ? RETRY_DELAY_MS : interval;
        if (!delay) return;
        await pause(delay);
      }
    })();
    return () => stop.abort();
  }, [key, reloads, !load]);
  const current = load && result.key === key ? result : {};
  return { ...current, off: !load, reload };
}

/** The time in milliseconds, for views that show ages. */
export const clock = store(Date.now());
setInterval(() => {
  if (!document.hidden) clock.set(Date.now());
}, 5000);
