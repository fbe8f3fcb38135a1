// The tab with a workload's earlier pod templates. It compares them with the current one, and rolls back as `kubectl
// rollout undo` does.

import { pathOf } from "../../api/cluster.js";
import { patch } from "../../api/http.js";
import { useList } from "../../api/watch.js";
import { equal } from "../../model/merge.js";
import { required } from "../../model/required.js";
import { Age, Button, Card, Prose, Status, TableCard } from "../../parts/basics.jsx";
import { confirm } from "../../parts/dialogs.jsx";
import { ValueDifference } from "../../parts/on-demand.js";
import { useParameter } from "../../router.js";

/** @import { Kind, ObjectTabProps, PodTemplate, RevisionObject } from "../../types.d.ts" */

/** @typedef {{number: number, template: PodTemplate, cause?: string, created: string}} Revision */

/** @type {Partial<Record<string, "replicasets.apps" | "controllerrevisions.apps">>} */
const HISTORY_KINDS = {
  "deployments.apps": "replicasets.apps",
  "statefulsets.apps": "controllerrevisions.apps",
  "daemonsets.apps": "controllerrevisions.apps",
};

/**
 * Returns the ID of the kind in which a workload keeps its history, if it has one.
 * @param {Kind} kind
 */
export const historyOf = ({ id }) => HISTORY_KINDS[id];

/**
 * @param {RevisionObject} object
 * @returns {Revision}
 */
function revisionOf({ metadata, revision, spec, data }) {
  // The controllers add `$patch` and the hash label. The workload's own template has neither.
  const { $patch, ...template } = structuredClone(required(spec ?? data?.spec).template);
  delete template.metadata?.labels?.["pod-template-hash"];
  /** @param {string} name */
  const annotation = (name) => metadata.annotations?.[name];
  const number = revision ?? Number(annotation("deployment.kubernetes.io/revision"));
  return { number, template, cause: annotation("kubernetes.io/change-cause"), created: metadata.creationTimestamp };
}

/** @param {ObjectTabProps} props */
export function Revisions({ kind, object, can, labelSelector }) {
  const { namespace, name, uid } = object.metadata;
  const [compared, compare] = useParameter("revision");
  const list = useList(historyOf(kind), { namespace, labelSelector });
  const owned = (list.data ?? []).filter(({ metadata }) =>
    metadata.ownerReferences?.some((owner) => owner.uid === uid),
  );
  const revisions = owned.map(revisionOf).sort((a, b) => b.number - a.number);
  const chosen = revisions.find(({ number }) => String(number) === compared);
  /** @param {Revision} revision */
  const rollBack = ({ number, template }) =>
    confirm({
      title: `Roll ${name} back to revision ${number}?`,
      text: "Its pods are replaced according to its update strategy.",
      verb: "Roll back",
      run: async () => {
        await patch(
          pathOf(kind, namespace, name),
          [{ op: "replace", path: "/spec/template", value: template }],
          "json-patch",
        );
        return `${name} is rolling back`;
      },
    });
  /** @param {Revision} revision */
  const actions = (revision) =>
    equal(revision.template, object.spec?.template) ? (
      <Status tone="good">Current</Status>
    ) : (
      <div class="row">
        <Button
          class="small"
          aria-label={`Compare revision ${revision.number}`}
          onClick={() => compare(String(revision.number))}
        >
          Compare
        </Button>
        {can("patch", kind.id, name) && (
          <Button
            class="small"
            aria-label={`Roll back to revision ${revision.number}`}
            onClick={() => rollBack(revision)}
          >
            Roll back
          </Button>
        )}
      </div>
    );
  return (
    <>
      <TableCard
        title="Revisions"
        of={list}
        pick={() => revisions}
        empty="There are no revisions yet."
        columns={{
          Revision: ({ number }) => number,
          Images: ({ template }) => <Prose>{template.spec?.containers.map(({ image }) => image).join(", ")}</Prose>,
          "Change cause": revisions.some(({ cause }) => cause) && (({ cause }) => <Prose>{cause}</Prose>),
          Age: ({ created }) => <Age of={created} />,
          Actions: actions,
        }}
      />
      {chosen && (
        <Card title={`What a rollback to revision ${chosen.number} would change`}>
          <ValueDifference before={object.spec?.template} after={chosen.template} />
        </Card>
      )}
    </>
  );
}
