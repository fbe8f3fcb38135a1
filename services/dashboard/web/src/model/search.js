// Decides which kinds the search across kinds covers, and describes what its results leave out.

import { count, sentence, title } from "./format.js";

/** @import { Kind, ListResult } from "../types.d.ts" */

/** A kind with more objects is left out, since the search runs in the browser. */
export const MAX_OBJECTS = 10_000;

/**
 * Tells whether a kind has stored objects with pages of their own. Metrics, logs and alerts cannot be watched. Events
 * are named after other objects, and would bury them.
 * @param {Kind} kind
 */
export const isSearchable = ({ name, verbs }) =>
  name !== "Event" && ["get", "list", "watch"].every((verb) => verbs.includes(verb));

/**
 * Returns a sentence for each reason why the results are incomplete. `lists` has the kinds that have answered, by ID.
 * @param {Kind[]} kinds
 * @param {Map<string, ListResult>} lists
 */
export function searchGaps(kinds, lists) {
  const gaps = [];
  const loading = kinds.filter(({ id }) => !lists.has(id)).length;
  if (loading) gaps.push(`Still loading ${loading} of ${count(kinds.length, "kind")}.`);
  /** @type {(list?: ListResult) => string | undefined} */
  const reasonOf = ({ error, exceedsLimit } = {}) =>
    exceedsLimit ? `There are more than ${count(MAX_OBJECTS, "object")}` : error?.message;
  // An outage fails all kinds for the same reason.
  for (const [reason, failed] of Map.groupBy(kinds, ({ id }) => reasonOf(lists.get(id)))) {
    if (reason !== undefined) gaps.push(`Could not list ${failed.map(title).join(", ")}: ${sentence(reason)}`);
  }
  return gaps;
}
