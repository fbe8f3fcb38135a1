// Whether something is well, and if not, why. A tone is `good`, `warn`, `bad` or `idle`.

import { quantity, sentence, sum } from "./format.js";

const ORDER = ["idle", "good", "warn", "bad"];
export const worst = (tones) => ORDER[Math.max(0, ...tones.map((tone) => ORDER.indexOf(tone)))];
const condition = (object, type) => object.status?.conditions?.find((it) => it.type === type);

const WORDS = [
  ["bad", /Err|BackOff|Fail|OOM|Evicted|Fenced|NotReady|Lost|Invalid|Unknown|^critical$|Deadline/],
  ["warn", /Pending|Terminating|Creating|Init|Disabled|Waiting|Gated|Released|^warning$/i],
  ["good", /^(Running|Ready|Active|Bound|Available|Approved.*|up)$/],
];

/** For a word such as those in kubectl's column STATUS. */
export const toneOf = (word) => WORDS.find(([, pattern]) => pattern.test(word))?.[0] ?? "idle";

export function conditionTone({ type, status, reason }) {
  // A Machine need not have a BMC.
  if (status !== "True" && ["NoBMC", "WakeOnLAN"].includes(reason)) return "idle";
  if (status === "Unknown") return "warn";
  // Neither of their states is a fault.
  if (["Unused", "ScaledToZero"].includes(type)) return "idle";
  const isBad = /Pressure|Unavailable|Fail|Degraded|Stalled|Blocked|Error|Limited|Disruption(Target)?$/.test(type);
  return isBad ? (status === "True" ? "bad" : "good") : status === "True" ? "good" : "warn";
}

/** Go wraps an error in each caller's words. Of a long chain, the end says what has happened. */
const root = (message = "") =>
  message.length > 160
    ? message
        .replace(/: unknown$/, "")
        .split(": ")
        .slice(-3)
        .join(": ")
    : message;

function ending(name, limit, { reason, exitCode, message }, again) {
  if (reason === "OOMKilled") {
    const bound = limit ? `it needs more than its memory limit of ${limit}` : "the machine has run out of memory";
    return `Container ${name} ${again ? "keeps being" : "was"} killed: ${bound}`;
  }
  if (reason === "StartError") return `Container ${name} cannot start: ${root(message)}`;
  if (exitCode === 0) return `Container ${name} ends without an error, but is meant to run on`;
  if (!again) return `Container ${name} has failed with the exit code ${exitCode}`;
  return `Container ${name} keeps crashing: it last ended with the exit code ${exitCode}`;
}

function containerCause(pod, { name, image, state = {}, lastState = {}, restartCount, ready }, isInit) {
  const spec = [...pod.spec.containers, ...(pod.spec.initContainers ?? [])].find((it) => it.name === name);
  const { reason = "", message = "" } = state.waiting ?? {};
  if (/Image/.test(reason))
    return `The image ${spec?.image ?? image} of container ${name} cannot be pulled: ${root(message)}`;
  if (/Error$/.test(reason)) return `Container ${name} cannot start: ${message}`;
  const last = state.terminated ?? (!ready && !state.running && lastState.terminated);
  const mayEnd = isInit || pod.spec.restartPolicy !== "Always";
  if (!last || (last.exitCode === 0 && mayEnd)) return undefined;
  return ending(name, spec?.resources?.limits?.memory, last, restartCount > 0 && pod.status.phase !== "Failed");
}

/** Returns `{tone, cause}`. The pod's events, newest first, tell what its status does not. */
export function podHealth(pod, events = []) {
  const { phase, message, initContainerStatuses = [], containerStatuses = [] } = pod.status ?? {};
  const verdict = (tone, cause) => ({ tone, cause: cause && sentence(cause) });
  if (phase === "Succeeded") return verdict("idle");
  if (pod.metadata.deletionTimestamp) return verdict("idle", "It is being deleted");
  if (phase === "Failed" && message) return verdict("bad", message);
  const scheduled = condition(pod, "PodScheduled");
  if (scheduled?.reason === "SchedulingGated")
    return verdict("warn", "It waits for its scheduling gates to be removed");
  if (scheduled?.status === "False")
    return verdict("bad", `No node can take it: ${scheduled.message?.split(/\.? preemption:/)[0]}`);
  const causes = [
    ...initContainerStatuses.map((status) => containerCause(pod, status, true)),
    ...containerStatuses.map((status) => containerCause(pod, status, false)),
  ];
  if (causes.some(Boolean)) return verdict("bad", causes.find(Boolean));
  if (condition(pod, "Ready")?.status === "True") return verdict("good");
  const warning = events.find(({ type, reason }) => type === "Warning" && reason !== "FailedScheduling");
  if (warning)
    return verdict("warn", `It ${phase === "Pending" ? "cannot start" : "is not ready"}: ${root(warning.message)}`);
  if (!pod.spec.nodeName) return verdict("warn", "It waits for a scheduler to choose its node");
  const init = initContainerStatuses.find(({ state, ready }) => state?.running && !ready);
  if (phase === "Pending")
    return verdict("warn", init ? `It waits for its init container ${init.name}` : "It is starting");
  const unready = containerStatuses.find(({ ready }) => !ready);
  return verdict(
    "warn",
    unready ? `Container ${unready.name} runs, but is not ready` : "It is not ready, or its node is silent",
  );
}

