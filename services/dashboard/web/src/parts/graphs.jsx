// Graphs of CPU, memory, disk and network usage, drawn with uPlot from the metrics history that each node keeps. The
// functions at the end define the graphs for each kind of object.

import { ChartLine } from "lucide";
import { useLayoutEffect, useRef } from "preact/hooks";
import uPlot from "uplot";
import { useRights } from "../api/cluster.js";
import { SERIES, series } from "../api/telemetry.js";
import { bytes, cores } from "../model/format.js";
import { required } from "../model/required.js";
import { useParameter } from "../router.js";
import { useLoad, useStore } from "../state.js";
import { theme } from "../theme.js";
import { Card, Empty, Loaded, Select } from "./basics.jsx";

/** @import { Point, Query, Series } from "../types.d.ts" */

/** @typedef {{format: (value: number) => string, minimum: number, steps?: number[]}} Unit */
/** @typedef {{name: string, points: Point[]}} Line */
/** @typedef {(query: Query) => Promise<Series[]>} FetchSeries Runs a query over the graph's time span. */
/** @typedef {(fetchSeries: FetchSeries) => Promise<Line[]>} LoadLines */
/** @typedef {{title: string, unit: Unit, lines: LoadLines}} GraphDefinition */

/** These colours are legible in both themes. A graph has at most one line of each. */
const COLOURS = ["#d4622b", "#2f8fbf", "#3f9e6b", "#9a6fd0", "#b8901c", "#d0568f", "#5f7fe0", "#7d8a94"];
const HEIGHT = 150;
const POINTS = 120;
/** The shortest time that a graph shows, in milliseconds. */
const MIN_SPAN_MS = 180_000;
/**
 * The time spans that the user can choose, in seconds.
 * @type {[string, string][]}
 */
const SPANS = [
  ["900", "15 minutes"],
  ["3600", "1 hour"],
  ["21600", "6 hours"],
  ["86400", "24 hours"],
];
const BINARY_STEPS = Array.from({ length: 52 }, (_, power) => 2 ** power);

/**
 * The y axis reaches at least to `minimum`, and has its ticks at multiples of one of `steps`.
 * @type {Record<"cores" | "bytes" | "rate", Unit>}
 */
const UNITS = {
  cores: { format: cores, minimum: 0.01 },
  bytes: { format: bytes, minimum: 1024, steps: BINARY_STEPS },
  rate: { format: (value) => `${bytes(value)}/s`, minimum: 1024, steps: BINARY_STEPS },
};

/**
 * @param {HTMLElement} element
 * @param {string[]} names
 * @param {Unit} unit
 * @returns {uPlot.Options}
 */
function plotOptions(element, names, { format, minimum, steps }) {
  const grid = { stroke: "#8883", width: 1 };
  const { color, fontFamily } = getComputedStyle(element);
  const axis = { stroke: color, font: `11px ${fontFamily}`, ticks: { show: false } };
  /** @param {number} seconds */
  const clock = (seconds) =>
    new Date(seconds * 1000).toLocaleTimeString([], { hour: "2-digit", minute: "2-digit", hourCycle: "h23" });
  /** @type {(label: string, index: number) => uPlot.Series} */
  const line = (label, index) => ({
    label,
    stroke: COLOURS[index],
    fill: names.length <= 2 && index === 0 ? `${COLOURS[index]}1f` : undefined,
    width: 1.75,
    // One or two samples may not form a line, so they are drawn as dots.
    points: {
      size: 4,
      fill: COLOURS[index],
      show: (plot, index) => [...plot.data[index]].filter((sample) => sample != null).length < 3,
    },
    // The legend shows the value under the cursor, or else the latest one.
    value: (plot, value, index, cursor) => {
      const shown = cursor === null ? [...plot.data[index]].findLast((sample) => sample != null) : value;
      return shown == null ? "–" : format(shown);
    },
  });
  return {
    width: element.clientWidth,
    height: HEIGHT,
    cursor: { y: false, drag: { x: false } },
    scales: { y: { range: (_plot, _low, high) => [0, Math.max(minimum, high * 1.15)] } },
    series: [{}, ...names.map(line)],
    axes: [
      {
        ...axis,
        size: 26,
        space: 70,
        incrs: [60, 120, 300, 600, 1800, 3600, 7200, 21_600],
        grid: { show: false },
        values: (_, times) => times.map(clock),
      },
      { ...axis, size: 70, space: 32, grid, incrs: steps, values: (_, values) => values.map(format) },
    ],
  };
}

