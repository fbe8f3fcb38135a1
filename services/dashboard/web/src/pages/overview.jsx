// Is everything well, and if not, what and why.

import { kindOf, useNamespace, useRights } from "../api/cluster.js";
import { useCall, useRole } from "../api/machines.js";
import { ALERTS } from "../api/telemetry.js";
import { useAllowedList } from "../api/watch.js";
import { bytes, cores, count, quantity, sentence, sum } from "../model/format.js";
import { newestFirst, podHealth, podRequest, workloadHealth, workloadOf, worst } from "../model/health.js";
import {
  Age,
  Card,
  Heading,
  Icon,
  Loaded,
  Meter,
  Notice,
  ObjectLink,
  Prose,
  Forbidden,
  Status,
  TableCard,
  TONE_ICONS,
} from "../parts/basics.jsx";
import { Events } from "../parts/events.jsx";
import { Graphs, podsGraphs } from "../parts/graphs.jsx";
import { ALL_NAMESPACES, listUrl } from "../router.js";
import { MachineTable, useFleet } from "./machines.jsx";

const WORKLOADS = ["deployments.apps", "statefulsets.apps", "daemonsets.apps", "jobs.batch"];
const MAX_ROWS = 10;
/** Objects of one kind. The pods of a large cluster would be a gigabyte. */
const MAX_OBJECTS = 10_000;
/** In milliseconds. A younger pod that is not ready is most likely just starting. */
const STARTUP_GRACE_MS = 120_000;

/** Returns one row for each failing workload, with the cause of one of its pods if there is any. */
function failing(pods, workloads, warnings) {
  const rows = new Map();
  const events = Map.groupBy(newestFirst(warnings), ({ involvedObject }) => involvedObject?.uid);
  const add = (namespace, reference, health) => {
    const key = [namespace, reference.kind, reference.name].join();
    if (!rows.has(key) || (rows.get(key).tone !== "bad" && health.tone === "bad"))
      rows.set(key, { namespace, reference, ...health });
  };
  for (const pod of pods) {
    const { namespace, name, creationTimestamp } = pod.metadata;
    const health = podHealth(pod, events.get(pod.metadata.uid));
    // A controller has replaced such a pod, or says itself that it has given up.
    const isPast = pod.status.phase === "Failed" && workloadOf(pod).kind !== "Pod";
    const isLate = health.tone === "warn" && Date.now() - Date.parse(creationTimestamp) > STARTUP_GRACE_MS;
    if (!isPast && (health.tone === "bad" || isLate)) add(namespace, workloadOf(pod), { ...health, pod: name });
  }
  for (const [kind, object] of workloads) {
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

function Capacity({ nodes, pods, usage }) {
  const bound = pods.filter(({ spec, status }) => spec.nodeName && status.phase !== "Failed");
  const total = (resource) => sum(nodes, ({ status }) => quantity(status.allocatable?.[resource]));
  const row = (name, value, resource, format, plain) => (
    <div>
      <span class="muted">{name}</span>
      <Meter value={value} total={total(resource)} text={format(value)} plain={plain} />
    </div>
  );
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
          true,
        )}
      </div>
    </Card>
  );
  return (
    <div class="columns">
      {resource("Processors", "cpu", cores, " cores")}
      {resource("Memory", "memory", bytes)}
      <Card title="Pods" aside={<span class="muted">room for {total("pods")}</span>}>
        <div class="capacity">
          {row("Ready", bound.filter((pod) => podHealth(pod).tone === "good").length, "pods", String)}
          {row("Placed", bound.length, "pods", String, true)}
        </div>
      </Card>
    </div>
  );
}

/** `parts` has `[tone, text]` for each thing that was looked at. */
function Verdict({ parts, isComplete }) {
  const tone = isComplete || parts.some(([tone]) => tone === "bad") ? worst(parts.map(([tone]) => tone)) : "idle";
  const headline = {
    good: "Everything is well",
    warn: "Something needs attention",
    bad: "Something is wrong",
    idle: "Looking…",
  }[tone];
  return (
    <div class={`verdict ${tone}`} role="status">
      <Icon of={TONE_ICONS[tone]} />
      <div>
        <h2>{headline}</h2>
        <p>{parts.map(([, text]) => text).join(" · ")}</p>
      </div>
    </div>
  );
}

function summary(rows, noun, bad, well) {
  const unwell = rows.filter(({ tone }) => ["warn", "bad"].includes(tone));
  return unwell.length
    ? [worst(unwell.map(({ tone }) => tone)), `${count(unwell.length, noun)} ${bad}`]
    : ["good", well];
}

