// The first tab of an object's page. It shows the cards that apply to the object's kind: metadata, data, pods,
// containers, usage graphs, specification, related objects, conditions and events.

import { useRole } from "../../api/machines.js";
import { conditionTone } from "../../model/health.js";
import { LAST_APPLIED } from "../../model/merge.js";
import { Age, Card, Facts, ObjectLink, Prose, Status, Table } from "../../parts/basics.jsx";
import { Events } from "../../parts/events.jsx";
import { claimGraphs, Graphs, nodeGraphs, podGraphs, podsGraphs } from "../../parts/graphs.jsx";
import { listUrl, withQuery } from "../../router.js";
import { Related, Rows } from "./related.jsx";
import { Specification } from "./specification.jsx";
import { Data } from "./secrets.jsx";

/** @import { Container, ContainerStatus, PodSpec, PodStatus } from "kubernetes-types/core/v1" */
/** @import { ComponentChildren } from "preact" */
/** @import { Column, Condition, ObjectTabProps, Pod } from "../../types.d.ts" */

/** More labels than this are collapsed. */
const MAX_VISIBLE_LABELS = 8;

/** @param {ObjectTabProps} props */
function MetadataCard({ kind, object: { metadata, spec }, row, facts }) {
  const { namespace, name, labels = {}, annotations = {}, ownerReferences = [], finalizers = [] } = metadata;
  const shownAnnotations = Object.entries(annotations).filter(([key]) => key !== LAST_APPLIED);
  const isMachineReader = useRole("reader");
  /** @param {Column} column */
  const isShownElsewhere = ({ name, isStatus }) =>
    isStatus || ["Labels", "Readiness Gates"].includes(name) || (kind.id === "pods" && name === "Node");
  /** @param {import("kubernetes-types/meta/v1").OwnerReference} reference */
  const owner = ({ apiVersion, kind, name }) => (
    <ObjectLink {...{ apiVersion, kind, namespace, name }}>
      {kind} {name}
    </ObjectLink>
  );
  /** @param {[string, string]} label */
  const chip = ([key, value]) => (
    <a class="chip" href={listUrl(kind, { namespace, search: `${key}=${value}` })}>
      {key}={value}
    </a>
  );
  const chips = (
    <div class="chips" role="group" aria-label="Labels">
      {Object.entries(labels).map(chip)}
    </div>
  );
  const count = Object.keys(labels).length;
  /** @type {[string, ComponentChildren][]} */
  const entries = [];
  for (const column of facts) {
    if (!isShownElsewhere(column)) entries.push([column.name, column.value(row) && column.show(row)]);
  }
  if (kind.id === "pods" && spec?.nodeName) entries.push(["Node", <ObjectLink kind="Node" name={spec.nodeName} />]);
  if (kind.id === "nodes" && isMachineReader) entries.push(["Machine", <a href={`/machines/${name}`}>{name}</a>]);
  if (kind.id === "persistentvolumeclaims" && isMachineReader)
    entries.push(["Backups", <a href={withQuery("/volumes", { namespace, search: name })}>Show in Volumes</a>]);
  if (kind.name === "CustomResourceDefinition")
    entries.push(["Objects", <a href={listUrl({ id: name })}>{spec?.names?.plural}</a>]);
  if (kind.id === "namespaces") entries.push(["Contents", <a href={`/?namespace=${name}`}>Overview</a>]);
  for (const reference of ownerReferences) entries.push(["Owner", owner(reference)]);
  if (metadata.deletionTimestamp) entries.push(["Deletion is waiting for", finalizers.join(", ")]);
  return (
    <Card>
      <Facts of={entries} />
      {count > MAX_VISIBLE_LABELS ? (
        <details>
          <summary>Labels ({count})</summary>
          {chips}
        </details>
      ) : (
        count > 0 && chips
      )}
      {shownAnnotations.length > 0 && (
        <details>
          <summary>Annotations ({shownAnnotations.length})</summary>
          <Facts of={shownAnnotations} />
        </details>
      )}
    </Card>
  );
}

/** @param {ContainerStatus} status */
function stateOf({ state = {}, ready }) {
  if (state.running) return ready ? "Running" : "NotReady";
  return (state.waiting ?? state.terminated)?.reason ?? "Waiting";
}

