// The page on which a user creates objects from YAML. `id` selects the kind with which the text begins.

import { kindOf, useNamespace } from "../api/cluster.js";
import { title } from "../model/format.js";
import { Heading } from "../parts/basics.jsx";
import { NewObjects } from "../parts/on-demand.js";
import { listUrl } from "../router.js";
import { UnknownKind } from "./list.jsx";

/** @param {{id: string}} props */
export function Create({ id }) {
  const kind = kindOf(id);
  const [namespace] = useNamespace();
  if (!kind) return <UnknownKind id={id} />;
  return (
    <>
      <Heading title={`New ${kind.name}`} above={<a href={listUrl(kind)}>{title(kind)}</a>} />
      <NewObjects kind={kind} namespace={namespace || "default"} />
    </>
  );
}
