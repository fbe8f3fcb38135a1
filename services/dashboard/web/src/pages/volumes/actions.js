// The dialogs of the page "Volumes". All but the snapshot call the machine API as `cortenctl volumes` does, and need
// the role `admin`. `onChange` is called when an operation has ended, whether or not it has succeeded.

import { kindOf, pathOf } from "../../api/cluster.js";
import { ApiError, json } from "../../api/http.js";
import { call, stream } from "../../api/machines.js";
import { required } from "../../model/required.js";
import { backupWarnings, claimKey, newerDataWarnings, undeleteWarnings } from "../../model/volumes.js";
import { confirm, typeToConfirm } from "../../parts/dialogs.jsx";

/** @import { Volume, VolumeBackup, VolumeBackupsResponse, VolumeClaim } from "../../api/machine-api.d.ts" */

/** @typedef {Volume & {address: string}} DeletedVolume */

export const SNAPSHOTS = "volumesnapshots.snapshot.storage.k8s.io";
const LOOKUP_TIMEOUT_MS = 10_000;
const KEEPS_CURRENT_VOLUME =
  "If the PVC exists, stop its pods first. Its current volume is set aside until you delete that LocalVolume.";

/** @param {string} name */
const withTimestamp = (name) => `${name}-${new Date().toISOString().slice(0, 16).replace(/\D/g, "")}`;

/** @param {VolumeClaim} claim */
export const takeSnapshot = ({ namespace, name }) =>
  confirm({
    title: `Take a snapshot of ${name}`,
    verb: "Take snapshot",
    field: { label: "Name", defaultValue: withTimestamp(name) },
    run: async (snapshotName) => {
      const kind = required(kindOf(SNAPSHOTS));
      const body = {
        apiVersion: kind.apiVersion,
        kind: kind.name,
        metadata: { name: snapshotName },
        spec: { source: { persistentVolumeClaimName: name } },
      };
      await json(pathOf(kind, namespace), { method: "POST", body });
      return `VolumeSnapshot ${snapshotName} was created`;
    },
  });

/**
 * Reports each message of an operation to the dialog, and returns the last one.
 * @param {AsyncIterable<{message: string}>} operation
 * @param {(line: string) => void} report
 */
async function follow(operation, report) {
  let last = "";
  for await (const { message } of operation) {
    report(message);
    last = message;
  }
  return last;
}

/**
 * @param {VolumeClaim} claim
 * @param {() => void} onChange
 */
export const backUp = (claim, onChange) =>
  confirm({
    title: `Back up ${claimKey(claim)} now?`,
    text: "Its pods keep running. The backup counts toward the retention, so the oldest backup may be deleted.",
    verb: "Back up",
    run: (_, report) => follow(stream("", "VolumeBackUp", claim), report).finally(onChange),
  });

/**
 * Replaces the content of the PVC that was backed up.
 * @param {VolumeBackup} backup
 * @param {VolumeBackupsResponse} listed
 * @param {() => void} onChange
 */
export async function restore(backup, listed, onChange) {
  const claim = required(backup.claim);
  const newerData = await call("", "Volumes", {}, AbortSignal.timeout(LOOKUP_TIMEOUT_MS)).then(
    ({ volumes }) => newerDataWarnings(claim, volumes),
    (error) => [`Could not check for volumes with newer data: ${error.message}`],
  );
  confirm({
    title: `Restore ${claimKey(claim)}?`,
    text: `Any content of the PVC is replaced by the backup from ${backup.time}. ${KEEPS_CURRENT_VOLUME}`,
    warnings: [...newerData, ...backupWarnings(backup, listed)],
    verb: "Restore",
    isDangerous: true,
    field: typeToConfirm(claim.name),
    run: (_, report) => follow(stream("", "VolumeRestore", { claim, backup: backup.id }), report).finally(onChange),
  });
}

/**
 * Throws unless the PVC is known not to exist. A restore would replace its content.
 * @param {VolumeClaim} claim
 */
async function ensureAbsent({ namespace, name }) {
  try {
    await json(pathOf(required(kindOf("persistentvolumeclaims")), namespace, name));
  } catch (error) {
    if (error instanceof ApiError && error.code === 404) return;
    throw error;
  }
  throw new Error(`The PVC ${name} already exists. Choose another name.`);
}

/**
 * Restores into a new PVC, like `cortenctl volumes restore --as`.
 * @param {VolumeBackup} backup
 * @param {VolumeBackupsResponse} listed
 * @param {() => void} onChange
 */
export function restoreCopy(backup, listed, onChange) {
  const original = required(backup.claim);
  confirm({
    title: `Restore a copy of ${claimKey(original)}`,
    text: `A new PVC gets the content of the backup from ${backup.time} when a pod first uses it.`,
    warnings: backupWarnings(backup, listed),
    verb: "Restore copy",
    field: { label: "Name of the new PVC", defaultValue: withTimestamp(original.name), autocapitalize: "none" },
    run: async (name, report) => {
      const claim = { namespace: original.namespace, name };
      await ensureAbsent(claim);
      return follow(stream("", "VolumeRestore", { claim, backup: backup.id }), report).finally(onChange);
    },
  });
}

/**
 * @param {DeletedVolume} volume
 * @param {{volumes: DeletedVolume[], failures: string[]}} trash
 * @param {() => void} onChange
 */
export function undelete(volume, { volumes, failures }, onChange) {
  const claim = required(volume.claim);
  confirm({
    title: `Undelete ${claimKey(claim)}?`,
    text: `The PVC gets the volume that was deleted at ${volume.deletionTime}. ${KEEPS_CURRENT_VOLUME}`,
    warnings: [...undeleteWarnings(volume, volumes), ...failures],
    verb: "Undelete",
    isDangerous: true,
    field: typeToConfirm(claim.name),
    run: async (_, report) => {
      // The trash may have changed since it was listed. If several machines report the volume, machined rejects all.
      const addresses = new Set(volumes.filter(({ name }) => name === volume.name).map(({ address }) => address));
      const records = await Promise.all([...addresses].map((address) => call(address, "VolumeRecords")));
      const candidates = records.flatMap(({ deleted }) => deleted).filter(({ name }) => name === volume.name);
      if (!candidates.length) throw new Error("The volume is no longer in the trash.");
      // The request does not name the volume, since machined would then accept one that belongs to another PVC.
      return follow(stream("", "VolumeBind", { claim, candidates }), report).finally(onChange);
    },
  });
}
