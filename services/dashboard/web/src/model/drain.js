// Works out which pods a drain still has to evict, and what holds each of them up. The drain itself runs in machined,
// whose `upgrade/drain.rs` has the same rule for which pods must leave.

import { matches } from "./selectors.js";

/** @import { DisruptionBudget, Health, Pod } from "../types.d.ts" */

/** A drain puts this label on a Node that it cordons. */
export const DRAIN_LABEL = "node-restriction.kubernetes.io/cordoned-for-upgrade";

/** @param {Pod} pod */
const mustLeave = ({ metadata, status }) =>
  metadata.ownerReferences?.some(({ controller, kind }) => controller && !["DaemonSet", "Node"].includes(kind)) &&
  !["Succeeded", "Failed"].includes(status.phase ?? "");

/**
 * Explains why the Eviction API would reject a pod with these budgets, or returns undefined if it would not.
 * @param {Pod} pod
 * @param {DisruptionBudget[]} budgets
 */
function blockingCause({ status: { phase, conditions = [] } }, budgets) {
  if (!budgets.length || phase === "Pending") return undefined;
  if (budgets.length > 1) return "A pod that several PodDisruptionBudgets select cannot be evicted.";
  const [{ spec, status }] = budgets;
  const { disruptionsAllowed = 0, currentHealthy = 0, desiredHealthy = 0 } = status ?? {};
  const isReady = conditions.some(({ type, status }) => type === "Ready" && status === "True");
  const mayEvictUnready =
    spec.unhealthyPodEvictionPolicy === "AlwaysAllow" || (desiredHealthy > 0 && currentHealthy >= desiredHealthy);
  if (disruptionsAllowed > 0 || (!isReady && mayEvictUnready)) return undefined;
  return `The budget allows no disruption. Healthy pods: ${currentHealthy}, required: ${desiredHealthy}.`;
}

/**
 * Returns the pods of a node that have yet to leave, the blocked ones first. `blockedBy` names the budgets.
 * @param {Pod[]} pods
 * @param {DisruptionBudget[]} allBudgets
 * @returns {(Health & {pod: Pod, blockedBy: string[]})[]}
 */
export function podsLeft(pods, allBudgets) {
  /** @type {(pod: Pod) => Health & {pod: Pod, blockedBy: string[]}} */
  const judge = (pod) => {
    const { namespace, labels, deletionTimestamp } = pod.metadata;
    if (deletionTimestamp) return { pod, tone: "idle", word: "Terminating", blockedBy: [] };
    // A budget without a selector selects no pod, and one with an empty selector all.
    const budgets = allBudgets.filter(
      ({ metadata, spec }) => metadata.namespace === namespace && spec.selector && matches(spec.selector, labels),
    );
    const cause = blockingCause(pod, budgets);
    if (!cause) return { pod, tone: "idle", word: "Not evicted yet", blockedBy: [] };
    return { pod, tone: "warn", word: "Blocked", cause, blockedBy: budgets.map(({ metadata }) => metadata.name) };
  };
  return pods
    .filter(mustLeave)
    .map(judge)
    .sort((a, b) => b.blockedBy.length - a.blockedBy.length);
}
