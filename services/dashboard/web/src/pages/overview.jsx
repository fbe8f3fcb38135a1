// The start page. It says whether the cluster or the chosen namespace is healthy, and lists what is not, with the
// causes: firing alerts, failing workloads and Ingresses, unhealthy machines and warning events.

import { kindOf, useNamespace, useRights } from "../api/cluster.js";
import { useIngressContext } from "../api/ingresses.js";
import { useCall, useRole } from "../api/machines.js";
import { ALERTS } from "../api/telemetry.js";
import { useAllowedList } from "../api/watch.js";
import { bytes, cores, count, quantity, sentence, sum } from "../model/format.js";
import { newestFirst, podHealth, podRequest, workloadHealth, workloadOf, worst } from "../model/health.js";
import { INGRESSES, ingressHealth } from "../model/ingress.js";
import {
  Age,
  Card,
  firstRowsNote,
  Heading,
  Icon,
  Loaded,
  Meter,
  Notice,
  ObjectLink,
  Prose,
  Forbidden,
  runbookUrl,
  Status,
  TableCard,
  TONE_ICONS,
} from "../parts/basics.jsx";
import { Events } from "../parts/events.jsx";
import { Graphs, podsGraphs } from "../parts/graphs.jsx";
import { ALL_NAMESPACES, listUrl } from "../router.js";
import { MachineTable, useFleet } from "./machines.jsx";

/** @import { Alert } from "../api/machine-api.d.ts" */
/** @import { Can, Health, Kind, KubeEvent, LoadError, Metadata } from "../types.d.ts" */
/** @import { Node, NodeMetrics, Note, Pod, Result, Workload } from "../types.d.ts" */

const MAX_ROWS = 10;
/** The page gives up on a longer list. The pods of a large cluster would take a gigabyte of memory. */
const MAX_OBJECTS = 10_000;
/** A younger pod that is not ready is most likely just starting, and is not reported. */
const STARTUP_GRACE_MS = 120_000;

/** @typedef {{kind: Kind, object: Workload}} KindAndWorkload */
/** @typedef {{apiVersion: string, kind: string, name: string}} Reference */

/**
 * Returns one row for each failing workload, with the problem of one of its pods if there is any.
 * @param {Pod[]} pods
 * @param {KindAndWorkload[]} workloads
 * @param {KubeEvent[]} warnings
 */
function failingWorkloads(pods, workloads, warnings) {
  /** @type {Map<string, Health & {namespace?: string, reference: Reference, pod?: string}>} */
  const rows = new Map();
  const events = Map.groupBy(newestFirst(warnings), ({ involvedObject }) => involvedObject?.uid);
  /** @type {(namespace: string | undefined, reference: Reference, health: Health & {pod?: string}) => void} */
  const add = (namespace, reference, health) => {
    const key = [namespace, reference.kind, reference.name].join();
    const existing = rows.get(key);
    if (!existing || (existing.tone !== "bad" && health.tone === "bad"))
      rows.set(key, { namespace, reference, ...health });
  };
  for (const pod of pods) {
    const { namespace, name, creationTimestamp } = pod.metadata;
    const health = podHealth(pod, events.get(pod.metadata.uid));
    // A failed pod with a controller is history: the controller has replaced it, or reports the failure itself.
    const isHistory = pod.status.phase === "Failed" && workloadOf(pod).kind !== "Pod";
    const isSlowToStart = health.tone === "warn" && Date.now() - Date.parse(creationTimestamp) > STARTUP_GRACE_MS;
    if (!isHistory && (health.tone === "bad" || isSlowToStart))
      add(namespace, workloadOf(pod), { ...health, pod: name });
  }
  for (const { kind, object } of workloads) {
    const health = workloadHealth(object, events.get(object.metadata.uid));
    if (health.tone === "bad")
      add(
        object.metadata.namespace,
        { apiVersion: kind.apiVersion, kind: kind.name, name: object.metadata.name },
        health,
      );
  }
  return [...rows.values()].sort((a, b) => a.tone.localeCompare(b.tone));
}

/**
 * Compares the used and the requested resources with what the nodes can allocate.
 * @param {{nodes: Node[], pods: Pod[], usage?: NodeMetrics[]}} props
 */