/** @type {(container: Container, resource: string) => string} */
const requestAndLimit = ({ resources = {} }, resource) =>
  `${resources.requests?.[resource] ?? "–"} / ${resources.limits?.[resource] ?? "–"}`;

/** @param {{spec: PodSpec, status?: PodStatus}} props */
function Containers({ spec, status = {} }) {
  const statuses = [status.initContainerStatuses, status.containerStatuses, status.ephemeralContainerStatuses].flat();
  /** @type {(Container & {isInit?: boolean})[]} */
  const all = [
    ...(spec.initContainers ?? []).map((container) => ({ ...container, isInit: true })),
    ...spec.containers,
    ...(spec.ephemeralContainers ?? []),
  ];
  /** @param {Container} container */
  const statusOf = ({ name }) => statuses.find((candidate) => candidate?.name === name);
  /** @param {Container} container */
  const badge = (container) => {
    const found = statusOf(container);
    return found && <Status>{stateOf(found)}</Status>;
  };
  const hasStatuses = statuses.some(Boolean);
  return (
    <Card title="Containers">
      <Table
        label="Containers"
        items={all}
        columns={{
          Name: ({ name, isInit }) => name + (isInit ? " (init)" : ""),
          State: hasStatuses && badge,
          Restarts: hasStatuses && ((container) => statusOf(container)?.restartCount),
          Image: ({ image }) => <Prose>{image}</Prose>,
          Ports: ({ ports = [] }) => ports.map(({ containerPort }) => containerPort).join(", "),
          "CPU request / limit": (container) => requestAndLimit(container, "cpu"),
          "Memory request / limit": (container) => requestAndLimit(container, "memory"),
        }}
      />
    </Card>
  );
}

/** @param {{conditions: Condition[]}} props */
const Conditions = ({ conditions }) => (
  <Card title="Conditions">
    <Table
      label="Conditions"
      items={conditions}
      columns={{
        Type: ({ type }) => type,
        Status: (condition) => <Status tone={conditionTone(condition)}>{condition.status}</Status>,
        Reason: ({ reason }) => reason,
        Message: ({ message }) => <Prose>{message}</Prose>,
        Since: ({ lastTransitionTime }) => <Age of={lastTransitionTime} />,
      }}
    />
  </Card>
);

/**
 * The kinds that have their own graphs. Any other kind shows the graphs of the pods that it selects.
 * @type {Partial<Record<string, (name: string) => import("../../parts/graphs.jsx").GraphDefinition[]>>}
 */
const GRAPHS = {
  pods: podGraphs,
  nodes: nodeGraphs,
  persistentvolumeclaims: claimGraphs,
  namespaces: () => podsGraphs(),
};

/** @param {ObjectTabProps} props */
function UsageGraphs({
  kind,
  object: {
    metadata: { namespace, name },
  },
  pods,
}) {
  const names = pods.map(({ metadata }) => metadata.name);
  const graphsOfKind = GRAPHS[kind.id];
  if (!graphsOfKind && !names.length) return null;
  return (
    <Graphs
      graphs={graphsOfKind?.(name) ?? podsGraphs(names)}
      namespace={kind.id === "namespaces" ? name : namespace}
      subject={[name, names].join()}
    />
  );
}

/** @param {ObjectTabProps} props */
export function Details(props) {
  const { kind, object, selected, events } = props;
  const template =
    kind.id === "pods" ? /** @type {Pod} */ (object) : (object.spec?.jobTemplate?.spec ?? object.spec)?.template;
  const conditions = object.status?.conditions;
  return (
    <>
      <MetadataCard {...props} />
      {["secrets", "configmaps"].includes(kind.id) && <Data object={object} isSecret={kind.id === "secrets"} />}
      {!selected.off && <Rows id="pods" list={selected} empty="No pod matches its selector." />}
      {Array.isArray(template?.spec?.containers) && <Containers spec={template.spec} status={template.status} />}
      <UsageGraphs {...props} />
      <Specification
        object={object}
        isOpen={!template && kind.id !== "nodes" && kind.name !== "CustomResourceDefinition"}
      />
      <Related kind={kind} object={object} />
      {Array.isArray(conditions) && conditions.length > 0 && <Conditions conditions={conditions} />}
      <Events of={events} />
    </>
  );
}
