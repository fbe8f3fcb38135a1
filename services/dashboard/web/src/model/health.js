// Judges the health of pods, workloads, nodes and machines, and explains a problem in one sentence. The verdict is a
// "tone", which selects the colour of a badge: `good`, `warn`, `bad` or `idle`.

import { quantity, sentence, sum } from "./format.js";

/** @import { ContainerStateTerminated, ContainerStatus, ResourceRequirements } from "kubernetes-types/core/v1" */
/** @import { HealthResponse, HealthStatus } from "../api/machine-api.d.ts" */
/** @import { Condition, Health, KubeEvent, Node, Pod, Result, Tone, Workload } from "../types.d.ts" */

/** @type {Tone[]} */
const BY_SEVERITY = ["idle", "good", "warn", "bad"];
/** @param {Tone[]} tones */
export const worst = (tones) => BY_SEVERITY[Math.max(0, ...tones.map((tone) => BY_SEVERITY.indexOf(tone)))];
/** @type {(object: {status?: {conditions?: Condition[]}}, type: string) => Condition | undefined} */
const condition = (object, type) => object.status?.conditions?.find((candidate) => candidate.type === type);

/** @type {[Tone, RegExp][]} */
const WORDS = [
  ["bad", /Err|BackOff|Fail|OOM|Evicted|Fenced|NotReady|Lost|Invalid|Unknown|^critical$|Deadline/],
  // The words of `ingress.js`.
  ["bad", /^No(Class|Service|Port|Endpoints)$/],
  ["warn", /Pending|Terminating|Creating|Init|Disabled|Waiting|Gated|Released|^warning$|^NoAddress$/i],
  ["good", /^(Running|Ready|Active|Bound|Available|Approved.*|up)$/],
];

/**
 * Returns the tone of a word such as those in kubectl's column STATUS.
 * @param {string} word
 * @returns {Tone}
 */
export const toneOf = (word) => WORDS.find(([, pattern]) => pattern.test(word))?.[0] ?? "idle";

/**
 * @param {Condition} condition
 * @returns {Tone}
 */
export function conditionTone({ type, status, reason = "" }) {
  // A Machine need not have a BMC.
  if (status !== "True" && ["NoBMC", "WakeOnLAN"].includes(reason)) return "idle";
  if (status === "Unknown") return "warn";
  // These conditions report no fault, whether they are true or false.
  if (["Unused", "ScaledToZero"].includes(type)) return "idle";
  const isBadIfTrue = /Pressure|Unavailable|Fail|Degraded|Stalled|Blocked|Error|Limited|Disruption(Target)?$/.test(
    type,
  );
  if (isBadIfTrue) return status === "True" ? "bad" : "good";
  return status === "True" ? "good" : "warn";
}

/** Shortens a long chain of wrapped errors ("a: b: c: d") to its last three parts, which name the root cause. */
function rootCause(message = "") {
  if (message.length <= 160) return message;
  const parts = message.replace(/: unknown$/, "").split(": ");
  return parts.slice(-3).join(": ");
}

/**
 * Explains why a container has terminated. `limit` is its memory limit.
 * @param {string} name
 * @param {ContainerStateTerminated} state
 * @param {{limit?: string, isRepeated: boolean}} context
 */
function terminationCause(name, { reason, exitCode, message }, { limit, isRepeated }) {
  if (reason === "OOMKilled") {
    const bound = limit ? `it exceeded its memory limit of ${limit}` : "the node ran out of memory";
    return `Container ${name} ${isRepeated ? "keeps being" : "was"} killed: ${bound}`;
  }
  if (reason === "StartError") return `Container ${name} cannot start: ${rootCause(message)}`;
  if (exitCode === 0) return `Container ${name} exits without an error, but is expected to keep running`;
  if (!isRepeated) return `Container ${name} failed with exit code ${exitCode}`;
  return `Container ${name} keeps crashing: its last exit code was ${exitCode}`;
}

/**
 * Explains what is wrong with a container, or returns undefined if nothing is.
 * @param {Pod} pod
 * @param {ContainerStatus} status
 * @param {"init" | "main"} role
 */