/** For a Deployment, StatefulSet, DaemonSet or Job, with its events. */
export function workloadHealth(object, events = []) {
  const { spec = {}, status = {} } = object;
  const is = (type, value) => condition(object, type)?.status === value && condition(object, type);
  const failure = is("ReplicaFailure", "True") || is("Failed", "True") || is("Progressing", "False");
  if (failure) return { tone: "bad", cause: sentence(failure.message ?? failure.reason) };
  const wanted = status.desiredNumberScheduled ?? spec.replicas ?? 0;
  const ready = status.numberReady ?? status.readyReplicas ?? 0;
  // Only a Deployment has a condition for it.
  const refusal = events.find(({ reason }) => reason === "FailedCreate");
  const isJobWithoutPods = "backoffLimit" in spec && !spec.suspend && !status.active && !status.completionTime;
  if (refusal && (isJobWithoutPods || (status.replicas ?? status.currentNumberScheduled) < wanted))
    return { tone: "bad", cause: sentence(refusal.message) };
  if (ready >= wanted) return { tone: wanted ? "good" : "idle" };
  return { tone: "warn", cause: `Pods that are ready: ${ready} of ${wanted}.` };
}

export function nodeHealth(node) {
  const ready = condition(node, "Ready");
  if (ready?.status !== "True")
    return { tone: "bad", word: "Not ready", cause: sentence(ready?.message ?? "It has not reported yet") };
  const pressure = node.status.conditions.find((it) => conditionTone(it) === "bad");
  if (pressure) return { tone: "warn", word: pressure.type, cause: sentence(pressure.message ?? pressure.type) };
  return node.spec.unschedulable
    ? { tone: "warn", word: "Cordoned", cause: "It takes no new pods." }
    : { tone: "good", word: "Ready" };
}

export const CHECK_TONES = { HEALTH_STATUS_OK: "good", HEALTH_STATUS_WARNING: "warn", HEALTH_STATUS_FAILED: "bad" };

/** Joins the result of the call Health, `{data, error}`, with the Node. Either may be missing. */
export function machineHealth({ data, error }, node) {
  if (error && error.code !== 0) return { tone: "bad", word: "Unreachable", cause: sentence(error.message) };
  const [failed, warned] = ["bad", "warn"].map((tone) =>
    data?.checks.find(({ status }) => CHECK_TONES[status] === tone),
  );
  const of = (check, tone, word) => check && { tone, word, cause: sentence(`${check.name}: ${check.reason}`) };
  const ofNode = node && nodeHealth(node);
  const all = [
    of(failed, "bad", "Failing"),
    ofNode?.tone !== "good" && ofNode,
    of(warned, "warn", "Needs attention"),
    ofNode,
  ];
  return all.find(Boolean) ?? (data ? { tone: "good", word: "Ready" } : { tone: "idle", word: "Asking…" });
}

/** What the scheduler reserves for a pod (KEP-753). */
export function podRequest({ spec }, resource) {
  const of = (holder) => quantity(holder.resources?.requests?.[resource]);
  let [sidecars, start] = [0, 0];
  for (const init of spec.initContainers ?? []) {
    start = Math.max(start, sidecars + of(init));
    if (init.restartPolicy === "Always") sidecars += of(init);
  }
  return (of(spec) || Math.max(start, sidecars + sum(spec.containers, of))) + quantity(spec.overhead?.[resource]);
}

/** Returns the `{apiVersion, kind, name}` of what users manage, which for a bare pod is itself. */
export function workloadOf({ metadata }) {
  const owner = metadata.ownerReferences?.find(({ controller }) => controller);
  const hash = `-${metadata.labels?.["pod-template-hash"]}`;
  if (!owner || owner.kind === "Node") return { apiVersion: "v1", kind: "Pod", name: metadata.name };
  const isOfDeployment = owner.kind === "ReplicaSet" && owner.name.endsWith(hash);
  return isOfDeployment ? { ...owner, kind: "Deployment", name: owner.name.slice(0, -hash.length) } : owner;
}

/** Its writer can claim any time, and would stay on top with one in the future. */
export function eventTime({ series, lastTimestamp, eventTime, metadata }) {
  const claimed = series?.lastObservedTime ?? lastTimestamp ?? eventTime;
  return Date.parse(claimed) < Date.now() + 3_600_000 ? claimed : metadata.creationTimestamp;
}

export const newestFirst = (events) => events.toSorted((a, b) => Date.parse(eventTime(b)) - Date.parse(eventTime(a)));
