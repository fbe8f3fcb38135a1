// The page "All kinds": every kind that the user may list, including custom resources, by API group.

import { cluster, useNamespace, useRights } from "../api/cluster.js";
import { title } from "../model/format.js";
import { Card, Empty, Heading, SearchField } from "../parts/basics.jsx";
import { listUrl, useParameter } from "../router.js";

/** @import { Kind } from "../types.d.ts" */

export function Kinds() {
  const [query, setQuery] = useParameter("search");
  const can = useRights(useNamespace()[0]);
  /** @param {Kind} kind */
  const matchesQuery = (kind) =>
    [kind.id, title(kind), ...kind.shortNames].join(" ").toLowerCase().includes(query.toLowerCase());
  const kinds = [...cluster.get().kinds.values()].filter(
    (kind) => kind.verbs.includes("list") && can("list", kind.id) && matchesQuery(kind),
  );
  const groups = [...Map.groupBy(kinds, ({ group }) => group)].sort(([a], [b]) => a.localeCompare(b));
  return (
    <>
      <Heading title="All kinds">
        <SearchField label="Search kinds" value={query} onChange={setQuery} />
      </Heading>
      {!groups.length && can.isKnown && (
        <Empty>
          {query ? `No kind matches “${query}”.` : "You are not allowed to list any kind in this namespace."}
        </Empty>
      )}
      <div class="kinds">
        {groups.map(([group, members]) => (
          <Card title={group || "core"}>
            <ul>
              {members
                .sort((a, b) => a.id.localeCompare(b.id))
                .map((kind) => (
                  <li>
                    <a href={listUrl(kind)}>{title(kind)}</a> <span class="muted">{kind.shortNames.join(", ")}</span>
                  </li>
                ))}
            </ul>
          </Card>
        ))}
      </div>
    </>
  );
}