function Capacity({ nodes, pods, usage }) {
  const bound = pods.filter(({ spec, status }) => spec.nodeName && status.phase !== "Failed");
  /** @param {string} resource */
  const total = (resource) => sum(nodes, ({ status }) => quantity(status.allocatable?.[resource]));
  /**
   * @param {string} name
   * @param {number} value
   * @param {string} resource
   * @param {(value: number) => string} format
   */
  const row = (name, value, resource, format, { plain = false } = {}) => (
    <div>
      <span class="muted">{name}</span>
      <Meter value={value} total={total(resource)} text={format(value)} plain={plain} />
    </div>
  );
  /**
   * @param {string} title
   * @param {string} name
   * @param {(value: number) => string} format
   */
  const resource = (title, name, format, unit = "") => (
    <Card
      title={title}
      aside={
        <span class="muted">
          {format(total(name))}
          {unit}
        </span>
      }
    >
      <div class="capacity">
        {usage &&
          row(
            "Used",
            sum(usage, (node) => quantity(node.usage[name])),
            name,
            format,
          )}
        {row(
          "Requested",
          sum(bound, (pod) => podRequest(pod, name)),
          name,
          format,
          { plain: true },
        )}
      </div>
    </Card>
  );
  return (
    <div class="columns">
      {resource("CPU", "cpu", cores, " cores")}
      {resource("Memory", "memory", bytes)}
      <Card title="Pods" aside={<span class="muted">capacity {total("pods")}</span>}>
        <div class="capacity">
          {row("Ready", bound.filter((pod) => podHealth(pod).tone === "good").length, "pods", String)}
          {row("Scheduled", bound.length, "pods", String, { plain: true })}
        </div>
      </Card>
    </div>
  );
}

/**
 * The banner that sums up the page. `parts` has a note for each subject that was checked. Until all data has arrived,
 * the banner gives no verdict, unless something is already known to be bad.
 * @param {{parts: Note[], isComplete: boolean}} props
 */
function Verdict({ parts, isComplete }) {
  const worstTone = worst(parts.map(({ tone }) => tone));
  const tone = isComplete || worstTone === "bad" ? worstTone : "idle";
  const headline = {
    good: "Everything is healthy",
    warn: "Something needs attention",
    bad: "Something is wrong",
    idle: "Checking…",
  }[tone];
  return (
    <div class={`verdict ${tone}`} role="status">
      <Icon of={TONE_ICONS[tone]} />
      <div>
        <h2>{headline}</h2>
        <p>{parts.map(({ text }) => text).join(" · ")}</p>
      </div>
    </div>
  );
}

/**
 * Counts the unhealthy rows for the banner, as in "2 workloads failing".
 * @param {Health[]} rows
 * @param {{noun: string, ifUnhealthy: string, ifHealthy: string}} words
 * @returns {Note}
 */
function summarize(rows, { noun, ifUnhealthy, ifHealthy }) {
  const unhealthy = rows.filter(({ tone }) => tone === "warn" || tone === "bad");
  if (!unhealthy.length) return { tone: "good", text: ifHealthy };
  return { tone: worst(unhealthy.map(({ tone }) => tone)), text: `${count(unhealthy.length, noun)} ${ifUnhealthy}` };
}

/**
 * Returns the firing alerts. A user who may not list them in Kubernetes gets them from the machine API.
 * @param {Can} can
 * @param {string} namespace
 * @returns {Result<(Alert & Health)[]>}
 */
function useAlerts(can, namespace) {
  const listed = useAllowedList(can, ALERTS, { namespace });
  const usesMachineApi = useRole("reader") && listed.off && !namespace;
  const ofMachines = useCall(usesMachineApi ? "" : undefined, "ClusterAlerts");
  const result = listed.off ? { ...ofMachines, data: ofMachines.data?.alerts } : listed;
  // The call fails permanently if alerts are switched off in the configuration.
  if (result.error && !result.error.isTransient) return { off: true };
  return {
    ...result,
    data: result.data?.map((alert) => ({ ...alert, tone: alert.severity === "critical" ? "bad" : "warn" })),
  };
}

