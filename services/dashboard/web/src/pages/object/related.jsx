// The children of an object. No API lists them, so the likely kinds are searched.

import { useState } from "preact/hooks";
import { kindOf, useRights } from "../../api/cluster.js";
import { useAllowedList } from "../../api/watch.js";
import { title } from "../../model/format.js";
import { Card, Empty, Loaded } from "../../parts/basics.jsx";
import { columnsOf, ResourceTable } from "../../parts/resource-table.jsx";

/** Pods are missing here, because selectors find them. */
const CHILDREN = {
  "deployments.apps": ["replicasets.apps"],
  "statefulsets.apps": ["persistentvolumeclaims"],
  "cronjobs.batch": ["jobs.batch"],
  services: ["endpointslices.discovery.k8s.io"],
  pods: ["persistentvolumeclaims"],
};
const OF_CUSTOM_KINDS = [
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

/** Without `empty`, there is no card unless there are rows. */
export function Rows({ id, list, keep = () => true, hasNamespace, empty }) {
  const [sort, setSort] = useState("");
  const [kind, rows] = [kindOf(id), list.rows?.filter(({ object }) => keep(object))];
  if (list.off || (!rows?.length && !empty)) return null;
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

export function Children({ id, namespace, fieldSelector, ...rest }) {
  const list = useAllowedList(useRights(namespace), id, { namespace, fieldSelector, table: "Metadata" });
  return <Rows id={id} list={list} hasNamespace={!namespace} {...rest} />;
}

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
    kind.id === "pods" ? (spec.volumes ?? []).map((volume) => volume.persistentVolumeClaim?.claimName) : [];
  const keep = ({ metadata }) =>
    metadata.ownerReferences?.some((owner) => owner.uid === uid) || claims.includes(metadata.name);
  return (isCustom ? OF_CUSTOM_KINDS : (CHILDREN[kind.id] ?? [])).map((id) => (
    <Children id={id} namespace={namespace} keep={keep} />
  ));
}
