// Builds the Job for a manual run of a CronJob. Upstream's counterpart is `kubectl create job --from=cronjob/NAME`.

/** @import { CronJob } from "../types.d.ts" */

/** @param {CronJob} cronJob */
export function manualJob({ metadata: { name, uid }, spec: { jobTemplate } }) {
  return {
    apiVersion: "batch/v1",
    kind: "Job",
    metadata: {
      // The server shortens the prefix, so that the name fits into a label.
      generateName: `${name}-manual-`,
      labels: jobTemplate.metadata?.labels,
      annotations: { "cronjob.kubernetes.io/instantiate": "manual", ...jobTemplate.metadata?.annotations },
      // `blockOwnerDeletion` would need the right to update the CronJob's finalizers.
      ownerReferences: [{ apiVersion: "batch/v1", kind: "CronJob", name, uid, controller: true }],
    },
    spec: jobTemplate.spec,
  };
}