/** @param {{title: string, unit: Unit, times: number[], lines: {name: string, values: Map<number, number>}[]}} props */
function Plot({ title, unit, times, lines }) {
  const element = useRef(/** @type {HTMLDivElement | null} */ (null));
  const plot = useRef(/** @type {uPlot | null} */ (null));
  const currentTheme = useStore(theme);
  const names = lines.map(({ name }) => name);
  /** @type {uPlot.AlignedData} */
  const data = [
    times.map((time) => time / 1000),
    ...lines.map(({ values }) => times.map((time) => values.get(time) ?? null)),
  ];
  // biome-ignore lint/correctness/useExhaustiveDependencies: only other lines or colours need a new plot.
  useLayoutEffect(() => {
    const parent = required(element.current);
    const created = new uPlot(plotOptions(parent, names, unit), data, parent);
    plot.current = created;
    const observer = new ResizeObserver(([{ contentRect }]) =>
      created.setSize({ width: contentRect.width, height: HEIGHT }),
    );
    observer.observe(parent);
    return () => {
      observer.disconnect();
      created.destroy();
    };
  }, [names.join(), currentTheme]);
  // biome-ignore lint/correctness/useExhaustiveDependencies: `data` is derived from `lines` in each rendering.
  useLayoutEffect(() => plot.current?.setData(data), [lines]);
  return <div class="plot" ref={element} role="group" aria-label={`Graph of ${title}`} />;
}

/**
 * Loads and draws one graph over the last `span` seconds.
 * @param {GraphDefinition & {namespace?: string, span: number, subject: string}} props
 */
function Graph({ title, unit, lines, namespace, span, subject }) {
  /** @param {AbortSignal} signal */
  const load = async (signal) => {
    const step = Math.max(15, span / POINTS) * 1000;
    const end = Math.floor(Date.now() / step) * step;
    const times = Array.from({ length: (span * 1000) / step + 1 }, (_, index) => end - span * 1000 + index * step);
    const range = {
      start: new Date(times[0]).toISOString(),
      end: new Date(end).toISOString(),
      step: `${step / 1000}s`,
    };
    const all = (await lines((query) => series(namespace, { ...query, ...range }, signal))).filter(
      ({ points }) => points.length,
    );
    /** @param {Line} line */
    const highest = ({ points }) => Math.max(...points.map(([, value]) => value));
    const chosen =
      all.length > COLOURS.length ? all.toSorted((a, b) => highest(b) - highest(a)).slice(0, COLOURS.length) : all;
    // The graph starts at the first sample, so that a new object's few samples fill its width.
    const first = Math.min(end - MIN_SPAN_MS, ...all.map(({ points }) => points[0][0]));
    return {
      times: times.filter((time) => time >= first),
      lines: chosen.map(({ name, points }) => ({ name, values: new Map(points) })),
      total: all.length,
    };
  };
  const result = useLoad(load, `${subject} ${span}`, 15_000);
  const total = result.data?.total ?? 0;
  return (
    <div class="graph">
      <h3>
        {title} {total > COLOURS.length && `(the highest ${COLOURS.length} of ${total})`}
      </h3>
      <Loaded of={result}>
        {(data) =>
          data.total ? (
            <Plot {...data} title={title} unit={unit} />
          ) : (
            <Empty icon={ChartLine}>No samples yet. They are taken every 30 seconds.</Empty>
          )
        }
      </Loaded>
    </div>
  );
}

/**
 * A card of graphs with a choice of the time span. `subject` identifies what they show: a new one reloads them.
 * @param {{graphs: GraphDefinition[], namespace?: string, subject: string}} props
 */
export function Graphs({ graphs, namespace, subject }) {
  const [chosen, choose] = useParameter("span");
  const [span] = SPANS.find(([seconds]) => seconds === chosen) ?? SPANS[0];
  if (!useRights(namespace)("list", SERIES)) return null;
  return (
    <Card title="Usage" aside={<Select label="Time span" value={span} options={SPANS} onChange={choose} />}>
      <div class="graphs">
        {graphs.map((graph) => (
          <Graph key={graph.title} {...graph} namespace={namespace} span={Number(span)} subject={subject} />
        ))}
      </div>
    </Card>
  );
}

/**
 * Draws a line for each value of `label` that `keep` accepts.
 * @param {string} label
 * @param {Query} query
 * @param {(name: string) => boolean} keep
 * @returns {LoadLines}
 */
function linePerLabel(label, query, keep = () => true) {
  return async (fetchSeries) => {
    const found = await fetchSeries({ ...query, sumBy: label });
    const lines = found.map(({ labels, points }) => ({ name: labels[label], points: points ?? [] }));
    return lines.filter(({ name }) => name && keep(name));
  };
}

