// The page "Volumes": PersistentVolumeClaims with their usage and last backup, and VolumeSnapshots.

import { kindOf, pathOf, useNamespace, useRights } from "../api/cluster.js";
import { json } from "../api/http.js";
import { useCall, useRole } from "../api/machines.js";
import { useLatest } from "../api/telemetry.js";
import { useAllowedList, useList } from "../api/watch.js";
import { bytes } from "../model/format.js";
import { required } from "../model/required.js";
import { Age, Button, Heading, Meter, ObjectLink, Status, TableCard } from "../parts/basics.jsx";
import { confirm } from "../parts/dialogs.jsx";

/** @import { ComponentChildren } from "preact" */
/** @import { Volume } from "../api/machine-api.d.ts" */
/** @import { Can, Claim, Metadata, Result, VolumeSnapshot } from "../types.d.ts" */

const SNAPSHOTS = "volumesnapshots.snapshot.storage.k8s.io";
const MAX_ROWS = 200;

/** @param {Metadata} claim */
const takeSnapshot = ({ namespace, name }) =>
  confirm({
    title: `Take a snapshot of ${name}`,
    verb: "Take it",
    field: { label: "Name", defaultValue: `${name}-${new Date().toISOString().slice(0, 16).replace(/\D/g, "")}` },
    run: async (snapshotName) => {
      const kind = required(kindOf(SNAPSHOTS));
      const body = {
        apiVersion: kind.apiVersion,
        kind: kind.name,
        metadata: { name: snapshotName },
        spec: { source: { persistentVolumeClaimName: name } },
      };
      await json(pathOf(kind, namespace), { method: "POST", body });
      return `The snapshot ${snapshotName} is being taken`;
    },
  });

/** @param {{snapshot: VolumeSnapshot}} props */
function SnapshotStatus({ snapshot: { status } }) {
  if (status?.error) return <Status tone="bad">{status.error.message}</Status>;
  return status?.readyToUse ? <Status tone="good">Ready</Status> : <Status tone="warn">Being taken</Status>;
}

/**
 * Polls one of the kubelet's statistics for each mounted claim, by `NAMESPACE/NAME`.
 * @param {Can} can
 * @param {string} namespace
 * @param {"used" | "capacity"} statistic
 */
function useVolumeStats(can, namespace, statistic) {
  const query = { name: `kubelet_volume_stats_${statistic}_bytes`, label: "job=kubelet" };
  return useLatest(can, namespace, query, ["namespace", "persistentvolumeclaim"]);
}

export function Volumes() {
  const [namespace] = useNamespace();
  const can = useRights(namespace);
  const claims = useList("persistentvolumeclaims", { namespace });
  const snapshots = useAllowedList(can, SNAPSHOTS, { namespace });
  const used = useVolumeStats(can, namespace, "used");
  const capacity = useVolumeStats(can, namespace, "capacity");
  // The machine API knows the node and the backups of each volume of the built-in storage driver.
  const localVolumes = useCall(useRole("reader") && "", "Volumes", 30_000).data?.volumes;
  /** @param {Claim} claim */
  const localVolumeOf = ({ metadata }) =>
    localVolumes?.find(({ claim }) => claim?.namespace === metadata.namespace && claim?.name === metadata.name);
  /** @param {Claim} claim */
  const usage = ({ metadata }) => {
    const key = `${metadata.namespace}/${metadata.name}`;
    const value = used.data?.get(key);
    const total = capacity.data?.get(key);
    return total && value !== undefined ? (
      <Meter value={value} total={total} text={bytes(value)} />
    ) : (
      <span class="muted">not mounted</span>
    );
  };
  /** @param {Partial<Volume>} volume */
  const backup = ({ backupFailure, lastBackupTime } = {}) =>
    backupFailure ? <Status tone="bad">{backupFailure}</Status> : <Age of={lastBackupTime} />;
  /** @type {((object: {metadata: Metadata}) => ComponentChildren) | false} */
  const namespaceColumn = !namespace && (({ metadata }) => metadata.namespace);
  /** @type {<T>(list: Result<T[]>) => {of: Result<T[]>, pick: (all: T[]) => T[], aside: ComponentChildren}} */
  const firstRows = (of) => ({
    of,
    pick: (all) => all.slice(0, MAX_ROWS),
    aside: of.data && of.data.length > MAX_ROWS && (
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
        {...firstRows(claims)}
        empty="There is no PersistentVolumeClaim."
        columns={{
          Name: ({ metadata }) => (
            <ObjectLink kind="PersistentVolumeClaim" namespace={metadata.namespace} name={metadata.name} />
          ),
          Namespace: namespaceColumn,
          Status: ({ status }) => <Status>{status.phase}</Status>,
          Size: ({ status, spec }) => status.capacity?.storage ?? spec.resources?.requests?.storage,
          Used: !used.off && usage,
          Class: ({ spec }) => spec.storageClassName,
          Node: localVolumes && ((claim) => localVolumeOf(claim)?.node),
          "Last backup": localVolumes && ((claim) => backup(localVolumeOf(claim))),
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
        {...firstRows(snapshots)}
        empty="There is no VolumeSnapshot."
        columns={{
          Name: ({ metadata }) => (
            <ObjectLink
              apiVersion={kindOf(SNAPSHOTS)?.apiVersion}
              kind="VolumeSnapshot"
              namespace={metadata.namespace}
              name={metadata.name}
            />
          ),
          Namespace: namespaceColumn,
          Status: (snapshot) => <SnapshotStatus snapshot={snapshot} />,
          "Of the claim": ({ spec }) => spec.source.persistentVolumeClaimName,
          Size: ({ status }) => status?.restoreSize,
          Age: ({ metadata }) => <Age of={metadata.creationTimestamp} />,
        }}
      />
    </>
  );
}
