// The page of one object of any kind. It watches the object, its events and the pods that it selects, and passes them
// to the tabs, which are in the other files of this directory.

import { kindOf, useRights } from "../../api/cluster.js";
import { useIngressContext } from "../../api/ingresses.js";
import { useAllowedList, useList } from "../../api/watch.js";
import { sentence, title } from "../../model/format.js";
import { newestFirst, nodeHealth, podHealth, workloadHealth } from "../../model/health.js";
import { INGRESSES, ingressHealth, withIngressStatus } from "../../model/ingress.js";
import { toText } from "../../model/selectors.js";
import { Empty, Heading, Loaded, Notice, Status, Tabs } from "../../parts/basics.jsx";
import { DrainProgress } from "../../parts/drain.jsx";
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

/** @import { IngressContext } from "../../model/ingress.js" */
/** @import { ColumnDefinition, Health, Kind, KubeEvent } from "../../types.d.ts" */
/** @import { KubeObject, Node, ObjectTabProps, Pod, Route, Row } from "../../types.d.ts" */

const WORKLOADS = ["deployments.apps", "replicasets.apps", "statefulsets.apps", "daemonsets.apps", "jobs.batch"];

/** @param {ObjectTabProps} props */
function Yaml({ kind, object, can }) {
  const editor = (
    <ObjectEditor
      kind={kind}
      object={object}
      canEdit={kind.verbs.includes("patch") && can("patch", kind.id, object.metadata.name)}
    />
  );
  return kind.id === "secrets" ? <Concealed why="The YAML contains the Secret's values.">{editor}</Concealed> : editor;
}

/**
 * Judges an object. An unhealthy workload reports the problem of one of its `pods`, which is more specific than its
 * own.
 * @param {Kind} kind
 * @param {KubeObject} object
 * @param {{pods?: Pod[], events: KubeEvent[], ingressContext: IngressContext}} related
 * @returns {Health}
 */
function healthOf({ id }, object, { pods, events, ingressContext }) {
  if (id === "pods") return podHealth(/** @type {Pod} */ (object), newestFirst(events));
  if (id === "nodes") return nodeHealth(/** @type {Node} */ (object));
  if (id === INGRESSES) return ingressHealth(/** @type {Route} */ (object), ingressContext);
  if (id === "cronjobs.batch" && object.spec?.suspend)
    return { tone: "idle", cause: "This CronJob is suspended, so its schedule starts no Jobs." };
  if (id === "persistentvolumeclaims" && object.status?.phase === "Pending") {
    return {
      tone: "warn",
      cause: sentence(`The PVC is not bound yet: ${newestFirst(events)[0]?.message ?? "no reason is given"}`),
    };
  }
  if (id === "services" && pods?.every((pod) => podHealth(pod).tone !== "good"))
    return { tone: "bad", cause: "The Service selects no ready pods." };
  if (!WORKLOADS.includes(id)) return { tone: "idle" };
  const health = workloadHealth(object, newestFirst(events));
  if (!health.cause) return health;
  return pods?.map((pod) => podHealth(pod)).find(({ tone }) => tone === "bad") ?? health;
}

/**
 * @param {object} props
 * @param {Kind} props.kind
 * @param {Row<KubeObject>} props.row
 * @param {ColumnDefinition[]} [props.columns]
 * @param {string} props.tab
 * @param {IngressContext} props.ingressContext
 */
function ObjectView({ kind, row, columns, tab, ingressContext }) {
  const { object } = row;
  const { namespace, name, uid } = object.metadata;
  const can = useRights(namespace);
  const selector = WORKLOADS.includes(kind.id) || kind.id === "services" ? object.spec?.selector : undefined;
  const labelSelector = selector ? toText(selector) : "";
  const selected = useAllowedList(can, labelSelector && "pods", { namespace, labelSelector, table: "Object" });
  const pods = kind.id === "pods" ? [/** @type {Pod} */ (object)] : (selected.data ?? []);
  // Some events refer to a Node with its name in place of its UID, so cluster-scoped objects are matched by name.
  const fieldSelector = kind.namespaced
    ? `involvedObject.uid=${uid}`
    : `involvedObject.kind=${kind.name},involvedObject.name=${name}`;
  const events = useAllowedList(can, "events", { namespace, fieldSelector });
  const hasLogs = kind.id === "pods" || labelSelector || kind.id === "cronjobs.batch";
  const historyKind = historyOf(kind);
  /** @type {Record<string, import("preact").FunctionComponent<ObjectTabProps>>} */
  const views = { Overview: Details };
  if (hasLogs && can("get", "pods/log", kind.id === "pods" ? name : undefined)) views.Logs = Logs;
  if (kind.id === "pods" && can("create", "pods/exec", name)) views.Terminal = Terminal;
  if (historyKind && can("list", historyKind)) views.Revisions = Revisions;
  views.YAML = Yaml;
  const current = Object.keys(views).find((label) => label.toLowerCase() === tab) ?? "Overview";
  const View = views[current];
  const { tone, cause } = healthOf(kind, object, { pods: selected.data, events: events.data ?? [], ingressContext });
  const facts = columnsOf(columns, { kind, isWide: true }).slice(1);
  const word = facts.find(({ isStatus }) => isStatus)?.value(row);
  const above = (
    <>
      <a href={listUrl(kind, { namespace })}>{title(kind)}</a>
      {namespace && ` in ${namespace}`}
    </>
  );
  return (
    <>
      <Heading title={name} above={above} beside={word && <Status tone={cause ? tone : undefined}>{word}</Status>}>
        <Actions kind={kind} object={object} can={can} />
      </Heading>
      {cause && <Notice tone={tone}>{cause}</Notice>}
      {kind.id === "nodes" && <DrainProgress node={/** @type {Node} */ (object)} />}
      {can.isKnown && <Tabs base={objectUrl(kind, namespace, name)} tabs={Object.keys(views)} current={current} />}
      {can.isKnown && <View {...{ kind, object, row, facts, can, pods, selected, labelSelector, events }} />}
    </>
  );
}

/** @param {{id: string, namespace: string, name: string, tab?: string}} props */
export function ObjectPage({ id, namespace, name, tab = "" }) {
  const kind = kindOf(id);
  const watched = useList(id, { namespace, name, table: "Object" });
  const ingressContext = useIngressContext(kind?.namespaced ? namespace : "", id === INGRESSES);
  const list = id === INGRESSES ? withIngressStatus(watched, ingressContext) : watched;
  if (!kind) return <UnknownKind id={id} />;
  const [row] = list.rows ?? [];
  return (
    <>
      {!row && <Heading title={name} above={<a href={listUrl(kind)}>{title(kind)}</a>} />}
      <Loaded of={list}>
        {() =>
          row ? (
            <ObjectView kind={kind} row={row} columns={list.columns} tab={tab} ingressContext={ingressContext} />
          ) : (
            <Empty>This {kind.name} does not exist. It may have been deleted.</Empty>
          )
        }
      </Loaded>
    </>
  );
}
