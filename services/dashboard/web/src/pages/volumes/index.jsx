// The page "Volumes": PersistentVolumeClaims with their usage and last backup, VolumeSnapshots, backups and deleted
// volumes.

import { kindOf, useNamespace, useRights } from "../../api/cluster.js";
import { useCall, useRole } from "../../api/machines.js";
import { useLatest } from "../../api/telemetry.js";
import { useAllowedList, useList } from "../../api/watch.js";
import { bytes } from "../../model/format.js";
import { claimKey } from "../../model/volumes.js";
import {
  Age,
  Button,
  firstRowsNote,
  Heading,
  Meter,
  Notice,
  ObjectLink,
  SearchField,
  Status,
  TableCard,
} from "../../parts/basics.jsx";
import { useParameter } from "../../router.js";
import { backUp, SNAPSHOTS, takeSnapshot } from "./actions.js";
import { Backups, DeletedVolumes, MAX_ROWS, useBackups } from "./recovery.jsx";

/** @import { ComponentChildren } from "preact" */
/** @import { Volume } from "../../api/machine-api.d.ts" */
/** @import { Can, Claim, Metadata, VolumeSnapshot } from "../../types.d.ts" */

/** @param {{snapshot: VolumeSnapshot}} props */
function SnapshotStatus({ snapshot: { status } }) {
  if (status?.error) return <Status tone="bad">{status.error.message}</Status>;
  return status?.readyToUse ? <Status tone="good">Ready</Status> : <Status tone="warn">In progress</Status>;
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
  const [query, setQuery] = useParameter("search");
  const isAdmin = useRole("admin");
  // The machine API knows the node and the backups of each volume of the built-in storage driver.
  const local = useCall(useRole("reader") && "", "Volumes", 30_000);
  const localVolumes = local.data?.volumes;
  const backups = useBackups(namespace);
  const onChange = () => {
    local.reload();
    backups.reload();
  };
  /**
   * After a restore, a PVC also has a volume that was set aside.
   * @param {Claim} claim
   */
  const localVolumeOf = ({ metadata }) =>
    localVolumes?.find(({ claim, bound }) => bound && claimKey(claim) === claimKey(metadata));
  /** @param {{namespace?: string, name?: string} | null} [claim] */
  const isShown = (claim) =>
    (!namespace || claim?.namespace === namespace) && claimKey(claim).includes(query.trim().toLowerCase());
  const shownClaims = claims.data?.filter(({ metadata }) => isShown(metadata)) ?? [];
  const shownSnapshots =
    snapshots.data?.filter(
      ({ metadata, spec }) =>
        isShown(metadata) || isShown({ ...metadata, name: spec.source.persistentVolumeClaimName ?? "" }),
    ) ?? [];
  /** @param {Claim} claim */
  const usage = ({ metadata }) => {
    const key = claimKey(metadata);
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
  const maySnapshot = can("create", SNAPSHOTS);
  const mayBackUp = isAdmin && Boolean(backups.data);
  /** @param {Claim} object */
  const actions = (object) => {
    const { namespace = "", name } = object.metadata;
    return (
      object.status.phase === "Bound" && (
        <div class="row">
          {maySnapshot && (
            <Button
              class="small"
              aria-label={`Take a snapshot of ${name}`}
              onClick={() => takeSnapshot({ namespace, name })}
            >
              Take a snapshot
            </Button>
          )}
          {mayBackUp && localVolumeOf(object) && (
            <Button
              class="small"
              aria-label={`Back up now: ${name}`}
              onClick={() => backUp({ namespace, name }, onChange)}
            >
              Back up now
            </Button>
          )}
        </div>
      )
    );
  };
  return (
    <>
      <Heading title="Volumes" above={namespace && `Namespace ${namespace}`}>
        <SearchField label="Search by PVC" value={query} onChange={setQuery} />
      </Heading>
      {query && (claims.isPartial || snapshots.isPartial) && (
        <Notice tone="warn">The lists are still loading, so these results are incomplete.</Notice>
      )}
      <TableCard
        title="PersistentVolumeClaims"
        of={claims}
        pick={() => shownClaims.slice(0, MAX_ROWS)}
        aside={firstRowsNote(shownClaims, MAX_ROWS)}
        empty="No PVCs were found."
        columns={{
          Name: ({ metadata }) => (
            <ObjectLink kind="PersistentVolumeClaim" namespace={metadata.namespace} name={metadata.name} />
          ),
          Namespace: namespaceColumn,
          Status: ({ status }) => <Status>{status.phase}</Status>,
          Size: ({ status, spec }) => status.capacity?.storage ?? spec.resources?.requests?.storage,
          Used: !used.off && usage,
          StorageClass: ({ spec }) => spec.storageClassName,
          Node: localVolumes && ((claim) => localVolumeOf(claim)?.node),
          "Last backup": localVolumes && ((claim) => backup(localVolumeOf(claim))),
          Actions: (maySnapshot || mayBackUp) && actions,
        }}
      />
      <TableCard
        title="Snapshots"
        of={snapshots}
        pick={() => shownSnapshots.slice(0, MAX_ROWS)}
        aside={firstRowsNote(shownSnapshots, MAX_ROWS)}
        empty="No VolumeSnapshots were found."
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
          PVC: ({ spec }) => spec.source.persistentVolumeClaimName,
          Size: ({ status }) => status?.restoreSize,
          Age: ({ metadata }) => <Age of={metadata.creationTimestamp} />,
        }}
      />
      <Backups {...{ backups, namespace, isShown, onChange }} />
      <DeletedVolumes {...{ namespace, isShown, onChange }} />
    </>
  );
}
