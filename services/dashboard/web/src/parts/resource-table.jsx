// A sortable table with the columns that the API server prints for a kind, as in `kubectl get`. The table is
// virtualized: only the rows in view are in the DOM, so it stays fast with thousands of objects.

import { ArrowDown, ArrowUp } from "lucide";
import { useMemo, useState } from "preact/hooks";
import { ALERTS } from "../api/telemetry.js";
import { clip, sortKey } from "../model/format.js";
import { objectUrl } from "../router.js";
import { isNarrow } from "../theme.js";
import { Age, Icon, runbookUrl, Status } from "./basics.jsx";

/** @import { Column, ColumnDefinition, Kind, Row } from "../types.d.ts" */

/** In pixels. It must match the style sheet. */
const ROW_HEIGHT = 40;
/** The number of rows that are rendered above and below those in view. */
const OVERSCAN = 5;
/** The widths of the columns are computed from this many rows. */
const SAMPLE = 200;

/** @param {unknown} cell */
function cellText(cell) {
  if (cell == null || cell === "<none>" || cell === "<unset>") return "";
  return typeof cell === "object" ? JSON.stringify(cell) : String(cell);
}

/**
 * The age is computed in the browser, since the server's cell would not advance. It sorts the youngest first.
 * @type {Column}
 */
export const AGE_COLUMN = {
  name: "Age",
  value: (row) => String(9e12 - Date.parse(row.object.metadata.creationTimestamp)),
  show: (row) => <Age of={row.object.metadata.creationTimestamp} />,
  width: 5,
};

/** @param {Row} row */
const namespaceOf = (row) => row.object.metadata.namespace ?? "";
/** @type {Column} */
export const NAMESPACE_COLUMN = { name: "Namespace", value: namespaceOf, show: namespaceOf };

/**
 * @param {Kind} kind
 * @param {ColumnDefinition} definition
 * @param {number} index The position of the column's cell in a row.
 * @returns {Column}
 */
function toColumn(kind, { name, description }, index) {
  /** @param {Row} row */
  const value = (row) => clip(cellText(row.cells?.[index]), 500);
  if (name === "Age") return AGE_COLUMN;
  if (/^(Status|Phase|State|Severity)$/.test(name) || (name === "Type" && kind.name === "Event")) {
    /**
     * The second cell of a pod counts its ready containers, as in `1/2`.
     * @param {Row} row
     */
    const isUnready = (row) =>
      kind.id === "pods" && value(row) === "Running" && !/^(\d+)\/\1$/.test(String(row.cells?.[1]));
    return {
      name,
      description,
      value,
      show: (row) => value(row) && <Status tone={isUnready(row) ? "warn" : undefined}>{value(row)}</Status>,
      isStatus: true,
    };
  }
  if (index === 0 && kind.id === ALERTS) {
    /** @param {Row} row */
    const show = (row) => (runbookUrl(value(row)) ? <a href={runbookUrl(value(row))}>{value(row)}</a> : value(row));
    return { name, description, value, show };
  }
  if (index > 0 || !kind.verbs.includes("get")) return { name, description, value, show: value };
  // The first column links to the object's page.
  /** @param {Row} row */
  const label = (row) => value(row) || row.object.metadata.name;
  /** @param {Row} row */
  const url = ({ object: { metadata } }) => objectUrl(kind, metadata.namespace, metadata.name);
  return { name, value: label, show: (row) => <a href={url(row)}>{label(row)}</a> };
}

/**
 * Returns the columns to show. If the server prints no table for the kind, they are the name and the age.
 * @param {ColumnDefinition[] | undefined} definitions
 * @param {{kind: Kind, isWide?: boolean, hasNamespace?: boolean}} options
 */
export function columnsOf(definitions, { kind, isWide, hasNamespace }) {
  const columns = [];
  for (const [index, definition] of (definitions ?? [{ name: "Name" }, { name: "Age" }]).entries()) {
    const isOptional = (definition.priority ?? 0) > 0 && definition.name !== "Node";
    if (isWide || !isOptional) columns.push(toColumn(kind, definition, index));
  }
  if (hasNamespace) {
    // A phone shows little more than the name and the state, so there the namespace comes last.
    const position = isNarrow.get() ? columns.length : 1;
    columns.splice(position, 0, NAMESPACE_COLUMN);
  }
  return columns;
}

/**
 * Caches a computed text on a row, since a change of one row sorts and searches all of them again.
 * @param {Row} row
 * @param {string} name
 * @param {(row: Row) => string} compute
 */
function cached(row, name, compute) {
  row.texts ??= {};
  row.texts[name] ??= compute(row);
  return row.texts[name];
}

/**
 * Returns the rows that contain every word of `query` in their name, namespace, cells or labels.
 * @param {Row[]} rows
 * @param {string} query
 */
