// The tab with the logs of a pod, or of all pods of a workload merged into one view. The logs come from Corten's
// telemetry service if the cluster has it, and otherwise from the kubelets, as with `kubectl logs`.

import { kindOf, pathOf } from "../../api/cluster.js";
import { kubernetes, lines } from "../../api/http.js";
import { LOGS } from "../../api/telemetry.js";
import { required } from "../../model/required.js";
import { Card, Notice, SearchField, Select } from "../../parts/basics.jsx";
import { LogView, MAX_LINES, useLines } from "../../parts/log-view.jsx";
import { useParameter, withQuery } from "../../router.js";

/** @import { ContainerStatus } from "kubernetes-types/core/v1" */
/** @import { ComponentChildren } from "preact" */
/** @import { LogLine, LogSource, ObjectTabProps, Pod, Query } from "../../types.d.ts" */

/** Without telemetry, each container takes a request. */
const MAX_STREAMS = 20;

/** @typedef {(pod: string, container: string) => string} SourceLabel Returns the label that precedes each line. */

/** @param {Pod} pod */
const statuses = ({ status }) => [...(status.initContainerStatuses ?? []), ...(status.containerStatuses ?? [])];

/**
 * Returns a source that streams `path`. The path is among its fields so that it becomes part of the key of `useLines`.
 * @param {string} path
 * @param {(line: string) => LogLine} parse
 */
function source(path, parse) {
  /** @param {AbortSignal} signal */
  async function* read(signal) {
    const response = await kubernetes(path, { signal });
    // An empty batch replaces the spinner, even if the log has no lines.
    yield [];
    for await (const batch of lines(response)) yield batch.filter(Boolean).map(parse);
  }
  return { path, read };
}

/**
 * Returns one source for all pods. The telemetry service also has the logs of deleted pods, and searches on the nodes.
 * @param {ObjectTabProps} props
 * @param {Query} query
 * @param {SourceLabel} label
 * @returns {LogSource}
 */
function fromTelemetry({ kind, object: { metadata }, labelSelector }, query, label) {
  /** @type {Query} */
  let pods = { workload: `${kind.name}/${metadata.name}` };
  if (kind.id === "pods") pods = { pod: metadata.name };
  else if (labelSelector) pods = { labelSelector };
  /** @param {string} text */
  const parse = (text) => {
    /** @type {LogLine & {service?: string, pod: string, container: string}} */
    const line = JSON.parse(text);
    return { ...line, source: line.service ?? label(line.pod, line.container) };
  };
  const path = pathOf(required(kindOf(LOGS)), metadata.namespace);
  return {
    ...source(withQuery(path, { ...pods, ...query, tailLines: MAX_LINES, follow: true }), parse),
    isEndless: true,
  };
}

/**
 * Returns a source for each container that has a log.
 * @param {Pod[]} pods
 * @param {{container: string, previous: boolean}} filter An empty `container` selects all.
 * @param {SourceLabel} label
 * @returns {LogSource[]}
 */
function fromKubelets(pods, { container: wanted, previous }, label) {
  /** @param {ContainerStatus} status */
  const hasLog = ({ state, lastState }) => lastState?.terminated || (!previous && !state?.waiting);
  /** @type {(pod: Pod, status: ContainerStatus) => LogSource & {restartCount: number}} */
  const sourceOf = ({ metadata }, { name: container, restartCount }) => {
    const query = { container, previous, follow: !previous, timestamps: true, tailLines: MAX_LINES };
    /** @param {string} line */
    const parse = (line) => ({
      time: line.split(" ", 1)[0],
      text: line.slice(line.indexOf(" ") + 1),
      source: label(metadata.name, container),
    });
    const path = `${pathOf(required(kindOf("pods")), metadata.namespace, metadata.name)}/log`;
    // `restartCount` changes the key of `useLines`, so that the log of a restarted container is opened.
    return { ...source(withQuery(path, query), parse), restartCount };
  };
  return pods.flatMap((pod) =>
    statuses(pod)
      .filter((status) => hasLog(status) && (!wanted || status.name === wanted))
      .map((status) => sourceOf(pod, status)),
  );
}

/** @param {ObjectTabProps} props */
export function Logs(props) {
  const { kind, pods } = props;
  const [query, setQuery] = useParameter("search");
  const [container, setContainer] = useParameter("container");
  const [previous, setPrevious] = useParameter("previous");
  const [raw, setRaw] = useParameter("raw");
  const containers = [
    ...new Set(
      pods.flatMap(({ spec }) => [...(spec.initContainers ?? []), ...spec.containers].map(({ name }) => name)),
    ),
  ];
  /** @type {SourceLabel} */
  const label = (pod, containerName) => {
    // The workload's name is left out, since all its pods begin with it.
    const suffix = pod.replace(`${props.object.metadata.name}-`, "");
    return [kind.id !== "pods" && suffix, containers.length > 1 && containerName].filter(Boolean).join("/");
  };
  const all =
    kindOf(LOGS) && !previous
      ? [fromTelemetry(props, { container, contains: query }, label)]
      : fromKubelets(pods, { container, previous: Boolean(previous) }, label);
  const sources = all.slice(0, MAX_STREAMS);
  const found = useLines(sources, JSON.stringify([sources, containers]));
  /** @type {(label: string, value: string, set: (value: string) => void) => ComponentChildren} */
  const toggle = (label, value, set) => (
    <label class="check">
      <input type="checkbox" checked={Boolean(value)} onChange={() => set(value ? "" : "1")} />
      {label}
    </label>
  );
  return (
    <Card>
      <div class="toolbar">
        <SearchField label="Search the log" value={query} onChange={setQuery} />
        {containers.length > 1 && (
          <Select
            label="Container"
            value={container}
            options={[["", "All containers"], ...containers]}
            onChange={setContainer}
          />
        )}
        {toggle("Previous containers", previous, setPrevious)}
        {toggle("Raw JSON", raw, setRaw)}
      </div>
      {all.length > MAX_STREAMS && (
        <Notice tone="warn">
          Only {MAX_STREAMS} of {all.length} containers are shown.
        </Notice>
      )}
      {previous && !all.length ? (
        <Notice tone="idle">No container has been restarted.</Notice>
      ) : (
        <LogView of={found} query={query} isRaw={Boolean(raw)} />
      )}
    </Card>
  );
}