/**
 * @param {Can} can
 * @param {"deployments.apps" | "statefulsets.apps" | "daemonsets.apps" | "jobs.batch"} id
 * @param {{namespace: string, isEnabled: boolean}} options
 * @returns {KindAndWorkload[]}
 */
function useWorkloads(can, id, { namespace, isEnabled }) {
  const objects = useAllowedList(can, isEnabled && id, { namespace }).data ?? [];
  const kind = kindOf(id);
  return kind ? objects.map((object) => ({ kind, object })) : [];
}

/**
 * Returns the Ingresses with their verdicts.
 * @param {Can} can
 * @param {string} namespace
 * @returns {Result<(Health & {metadata: Metadata})[]> & {isPartial?: boolean}}
 */
function useIngresses(can, namespace) {
  const { data, error, off, isPartial } = useAllowedList(can, INGRESSES, { namespace, maxObjects: MAX_OBJECTS });
  const context = useIngressContext(namespace, Boolean(data?.length));
  const judged = data?.map((ingress) => ({ metadata: ingress.metadata, ...ingressHealth(ingress, context) }));
  return { data: judged, error, off, isPartial: isPartial || context.isLoading };
}

/**
 * `apiError` is set if the API server has not answered yet. The page then shows what the machine API knows.
 * @param {{apiError?: LoadError | false}} props
 */
