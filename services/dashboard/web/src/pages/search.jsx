// The page "Search", which finds objects of all kinds. Kubernetes has no API for that, so the page lists each kind
// once, and searches the rows in the browser as a list page does.

import { RotateCw } from "lucide";
import { useEffect, useMemo, useState } from "preact/hooks";
import { cluster, useNamespace, useRights } from "../api/cluster.js";
import { listOnce } from "../api/watch.js";
import { forEachConcurrently } from "../model/concurrency.js";
import { count, title } from "../model/format.js";
import { isSearchable, MAX_OBJECTS, searchGaps } from "../model/search.js";
import { Button, Card, Empty, Heading, Notice, SearchField } from "../parts/basics.jsx";
import { AGE_COLUMN, NAMESPACE_COLUMN, ResourceTable, search } from "../parts/resource-table.jsx";
import { objectUrl, useParameter } from "../router.js";
import { useCounter } from "../state.js";

/** @import { Column, Kind, ListResult, Row } from "../types.d.ts" */

/** @param {Row} row */
const kindOfRow = (row) => /** @type {Row & {kind: Kind}} */ (row).kind;

/** @param {Row} row */
function link(row) {
  const { namespace, name } = row.object.metadata;
  return <a href={objectUrl(kindOfRow(row), namespace, name)}>{name}</a>;
}

/** @type {Column[]} */
const COLUMNS = [
  { name: "Name", value: (row) => row.object.metadata.name, show: link },
  { name: "Kind", value: (row) => kindOfRow(row).name, show: (row) => kindOfRow(row).name },
  NAMESPACE_COLUMN,
  AGE_COLUMN,
];

/**
 * Lists a kind. Its name becomes a cell of each row, so that a query such as `service web` works.
 * @param {Kind} kind
 * @param {string} namespace
 * @param {AbortSignal} signal
 * @returns {Promise<ListResult>}
 */
const load = (kind, namespace, signal) =>
  listOnce(kind, { namespace, table: "Metadata", maxObjects: MAX_OBJECTS }, signal).then(
    ({ rows = [], exceedsLimit }) => ({
      exceedsLimit,
      rows: rows.map(({ key, object, cells = [] }) => ({
        key: `${key} ${kind.id}`,
        object,
        cells: [kind.name, ...cells],
        kind,
      })),
    }),
    (error) => ({ error }),
  );

/**
 * Lists the kinds once, and returns the results that have arrived, by the ID of their kind.
 * @param {Kind[]} kinds
 * @param {string} namespace
 */
function useLists(kinds, namespace) {
  const [lists, setLists] = useState(/** @type {Map<string, ListResult>} */ (new Map()));
  // biome-ignore lint/correctness/useExhaustiveDependencies: the IDs stand for `kinds`, which is new in each rendering.
  useEffect(() => {
    const stop = new AbortController();
    setLists(new Map());
    forEachConcurrently(kinds, stop.signal, async (kind) => {
      const list = await load(kind, namespace, stop.signal);
      if (!stop.signal.aborted) setLists((old) => new Map(old).set(kind.id, list));
    });
    return () => stop.abort();
  }, [kinds.map(({ id }) => id).join(), namespace]);
  return lists;
}

/** @param {{kinds: Kind[], namespace: string, query: string}} props */
function Results({ kinds, namespace, query }) {
  const [sort, setSort] = useParameter("sort");
  const lists = useLists(kinds, namespace);
  const rows = useMemo(
    () => (query.trim() ? [...lists.values()].flatMap(({ rows = [] }) => search(rows, query)) : []),
    [lists, query],
  );
  const gaps = searchGaps(kinds, lists);
  return (
    <>
      {gaps.length > 0 && <Notice tone="warn">{["The results are incomplete.", ...gaps].join("\n")}</Notice>}
      {rows.length ? (
        // The table measures its columns whenever it gets a new array.
        <ResourceTable label="Results" rows={rows} columns={[...COLUMNS]} sort={sort} onSort={setSort} />
      ) : (
        <Empty>{gaps.length ? "Nothing matches so far." : `Nothing matches in ${count(kinds.length, "kind")}.`}</Empty>
      )}
    </>
  );
}

export function Search() {
  const [query, setQuery] = useParameter("search");
  const [namespace] = useNamespace();
  const can = useRights(namespace);
  const [reloads, reload] = useCounter();
  const hasQuery = query.trim() !== "";
  // The lists stay loaded while the user clears the field for another query.
  const [isStarted, setStarted] = useState(hasQuery);
  const { allowed = [], forbidden = [] } = Object.groupBy(
    [...cluster.get().kinds.values()].filter(isSearchable),
    ({ id }) => (can("list", id) ? "allowed" : "forbidden"),
  );
  /** @param {string} text */
  const onChange = (text) => {
    setStarted(true);
    setQuery(text);
  };
  return (
    <>
      <Heading title="Search" above={namespace && `Namespace ${namespace}, and cluster-scoped objects`} />
      <Card>
        <div class="toolbar">
          <SearchField label="Search objects of all kinds" value={query} onChange={onChange} />
          {hasQuery && (
            <Button icon={RotateCw} onClick={reload}>
              Refresh
            </Button>
          )}
        </div>
        {!hasQuery && <Empty>Type part of a name, a kind, a label such as app=web, or an IP address.</Empty>}
        <div class="results" hidden={!hasQuery}>
          {(isStarted || hasQuery) && can.isKnown && (
            <Results key={reloads} kinds={allowed} namespace={namespace} query={query} />
          )}
        </div>
        {can.isKnown && forbidden.length > 0 && (
          <details>
            <summary>Not searched: {count(forbidden.length, "kind")} that you are not allowed to list</summary>
            <p class="fields muted">{forbidden.map(title).sort().join(", ")}</p>
          </details>
        )}
      </Card>
    </>
  );
}
