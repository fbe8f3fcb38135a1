// The objects of any kind.

import { Plus } from "lucide";
import { useMemo } from "preact/hooks";
import { kindOf, useNamespace, useRights } from "../api/cluster.js";
import { useList } from "../api/watch.js";
import { title } from "../model/format.js";
import { Card, Empty, Heading, Icon, Loaded, SearchField, Select } from "../parts/basics.jsx";
import { columnsOf, ResourceTable, search } from "../parts/resource-table.jsx";
import { useParameter } from "../router.js";

export const UnknownKind = ({ id }) => (
  <>
    <Heading title={id} />
    <Empty>The cluster does not serve this kind.</Empty>
  </>
);

function Objects({ kind }) {
  const [chosen] = useNamespace();
  const namespace = kind.namespaced ? chosen : "";
  const [[query, setQuery], [sort, setSort], [status, setStatus], [wide, setWide]] = [
    "search",
    "sort",
    "status",
    "wide",
  ].map((name) => useParameter(name));
  const list = useList(kind.id, { namespace, table: "Metadata" });
  const columns = columnsOf(list.columns, { kind, isWide: wide, hasNamespace: kind.namespaced && !namespace });
  const state = columns.find(({ extra }) => extra);
  const states = useMemo(
    () => state && [...new Set([status, ...(list.rows ?? []).map(state.value)])].filter(Boolean).sort(),
    [list.rows],
  );
  const rows = useMemo(
    () => search(list.rows ?? [], query).filter((row) => !status || !state || state.value(row) === status),
    [list.rows, query, status],
  );
  const total =
    list.rows && [...new Set([rows.length, list.rows.length])].map((it) => it.toLocaleString("en")).join(" of ");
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
        {useRights(namespace)("create", kind.id) && kind.verbs.includes("create") && kind.name !== "Event" && (
          <a class="button primary" href={`/create/${kind.id}`}>
            <Icon of={Plus} />
            Create
          </a>
        )}
      </Heading>
      <Card>
        <div class="toolbar">
          <SearchField label="Search names, columns and labels" value={query} onChange={setQuery} />
          {states && (
            <Select
              label={state.name}
              value={status}
              options={[["", `Any ${state.name.toLowerCase()}`], ...states]}
              onChange={setStatus}
            />
          )}
          {list.columns?.some(({ priority }) => priority > 0) && (
            <label class="check">
              <input type="checkbox" checked={Boolean(wide)} onChange={() => setWide(wide ? "" : "1")} />
              All columns
            </label>
          )}
        </div>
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
                {all.length
                  ? "Nothing matches."
                  : `There are no ${name}${namespace && ` in the namespace ${namespace}`}.`}
              </Empty>
            )
          }
        </Loaded>
      </Card>
    </>
  );
}

export const List = ({ id }) => (kindOf(id) ? <Objects key={id} kind={kindOf(id)} /> : <UnknownKind id={id} />);