function containerCause(pod, { name, image, state = {}, lastState = {}, restartCount, ready }, role) {
  const spec = [...pod.spec.containers, ...(pod.spec.initContainers ?? [])].find(
    (container) => container.name === name,
  );
  const { reason = "", message = "" } = state.waiting ?? {};
  if (/Image/.test(reason))
    return `The image ${spec?.image ?? image} of container ${name} cannot be pulled: ${rootCause(message)}`;
  if (/Error$/.test(reason)) return `Container ${name} cannot start: ${message}`;
  const last = state.terminated ?? (!ready && !state.running && lastState.terminated);
  const mayEnd = role === "init" || pod.spec.restartPolicy !== "Always";
  if (!last || (last.exitCode === 0 && mayEnd)) return undefined;
  const isRepeated = restartCount > 0 && pod.status.phase !== "Failed";
  return terminationCause(name, last, { limit: spec?.resources?.limits?.memory, isRepeated });
}

/**
 * Judges a pod. Its `events`, newest first, explain problems that its status does not show, such as a failed mount.
 * @param {Pod} pod
 * @param {KubeEvent[]} events
 * @returns {Health}
 */
export function podHealth(pod, events = []) {
  const { phase, message, initContainerStatuses = [], containerStatuses = [] } = pod.status ?? {};
  /** @type {(tone: Tone, cause?: string) => Health} */
  const verdict = (tone, cause) => ({ tone, cause: cause && sentence(cause) });
  if (phase === "Succeeded") return verdict("idle");
  if (pod.metadata.deletionTimestamp) return verdict("idle", "The pod is being deleted");
  if (phase === "Failed" && message) return verdict("bad", message);
  const scheduled = condition(pod, "PodScheduled");
  if (scheduled?.reason === "SchedulingGated")
    return verdict("warn", "The pod is waiting for its scheduling gates to be removed");
  if (scheduled?.status === "False")
    return verdict("bad", `The pod cannot be scheduled: ${scheduled.message?.split(/\.? preemption:/)[0]}`);
  const causes = [
    ...initContainerStatuses.map((status) => containerCause(pod, status, "init")),
    ...containerStatuses.map((status) => containerCause(pod, status, "main")),
  ];
  if (causes.some(Boolean)) return verdict("bad", causes.find(Boolean));
  if (condition(pod, "Ready")?.status === "True") return verdict("good");
  const warning = events.find(({ type, reason }) => type === "Warning" && reason !== "FailedScheduling");
  if (warning)
    return verdict(
      "warn",
      `The pod ${phase === "Pending" ? "cannot start" : "is not ready"}: ${rootCause(warning.message)}`,
    );
  if (!pod.spec.nodeName) return verdict("warn", "The pod is waiting to be scheduled");
  const init = initContainerStatuses.find(({ state, ready }) => state?.running && !ready);
  if (phase === "Pending")
    return verdict("warn", init ? `The pod is waiting for its init container ${init.name}` : "The pod is starting");
  const unready = containerStatuses.find(({ ready }) => !ready);
  return verdict(
    "warn",
    unready
      ? `Container ${unready.name} is running, but is not ready`
      : "The pod is not ready, or its node has stopped reporting",
  );
}

/**
 * Judges a Deployment, StatefulSet, DaemonSet or Job.
 * @param {Workload} object
 * @param {KubeEvent[]} events
 * @returns {Health}
 */
export function workloadHealth(object, events = []) {
  const { spec = {}, status = {} } = object;
  /** @type {(type: string, value: string) => Condition | undefined} */
  const find = (type, value) => (condition(object, type)?.status === value ? condition(object, type) : undefined);
  const failure = find("ReplicaFailure", "True") ?? find("Failed", "True") ?? find("Progressing", "False");
  if (failure) return { tone: "bad", cause: sentence(failure.message ?? failure.reason ?? failure.type) };
  const wanted = status.desiredNumberScheduled ?? spec.replicas ?? 0;
  const ready = status.numberReady ?? status.readyReplicas ?? 0;
  // Only a Deployment has a condition for pods that cannot be created. The other kinds report an event.
  const failedCreate = events.find(({ reason }) => reason === "FailedCreate");
  const isJobWithoutPods = "backoffLimit" in spec && !spec.suspend && !status.active && !status.completionTime;
  const created = status.replicas ?? status.currentNumberScheduled;
  if (failedCreate && (isJobWithoutPods || (created !== undefined && created < wanted)))
    return { tone: "bad", cause: sentence(failedCreate.message ?? "Its pods cannot be created") };
  if (ready >= wanted) return { tone: wanted ? "good" : "idle" };
  return { tone: "warn", cause: `Ready pods: ${ready} of ${wanted}.` };
}

