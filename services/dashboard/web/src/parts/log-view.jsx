// A live view of logs, for pods and for a machine's services. `useLines` streams the lines, and `LogView` shows them.

import { ScrollText } from "lucide";
import { useEffect, useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";
import { clip, sentence } from "../model/format.js";
import { toneOf } from "../model/health.js";
import { readable } from "../model/log-line.js";
import { pause, RETRY_DELAY_MS } from "../state.js";
import { Empty, Loading, Notice } from "./basics.jsx";

/** @import { LoadError, LogLine, LogSource } from "../types.d.ts" */

export const MAX_LINES = 1000;
/** Lines that arrive within this time cause one redraw. */
const REDRAW_DELAY_MS = 100;
const MAX_LENGTH = 8000;

/** Delays the first request, since the user may still be typing a search text. */
const DEBOUNCE_MS = 200;

/** @typedef {{lines?: (LogLine & {key: number})[], error?: LoadError}} Log */

/**
 * Streams all `sources` concurrently, and returns their last lines in order of time. A source that breaks off is read
 * again from the start, and replaces its earlier lines.
 * @param {LogSource[]} sources
 * @param {string} key Identifies the sources. Reading starts over when it changes.
 * @returns {Log}
 */
export function useLines(sources, key) {
  const [state, setState] = useState(/** @type {Log & {key?: string}} */ ({}));
  // biome-ignore lint/correctness/useExhaustiveDependencies: `key` stands for `sources`, which are always new.
  useEffect(() => {
    const stop = new AbortController();
    const { signal } = stop;
    /** @type {Log[]} */
    const logs = sources.map(() => ({}));
    /** @type {number | undefined} */
    let timer;
    let nextKey = 0;
    const publish = () => {
      timer = undefined;
      const lines = logs.flatMap((log) => log.lines ?? []);
      if (logs.length > 1) lines.sort((a, b) => Date.parse(a.time ?? "") - Date.parse(b.time ?? ""));
      if (!signal.aborted)
        setState({ key, lines: lines.slice(-MAX_LINES), error: logs.find((log) => log.error)?.error });
    };
    /** @type {(source: LogSource, index: number) => Promise<void>} */
    const follow = async ({ read, isEndless }, index) => {
      await pause(DEBOUNCE_MS);
      while (!signal.aborted) {
        /** @type {NonNullable<Log["lines"]>} */
        let lines = [];
        try {
          for await (const batch of read(signal)) {
            lines = [...lines, ...batch.map((line) => ({ ...line, key: nextKey++ }))].slice(-MAX_LINES);
            logs[index] = { lines };
            if (timer === undefined) timer = setTimeout(publish, REDRAW_DELAY_MS);
          }
          if (!isEndless) return;
        } catch (thrown) {
          const error = /** @type {LoadError} */ (thrown);
          logs[index] = { ...logs[index], error };
          publish();
          if (!error.isTransient) return;
        }
        await pause(RETRY_DELAY_MS);
      }
    };
    for (const [index, source] of sources.entries()) follow(source, index);
    if (!sources.length) publish();
    return () => stop.abort();
  }, [key]);
  return state.key === key ? state : {};
}

/**
 * Highlights the first occurrences of `query` in a text.
 * @param {string} text
 * @param {string} query
 */
function marked(text, query) {
  const MAX_MARKS = 10;
  if (!query) return text;
  const [first, ...rest] = text.split(query);
  return [first, ...rest.flatMap((part, index) => [index < MAX_MARKS ? <mark>{query}</mark> : query, part])];
}

/** @type {Map<string, number>} */
const hues = new Map();

/**
 * Assigns each source a hue. Stepping by the golden angle keeps successive hues far apart.
 * @param {string} source
 */
function hue(source) {
  if (!hues.has(source)) hues.set(source, (240 + hues.size * 137.5) % 360);
  return hues.get(source);
}

/** @param {{line: LogLine, query: string, isRaw?: boolean}} props */
function Line({ line, query, isRaw }) {
  return useMemo(() => {
    const text = clip(line.text, MAX_LENGTH);
    const { level, message, fields } = isRaw ? { message: text, fields: [] } : readable(text);
    return (
      <div class="line">
        {line.time && <time title={line.time}>{new Date(line.time).toTimeString().slice(0, 8)}</time>}
        {line.source && (
          <span class="source" style={{ "--hue": hue(line.source) }}>
            {line.source}
          </span>
        )}
        <span>
          {level && (
            <b class={/^(err|fatal|crit|panic)/.test(level) ? "bad" : toneOf(level.replace(/^warn$/, "warning"))}>
              {level}{" "}
            </b>
          )}
          {marked(message, query)}
          {fields.map(([name, value]) => [<i> {name}=</i>, marked(value, query)])}
        </span>
      </div>
    );
  }, [line, query, isRaw]);
}

/**
 * Shows the lines that contain `query`. The view follows new lines unless the user has scrolled up.
 * @param {{of: Log, query: string, isRaw?: boolean}} props
 */
export function LogView({ of: { lines, error }, query, isRaw }) {
  const element = useRef(/** @type {HTMLDivElement | null} */ (null));
  const isAtEnd = useRef(true);
  // biome-ignore lint/correctness/useExhaustiveDependencies: new lines make the element taller.
  useLayoutEffect(() => {
    if (isAtEnd.current) element.current?.scrollTo(0, element.current.scrollHeight);
  }, [lines]);
  if (!lines) return <Loading />;
  const shown = lines.filter(({ text }) => text.includes(query));
  /** @param {{currentTarget: HTMLElement}} event */
  const onScroll = ({ currentTarget: { scrollHeight, scrollTop, clientHeight } }) => {
    isAtEnd.current = scrollHeight - scrollTop - clientHeight < 40;
  };
  return (
    <>
      {error && <Notice tone="warn">{sentence(error.message)}</Notice>}
      {shown.length ? (
        <div class="log" ref={element} role="log" aria-label="Log" aria-live="off" tabIndex={0} onScroll={onScroll}>
          {lines.length === MAX_LINES && (
            <div class="line">
              <i>Only the last {MAX_LINES} lines are shown.</i>
            </div>
          )}
          {shown.map((line) => (
            <Line key={line.key} line={line} query={query} isRaw={isRaw} />
          ))}
        </div>
      ) : (
        <Empty icon={ScrollText}>{query ? `No line contains “${query}”.` : "No lines so far."}</Empty>
      )}
    </>
  );
}
