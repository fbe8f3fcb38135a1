// The buttons in the heading of an object's page: scale, restart and delete, for a node cordon and drain, and for a
// CronJob run and suspend. Each is shown only if the user is allowed to use it.

import { ArrowRightFromLine, Ban, CircleCheck, Pause, Play, RotateCw, Scaling, StepForward, Trash2 } from "lucide";
import { pathOf } from "../../api/cluster.js";
import { json, patch, withRetries } from "../../api/http.js";
import { call, useRole } from "../../api/machines.js";
import { manualJob } from "../../model/cron-job.js";
import { Button } from "../../parts/basics.jsx";
import { confirm, showToast, typeToConfirm } from "../../parts/dialogs.jsx";
import { confirmDrain, forgetDrainError, useDrain } from "../../parts/drain.jsx";
import { go, listUrl } from "../../router.js";

/** @import { Can, CronJob, Kind, KubeObject, Node } from "../../types.d.ts" */

const RESTARTABLE = ["deployments.apps", "statefulsets.apps", "daemonsets.apps"];
/**
 * Deleting an object of these kinds destroys much else. The user sees this warning, and must type the object's name.
 * @type {Record<string, string>}
 */
const DELETE_WARNINGS = {
  namespaces: "All objects in the namespace are also deleted, including PVCs and their data.",
  persistentvolumeclaims: "Its volume and the data are also deleted, unless the reclaim policy is Retain.",
  persistentvolumes: "Its data may be erased.",
  "customresourcedefinitions.apiextensions.k8s.io": "All objects of this kind are deleted too, in every namespace.",
  nodes: "Its pods are deleted too. The machine is not reset.",
};

/** @param {{node: Node, can: Can}} props */
export function NodeActions({
  node: {
    metadata: { name },
    spec,
  },
  can,
}) {
  const isAdmin = useRole("admin");
  const { isRunning } = useDrain(name);
  /** @param {boolean} unschedulable */
  const cordon = async (unschedulable) => {
    // The machine API's Uncordon also removes the marker that a drain leaves on the Node.
    if (!unschedulable && isAdmin) await withRetries(() => call("", "Uncordon", { node: name }));
    await withRetries(() => patch(`/api/v1/nodes/${name}`, { spec: { unschedulable } }));
    if (!unschedulable) forgetDrainError(name);
    return `${name} is ${unschedulable ? "cordoned" : "uncordoned"}`;
  };
  return (
    <>
      {can("patch", "nodes", name) && (
        <Button
          icon={spec.unschedulable ? CircleCheck : Ban}
          onClick={() => cordon(!spec.unschedulable).then(showToast, (error) => showToast(error.message, "bad"))}
        >
          {spec.unschedulable ? "Uncordon" : "Cordon"}
        </Button>
      )}
      {isAdmin && (
        <Button icon={ArrowRightFromLine} disabled={isRunning} onClick={() => confirmDrain(name)}>
          Drain
        </Button>
      )}
    </>
  );
}

/** @param {{cronJob: CronJob, path: string, can: Can}} props */
function CronJobActions({ cronJob, path, can }) {
  const { namespace, name } = cronJob.metadata;
  const { suspend } = cronJob.spec;
  const run = () =>
    confirm({
      title: `Run ${name} now?`,
      text: "A Job is created from the CronJob's template, even if the CronJob is suspended or another Job is running.",
      verb: "Run",
      run: async () => {
        /** @type {KubeObject} */
        const job = await json(`/apis/batch/v1/namespaces/${namespace}/jobs`, {
          method: "POST",
          body: manualJob(cronJob),
        });
        return `Job ${job.metadata.name} was created`;
      },
    });
  const toggle = () =>
    confirm({
      title: `${suspend ? "Resume" : "Suspend"} ${name}?`,
      text: suspend
        ? "If the CronJob missed a run while it was suspended, a Job may start immediately."
        : "The schedule starts no Jobs until you resume the CronJob. Running Jobs continue.",
      verb: suspend ? "Resume" : "Suspend",
      run: () =>
        patch(path, { spec: { suspend: !suspend } }).then(() => `${name} was ${suspend ? "resumed" : "suspended"}`),
    });
  return (
    <>
      {can("create", "jobs.batch") && (
        <Button icon={Play} onClick={run}>
          Run now
        </Button>
      )}
      {can("patch", "cronjobs.batch", name) && (
        <Button icon={suspend ? StepForward : Pause} onClick={toggle}>
          {suspend ? "Resume" : "Suspend"}
        </Button>
      )}
    </>
  );
}

/** @param {{kind: Kind, object: KubeObject, can: Can}} props */
export function Actions({ kind, object, can }) {
  const { namespace, name, uid } = object.metadata;
  const path = pathOf(kind, namespace, name);
  const scale = async () => {
    // A custom resource may keep its replicas in any field, so ask its scale subresource.
    /** @type {() => Promise<Pick<KubeObject, "spec">>} */
    const getScale = () => json(`${path}/scale`);
    const current = object.spec?.replicas ?? (await getScale().catch(() => undefined))?.spec?.replicas ?? 0;
    confirm({
      title: `Scale ${name}`,
      verb: "Scale",
      field: { label: "Replicas", type: "number", min: 0, defaultValue: String(current) },
      run: (replicas) =>
        patch(`${path}/scale`, { spec: { replicas: Number(replicas) } }).then(
          () => `${name} was scaled to ${replicas}`,
        ),
    });
  };
  const restart = () =>
    confirm({
      title: `Restart ${name}?`,
      text: "Its pods are replaced according to its update strategy.",
      verb: "Restart",
      run: async () => {
        const annotations = { "kubectl.kubernetes.io/restartedAt": new Date().toISOString() };
        await patch(path, { spec: { template: { metadata: { annotations } } } });
        return `${name} is restarting`;
      },
    });
  const remove = () =>
    confirm({
      title: `Delete the ${kind.name} ${name}?`,
      text: [
        namespace && `It is in the namespace ${namespace}.`,
        DELETE_WARNINGS[kind.id] ?? "The objects that it owns are also deleted.",
        "This cannot be undone.",
      ]
        .filter(Boolean)
        .join(" "),
      verb: "Delete",
      isDangerous: true,
      field: DELETE_WARNINGS[kind.id] ? typeToConfirm(name) : undefined,
      run: async () => {
        // The precondition protects a new object that has been created under the same name in the meantime.
        await json(path, { method: "DELETE", body: { preconditions: { uid }, propagationPolicy: "Background" } });
        go(listUrl(kind));
        return `${kind.name} ${name} is being deleted`;
      },
    });
  return (
    <>
      {kind.id === "nodes" && <NodeActions node={/** @type {Node} */ (object)} can={can} />}
      {kind.id === "cronjobs.batch" && (
        <CronJobActions cronJob={/** @type {CronJob} */ (object)} path={path} can={can} />
      )}
      {kind.subresources.includes("scale") && can("patch", `${kind.id}/scale`, name) && (
        <Button icon={Scaling} onClick={scale}>
          Scale
        </Button>
      )}
      {RESTARTABLE.includes(kind.id) && can("patch", kind.id, name) && (
        <Button icon={RotateCw} onClick={restart}>
          Restart
        </Button>
      )}
      {kind.verbs.includes("delete") && can("delete", kind.id, name) && (
        <Button icon={Trash2} onClick={remove}>
          Delete
        </Button>
      )}
    </>
  );
}
