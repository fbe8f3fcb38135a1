// Earlier pod templates of a workload, and the way back to one, as `kubectl rollout undo` takes it.

import { pathOf } from "../../api/cluster.js";
import { patch } from "../../api/http.js";
import { useList } from "../../api/watch.js";
import { equal } from "../../model/merge.js";
import { Age, Button, Card, Prose, Status, TableCard } from "../../parts/basics.jsx";
import { confirm } from "../../parts/dialogs.jsx";
import { ValueDifference } from "../../parts/on-demand.js";
import { useParameter } from "../../router.js";

/** Returns the kind in which a workload keeps its history. */
export const historyOf = ({ id }) =>
  ({
    "deployments.apps": "replicasets.apps",
    "statefulsets.apps": "controllerrevisions.apps",
    "daemonsets.apps": "controllerrevisions.apps",
  })[id];

function revisionOf({ metadata, revision, spec, data }) {
  const { $patch, ...template } = structuredClone((spec ?? data.spec).template);
  delete template.metadata.labels?.["pod-template-hash"];
  const annotation = (name) => metadata.annotations?.[name];
  const number = revision ?? Number(annotation("deployment.kubernetes.io/revision"));
  return { number, template, cause: annotation("kubernetes.io/change-cause"), created: metadata.creationTimestamp };
}

export function Revisions({ kind, object, can, labelSelector }) {
  const { namespace, name, uid } = object.metadata;
  const [compared, compare] = useParameter("revision");
  const list = useList(historyOf(kind), { namespace, labelSelector });
  const own = (list.data ?? []).filter(({ metadata }) => metadata.ownerReferences?.some((owner) => owner.uid === uid));
  const revisions = own.map(revisionOf).sort((a, b) => b.number - a.number);
  const chosen = revisions.find(({ number }) => String(number) === compared);
  const rollBack = ({ number, template }) =>
    confirm({
      title: `Roll ${name} back to revision ${number}?`,
      text: "Its pods are replaced as in an update.",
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
  const actions = (revision) =>
    equal(revision.template, object.spec.template) ? (
      <Status tone="good">Current</Status>
    ) : (
      <div class="row">
        <Button
          class="small"
          aria-label={`Compare revision ${revision.number}`}
          onClick={() => compare(revision.number)}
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
        empty="It has no revision yet."
        columns={{
          Revision: ({ number }) => number,
          Images: ({ template }) => <Prose>{template.spec.containers.map(({ image }) => image).join(", ")}</Prose>,
          "Change cause": revisions.some(({ cause }) => cause) && (({ cause }) => <Prose>{cause}</Prose>),
          Age: ({ created }) => <Age of={created} />,
          Actions: actions,
        }}
      />
      {chosen && (
        <Card title={`What going back to revision ${chosen.number} would change`}>
          <ValueDifference before={object.spec.template} after={chosen.template} />
        </Card>
      )}
    </>
  );
}
