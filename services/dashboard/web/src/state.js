// Shared values, and the hooks by which views follow them.

import { useEffect, useLayoutEffect, useReducer, useState } from "preact/hooks";

export function store(value) {
  const listeners = new Set();
  return {
    get: () => value,
    set(next) {
      if (next === value) return;
      value = next;
      [...listeners].forEach((listener) => listener());
    },
    subscribe(listener) {
      listeners.add(listener);
      return () => listeners.delete(listener);
    },
  };
}

/** A store that outlasts the page, and is the same in all tabs. */
export function persistentStore(key, initial) {
  const read = () => JSON.parse(localStorage.getItem(key)) ?? initial;
  const inner = store(read());
  addEventListener("storage", (event) => event.key === key && inner.set(read()));
  const set = (value) => {
    localStorage.setItem(key, JSON.stringify(value));
    inner.set(value);
  };
  return { ...inner, set };
}

export function useStore(source) {
  const [, redraw] = useReducer((count) => count + 1, 0);
  const value = source.get();
  useLayoutEffect(() => {
    if (source.get() !== value) redraw();
    return source.subscribe(redraw);
  }, [source]);
  return value;
}

/** Waits so long, and then until the tab is visible: a hidden one asks for nothing. */
export async function pause(milliseconds) {
  await new Promise((resolve) => setTimeout(resolve, milliseconds));
  if (document.hidden) await new Promise((resolve) => addEventListener("visibilitychange", resolve, { once: true }));
}

export const RETRY_DELAY_MS = 2000;

/**
 * Calls `load(signal)` whenever `key` changes, again after a failure that may pass, and `every` so many milliseconds if
 * that is given. Returns `{data, error, reload}`; data stays while a later call fails. Without `load`, `off` is true.
 */
export function useLoad(load, key, every) {
  const [result, setResult] = useState({});
  const [round, reload] = useReducer((count) => count + 1, 0);
  useEffect(() => {
    if (!load) return;
    const stop = new AbortController();
    (async () => {
      while (!stop.signal.aborted) {
        const next = await load(stop.signal).then(
          (data) => ({ data }),
          (error) => ({ error }),
        );
        if (stop.signal.aborted) return;
        setResult((old) => ({ key, data: old.key === key ? old.data : undefined, ...next }));
        if (!every && !next.error?.isTransient) return;
        await pause(next.error?.isTransient ? RETRY_DELAY_MS : every);
      }
    })();
    return () => stop.abort();
  }, [key, round, !load]);
  return { ...(load && result.key === key && result), off: !load, reload };
}

/** The time in milliseconds, for views that show ages. */
export const clock = store(Date.now());
setInterval(() => document.hidden || clock.set(Date.now()), 5000);
