// The API group telemetry.corten.dev; see docs/observability.md.

import { withQuery } from "../router.js";
import { useLoad } from "../state.js";
import { kindOf, pathOf } from "./cluster.js";
import { json } from "./http.js";

export const SERIES = "series.telemetry.corten.dev";
export const ALERTS = "alerts.telemetry.corten.dev";
export const LOGS = "logs.telemetry.corten.dev";

/** Returns `[{labels, points}]`, where a point is Unix milliseconds and a value. */
export async function series(namespace, query, signal) {
  return (await json(withQuery(pathOf(kindOf(SERIES), namespace), query), { signal })).items ?? [];
}

/** Follows the latest value of a series, for each value of its label `by`, or of several joined with slashes. */
export function useLatest(can, namespace, query, ...by) {
  const load = async (signal) => {
    const found = await series(namespace, query, signal);
    return new Map(found.map(({ labels, points }) => [by.map((name) => labels[name]).join("/"), points.at(-1)?.[1]]));
  };
  return useLoad(can("list", SERIES) && load, JSON.stringify([namespace, query]), 30_000);
}
