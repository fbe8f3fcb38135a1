import { useRole } from "../../api/machines.js";
import { conditionTone } from "../../model/health.js";
import { LAST_APPLIED } from "../../model/merge.js";
import { Age, Card, Facts, ObjectLink, Prose, Status, Table } from "../../parts/basics.jsx";
import { Events } from "../../parts/events.jsx";
import { claimGraphs, Graphs, nodeGraphs, podGraphs, podsGraphs } from "../../parts/graphs.jsx";
import { listUrl } from "../../router.js";
import { Related, Rows } from "./related.jsx";
import { Specification } from "./specification.jsx";
import { Data } from "./secrets.jsx";

const FEW_LABELS = 8;

function Metadata({ kind, object: { metadata, spec }, row, facts }) {
  const { namespace, name, labels = {}, annotations = {}, ownerReferences = [], finalizers = [] } = metadata;
  const notes = Object.entries(annotations).filter(([key]) => key !== LAST_APPLIED);
  const isShownElsewhere = ({ name, extra }) =>
    extra || ["Labels", "Readiness Gates"].includes(name) || (kind.id === "pods" && name === "Node");
  const owner = ({ apiVersion, kind, name }) => (
    <ObjectLink {...{ apiVersion, kind, namespace, name }}>
      {kind} {name}
    </ObjectLink>
  );
  const chip = ([key, value]) => (
    <a class="chip" href={listUrl(kind, { namespace, search: `${key}=${value}` })}>
      {key}={value}
    </a>
  );
  const [chips, count] = [
    <div class="chips" role="group" aria-label="Labels">
      {Object.entries(labels).map(chip)}
    </div>,
    Object.keys(labels).length,
  ];
  return (
    <Card>
      <Facts
        of={[
          ...facts
            .filter((fact) => !isShownElsewhere(fact))
            .map((fact) => [fact.name, fact.value(row) && fact.show(row)]),
          ["Node", kind.id === "pods" && spec.nodeName && <ObjectLink kind="Node" name={spec.nodeName} />],
          ["Machine", useRole("reader") && kind.id === "nodes" && <a href={`/machines/${name}`}>{name}</a>],
          [
            "Objects",
            kind.name === "CustomResourceDefinition" && <a href={listUrl({ id: name })}>{spec.names.plural}</a>,
          ],
          ["Contents", kind.id === "namespaces" && <a href={`/?namespace=${name}`}>Overview</a>],
          ...ownerReferences.map((reference) => ["Owner", owner(reference)]),
          ["Being deleted, waits for", metadata.deletionTimestamp && finalizers.join(", ")],
        ]}
      />
      {count > FEW_LABELS ? (
        <details>
          <summary>Labels ({count})</summary>
          {chips}
        </details>
      ) : (
        count > 0 && chips
      )}
      {notes.length > 0 && (
        <details>
          <summary>Annotations ({notes.length})</summary>
          <Facts of={notes} />
        </details>
      )}
    </Card>
  );
}

function Containers({ spec, status = {} }) {
  const statuses = [status.initContainerStatuses, status.containerStatuses, status.ephemeralContainerStatuses].flat();
  const all = [
    ...(spec.initContainers ?? []).map((it) => ({ ...it, isInit: true })),
    ...spec.containers,
    ...(spec.ephemeralContainers ?? []),
  ];
  const of = ({ name }) => statuses.find((it) => it?.name === name);
  const word = ({ state = {}, ready }) =>
    (state.running ? (ready ? "Running" : "NotReady") : (state.waiting ?? state.terminated)?.reason) ?? "Waiting";
  const amounts =
    (resource) =>
    ({ resources = {} }) =>
      [resources.requests, resources.limits].map((it) => it?.[resource] ?? "–").join(" / ");
  const runs = statuses.some(Boolean);
  return (
    <Card title="Containers">
      <Table
        label="Containers"
        items={all}
        columns={{
          Name: ({ name, isInit }) => name + (isInit ? " (init)" : ""),
          State: runs && ((it) => of(it) && <Status>{word(of(it))}</Status>),
          Restarts: runs && ((it) => of(it)?.restartCount),
          Image: ({ image }) => <Prose>{image}</Prose>,
          Ports: ({ ports = [] }) => ports.map(({ containerPort }) => containerPort).join(", "),
          "Processor request / limit": amounts("cpu"),
          "Memory request / limit": amounts("memory"),
        }}
      />
    </Card>
  );
}

const Conditions = ({ conditions }) => (
  <Card title="Conditions">
    <Table
      label="Conditions"
      items={conditions}
      columns={{
        Type: ({ type }) => type,
        Status: (it) => <Status tone={conditionTone(it)}>{it.status}</Status>,
        Reason: ({ reason }) => reason,
        Message: ({ message }) => <Prose>{message}</Prose>,
        Since: ({ lastTransitionTime }) => <Age of={lastTransitionTime} />,
      }}
    />
  </Card>
);

function Usage({
  kind,
  object: {
    metadata: { namespace, name },
  },
  pods,
}) {
  const names = pods.map(({ metadata }) => metadata.name);
  const own = {
    pods: podGraphs,
    nodes: nodeGraphs,
    persistentvolumeclaims: claimGraphs,
    namespaces: () => podsGraphs(),
  }[kind.id];
  if (!own && !names.length) return null;
  return (
    <Graphs
      graphs={own?.(name) ?? podsGraphs(names)}
      namespace={kind.id === "namespaces" ? name : namespace}
      subject={[name, names].join()}
    />
  );
}

export function Details(properties) {
  const { kind, object, selected, events } = properties;
  const template = kind.id === "pods" ? object : (object.spec?.jobTemplate?.spec ?? object.spec)?.template;
  const conditions = object.status?.conditions;
  return (
    <>
      <Metadata {...properties} />
      {["secrets", "configmaps"].includes(kind.id) && <Data object={object} isSecret={kind.id === "secrets"} />}
      {!selected.off && <Rows id="pods" list={selected} empty="No pod matches its selector." />}
      {Array.isArray(template?.spec?.containers) && <Containers spec={template.spec} status={template.status} />}
      <Usage {...properties} />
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
