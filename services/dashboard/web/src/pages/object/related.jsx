// Tables of the objects that belong to another object, such as the ReplicaSets of a Deployment. Kubernetes has no API
// that lists what an object owns, so this file lists the likely kinds and filters them by owner reference.

import { useState } from "preact/hooks";
import { kindOf, useRights } from "../../api/cluster.js";
import { useAllowedList } from "../../api/watch.js";
import { title } from "../../model/format.js";
import { Card, Empty, Loaded } from "../../parts/basics.jsx";
import { columnsOf, ResourceTable } from "../../parts/resource-table.jsx";

/** @import { Kind, KubeObject, ListResult, Row } from "../../types.d.ts" */

/**
 * The kinds to search, by the ID of the owner's kind. Pods are left out, since they are found by the owner's selector.
 * @type {Record<string, string[]>}
 */
const CHILDREN = {
  "deployments.apps": ["replicasets.apps"],
  "statefulsets.apps": ["persistentvolumeclaims"],
  "cronjobs.batch": ["jobs.batch"],
  services: ["endpointslices.discovery.k8s.io"],
  pods: ["persistentvolumeclaims"],
};
/** The kinds to search if the owner is a custom resource. */
const CHILDREN_OF_CUSTOM_KINDS = [
  "deployments.apps",
  "statefulsets.apps",
  "daemonsets.apps",
  "jobs.batch",
  "pods",
  "services",
  "configmaps",
  "secrets",
  "persistentvolumeclaims",
];

/**
 * A card with the objects of a list that `keep` accepts. If there are none, it shows `empty`, or without that nothing.
 * @param {object} props
 * @param {string} props.id
 * @param {ListResult} props.list
 * @param {(object: Row["object"]) => boolean} [props.keep]
 * @param {boolean} [props.hasNamespace]
 * @param {string} [props.empty]
 */
export function Rows({ id, list, keep = () => true, hasNamespace, empty }) {
  const [sort, setSort] = useState("");
  const kind = kindOf(id);
  const rows = list.rows?.filter(({ object }) => keep(object)) ?? [];
  if (!kind || list.off || (!rows.length && !empty)) return null;
  return (
    <Card title={title(kind)}>
      <Loaded of={list}>
        {() =>
          rows.length ? (
            <ResourceTable
              label={title(kind)}
              rows={rows}
              columns={columnsOf(list.columns, { kind, hasNamespace })}
              sort={sort}
              onSort={setSort}
            />
          ) : (
            <Empty>{empty}</Empty>
          )
        }
      </Loaded>
    </Card>
  );
}

/**
 * Watches the objects of a kind, and shows them as `Rows`.
 * @param {{id: string, namespace?: string, fieldSelector?: string, keep?: (object: Row["object"]) => boolean}} props
 */
export function Children({ id, namespace, fieldSelector, ...rest }) {
  const list = useAllowedList(useRights(namespace), id, { namespace, fieldSelector, table: "Metadata" });
  return <Rows id={id} list={list} hasNamespace={!namespace} {...rest} />;
}

/** @param {{kind: Kind, object: KubeObject}} props */
export function Related({
  kind,
  object: {
    metadata: { namespace, name, uid },
    spec,
  },
}) {
  if (kind.id === "nodes") return <Children id="pods" fieldSelector={`spec.nodeName=${name}`} />;
  const isCustom = kind.namespaced && kind.group.includes(".") && !kind.group.endsWith(".k8s.io");
  const claims =
    kind.id === "pods" ? (spec?.volumes ?? []).map((volume) => volume.persistentVolumeClaim?.claimName) : [];
  /** @param {Row["object"]} object */
  const keep = ({ metadata }) =>
    metadata.ownerReferences?.some((owner) => owner.uid === uid) || claims.includes(metadata.name);
  return (isCustom ? CHILDREN_OF_CUSTOM_KINDS : (CHILDREN[kind.id] ?? [])).map((id) => (
    <Children id={id} namespace={namespace} keep={keep} />
  ));
}
