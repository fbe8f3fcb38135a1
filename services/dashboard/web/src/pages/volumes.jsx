// Claims with their use, snapshots and backups.

import { kindOf, pathOf, useNamespace, useRights } from "../api/cluster.js";
import { json } from "../api/http.js";
import { useCall, useRole } from "../api/machines.js";
import { useLatest } from "../api/telemetry.js";
import { useAllowedList, useList } from "../api/watch.js";
import { bytes } from "../model/format.js";
import { Age, Button, Heading, Meter, ObjectLink, Status, TableCard } from "../parts/basics.jsx";
import { confirm } from "../parts/dialogs.jsx";

const SNAPSHOTS = "volumesnapshots.snapshot.storage.k8s.io";
const MAX_ROWS = 200;

const takeSnapshot = ({ namespace, name }) =>
  confirm({
    title: `Take a snapshot of ${name}`,
    verb: "Take it",
    field: { label: "Name", defaultValue: `${name}-${new Date().toISOString().slice(0, 16).replace(/\D/g, "")}` },
    run: async (own) => {
      const kind = kindOf(SNAPSHOTS);
      const body = {
        apiVersion: kind.apiVersion,
        kind: kind.name,
        metadata: { name: own },
        spec: { source: { persistentVolumeClaimName: name } },
      };
      await json(pathOf(kind, namespace), { method: "POST", body });
      return `The snapshot ${own} is being taken`;
    },
  });

const snapshotState = ({ status }) =>
  status?.error ? ["bad", status.error.message] : status?.readyToUse ? ["good", "Ready"] : ["warn", "Being taken"];

export function Volumes() {
  const [namespace] = useNamespace();
  const can = useRights(namespace);
  const [claims, snapshots] = [
    useList("persistentvolumeclaims", { namespace }),
    useAllowedList(can, SNAPSHOTS, { namespace }),
  ];
  const [used, capacity] = ["used", "capacity"].map((what) =>
    useLatest(
      can,
      namespace,
      { name: `kubelet_volume_stats_${what}_bytes`, label: "job=kubelet" },
      "namespace",
      "persistentvolumeclaim",
    ),
  );
  const local = useCall(useRole("reader") && "", "Volumes", 30_000).data?.volumes;
  const localOf = ({ metadata }) =>
    local.find(({ claim }) => claim?.namespace === metadata.namespace && claim.name === metadata.name);
  const use = ({ metadata }) => {
    const [value, total] = [used, capacity].map(({ data }) => data?.get(`${metadata.namespace}/${metadata.name}`));
    return total && value >= 0 ? (
      <Meter value={value} total={total} text={bytes(value)} />
    ) : (
      <span class="muted">not mounted</span>
    );
  };
  const backup = ({ backupFailure, lastBackupTime } = {}) =>
    backupFailure ? <Status tone="bad">{backupFailure}</Status> : <Age of={lastBackupTime} />;
  const place = !namespace && (({ metadata }) => metadata.namespace);
  const some = (of) => ({
    of,
    pick: (all) => all.slice(0, MAX_ROWS),
    aside: of.data?.length > MAX_ROWS && (
      <span class="muted">
        the first {MAX_ROWS} of {of.data.length}
      </span>
    ),
  });
  return (
    <>
      <Heading title="Volumes" above={namespace && `Namespace ${namespace}`} />
      <TableCard
        title="Claims"
        {...some(claims)}
        empty="There is no PersistentVolumeClaim."
        columns={{
          Name: ({ metadata }) => (
            <ObjectLink kind="PersistentVolumeClaim" namespace={metadata.namespace} name={metadata.name} />
          ),
          Namespace: place,
          Status: ({ status }) => <Status>{status.phase}</Status>,
          Size: ({ status, spec }) => status.capacity?.storage ?? spec.resources.requests.storage,
          Used: !used.off && use,
          Class: ({ spec }) => spec.storageClassName,
          Node: local && ((claim) => localOf(claim)?.node),
          "Last backup": local && ((claim) => backup(localOf(claim))),
          Action:
            can("create", SNAPSHOTS) &&
            (({ metadata, status }) =>
              status.phase === "Bound" && (
                <Button
                  class="small"
                  aria-label={`Take a snapshot of ${metadata.name}`}
                  onClick={() => takeSnapshot(metadata)}
                >
                  Take a snapshot
                </Button>
              )),
        }}
      />
      <TableCard
        title="Snapshots"
        {...some(snapshots)}
        empty="There is no VolumeSnapshot."
        columns={{
          Name: ({ metadata }) => (
            <ObjectLink
              apiVersion={kindOf(SNAPSHOTS).apiVersion}
              kind="VolumeSnapshot"
              namespace={metadata.namespace}
              name={metadata.name}
            />
          ),
          Namespace: place,
          Status: (snapshot) => <Status tone={snapshotState(snapshot)[0]}>{snapshotState(snapshot)[1]}</Status>,
          "Of the claim": ({ spec }) => spec.source.persistentVolumeClaimName,
          Size: ({ status }) => status?.restoreSize,
          Age: ({ metadata }) => <Age of={metadata.creationTimestamp} />,
        }}
      />
    </>
  );
}