export function search(rows, query) {
  const words = query.toLowerCase().split(/\s+/).filter(Boolean);
  /** @param {Row} row */
  const searchText = ({ cells = [], object: { metadata } }) => {
    const labels = Object.entries(metadata.labels ?? {}).map((pair) => pair.join("="));
    return [metadata.name, metadata.namespace, ...cells.map(cellText), ...labels].join(" ").toLowerCase();
  };
  return words.length ? rows.filter((row) => words.every((word) => cached(row, "", searchText).includes(word))) : rows;
}

/**
 * @param {Row[]} rows
 * @param {Column} column
 * @param {1 | -1} sign 1 sorts in ascending order.
 */
function sorted(rows, column, sign) {
  const keyed = rows.map((row) => ({ row, key: cached(row, column.name, () => sortKey(column.value(row))) }));
  return keyed.sort((a, b) => (a.key < b.key ? -sign : a.key > b.key ? sign : 0)).map(({ row }) => row);
}

/**
 * Returns the width of a column in the CSS unit `ch`.
 * @param {Column} column
 * @param {Row[]} rows
 */
function widthOf({ name, value, width, isStatus }, rows) {
  const longest = () => Math.max(name.length + 2, ...rows.map((row) => value(row).length));
  const limit = name === "Message" ? 90 : isNarrow.get() ? 16 : 40;
  const badge = isStatus ? 2 : 0;
  // The average character is a little narrower than `ch`.
  return (width ?? Math.min(limit, longest())) * 0.92 + badge + 4;
}

/**
 * The row is memoized, so that scrolling renders only the rows that come into view.
 * @param {{row: Row, columns: Column[], index: number}} props
 */
function TableRow({ row, columns, index }) {
  return useMemo(
    () => (
      <tr aria-rowindex={index}>
        {columns.map(({ value, show }) => (
          <td title={value(row).length > 16 ? value(row) : undefined}>{show(row)}</td>
        ))}
      </tr>
    ),
    [row, columns, index],
  );
}

/**
 * `sort` is the name of a column, with a leading minus for descending order. Without it, the rows are sorted by
 * namespace and name.
 * @param {{label: string, rows: Row[], columns: Column[], sort?: string, onSort: (sort: string) => void}} props
 */
export function ResourceTable({ label, rows, columns, sort = "", onSort }) {
  const [first, setFirst] = useState(0);
  const isReversed = sort.startsWith("-");
  const sortColumn = columns.find(({ name }) => name === (isReversed ? sort.slice(1) : sort));
  // biome-ignore lint/correctness/useExhaustiveDependencies: `sort` names the column, which is new in each rendering.
  const ordered = useMemo(
    () =>
      sortColumn ? sorted(rows, sortColumn, isReversed ? -1 : 1) : rows.toSorted((a, b) => (a.key < b.key ? -1 : 1)),
    [rows, sort],
  );
  const capacity = Math.ceil(innerHeight / ROW_HEIGHT) + 2 * OVERSCAN;
  const start = Math.max(0, Math.min(first - OVERSCAN, ordered.length - capacity));
  const shown = ordered.slice(start, start + capacity);
  // biome-ignore lint/correctness/useExhaustiveDependencies: the parent makes new `columns` whenever the rows change.
  const widths = useMemo(() => columns.map((column) => widthOf(column, ordered.slice(0, SAMPLE))), [columns]);
  /**
   * An empty row stands in for `count` rows that are out of view.
   * @param {number} count
   */
  const gap = (count) =>
    count > 0 && (
      // biome-ignore lint/a11y/noAriaHiddenOnFocusable: a row without cells cannot get the focus.
      <tr aria-hidden="true" style={{ height: `${count * ROW_HEIGHT}px` }} />
    );
  return (
    <div
      class="scroll long"
      tabIndex={0}
      role="group"
      aria-label={label}
      onScroll={(event) => setFirst(Math.floor(event.currentTarget.scrollTop / ROW_HEIGHT))}
    >
      <table aria-rowcount={ordered.length + 1} style={{ minWidth: `${widths.reduce((a, b) => a + b)}ch` }}>
        <colgroup>
          {widths.map((width) => (
            <col style={{ width: `${width}ch` }} />
          ))}
        </colgroup>
        <thead>
          <tr aria-rowindex={1}>
            {columns.map((column) => (
              <th
                scope="col"
                aria-sort={column === sortColumn ? (isReversed ? "descending" : "ascending") : undefined}
                title={column.description}
              >
                <button
                  type="button"
                  onClick={() => onSort(column === sortColumn && !isReversed ? `-${column.name}` : column.name)}
                >
                  {column.name}
                  {column === sortColumn && <Icon of={isReversed ? ArrowDown : ArrowUp} />}
                </button>
              </th>
            ))}
          </tr>
        </thead>
        <tbody>
          {gap(start)}
          {shown.map((row, at) => (
            <TableRow key={row.key} row={row} columns={columns} index={start + at + 2} />
          ))}
          {gap(ordered.length - start - shown.length)}
        </tbody>
      </table>
    </div>
  );
}
