// Lines that keep arriving.

import { ScrollText } from "lucide";
import { useEffect, useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";
import { clip, sentence } from "../model/format.js";
import { toneOf } from "../model/health.js";
import { readable } from "../model/log-line.js";
import { pause, RETRY_DELAY_MS } from "../state.js";
import { Empty, Loading, Notice } from "./basics.jsx";

export const MAX_LINES = 1000;
/** Milliseconds in which lines add up to one redraw. */
const REDRAW_DELAY_MS = 100;
const MAX_LENGTH = 8000;

/**
 * Reads `sources` at once, whenever `key` changes. Each is `{read, isEndless}`, where `read(signal)` yields arrays of
 * `{time, source, text}`. One that breaks off is read again, in place of its earlier lines.
 */
export function useLines(sources, key) {
  const [state, setState] = useState({});
  useEffect(() => {
    const stop = new AbortController();
    const { signal } = stop;
    const kept = sources.map(() => ({ lines: [] }));
    let [timer, count] = [undefined, 0];
    const publish = () => {
      timer = undefined;
      const lines = kept.flatMap((it) => it.lines);
      if (kept.length > 1) lines.sort((a, b) => Date.parse(a.time) - Date.parse(b.time));
      if (!signal.aborted) setState({ key, lines: lines.slice(-MAX_LINES), error: kept.find((it) => it.error)?.error });
    };
    sources.forEach(async ({ read, isEndless }, at) => {
      // Somebody may still be typing the search.
      await pause(200);
      while (!signal.aborted) {
        const own = { lines: [] };
        try {
          for await (const batch of read(signal)) {
            own.lines = [...own.lines, ...batch.map((line) => ({ ...line, key: count++ }))].slice(-MAX_LINES);
            kept[at] = own;
            timer ??= setTimeout(publish, REDRAW_DELAY_MS);
          }
          if (!isEndless) return;
        } catch (error) {
          kept[at] = { ...kept[at], error };
          publish();
          if (!error.isTransient) return;
        }
        await pause(RETRY_DELAY_MS);
      }
    });
    if (!sources.length) publish();
    return () => stop.abort();
  }, [key]);
  return state.key === key ? state : {};
}

const marked = (text, query) =>
  query ? text.split(query).flatMap((part, at) => (at ? [at > 10 ? query : <mark>{query}</mark>, part] : part)) : text;

const hues = new Map();
/** The golden angle keeps the colours of successive sources far apart. */
const hue = (source) => hues.get(source) ?? hues.set(source, (240 + hues.size * 137.5) % 360).get(source);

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

/** Stays at the end while the reader does. */
export function LogView({ of: { lines, error }, query, isRaw }) {
  const [element, isAtEnd] = [useRef(null), useRef(true)];
  useLayoutEffect(() => {
    if (isAtEnd.current) element.current?.scrollTo(0, element.current.scrollHeight);
  }, [lines]);
  if (!lines) return <Loading />;
  const shown = lines.filter(({ text }) => text.includes(query));
  const onScroll = ({ target }) =>
    (isAtEnd.current = target.scrollHeight - target.scrollTop - target.clientHeight < 40);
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
