// The cards from which data is recovered: the backups in the bucket, and the deleted volumes in the machines' trash.
// Both cover the volumes of the built-in storage driver, and need a role in the machine API.

import { useState } from "preact/hooks";
import { call, useMachines, useRole } from "../../api/machines.js";
import { forEachConcurrently } from "../../model/concurrency.js";
import { bytes, count, sentence } from "../../model/format.js";
import { claimKey, originOf, volumeOf } from "../../model/volumes.js";
import { Age, Button, Card, Empty, firstRowsNote, Notice, Status, TableCard } from "../../parts/basics.jsx";
import { useLoad } from "../../state.js";
import { restore, restoreCopy, undelete } from "./actions.js";

/** @import { VolumeClaim } from "../../api/machine-api.d.ts" */
/** @import { DeletedVolume } from "./actions.js" */

/**
 * @typedef {object} Props
 * @property {string} namespace
 * @property {(claim?: VolumeClaim | null) => boolean} isShown Applies the chosen namespace and the search.
 * @property {() => void} onChange
 */

export const MAX_ROWS = 200;
/** In a larger cluster, the trash is read only on request, since every machine has to be asked. */
const MAX_POLLED_MACHINES = 30;
const MACHINE_TIMEOUT_MS = 10_000;

/**
 * Polls the backups of a namespace, or of all. The interval is long, because each call lists the bucket.
 * @param {string} namespace
 */
export const useBackups = (namespace) =>
  useLoad(useRole("reader") && ((signal) => call("", "VolumeBackups", { namespace }, signal)), namespace, 60_000);

/** @param {Props & {backups: ReturnType<typeof useBackups>}} props */
export function Backups({ backups, namespace, isShown, onChange }) {
  const isAdmin = useRole("admin");
  const listed = backups.data ?? { backups: [], cluster: "" };
  const shown = listed.backups.filter(({ claim }) => isShown(claim)).reverse();
  return (
    <TableCard
      title="Backups"
      of={backups}
      pick={() => shown.slice(0, MAX_ROWS)}
      aside={firstRowsNote(shown, MAX_ROWS)}
      empty="No backups were found."
      columns={{
        PVC: ({ claim }) => claim?.name,
        Namespace: !namespace && (({ claim }) => claim?.namespace),
        Time: ({ time, pinned }) => time + (pinned ? " (pinned)" : ""),
        Age: ({ time }) => <Age of={time} />,
        Volume: (backup) => <span title={volumeOf(backup)}>{backup.ofBoundVolume ? "current" : "not in use"}</span>,
        Origin: (backup) => {
          const origin = originOf(backup, listed.cluster);
          if (origin === "this cluster") return origin;
          return <Status tone="warn">{origin === "unknown" ? origin : `${origin}: ${backup.cluster}`}</Status>;
        },
        Actions:
          isAdmin &&
          ((backup) => (
            <div class="row">
              <Button
                class="small"
                aria-label={`Restore ${backup.claim?.name} from ${backup.time}`}
                onClick={() => restore(backup, listed, onChange)}
              >
                Restore
              </Button>
              <Button
                class="small"
                aria-label={`Restore a copy of ${backup.claim?.name} from ${backup.time}`}
                onClick={() => restoreCopy(backup, listed, onChange)}
              >
                Restore a copy
              </Button>
            </div>
          )),
      }}
    />
  );
}

/**
 * Asks each machine for its deleted volumes. `failures` has a sentence for each part that could not be read.
 * @param {{name: string, address: string}[]} machines
 * @param {AbortSignal} signal
 */
async function readTrash(machines, signal) {
  /** @type {{volumes: DeletedVolume[], failures: string[]}} */
  const { volumes, failures } = { volumes: [], failures: [] };
  /** @type {string[]} */
  const silent = [];
  await forEachConcurrently(machines, signal, ({ name, address }) =>
    call(address, "VolumeRecords", {}, AbortSignal.any([signal, AbortSignal.timeout(MACHINE_TIMEOUT_MS)])).then(
      (records) => {
        volumes.push(...records.deleted.map((volume) => ({ ...volume, address })));
        failures.push(...records.failures.map((text) => sentence(`The list of ${name} may be incomplete: ${text}`)));
      },
      () => void silent.push(name),
    ),
  );
  if (silent.length) failures.push(sentence(`These machines could not be searched: ${silent.sort().join(", ")}`));
  return { volumes: volumes.sort((a, b) => b.deletionTime.localeCompare(a.deletionTime)), failures };
}

/** @param {Props} props */
export function DeletedVolumes({ namespace, isShown, onChange }) {
  const TITLE = "Deleted volumes";
  const isAdmin = useRole("admin");
  const machines = useMachines();
  const all = machines.data;
  const isPolled = Boolean(all && all.length <= MAX_POLLED_MACHINES);
  const [isRequested, setRequested] = useState(false);
  const trash = useLoad(
    all && (isPolled || isRequested) && ((signal) => readTrash(all, signal)),
    all?.map(({ address }) => address).join(),
    isPolled ? 10_000 : undefined,
  );
  if (all && trash.off) {
    return (
      <Card title={TITLE} aside={<Button onClick={() => setRequested(true)}>Search the trash</Button>}>
        <Empty>A search asks all {count(all.length, "machine")} for their deleted volumes.</Empty>
      </Card>
    );
  }
  const found = trash.data ?? { volumes: [], failures: [] };
  const shown = found.volumes.filter(({ claim }) => claim && isShown(claim));
  const onUndeleted = () => {
    trash.reload();
    onChange();
  };
  return (
    <>
      {found.failures.length > 0 && <Notice tone="warn">{found.failures.join("\n")}</Notice>}
      <TableCard
        title={TITLE}
        of={all ? trash : { off: machines.off, error: machines.error }}
        pick={() => shown.slice(0, MAX_ROWS)}
        aside={firstRowsNote(shown, MAX_ROWS)}
        empty="No deleted volumes were found in the trash."
        columns={{
          PVC: ({ claim }) => claim?.name,
          Namespace: !namespace && (({ claim }) => claim?.namespace),
          Volume: ({ name }) => name,
          Node: ({ node }) => node,
          Size: ({ sizeBytes }) => bytes(Number(sizeBytes)),
          Deleted: ({ deletionTime }) => <Age of={deletionTime} />,
          Action:
            isAdmin &&
            ((volume) => (
              <Button
                class="small"
                aria-label={`Undelete ${claimKey(volume.claim)}`}
                onClick={() => undelete(volume, found, onUndeleted)}
              >
                Undelete
              </Button>
            )),
        }}
      />
    </>
  );
}