/**
 * Draws a line for each query, with the query's key as its name.
 * @param {Record<string, Query>} queries
 * @returns {LoadLines}
 */
function linePerQuery(queries) {
  return (fetchSeries) =>
    Promise.all(
      Object.entries(queries).map(async ([name, query]) => {
        const [total] = await fetchSeries({ ...query, sumBy: "job" });
        return { name, points: total?.points ?? [] };
      }),
    );
}

const CPU = { name: "container_cpu_usage_seconds_total", function: "rate" };
const MEMORY = { name: "container_memory_working_set_bytes" };

/** @type {(name: string) => GraphDefinition[]} */
export const podGraphs = (name) => [
  { title: "CPU", unit: UNITS.cores, lines: linePerLabel("container", { ...CPU, label: `pod=${name}` }) },
  { title: "Memory", unit: UNITS.bytes, lines: linePerLabel("container", { ...MEMORY, label: `pod=${name}` }) },
];

/**
 * Returns graphs with a line for each of the named pods, or without `names` for each pod of the namespace.
 * @param {string[]} [names]
 * @returns {GraphDefinition[]}
 */
export function podsGraphs(names) {
  /** @param {string} name */
  const keep = (name) => !names || names.includes(name);
  return [
    { title: "CPU", unit: UNITS.cores, lines: linePerLabel("pod", { ...CPU, label: "container=" }, keep) },
    { title: "Memory", unit: UNITS.bytes, lines: linePerLabel("pod", { ...MEMORY, label: "container=" }, keep) },
  ];
}

/**
 * @param {string} name
 * @returns {GraphDefinition[]}
 */
export function claimGraphs(name) {
  /** @param {"used" | "capacity"} what */
  const volumeStats = (what) => ({
    name: `kubelet_volume_stats_${what}_bytes`,
    label: [`persistentvolumeclaim=${name}`, "job=kubelet"],
  });
  return [
    {
      title: "Space",
      unit: UNITS.bytes,
      lines: linePerQuery({ Used: volumeStats("used"), Capacity: volumeStats("capacity") }),
    },
  ];
}

/**
 * @param {string} node
 * @returns {GraphDefinition[]}
 */
export function nodeGraphs(node) {
  /** @param {string} name */
  const gauge = (name) => ({ name: `node_${name}`, node, label: "job=node-exporter" });
  /** @param {string} name */
  const rate = (name) => ({ ...gauge(`${name}_total`), function: "rate" });
  /**
   * Sums a counter over the physical NICs. Bonds, VLANs and the interfaces of pods would count the same bytes again.
   * @type {(fetchSeries: FetchSeries, name: string) => Promise<Point[]>}
   */
  const traffic = async (fetchSeries, name) => {
    /** @type {Map<number, number>} */
    const sums = new Map();
    for (const { labels, points } of await fetchSeries({ ...rate(name), sumBy: "device" })) {
      if (!/^(en|eth|ib|wl)[^.]*$/.test(labels.device)) continue;
      for (const [time, value] of points) sums.set(time, (sums.get(time) ?? 0) + value);
    }
    return [...sums];
  };
  /** @type {LoadLines} */
  const network = async (fetchSeries) => [
    { name: "Received", points: await traffic(fetchSeries, "network_receive_bytes") },
    { name: "Sent", points: await traffic(fetchSeries, "network_transmit_bytes") },
  ];
  /** @type {LoadLines} */
  const memory = async (fetchSeries) => {
    const queries = { Available: gauge("memory_MemAvailable_bytes"), Total: gauge("memory_MemTotal_bytes") };
    const [available, total] = await linePerQuery(queries)(fetchSeries);
    const totals = new Map(total.points);
    /** @type {Point[]} */
    const used = [];
    for (const [time, value] of available.points) {
      const totalThen = totals.get(time);
      if (totalThen !== undefined) used.push([time, totalThen - value]);
    }
    return [{ name: "Used", points: used }, total];
  };
  return [
    {
      title: "CPU",
      unit: UNITS.cores,
      lines: linePerLabel("mode", rate("cpu_seconds"), (mode) => ["user", "system", "iowait"].includes(mode)),
    },
    { title: "Memory", unit: UNITS.bytes, lines: memory },
    { title: "Network interfaces", unit: UNITS.rate, lines: network },
    {
      title: "Disks",
      unit: UNITS.rate,
      lines: linePerQuery({ Read: rate("disk_read_bytes"), Written: rate("disk_written_bytes") }),
    },
  ];
}
