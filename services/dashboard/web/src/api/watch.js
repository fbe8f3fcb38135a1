// Live lists. Views that want the same one share it.

import { useEffect, useMemo } from "preact/hooks";
import { withQuery } from "../router.js";
import { pause, RETRY_DELAY_MS, store, useStore } from "../state.js";
import { kindOf, pathOf } from "./cluster.js";
import { ApiError, json, kubernetes, lines, session } from "./http.js";

const TABLE = "application/json;as=Table;g=meta.k8s.io;v=v1, application/json";
/** Small enough to parse without a long task. */
const PAGE = 500;
/** Milliseconds in which changes add up to one redraw. */
const REDRAW_DELAY_MS = 50;
/** For what cannot be watched. */
const POLL = 10_000;
/** A list stays this long without a view, so that going back shows it at once. */
const KEEP_UNUSED_MS = 5000;

/** Returns the rows of a table, a list or one object, each as `{object, cells}`. */
function rowsOf(answer, isList) {
  const objects = isList ? (answer.items ?? []) : [answer];
  const rows = answer.kind === "Table" ? (answer.rows ?? []) : objects.map((object) => ({ object }));
  return rows.filter(({ object }) => object?.metadata?.name);
}

class List {
  state = store({});
  rows = new Map();
  viewers = 0;
  stop = new AbortController();

  constructor(options) {
    Object.assign(this, options);
    const named = this.name && { fieldSelector: `metadata.name=${this.name.replace(/[\\,=]/g, "\\$&")}` };
    this.query = { ...this.selectors, ...named, includeObject: this.table };
    this.options = { accept: this.table && TABLE, signal: this.stop.signal };
  }

  take(rows, answer, isList) {
    if (answer.columnDefinitions?.length) this.columns = answer.columnDefinitions;
    for (const row of rowsOf(answer, isList)) {
      delete row.object.metadata.managedFields;
      const { namespace, name, uid } = row.object.metadata;
      row.key = `${namespace}/${name}`;
      // Alerts have no UID, and share their names.
      rows.set(uid ? row.key : (row.key += rows.size), row);
    }
  }

  publish(more) {
    clearTimeout(this.timer);
    this.timer = undefined;
    const rows = [...this.rows.values()];
    this.state.set({ rows, data: rows.map((row) => row.object), columns: this.columns, ...more });
  }

  /** For one object that cannot be listed. */
  async get() {
    const path = withQuery(pathOf(this.kind, this.namespace, this.name), { includeObject: this.table });
    const answer = await json(path, this.options).catch((error) => {
      if (error.code === 404) return { kind: "Table" };
      throw error;
    });
    this.take((this.rows = new Map()), answer);
    this.publish();
  }

  /** Returns the version from which to watch. The first pages show at once, unless they replace a list. */
  async list() {
    const rows = new Map();
    const isFirst = !this.state.get().data;
    const limit = this.kind.verbs.includes("watch") && PAGE;
    let answer;
    do {
      const query = { ...this.query, limit, continue: answer?.metadata.continue };
      answer = await json(withQuery(pathOf(this.kind, this.namespace), query), this.options);
      this.take(rows, answer, true);
      const isPartial = Boolean(answer.metadata?.continue);
      if (rows.size > this.most) return this.giveUp();
      if (isFirst || !isPartial) {
        this.rows = rows;
        this.publish({ isPartial });
      }
    } while (answer.metadata?.continue);
    return answer.metadata?.resourceVersion;
  }

  giveUp() {
    this.stop.abort();
    this.rows = new Map();
    this.state.set({ off: true, exceedsLimit: true });
  }

  async watch() {
    const query = { ...this.query, watch: true, allowWatchBookmarks: true, resourceVersion: this.version };
    const response = await kubernetes(withQuery(pathOf(this.kind, this.namespace), query), this.options);
    for await (const batch of lines(response)) {
      for (const { type, object } of batch.filter(Boolean).map((line) => JSON.parse(line))) {
        if (type === "ERROR") throw new ApiError(object.code, object.message);
        if (type === "DELETED") {
          rowsOf(object).forEach(({ object: { metadata } }) =>
            this.rows.delete(`${metadata.namespace}/${metadata.name}`),
          );
        } else if (type !== "BOOKMARK") this.take(this.rows, object);
        this.version = object.metadata?.resourceVersion || this.version;
        if (type !== "BOOKMARK") this.timer ??= setTimeout(() => this.publish(), REDRAW_DELAY_MS);
      }
    }
  }

  /** After any failure it lists again, since a cluster that was restored has other versions. */
  async run() {
    let canWatch = this.kind.verbs.includes("watch");
    while (!this.stop.signal.aborted) {
      try {
        if (!canWatch) await (this.name ? this.get() : this.list());
        else {
          this.version ||= await this.list();
          if (this.stop.signal.aborted) return;
          await this.watch();
        }
        await pause(canWatch ? RETRY_DELAY_MS / 4 : POLL);
      } catch (error) {
        const isOnlyWatchRefused = canWatch && error.code === 403 && (this.name || this.version);
        this.version = "";
        if (isOnlyWatchRefused) canWatch = false;
        else if (error.code !== 410) this.state.set({ ...(error.isTransient && this.state.get()), error });
        await pause(
          isOnlyWatchRefused || error.code === 410 ? RETRY_DELAY_MS / 10 : error.isTransient ? RETRY_DELAY_MS : POLL,
        );
      }
    }
  }
}

const lists = new Map();
const OFF = { state: store({ off: true }) };

/**
 * Follows the objects of a kind, or with `name` one of them. `table` asks for the server's columns, with the `Metadata`
 * or the whole `Object` of each row. Returns `{data, rows, columns, error, isPartial}`, or `{off}` if `id` is false or
 * not served. A list of more than `most` objects is given up, with `{off, exceedsLimit}`.
 */
export function useList(id, { namespace, name, table, most, ...selectors } = {}) {
  const kind = id && kindOf(id);
  const key = kind && JSON.stringify([session.get()?.since, pathOf(kind, namespace, name), table, most, selectors]);
  const list = useMemo(
    () => (kind ? (lists.get(key) ?? new List({ kind, namespace, name, table, most, selectors })) : OFF),
    [key],
  );
  useEffect(() => {
    if (list === OFF) return;
    if (!list.isStarted) {
      list.isStarted = true;
      lists.set(key, list);
      list.run();
    }
    list.viewers++;
    clearTimeout(list.ending);
    return () => {
      if (--list.viewers > 0) return;
      list.ending = setTimeout(() => {
        list.stop.abort();
        lists.delete(key);
      }, KEEP_UNUSED_MS);
    };
  }, [list]);
  return useStore(list.state);
}

/** Like `useList`, and off if the user may not list the kind. */
export const useAllowedList = (can, id, options) => useList(can("list", id) && id, options);
