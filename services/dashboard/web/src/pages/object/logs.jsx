// The logs of a pod, or of all pods of a workload in one view.

import { kindOf, pathOf } from "../../api/cluster.js";
import { kubernetes, lines } from "../../api/http.js";
import { LOGS } from "../../api/telemetry.js";
import { Card, Notice, SearchField, Select } from "../../parts/basics.jsx";
import { LogView, MAX_LINES, useLines } from "../../parts/log-view.jsx";
import { useParameter, withQuery } from "../../router.js";

/** Without telemetry, each container takes a request. */
const MAX_STREAMS = 20;

const statuses = ({ status }) => [...(status.initContainerStatuses ?? []), ...(status.containerStatuses ?? [])];

function source(path, parse, isEndless) {
  async function* read(signal) {
    const response = await kubernetes(path, { signal });
    yield [];
    for await (const batch of lines(response)) yield batch.filter(Boolean).map(parse);
  }
  return { path, read, isEndless };
}

/** Has deleted pods too, and searches on the nodes. */
function fromTelemetry({ kind, object: { metadata }, labelSelector }, query, name) {
  const pods =
    kind.id === "pods"
      ? { pod: metadata.name }
      : labelSelector
        ? { labelSelector }
        : { workload: `${kind.name}/${metadata.name}` };
  const parse = (text) => {
    const line = JSON.parse(text);
    return { ...line, source: line.service ?? name(line.pod, line.container) };
  };
  return source(
    withQuery(pathOf(kindOf(LOGS), metadata.namespace), { ...pods, ...query, tailLines: MAX_LINES, follow: true }),
    parse,
    true,
  );
}

function fromKubelets(pods, wanted, previous, name) {
  const has = ({ state, lastState }) => lastState?.terminated || (!previous && !state?.waiting);
  const of = ({ metadata }, { name: container, restartCount }) => {
    const query = { container, previous, follow: !previous, timestamps: true, tailLines: MAX_LINES };
    const parse = (line) => ({
      time: line.split(" ", 1)[0],
      text: line.slice(line.indexOf(" ") + 1),
      source: name(metadata.name, container),
    });
    return {
      ...source(withQuery(`${pathOf(kindOf("pods"), metadata.namespace, metadata.name)}/log`, query), parse),
      restartCount,
    };
  };
  return pods.flatMap((pod) =>
    statuses(pod)
      .filter((it) => has(it) && (!wanted || it.name === wanted))
      .map((it) => of(pod, it)),
  );
}

export function Logs(properties) {
  const { kind, pods } = properties;
  const [[query, setQuery], [container, setContainer], [previous, setPrevious], [raw, setRaw]] = [
    "search",
    "container",
    "previous",
    "raw",
  ].map((name) => useParameter(name));
  const containers = [
    ...new Set(
      pods.flatMap(({ spec }) => [...(spec.initContainers ?? []), ...spec.containers].map(({ name }) => name)),
    ),
  ];
  // The end of a pod's name is what tells it from its siblings.
  const short = (pod) => pod.replace(`${properties.object.metadata.name}-`, "");
  const name = (pod, own) => [kind.id !== "pods" && short(pod), containers.length > 1 && own].filter(Boolean).join("/");
  const all =
    kindOf(LOGS) && !previous
      ? [fromTelemetry(properties, { container, contains: query }, name)]
      : fromKubelets(pods, container, Boolean(previous), name);
  const sources = all.slice(0, MAX_STREAMS);
  const found = useLines(sources, JSON.stringify([sources, containers]));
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
