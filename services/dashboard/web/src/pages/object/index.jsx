// One object of any kind.

import { kindOf, useRights } from "../../api/cluster.js";
import { useAllowedList, useList } from "../../api/watch.js";
import { sentence, title } from "../../model/format.js";
import { newestFirst, nodeHealth, podHealth, workloadHealth } from "../../model/health.js";
import { toText } from "../../model/selectors.js";
import { Empty, Heading, Loaded, Notice, Status, Tabs } from "../../parts/basics.jsx";
import { ObjectEditor } from "../../parts/on-demand.js";
import { columnsOf } from "../../parts/resource-table.jsx";
import { listUrl, objectUrl } from "../../router.js";
import { UnknownKind } from "../list.jsx";
import { Actions } from "./actions.jsx";
import { Details } from "./details.jsx";
import { Logs } from "./logs.jsx";
import { historyOf, Revisions } from "./revisions.jsx";
import { Concealed } from "./secrets.jsx";
import { Terminal } from "./terminal.jsx";

const WORKLOADS = ["deployments.apps", "replicasets.apps", "statefulsets.apps", "daemonsets.apps", "jobs.batch"];

function Yaml({ kind, object, can }) {
  const editor = (
    <ObjectEditor
      kind={kind}
      object={object}
      canEdit={kind.verbs.includes("patch") && can("patch", kind.id, object.metadata.name)}
    />
  );
  return kind.id === "secrets" ? <Concealed why="The YAML has the Secret's values.">{editor}</Concealed> : editor;
}

/** A workload that is not well gives the cause of one of its pods. */
function healthOf({ id }, object, pods, events) {
  if (id === "pods") return podHealth(object, newestFirst(events));
  if (id === "nodes") return nodeHealth(object);
  if (id === "persistentvolumeclaims" && object.status.phase === "Pending") {
    return {
      tone: "warn",
      cause: sentence(`It has no volume yet: ${newestFirst(events)[0]?.message ?? "no reason is given"}`),
    };
  }
  if (id === "services" && pods?.every((pod) => podHealth(pod).tone !== "good"))
    return { tone: "bad", cause: "It selects no pod that is ready." };
  if (!WORKLOADS.includes(id)) return {};
  const own = workloadHealth(object, newestFirst(events));
  const failing = own.cause && pods?.map((pod) => podHealth(pod)).find(({ tone }) => tone === "bad");
  return failing || own;
}

function Found({ kind, row, columns, tab }) {
  const { object } = row;
  const { namespace, name, uid } = object.metadata;
  const can = useRights(namespace);
  const selects = (WORKLOADS.includes(kind.id) || kind.id === "services") && object.spec.selector;
  const labelSelector = selects ? toText(object.spec.selector) : "";
  const selected = useAllowedList(can, labelSelector && "pods", { namespace, labelSelector, table: "Object" });
  const pods = kind.id === "pods" ? [object] : (selected.data ?? []);
  // The events of a Node have its name as their UID, or its UID.
  const about = kind.namespaced
    ? `involvedObject.uid=${uid}`
    : `involvedObject.kind=${kind.name},involvedObject.name=${name}`;
  const events = useAllowedList(can, "events", { namespace, fieldSelector: about });
  const hasLogs = kind.id === "pods" || labelSelector || kind.id === "cronjobs.batch";
  const views = {
    Overview: Details,
    ...(hasLogs && can("get", "pods/log", kind.id === "pods" ? name : undefined) && { Logs }),
    ...(kind.id === "pods" && can("create", "pods/exec", name) && { Terminal }),
    ...(historyOf(kind) && can("list", historyOf(kind)) && { Revisions }),
    YAML: Yaml,
  };
  const current = Object.keys(views).find((it) => it.toLowerCase() === tab) ?? "Overview";
  const View = views[current];
  const { tone, cause } = healthOf(kind, object, selected.data, events.data ?? []);
  const facts = columnsOf(columns, { kind, isWide: true }).slice(1);
  const word = facts.find(({ extra }) => extra)?.value(row);
  const above = (
    <>
      <a href={listUrl(kind, { namespace })}>{title(kind)}</a>
      {namespace && ` in ${namespace}`}
    </>
  );
  return (
    <>
      <Heading title={name} above={above} beside={word && <Status tone={cause && tone}>{word}</Status>}>
        <Actions kind={kind} object={object} can={can} />
      </Heading>
      {cause && <Notice tone={tone}>{cause}</Notice>}
      {can.isKnown && <Tabs base={objectUrl(kind, namespace, name)} tabs={Object.keys(views)} current={current} />}
      {can.isKnown && <View {...{ kind, object, row, facts, can, pods, selected, labelSelector, events }} />}
    </>
  );
}

export function ObjectPage({ id, namespace, name, tab = "" }) {
  const kind = kindOf(id);
  const list = useList(id, { namespace, name, table: "Object" });
  if (!kind) return <UnknownKind id={id} />;
  const [row] = list.rows ?? [];
  return (
    <>
      {!row && <Heading title={name} above={<a href={listUrl(kind)}>{title(kind)}</a>} />}
      <Loaded of={list}>
        {() =>
          row ? (
            <Found kind={kind} row={row} columns={list.columns} tab={tab} />
          ) : (
            <Empty>This {kind.name} does not exist, or no longer.</Empty>
          )
        }
      </Loaded>
    </>
  );
}
