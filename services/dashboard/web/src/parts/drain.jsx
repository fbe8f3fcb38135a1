// Starts the drain of a node, and shows its progress on the pages of the Node and of its machine. The machine API
// answers only when the drain has ended, so the progress comes from watching pods and PodDisruptionBudgets.

import { useRights } from "../api/cluster.js";
import { call } from "../api/machines.js";
import { useAllowedList } from "../api/watch.js";
import { DRAIN_LABEL, podsLeft } from "../model/drain.js";
import { count, sentence } from "../model/format.js";
import { store, useStore } from "../state.js";
import { Card, Loaded, Notice, ObjectLink, Prose, Status, Table } from "./basics.jsx";
import { confirm, showToast } from "./dialogs.jsx";

/** @import { Node } from "../types.d.ts" */

const TIMEOUT_SECONDS = 120;

/** @typedef {{isRunning?: boolean, error?: Error}} Drain */

/** The drains that were started in this tab, by the name of the node. */
const drains = store(/** @type {Map<string, Drain>} */ (new Map()));

/** @type {(name: string, drain: Drain) => void} */
const update = (name, drain) => drains.set(new Map(drains.get()).set(name, drain));

/** @param {string} name */
export const useDrain = (name) => useStore(drains).get(name) ?? {};

/**
 * Forgets why the last drain of a node has failed.
 * @param {string} name
 */
export const forgetDrainError = (name) => update(name, { isRunning: drains.get().get(name)?.isRunning });

/** @param {string} name */
async function drain(name) {
  update(name, { isRunning: true });
  try {
    const { message } = await call("", "Drain", { node: name, timeoutSeconds: TIMEOUT_SECONDS });
    update(name, {});
    showToast(`${name} is ${message}`);
  } catch (error) {
    update(name, { error: /** @type {Error} */ (error) });
    showToast(`The drain of ${name} did not finish`, "bad");
  }
}

/** @param {string} name */
export const confirmDrain = (name) =>
  confirm({
    title: `Drain ${name}?`,
    text:
      "The Node is cordoned, and its pods are evicted as far as their PodDisruptionBudgets allow. DaemonSet pods and " +
      "pods without a controller stay. Pods with a local volume cannot start again until you uncordon the Node. The " +
      "drain times out after two minutes.",
    verb: "Drain",
    isDangerous: true,
    run: () => void drain(name),
  });

/**
 * Also shows a drain that was started elsewhere, as long as pods are left.
 * @param {{node: Node}} props
 */
export function DrainProgress({ node: { metadata, spec } }) {
  const { isRunning, error } = useDrain(metadata.name);
  const isActive = Boolean(isRunning || error || (spec.unschedulable && metadata.labels?.[DRAIN_LABEL]));
  const can = useRights("");
  const pods = useAllowedList(can, isActive && "pods", { fieldSelector: `spec.nodeName=${metadata.name}` });
  const budgets = useAllowedList(can, isActive && "poddisruptionbudgets.policy");
  const left = podsLeft(pods.data ?? [], budgets.data ?? []);
  if (!isRunning && !error && !left.length) return null;
  const blocked = left.filter(({ blockedBy }) => blockedBy.length).length;
  const summary = `${count(left.length, "pod")} left${blocked ? `, ${blocked} blocked by a PodDisruptionBudget` : ""}`;
  return (
    <Card
      title={isRunning ? "Draining" : "The drain has not finished"}
      aside={pods.data && <span role="status">{summary}</span>}
    >
      {error && <Notice tone="bad">{sentence(error.message)}</Notice>}
      {!pods.off && (
        <Loaded of={pods}>
          {() => (
            <Table
              label="Pods left to evict"
              items={left}
              empty="No pods are left to evict."
              columns={{
                Pod: ({ pod: { metadata } }) => (
                  <ObjectLink kind="Pod" namespace={metadata.namespace} name={metadata.name} />
                ),
                Namespace: ({ pod }) => pod.metadata.namespace,
                State: ({ tone, word, cause }) => (
                  <>
                    <Status tone={tone}>{word}</Status> {cause && <Prose>{cause}</Prose>}
                  </>
                ),
                Budget:
                  blocked > 0 &&
                  (({ pod: { metadata }, blockedBy }) =>
                    blockedBy.map((name) => (
                      <div>
                        <ObjectLink
                          apiVersion="policy/v1"
                          kind="PodDisruptionBudget"
                          namespace={metadata.namespace}
                          name={name}
                        />
                      </div>
                    ))),
              }}
            />
          )}
        </Loaded>
      )}
    </Card>
  );
}
