// The buttons in the heading of an object's page: scale, restart, delete, and for a node cordon and drain. Each is
// shown only if the user is allowed to use it.

import { ArrowRightFromLine, Ban, CircleCheck, RotateCw, Scaling, Trash2 } from "lucide";
import { pathOf } from "../../api/cluster.js";
import { json, patch, withRetries } from "../../api/http.js";
import { call, useRole } from "../../api/machines.js";
import { Button } from "../../parts/basics.jsx";
import { confirm, showToast } from "../../parts/dialogs.jsx";
import { go, listUrl } from "../../router.js";

/** @import { Can, Kind, KubeObject, Node } from "../../types.d.ts" */

const RESTARTABLE = ["deployments.apps", "statefulsets.apps", "daemonsets.apps"];
/**
 * Deleting an object of these kinds destroys much else. The user sees this warning, and must type the object's name.
 * @type {Record<string, string>}
 */
const DELETE_WARNINGS = {
  namespaces: "Everything in it is deleted too, also the data of its volumes.",
  persistentvolumeclaims: "The data of its volume is erased, unless its class retains volumes.",
  persistentvolumes: "Its data may be erased.",
  "customresourcedefinitions.apiextensions.k8s.io": "All objects of this kind are deleted too, in every namespace.",
  nodes: "Its pods are deleted too. The machine is not reset.",
};
const DRAIN_SECONDS = 120;

/** @param {{node: Node, can: Can}} props */
export function NodeActions({
  node: {
    metadata: { name },
    spec,
  },
  can,
}) {
  const isAdmin = useRole("admin");
  /** @param {boolean} unschedulable */
  const cordon = async (unschedulable) => {
    // The machine API's Uncordon also removes the marker that a drain leaves on the Node.
    if (!unschedulable && isAdmin) await withRetries(() => call("", "Uncordon", { node: name }));
    await withRetries(() => patch(`/api/v1/nodes/${name}`, { spec: { unschedulable } }));
    return `${name} takes ${unschedulable ? "no new pods" : "pods again"}`;
  };
  const drain = () =>
    confirm({
      title: `Drain ${name}?`,
      text:
        "It is cordoned, and its pods are evicted within their disruption budgets. Those of DaemonSets and those " +
        "without a controller stay, and those with a local volume wait for this machine. After two minutes, the " +
        "drain names what holds it up. It goes on if you close this.",
      verb: "Drain",
      isDangerous: true,
      run: async () => `${name} is ${(await call("", "Drain", { node: name, timeoutSeconds: DRAIN_SECONDS })).message}`,
    });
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
        <Button icon={ArrowRightFromLine} onClick={drain}>
          Drain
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
        patch(`${path}/scale`, { spec: { replicas: Number(replicas) } }).then(() => `${name} is scaled to ${replicas}`),
    });
  };
  const restart = () =>
    confirm({
      title: `Restart ${name}?`,
      text: "Its pods are replaced as in an update.",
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
        DELETE_WARNINGS[kind.id] ?? "What it owns is deleted too.",
        "This cannot be undone.",
      ]
        .filter(Boolean)
        .join(" "),
      verb: "Delete",
      isDangerous: true,
      field: DELETE_WARNINGS[kind.id]
        ? { label: `Type ${name} to confirm`, pattern: name.replaceAll(".", "\\."), autocomplete: "off" }
        : undefined,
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
