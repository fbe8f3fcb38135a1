// The server's table of a kind. Only the rows in view are in the document.

import { ArrowDown, ArrowUp } from "lucide";
import { useMemo, useState } from "preact/hooks";
import { clip, sortKey } from "../model/format.js";
import { objectUrl } from "../router.js";
import { isNarrow } from "../theme.js";
import { Age, Icon, Status } from "./basics.jsx";

/** In pixels, as in the style sheet. */
const ROW = 40;
const OVERSCAN = 5;
/** The rows by which the columns' widths are judged. */
const SAMPLE = 200;

const text = (cell) =>
  cell == null || ["<none>", "<unset>"].includes(cell)
    ? ""
    : typeof cell === "object"
      ? JSON.stringify(cell)
      : String(cell);
const created = ({ object }) => object.metadata.creationTimestamp;

/** Returns `{name, value, show}` for each column. A server without tables gets name and age. */
export function columnsOf(definitions = [{ name: "Name" }, { name: "Age" }], { kind, isWide, hasNamespace }) {
  const column = ({ name, description, priority }, at) => {
    const value = (row) => clip(text(row.cells?.[at]), 500);
    if (priority > 0 && !isWide && name !== "Node") return [];
    // The server's ages would stand still.
    if (name === "Age")
      return {
        name,
        value: (row) => String(9e12 - Date.parse(created(row))),
        show: (row) => <Age of={created(row)} />,
        width: 5,
      };
    if (/^(Status|Phase|State|Severity|Type)$/.test(name) && (name !== "Type" || kind.name === "Event")) {
      const isUnready = (row) => kind.id === "pods" && value(row) === "Running" && !/^(\d+)\/\1$/.test(row.cells[1]);
      return {
        name,
        description,
        value,
        show: (row) => value(row) && <Status tone={isUnready(row) ? "warn" : undefined}>{value(row)}</Status>,
        extra: 2,
      };
    }
    if (at > 0 || !kind.verbs.includes("get")) return { name, description, value, show: value };
    const own = (row) => value(row) || row.object.metadata.name;
    const url = ({ object: { metadata } }) => objectUrl(kind, metadata.namespace, metadata.name);
    return { name, value: own, show: (row) => <a href={url(row)}>{own(row)}</a> };
  };
  const namespace = (row) => row.object.metadata.namespace ?? "";
  const all = definitions.flatMap(column);
  // A phone has room for little more than the name and the state.
  return hasNamespace
    ? all.toSpliced(isNarrow.get() ? all.length : 1, 0, { name: "Namespace", value: namespace, show: namespace })
    : all;
}

/** Remembers a text on each row, since a change of one row sorts and searches them all again. */
const cached = (row, name, make) => ((row.texts ??= {})[name] ??= make(row));

/** Keeps the rows that have each word in a cell, their namespace or a label. */
export function search(rows, query) {
  const words = query.toLowerCase().split(/\s+/).filter(Boolean);
  const whole = ({ cells = [], object: { metadata } }) => {
    const labels = Object.entries(metadata.labels ?? {}).map((pair) => pair.join("="));
    return [metadata.name, metadata.namespace, ...cells.map(text), ...labels].join(" ").toLowerCase();
  };
  return words.length ? rows.filter((row) => words.every((word) => cached(row, "", whole).includes(word))) : rows;
}

function sorted(rows, column, sign) {
  const keyed = rows.map((row) => [cached(row, column.name, () => sortKey(column.value(row))), row]);
  return keyed.sort(([a], [b]) => (a < b ? -sign : a > b ? sign : 0)).map(([, row]) => row);
}

/** In `ch`. */
function widthOf({ name, value, width, extra = 0 }, rows) {
  const longest = () => Math.max(name.length + 2, ...rows.map((row) => value(row).length));
  return (width ?? Math.min(name === "Message" ? 90 : isNarrow.get() ? 16 : 40, longest())) * 0.92 + extra + 4;
}

/** Scrolling leaves the rows that stay in view alone. */
function Row({ row, columns, index }) {
  const cell = ({ value, show }) => <td title={value(row).length > 16 ? value(row) : undefined}>{show(row)}</td>;
  return useMemo(() => <tr aria-rowindex={index}>{columns.map(cell)}</tr>, [row, columns, index]);
}

/** `sort` is a column's name, with a minus for the reverse. Without it, rows are in the order of their keys. */
export function ResourceTable({ label, rows, columns, sort = "", onSort }) {
  const [first, setFirst] = useState(0);
  const isReversed = sort.startsWith("-");
  const by = columns.find(({ name }) => name === sort.slice(Number(isReversed)));
  const ordered = useMemo(
    () => (by ? sorted(rows, by, isReversed ? -1 : 1) : rows.toSorted((a, b) => (a.key < b.key ? -1 : 1))),
    [rows, sort],
  );
  const room = Math.ceil(innerHeight / ROW) + 2 * OVERSCAN;
  const start = Math.max(0, Math.min(first - OVERSCAN, ordered.length - room));
  const shown = ordered.slice(start, start + room);
  const widths = useMemo(() => columns.map((column) => widthOf(column, ordered.slice(0, SAMPLE))), [columns]);
  const gap = (count) => count > 0 && <tr aria-hidden="true" style={{ height: `${count * ROW}px` }} />;
  return (
    <div
      class="scroll long"
      tabIndex={0}
      role="group"
      aria-label={label}
      onScroll={(event) => setFirst(Math.floor(event.target.scrollTop / ROW))}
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
                aria-sort={column === by ? (isReversed ? "descending" : "ascending") : undefined}
                title={column.description}
              >
                <button
                  type="button"
                  onClick={() => onSort(column === by && !isReversed ? `-${column.name}` : column.name)}
                >
                  {column.name}
                  {column === by && <Icon of={isReversed ? ArrowDown : ArrowUp} />}
                </button>
              </th>
            ))}
          </tr>
        </thead>
        <tbody>
          {gap(start)}
          {shown.map((row, at) => (
            <Row key={row.key} row={row} columns={columns} index={start + at + 2} />
          ))}
          {gap(ordered.length - start - shown.length)}
        </tbody>
      </table>
    </div>
  );
}