export function Overview({ apiError }) {
  const [namespace] = useNamespace();
  const can = useRights(namespace);
  const fleet = useFleet({ isEnabled: !namespace });
  const alerts = useAlerts(can, namespace);
  const pods = useAllowedList(can, "pods", {
    namespace,
    maxObjects: MAX_OBJECTS,
    fieldSelector: "status.phase!=Succeeded",
  });
  const scope = { namespace, isEnabled: !pods.off };
  const workloads = [
    ...useWorkloads(can, "deployments.apps", scope),
    ...useWorkloads(can, "statefulsets.apps", scope),
    ...useWorkloads(can, "daemonsets.apps", scope),
    ...useWorkloads(can, "jobs.batch", scope),
  ];
  const ingresses = useIngresses(can, namespace);
  const unserved = ingresses.data?.filter(({ cause }) => cause) ?? [];
  const usage = useAllowedList(can, !namespace && "nodes.metrics.k8s.io");
  const warnings = useAllowedList(can, "events", { namespace, maxObjects: MAX_OBJECTS, fieldSelector: "type=Warning" });
  const problems = pods.data ? failingWorkloads(pods.data, workloads, warnings.data ?? []) : [];
  /** @type {(Result<unknown> & {isPartial?: boolean})[]} */
  const sources = [fleet, alerts, pods, ingresses].filter(({ off }) => !off);
  /** @type {Note[]} */
  const parts = [];
  if (apiError) parts.push({ tone: "bad", text: "The API server is not responding" });
  if (fleet.data) {
    const ifHealthy = `${count(fleet.data.length, "machine")} ready`;
    parts.push(summarize(fleet.data, { noun: "machine", ifUnhealthy: "unhealthy", ifHealthy }));
  }
  if (pods.data) {
    const ifHealthy = `${count(pods.data.length, "pod")}, none failing`;
    parts.push(summarize(problems, { noun: "workload", ifUnhealthy: "failing", ifHealthy }));
  }
  if (pods.exceedsLimit) parts.push({ tone: "idle", text: "workloads not checked" });
  if (unserved.length) {
    const text = `${unserved.length} ${unserved.length === 1 ? "Ingress" : "Ingresses"} failing`;
    parts.push({ tone: worst(unserved.map(({ tone }) => tone)), text });
  }
  if (alerts.data) parts.push(summarize(alerts.data, { noun: "alert", ifUnhealthy: "firing", ifHealthy: "no alerts" }));
  if (sources.some(({ error }) => error)) parts.push({ tone: "warn", text: "some data could not be loaded" });
  const isComplete =
    sources.every(({ data, error, isPartial }) => (data && !isPartial) || error) &&
    !fleet.data?.some(({ tone }) => tone === "idle");
  const isForbidden = pods.off && !pods.exceedsLimit && can.isKnown && !apiError;
  const nodes = fleet.nodes.data;
  return (
    <>
      <Heading title="Overview" above={namespace && `Namespace ${namespace}`} />
      {apiError && <Notice tone="bad">{sentence(apiError.message)}</Notice>}
      {sources.length > 0 && <Verdict parts={parts} isComplete={isComplete} />}
      {!sources.length && isForbidden && (
        <Forbidden>
          You are not allowed to list the pods in {namespace || "all namespaces"}. Choose one of your namespaces above.
        </Forbidden>
      )}
      {alerts.data && alerts.data.length > 0 && (
        <TableCard
          title="Alerts"
          of={alerts}
          pick={(all) => all.slice(0, MAX_ROWS)}
          aside={firstRowsNote(alerts.data, MAX_ROWS)}
          columns={{
            Alert: ({ name, tone }) => <Status tone={tone}>{name}</Status>,
            "What is wrong": ({ description }) => <Prose>{description}</Prose>,
            "What to do": ({ remedy }) => <Prose>{remedy}</Prose>,
            Runbook: ({ name }) =>
              runbookUrl(name) && (
                <a href={runbookUrl(name)} aria-label={`Open the runbook of ${name}`}>
                  Open
                </a>
              ),
            Age: ({ since }) => <Age of={since} />,
          }}
        />
      )}
      {problems.length > 0 && (
        <TableCard
          title="Failing workloads"
          of={pods}
          pick={() => problems.slice(0, MAX_ROWS)}
          aside={firstRowsNote(problems, MAX_ROWS)}
          columns={{
            Workload: ({ reference: { apiVersion, kind, name }, namespace, tone }) => (
              <Status tone={tone}>
                <ObjectLink {...{ apiVersion, kind, namespace, name }} />
              </Status>
            ),
            Namespace: !namespace && ((row) => row.namespace),
            Cause: ({ cause }) => <Prose>{cause}</Prose>,
            Pod: ({ pod, namespace }) => pod && <ObjectLink kind="Pod" namespace={namespace} name={pod} />,
          }}
        />
      )}
      {unserved.length > 0 && (
        <TableCard
          title="Failing Ingresses"
          of={ingresses}
          pick={() => unserved.slice(0, MAX_ROWS)}
          aside={firstRowsNote(unserved, MAX_ROWS)}
          columns={{
            Ingress: ({ metadata: { namespace, name }, tone }) => (
              <Status tone={tone}>
                <ObjectLink apiVersion="networking.k8s.io/v1" kind="Ingress" namespace={namespace} name={name} />
              </Status>
            ),
            Namespace: !namespace && (({ metadata }) => metadata.namespace),
            Cause: ({ cause }) => <Prose>{cause}</Prose>,
          }}
        />
      )}
      {!namespace && nodes && !pods.off && (
        <Loaded of={pods}>{(all) => <Capacity nodes={nodes} pods={all} usage={usage.data} />}</Loaded>
      )}
      {sources.length > 0 && isForbidden && (
        <Forbidden>
          You are not allowed to list the pods in {namespace || "all namespaces"}, so workloads are left out.
        </Forbidden>
      )}
      {pods.exceedsLimit && (
        <Notice tone="idle">
          There are more than {count(MAX_OBJECTS, "pod")}, so workloads are left out.
          {!namespace && " Choose a namespace above to see its workloads."}
        </Notice>
      )}
      {!fleet.off && (
        <MachineTable title="Machines" fleet={fleet} limit={MAX_ROWS} aside={firstRowsNote(fleet.data, MAX_ROWS)} />
      )}
      {namespace && <Graphs graphs={podsGraphs()} namespace={namespace} subject={namespace} />}
      {warnings.exceedsLimit && (
        <Notice tone="warn">There are more than {count(MAX_OBJECTS, "recent warning")}.</Notice>
      )}
      <Events
        title="Recent warnings"
        of={warnings}
        limit={MAX_ROWS}
        withObject
        empty="No warnings in the last hour."
        aside={<a href={listUrl({ id: "events" }, { namespace: namespace || ALL_NAMESPACES })}>All events</a>}
      />
    </>
  );
}
