// The page that lists the objects of any kind, with a search and a filter by status.

import { Plus } from "lucide";
import { useMemo } from "preact/hooks";
import { kindOf, useNamespace, useRights } from "../api/cluster.js";
import { useIngressContext } from "../api/ingresses.js";
import { useList } from "../api/watch.js";
import { title } from "../model/format.js";
import { INGRESSES, withIngressStatus } from "../model/ingress.js";
import { Card, Empty, Heading, Icon, Loaded, Notice, SearchField, Select } from "../parts/basics.jsx";
import { columnsOf, ResourceTable, search } from "../parts/resource-table.jsx";
import { useParameter } from "../router.js";

/** @import { Kind } from "../types.d.ts" */

/** @param {{id: string}} props */
export const UnknownKind = ({ id }) => (
  <>
    <Heading title={id} />
    <Empty>The cluster does not serve this kind.</Empty>
  </>
);

/**
 * Watches the table of a kind. Ingresses get a column with their status.
 * @param {Kind} kind
 * @param {string} namespace
 */
function useTable({ id }, namespace) {
  const isIngress = id === INGRESSES;
  const list = useList(id, { namespace, table: isIngress ? "Object" : "Metadata" });
  const context = useIngressContext(namespace, isIngress);
  return useMemo(() => (isIngress ? withIngressStatus(list, context) : list), [isIngress, list, context]);
}

/** @param {{kind: Kind}} props */
function ObjectList({ kind }) {
  const [chosen] = useNamespace();
  const namespace = kind.namespaced ? chosen : "";
  const can = useRights(namespace);
  const [query, setQuery] = useParameter("search");
  const [sort, setSort] = useParameter("sort");
  const [status, setStatus] = useParameter("status");
  const [wide, setWide] = useParameter("wide");
  const list = useTable(kind, namespace);
  const columns = columnsOf(list.columns, { kind, isWide: Boolean(wide), hasNamespace: kind.namespaced && !namespace });
  const statusColumn = columns.find(({ isStatus }) => isStatus);
  // biome-ignore lint/correctness/useExhaustiveDependencies: the column changes only with the rows.
  const statuses = useMemo(
    () => statusColumn && [...new Set([status, ...(list.rows ?? []).map(statusColumn.value)])].filter(Boolean).sort(),
    [list.rows, status],
  );
  // biome-ignore lint/correctness/useExhaustiveDependencies: the column changes only with the rows.
  const rows = useMemo(
    () =>
      search(list.rows ?? [], query).filter((row) => !status || !statusColumn || statusColumn.value(row) === status),
    [list.rows, query, status],
  );
  // "12 of 340" while a filter hides rows, and otherwise "340".
  const counts = list.rows && [...new Set([rows.length, list.rows.length])];
  const total = counts?.map((count) => count.toLocaleString("en")).join(" of ");
  const name = title(kind);
  return (
    <>
      <Heading
        title={name}
        above={kind.group}
        beside={
          total && (
            <span class="count">
              {total}
              {list.isPartial && "…"}
            </span>
          )
        }
      >
        {can("create", kind.id) && kind.verbs.includes("create") && kind.name !== "Event" && (
          <a class="button primary" href={`/create/${kind.id}`}>
            <Icon of={Plus} />
            Create
          </a>
        )}
      </Heading>
      <Card>
        <div class="toolbar">
          <SearchField label="Search names, columns and labels" value={query} onChange={setQuery} />
          {statusColumn && statuses && (
            <Select
              label={statusColumn.name}
              value={status}
              options={[["", `Any ${statusColumn.name.toLowerCase()}`], ...statuses]}
              onChange={setStatus}
            />
          )}
          {list.columns?.some(({ priority = 0 }) => priority > 0) && (
            <label class="check">
              <input type="checkbox" checked={Boolean(wide)} onChange={() => setWide(wide ? "" : "1")} />
              All columns
            </label>
          )}
        </div>
        {list.isPartial && (query || status) && (
          <Notice tone="warn">The list is still loading, so these results are incomplete.</Notice>
        )}
        <Loaded of={list}>
          {(all) =>
            rows.length ? (
              <ResourceTable
                label={name}
                rows={rows}
                columns={columns}
                sort={sort || (kind.name === "Event" ? "Last Seen" : "")}
                onSort={setSort}
              />
            ) : (
              <Empty>
                {all.length || list.isPartial
                  ? `Nothing matches${list.isPartial ? " so far" : ""}.`
                  : `There are no ${name}${namespace && ` in the namespace ${namespace}`}.`}
              </Empty>
            )
          }
        </Loaded>
      </Card>
    </>
  );
}

/** @param {{id: string}} props */
export function List({ id }) {
  const kind = kindOf(id);
  return kind ? <ObjectList key={id} kind={kind} /> : <UnknownKind id={id} />;
}