/**
 * @param {Node} node
 * @returns {Health}
 */
export function nodeHealth(node) {
  const ready = condition(node, "Ready");
  if (ready?.status !== "True")
    return {
      tone: "bad",
      word: "Not ready",
      cause: sentence(ready?.message ?? "The Node has not reported its status yet"),
    };
  const pressure = node.status.conditions?.find((candidate) => conditionTone(candidate) === "bad");
  if (pressure) return { tone: "warn", word: pressure.type, cause: sentence(pressure.message ?? pressure.type) };
  return node.spec.unschedulable
    ? { tone: "warn", word: "Cordoned", cause: "No new pods are scheduled on this Node." }
    : { tone: "good", word: "Ready" };
}

/** @type {Partial<Record<HealthStatus, Tone>>} */
export const CHECK_TONES = { HEALTH_STATUS_OK: "good", HEALTH_STATUS_WARNING: "warn", HEALTH_STATUS_FAILED: "bad" };

/**
 * Combines a machine's own health checks with the state of its Node, and reports the worst finding. Either may be
 * missing.
 * @param {Result<HealthResponse>} result
 * @param {Node | undefined} node
 * @returns {Health}
 */
export function machineHealth({ data, error }, node) {
  // The code 0 means that the browser has lost the control plane, which says nothing about this machine.
  if (error && error.code !== 0) return { tone: "bad", word: "Unreachable", cause: sentence(error.message) };
  const checks = data?.checks ?? [];
  const failed = checks.find(({ status }) => CHECK_TONES[status] === "bad");
  if (failed) return { tone: "bad", word: "Failing", cause: sentence(`${failed.name}: ${failed.reason}`) };
  const ofNode = node && nodeHealth(node);
  if (ofNode && ofNode.tone !== "good") return ofNode;
  const warned = checks.find(({ status }) => CHECK_TONES[status] === "warn");
  if (warned) return { tone: "warn", word: "Needs attention", cause: sentence(`${warned.name}: ${warned.reason}`) };
  return ofNode || data ? { tone: "good", word: "Ready" } : { tone: "idle", word: "Checking…" };
}

/**
 * Returns how much of a resource the scheduler reserves for a pod, counting sidecars as in KEP-753.
 * @param {{spec: Pod["spec"] & {resources?: ResourceRequirements}}} pod
 * @param {string} resource
 */
export function podRequest({ spec }, resource) {
  /** @param {{resources?: ResourceRequirements}} holder */
  const request = (holder) => quantity(holder.resources?.requests?.[resource]);
  let sidecars = 0;
  let startupPeak = 0;
  for (const init of spec.initContainers ?? []) {
    startupPeak = Math.max(startupPeak, sidecars + request(init));
    if (init.restartPolicy === "Always") sidecars += request(init);
  }
  // A pod-level request replaces those of the containers.
  return (
    (request(spec) || Math.max(startupPeak, sidecars + sum(spec.containers, request))) +
    quantity(spec.overhead?.[resource])
  );
}

/**
 * Returns a reference to the object through which users manage a pod: its Deployment, its other controller, or the pod
 * itself.
 * @param {Pod} pod
 * @returns {{apiVersion: string, kind: string, name: string}}
 */
export function workloadOf({ metadata }) {
  const owner = metadata.ownerReferences?.find(({ controller }) => controller);
  const hash = `-${metadata.labels?.["pod-template-hash"]}`;
  if (!owner || owner.kind === "Node") return { apiVersion: "v1", kind: "Pod", name: metadata.name };
  const isOfDeployment = owner.kind === "ReplicaSet" && owner.name.endsWith(hash);
  return isOfDeployment ? { ...owner, kind: "Deployment", name: owner.name.slice(0, -hash.length) } : owner;
}

/**
 * Returns when an event last occurred. A time far in the future is ignored, or its writer could pin it to the top of
 * every list.
 * @param {KubeEvent} event
 */
export function eventTime({ series, lastTimestamp, eventTime, metadata }) {
  const claimed = series?.lastObservedTime ?? lastTimestamp ?? eventTime;
  return claimed && Date.parse(claimed) < Date.now() + 3_600_000 ? claimed : metadata.creationTimestamp;
}

/** @param {KubeEvent[]} events */
export const newestFirst = (events) => events.toSorted((a, b) => Date.parse(eventTime(b)) - Date.parse(eventTime(a)));
