// Queries of the metrics history, which the API group telemetry.corten.dev serves. See docs/observability/metrics.md.

import { required } from "../model/required.js";
import { withQuery } from "../router.js";
import { useLoad } from "../state.js";
import { kindOf, pathOf } from "./cluster.js";
import { json } from "./http.js";

/** @import { Can, Query, Series } from "../types.d.ts" */

export const SERIES = "series.telemetry.corten.dev";
export const ALERTS = "alerts.telemetry.corten.dev";
export const LOGS = "logs.telemetry.corten.dev";

/**
 * Returns the time series that match a query.
 * @param {string | undefined} namespace
 * @param {Query} query
 * @param {AbortSignal} signal
 */
export async function series(namespace, query, signal) {
  /** @type {{items?: Series[]}} */
  const list = await json(withQuery(pathOf(required(kindOf(SERIES)), namespace), query), { signal });
  return list.items ?? [];
}

/**
 * Polls the latest value of each matching series. The keys of the resulting map are the values of the labels
 * `keyLabels`, joined with slashes.
 * @param {Can} can
 * @param {string} namespace
 * @param {Query} query
 * @param {string[]} keyLabels
 */
export function useLatest(can, namespace, query, keyLabels) {
  /** @param {AbortSignal} signal */
  const load = async (signal) => {
    const found = await series(namespace, query, signal);
    /** @type {Map<string, number>} */
    const latest = new Map();
    for (const { labels, points } of found) {
      const last = points.at(-1);
      if (last) latest.set(keyLabels.map((name) => labels[name]).join("/"), last[1]);
    }
    return latest;
  };
  return useLoad(can("list", SERIES) && load, JSON.stringify([namespace, query]), 30_000);
}