/** Without rights in Kubernetes, the machine API has the alerts too. */
function useAlerts(can, namespace) {
  const listed = useAllowedList(can, ALERTS, { namespace });
  const ofMachines = useCall(useRole("reader") && listed.off && !namespace && "", "ClusterAlerts");
  const result = listed.off ? { ...ofMachines, data: ofMachines.data?.alerts } : listed;
  // A machine on which alerts are switched off refuses the question.
  if (result.error && !result.error.isTransient) return { off: true };
  return {
    ...result,
    data: result.data?.map((alert) => ({ ...alert, tone: alert.severity === "critical" ? "bad" : "warn" })),
  };
}

export function Overview({ apiError }) {
  const [namespace] = useNamespace();
  const can = useRights(namespace);
  const fleet = useFleet(!namespace || undefined);
  const alerts = useAlerts(can, namespace);
  const pods = useAllowedList(can, "pods", { namespace, most: MAX_OBJECTS, fieldSelector: "status.phase!=Succeeded" });
  const workloads = WORKLOADS.map((id) => [kindOf(id), useAllowedList(can, pods.off ? "" : id, { namespace })]);
  const usage = useAllowedList(can, !namespace ? "nodes.metrics.k8s.io" : "");
  const warnings = useAllowedList(can, "events", { namespace, most: MAX_OBJECTS, fieldSelector: "type=Warning" });
  const problems =
    pods.data &&
    failing(
      pods.data,
      workloads.flatMap(([kind, { data = [] }]) => data.map((object) => [kind, object])),
      warnings.data ?? [],
    );
  const sources = [fleet, alerts, pods].filter(({ off }) => !off);
  const parts = [
    apiError && ["bad", "The API server does not answer"],
    fleet.data && summary(fleet.data, "machine", "to look at", `${count(fleet.data.length, "machine")} ready`),
    problems && summary(problems, "workload", "failing", `${count(pods.data.length, "pod")}, none failing`),
    pods.exceedsLimit && ["idle", "workloads not looked at"],
    alerts.data && summary(alerts.data, "alert", "firing", "no alerts"),
    ...sources
      .filter(({ error }) => error)
      .slice(0, 1)
      .map(() => ["warn", "some of it cannot be read"]),
  ];
  const isComplete =
    sources.every(({ data, error, isPartial }) => (data && !isPartial) || error) &&
    !fleet.data?.some(({ tone }) => tone === "idle");
  const isRefused = pods.off && !pods.exceedsLimit && can.isKnown && !apiError;
  const more = (rows) =>
    rows?.length > MAX_ROWS && (
      <span class="muted">
        the first {MAX_ROWS} of {rows.length}
      </span>
    );
  return (
    <>
      <Heading title="Overview" above={namespace && `Namespace ${namespace}`} />
      {apiError && <Notice tone="bad">{sentence(apiError.message)}</Notice>}
      {sources.length > 0 && <Verdict parts={parts.filter(Boolean)} isComplete={isComplete} />}
      {!sources.length && isRefused && (
        <Forbidden>
          You may not list the pods of {namespace || "all namespaces"}. Choose a namespace of yours above.
        </Forbidden>
      )}
      {alerts.data?.length > 0 && (
        <TableCard
          title="Alerts"
          of={alerts}
          pick={(all) => all.slice(0, MAX_ROWS)}
          aside={more(alerts.data)}
          columns={{
            Alert: ({ name, tone }) => <Status tone={tone}>{name}</Status>,
            "What is wrong": ({ description }) => <Prose>{description}</Prose>,
            "What to do": ({ remedy }) => <Prose>{remedy}</Prose>,
            Age: ({ since }) => <Age of={since} />,
          }}
        />
      )}
      {problems?.length > 0 && (
        <TableCard
          title="Failing workloads"
          of={pods}
          pick={() => problems.slice(0, MAX_ROWS)}
          aside={more(problems)}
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
      {!namespace && fleet.nodes.data && !pods.off && (
        <Loaded of={pods}>{(all) => <Capacity nodes={fleet.nodes.data} pods={all} usage={usage.data} />}</Loaded>
      )}
      {sources.length > 0 && isRefused && (
        <Forbidden>You may not list the pods of {namespace || "all namespaces"}, so workloads are left out.</Forbidden>
      )}
      {pods.exceedsLimit && (
        <Notice tone="idle">
          There are more than {count(MAX_OBJECTS, "pod")}, so workloads are left out.
          {!namespace && " Choose a namespace above to see its own."}
        </Notice>
      )}
      {!fleet.off && <MachineTable title="Machines" fleet={fleet} limit={MAX_ROWS} aside={more(fleet.data)} />}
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
