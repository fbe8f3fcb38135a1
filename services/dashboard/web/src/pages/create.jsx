import { kindOf, useNamespace } from "../api/cluster.js";
import { title } from "../model/format.js";
import { Heading } from "../parts/basics.jsx";
import { NewObjects } from "../parts/on-demand.js";
import { listUrl } from "../router.js";
import { UnknownKind } from "./list.jsx";

export function Create({ id }) {
  const [kind, [namespace]] = [kindOf(id), useNamespace()];
  if (!kind) return <UnknownKind id={id} />;
  return (
    <>
      <Heading title={`New ${kind.name}`} above={<a href={listUrl(kind)}>{title(kind)}</a>} />
      <NewObjects kind={kind} namespace={namespace || "default"} />
    </>
  );
}
