// Graphs of the history that nodes keep.

import { ChartLine } from "lucide";
import { useLayoutEffect, useRef } from "preact/hooks";
import uPlot from "uplot";
import { useRights } from "../api/cluster.js";
import { SERIES, series } from "../api/telemetry.js";
import { bytes, cores } from "../model/format.js";
import { useParameter } from "../router.js";
import { useLoad, useStore } from "../state.js";
import { theme } from "../theme.js";
import { Card, Empty, Loaded, Select } from "./basics.jsx";

/** Each stands out from both themes' backgrounds. */
const COLOURS = ["#d4622b", "#2f8fbf", "#3f9e6b", "#9a6fd0", "#b8901c", "#d0568f", "#5f7fe0", "#7d8a94"];
const HEIGHT = 150;
const POINTS = 120;
/** The shortest time that a graph shows, in milliseconds. */
const MIN_SPAN_MS = 180_000;
const SPANS = [
  ["900", "15 minutes"],
  ["3600", "1 hour"],
  ["21600", "6 hours"],
  ["86400", "24 hours"],
];
const BINARY_STEPS = Array.from({ length: 52 }, (_, power) => 2 ** power);

const UNITS = {
  cores: { format: cores, least: 0.01 },
  bytes: { format: bytes, least: 1024, steps: BINARY_STEPS },
  rate: { format: (value) => `${bytes(value)}/s`, least: 1024, steps: BINARY_STEPS },
};

