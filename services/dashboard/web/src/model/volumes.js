// What a user must know before restoring a backup or undeleting a volume. These are the warnings of `cortenctl
// volumes`. The dashboard never chooses a backup by itself, and machined makes the checks that reject an operation.

/** @import { Volume, VolumeBackup, VolumeBackupsResponse, VolumeClaim } from "../api/machine-api.d.ts" */

const UNKNOWN_CLUSTER = "unknown";

/** @param {{namespace?: string, name?: string} | null | undefined} claim */
export const claimKey = (claim) => `${claim?.namespace}/${claim?.name}`;

/**
 * The ID of a backup is `NODE/NAMESPACE/CLAIM/VOLUME/TIME`.
 * @param {VolumeBackup} backup
 */
export const volumeOf = ({ id }) => id.split("/")[3];

/**
 * Tells which cluster has created a backup. `ownCluster` is empty if the machine could not find out its ID.
 * @param {VolumeBackup} backup
 * @param {string} ownCluster
 */
export function originOf({ cluster }, ownCluster) {
  if (!cluster || cluster === UNKNOWN_CLUSTER || !ownCluster) return "unknown";
  return cluster === ownCluster ? "this cluster" : "another cluster";
}

/**
 * Warns if a backup may not be the one that the user means.
 * @param {VolumeBackup} backup
 * @param {VolumeBackupsResponse} listed All backups, oldest first.
 */
export function backupWarnings(backup, { backups, cluster }) {
  const warnings = [];
  const newestFirst = backups
    .filter((other) => claimKey(other.claim) === claimKey(backup.claim))
    .filter((other) => originOf(other, cluster) !== "another cluster")
    .reverse();
  if (originOf(backup, cluster) !== "this cluster") {
    warnings.push(`This backup may not be from this cluster. Its cluster is ${backup.cluster || UNKNOWN_CLUSTER}.`);
  }
  // A cluster that was restored from a snapshot of this one has the same ID, but creates its own volumes.
  const current = newestFirst.find(({ ofBoundVolume }) => ofBoundVolume);
  if (current && !backup.ofBoundVolume) {
    warnings.push(
      "This backup is not of the PVC's current volume. It is of an earlier volume, or from a copy of this cluster. " +
        `The newest backup of the current volume is from ${current.time}.`,
    );
  }
  const newest = newestFirst.find((other) => volumeOf(other) === volumeOf(backup));
  if (newest && newest.id !== backup.id) warnings.push(`This volume has a newer backup, from ${newest.time}.`);
  // A StatefulSet replaces a deleted PVC with an empty one, which is then backed up too.
  const previous = newestFirst.find((other) => volumeOf(other) !== volumeOf(backup) && !other.ofBoundVolume);
  if (previous) {
    warnings.push(
      `The PVC has had another volume, whose last backup is from ${previous.time}. If the PVC was deleted and ` +
        "created again, one of the two may be empty.",
    );
  }
  return warnings;
}

/**
 * Warns of volumes that a restore of the store has left on a disk or in the trash. Their data is probably newer than
 * any backup. They are recognized by the command in their problem, which would bring them back.
 * @param {VolumeClaim} claim
 * @param {Volume[]} volumes
 */
export const newerDataWarnings = (claim, volumes) =>
  volumes
    .filter((volume) => claimKey(volume.claim) === claimKey(claim) && volume.problem.includes(" --volume "))
    .map(({ problem }) => `There may be newer data: ${problem}`);

/**
 * @param {Volume} volume
 * @param {Volume[]} deleted All deleted volumes.
 */
export function undeleteWarnings(volume, deleted) {
  const warnings = [];
  const { replacedBy } = JSON.parse(volume.record || "{}");
  if (replacedBy) warnings.push(`This volume was later replaced by ${replacedBy}, which may have newer data.`);
  for (const other of deleted) {
    if (other === volume || claimKey(other.claim) !== claimKey(volume.claim)) continue;
    warnings.push(`The PVC has another deleted volume: ${other.name} on ${other.node}, deleted ${other.deletionTime}.`);
  }
  return warnings;
}