function options(element, names, { format, least, steps }) {
  const grid = { stroke: "#8883", width: 1 };
  const { color, fontFamily } = getComputedStyle(element);
  const axis = { stroke: color, font: `11px ${fontFamily}`, ticks: { show: false } };
  const clock = (seconds) =>
    new Date(seconds * 1000).toLocaleTimeString([], { hour: "2-digit", minute: "2-digit", hourCycle: "h23" });
  const line = (label, at) => ({
    label,
    stroke: COLOURS[at],
    fill: names.length <= 2 && at === 0 ? `${COLOURS[at]}1f` : undefined,
    width: 1.75,
    // A sample without neighbours makes no line.
    points: {
      size: 4,
      fill: COLOURS[at],
      show: (plot, index) => plot.data[index].filter((it) => it != null).length < 3,
    },
    value: (plot, value, index, cursor) => {
      const shown = cursor === null ? plot.data[index].findLast((it) => it != null) : value;
      return shown == null ? "–" : format(shown);
    },
  });
  return {
    width: element.clientWidth,
    height: HEIGHT,
    cursor: { y: false, drag: { x: false } },
    scales: { y: { range: (_, low, high) => [0, Math.max(least, high * 1.15)] } },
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

function Plot({ title, unit, times, lines }) {
  const [element, plot] = [useRef(null), useRef(null)];
  const names = lines.map(([name]) => name);
  const data = [
    times.map((time) => time / 1000),
    ...lines.map(([, points]) => times.map((time) => points.get(time) ?? null)),
  ];
  useLayoutEffect(() => {
    const own = (plot.current = new uPlot(options(element.current, names, unit), data, element.current));
    const observer = new ResizeObserver(([{ contentRect }]) =>
      own.setSize({ width: contentRect.width, height: HEIGHT }),
    );
    observer.observe(element.current);
    return () => (observer.disconnect(), own.destroy());
  }, [names.join(), useStore(theme)]);
  useLayoutEffect(() => plot.current.setData(data), [lines]);
  return <div class="plot" ref={element} role="group" aria-label={`Graph of ${title}`} />;
}

/** `lines(ask)` returns pairs of a name and points. `ask` takes a query for series, and adds the span. */
function Graph({ title, unit, lines, namespace, span, subject }) {
  const load = async (signal) => {
    const step = Math.max(15, span / POINTS) * 1000;
    const end = Math.floor(Date.now() / step) * step;
    const times = Array.from({ length: (span * 1000) / step + 1 }, (_, at) => end - span * 1000 + at * step);
    const range = {
      start: new Date(times[0]).toISOString(),
      end: new Date(end).toISOString(),
      step: `${step / 1000}s`,
    };
    const all = (await lines((query) => series(namespace, { ...query, ...range }, signal))).filter(
      ([, points]) => points?.length,
    );
    const highest = ([, points]) => Math.max(...points.map(([, value]) => value));
    const chosen =
      all.length > COLOURS.length ? all.toSorted((a, b) => highest(b) - highest(a)).slice(0, COLOURS.length) : all;
    // Something young fills the graph with the little that it has.
    const first = Math.min(end - MIN_SPAN_MS, ...all.map(([, points]) => points[0][0]));
    return {
      times: times.filter((time) => time >= first),
      lines: chosen.map(([name, points]) => [name, new Map(points)]),
      total: all.length,
    };
  };
  const result = useLoad(load, `${subject} ${span}`, 15_000);
  return (
    <div class="graph">
      <h3>
        {title} {result.data?.total > COLOURS.length && `(the highest ${COLOURS.length} of ${result.data.total})`}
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

/** `subject` changes when the graphs are about something else. */
export function Graphs({ graphs, namespace, subject }) {
  const [chosen, choose] = useParameter("span");
  const [span] = SPANS.find(([seconds]) => seconds === chosen) ?? SPANS[0];
  if (!useRights(namespace)("list", SERIES)) return null;
  return (
    <Card title="Usage" aside={<Select label="Time span" value={span} options={SPANS} onChange={choose} />}>
      <div class="graphs">
        {graphs.map((graph) => (
          <Graph key={graph.title} {...graph} namespace={namespace} span={span} subject={subject} />
        ))}
      </div>
    </Card>
  );
}

/** Makes a line of each series, named by a label. */
const by =
  (label, query, keep = () => true) =>
  async (ask) =>
    (await ask({ ...query, sumBy: label }))
      .map(({ labels, points }) => [labels[label], points])
      .filter(([name]) => name && keep(name));

/** Makes a line of each query. */
const each = (queries) => (ask) =>
  Promise.all(
    Object.entries(queries).map(async ([name, query]) => [name, (await ask({ ...query, sumBy: "job" }))[0]?.points]),
  );

const CPU = { name: "container_cpu_usage_seconds_total", function: "rate" };
const MEMORY = { name: "container_memory_working_set_bytes" };

export const podGraphs = (name) => [
  { title: "Processor", unit: UNITS.cores, lines: by("container", { ...CPU, label: `pod=${name}` }) },
  { title: "Memory", unit: UNITS.bytes, lines: by("container", { ...MEMORY, label: `pod=${name}` }) },
];

/** Without `names`, of all pods of the namespace. */
export function podsGraphs(names) {
  const keep = names && ((name) => names.includes(name));
  return [
    { title: "Processor", unit: UNITS.cores, lines: by("pod", { ...CPU, label: "container=" }, keep) },
    { title: "Memory", unit: UNITS.bytes, lines: by("pod", { ...MEMORY, label: "container=" }, keep) },
  ];
}

export function claimGraphs(name) {
  const of = (what) => ({
    name: `kubelet_volume_stats_${what}_bytes`,
    label: [`persistentvolumeclaim=${name}`, "job=kubelet"],
  });
  return [{ title: "Space", unit: UNITS.bytes, lines: each({ Used: of("used"), Capacity: of("capacity") }) }];
}

export function nodeGraphs(node) {
  const of = (name, more) => ({ name: `node_${name}`, node, label: "job=node-exporter", ...more });
  const rate = (name) => of(`${name}_total`, { function: "rate" });
  const traffic = (name) => async (ask) => {
    const links = (await ask({ ...rate(name), sumBy: "device" })).filter(({ labels }) =>
      /^(en|eth|ib|wl)[^.]*$/.test(labels.device),
    );
    const sums = new Map();
    links.flatMap(({ points }) => points).forEach(([time, value]) => sums.set(time, (sums.get(time) ?? 0) + value));
    return [...sums];
  };
  const network = async (ask) => [
    ["Received", await traffic("network_receive_bytes")(ask)],
    ["Sent", await traffic("network_transmit_bytes")(ask)],
  ];
  const memory = async (ask) => {
    const [[, available = []], total] = await each({
      Available: of("memory_MemAvailable_bytes"),
      Total: of("memory_MemTotal_bytes"),
    })(ask);
    const totals = new Map(total[1]);
    return [["Used", available.map(([time, value]) => [time, totals.get(time) - value])], total];
  };
  return [
    {
      title: "Processor",
      unit: UNITS.cores,
      lines: by("mode", rate("cpu_seconds"), (mode) => ["user", "system", "iowait"].includes(mode)),
    },
    { title: "Memory", unit: UNITS.bytes, lines: memory },
    { title: "Network cards", unit: UNITS.rate, lines: network },
    {
      title: "Disks",
      unit: UNITS.rate,
      lines: each({ Read: rate("disk_read_bytes"), Written: rate("disk_written_bytes") }),
    },
  ];
}
