// Lists of Kubernetes objects that stay up to date, in the manner of client-go's informers: list, then watch from the
// list's resource version, and list again after an error. Components that ask for the same list share one watch.

import { useEffect, useMemo } from "preact/hooks";
import { withQuery } from "../router.js";
import { pause, RETRY_DELAY_MS, store, useStore } from "../state.js";
import { kindOf, pathOf } from "./cluster.js";
import { ApiError, json, kubernetes, lines, session } from "./http.js";

/** @import { Can, ColumnDefinition, Falsy, Kind, ListResult, LoadError, ObjectOf, Row } from "../types.d.ts" */

const ACCEPT_TABLE = "application/json;as=Table;g=meta.k8s.io;v=v1, application/json";
/** A page of this size is parsed without a noticeable pause. */
const PAGE_SIZE = 500;
/** Changes within this time cause one redraw. */
const REDRAW_DELAY_MS = 50;
/** For kinds that cannot be watched, and after an error that a quick retry would not cure. */
const POLL_INTERVAL_MS = 10_000;
/** A list that no component uses is kept for this long, so that the browser's back button shows it at once. */
const KEEP_UNUSED_MS = 5000;

/**
 * @typedef {object} ListOptions
 * @property {string} [namespace]
 * @property {string} [name] Selects one object.
 * @property {string} [labelSelector]
 * @property {string} [fieldSelector]
 * @property {"Metadata" | "Object"} [table] Asks for the server's columns, and this much of each object.
 * @property {number} [maxObjects] A longer list is abandoned.
 */

/**
 * What the API server sends: a Table, a list or one object.
 * @typedef {object} Payload
 * @property {string} [kind]
 * @property {{name?: string, resourceVersion?: string, continue?: string}} [metadata]
 * @property {ColumnDefinition[]} [columnDefinitions]
 * @property {Row[]} [rows]
 * @property {Row["object"][]} [items]
 */

/**
 * Returns the rows of a Table, or else a row for each of `objects`. The rows have no keys yet.
 * @param {Payload} payload
 * @param {Payload[]} objects
 */
function rowsOf(payload, objects) {
  const rows = payload.kind === "Table" ? (payload.rows ?? []) : objects.map((object) => ({ object }));
  return /** @type {Row[]} */ (rows.filter(({ object }) => object?.metadata?.name));
}

/** @param {Row} row */
const keyOf = ({ object: { metadata } }) => `${metadata.namespace}/${metadata.name}`;

/** One list with its watch. `run` keeps `state` up to date until `stop` is aborted. */
class LiveList {
  state = store(/** @type {ListResult} */ ({}));
  stop = new AbortController();
  /** @type {Map<string, Row>} */
  rows = new Map();
  /** @type {ColumnDefinition[] | undefined} */
  columns;
  /** The version from which to watch. If it is empty, the objects are listed first. */
  resourceVersion = "";
  /** @type {number | undefined} */
  redrawTimer;

  // `useList` counts the components that use the list, and stops it some time after the last one has gone.
  isStarted = false;
  users = 0;
  /** @type {number | undefined} */
  stopTimer;

  /**
   * @param {Kind} kind
   * @param {ListOptions} options
   */
  constructor(kind, { namespace, name, table, maxObjects = Infinity, ...selectors }) {
    this.kind = kind;
    this.namespace = namespace;
    this.name = name;
    this.table = table;
    this.maxObjects = maxObjects;
    const byName = name ? { fieldSelector: `metadata.name=${name.replace(/[\\,=]/g, "\\$&")}` } : {};
    this.query = { ...selectors, ...byName, includeObject: table };
    this.requestOptions = { accept: table && ACCEPT_TABLE, signal: this.stop.signal };
  }

  /**
   * Adds or replaces the objects of a payload in `rows`.
   * @param {Map<string, Row>} rows
   * @param {Payload} payload
   * @param {Payload[]} objects The objects, if the payload is not a Table.
   */
  upsert(rows, payload, objects) {
    if (payload.columnDefinitions?.length) this.columns = payload.columnDefinitions;
    for (const row of rowsOf(payload, objects)) {
      delete row.object.metadata.managedFields;
      row.key = keyOf(row);
      // Alerts have no UID, and several can have the same name.
      if (!row.object.metadata.uid) row.key += rows.size;
      rows.set(row.key, row);
    }
  }

  /**
   * Shows the current rows to the components.
   * @param {{isPartial?: boolean}} [flags]
   */
  publish(flags) {
    clearTimeout(this.redrawTimer);
    this.redrawTimer = undefined;
    const rows = [...this.rows.values()];
    this.state.set({ rows, data: rows.map((row) => row.object), columns: this.columns, ...flags });
  }

  /** Gets the named object, for a user who may not list or watch it. */
  async get() {
    const path = withQuery(pathOf(this.kind, this.namespace, this.name), { includeObject: this.table });
    /** @type {Payload} */
    let payload = {};
    try {
      payload = await json(path, this.requestOptions);
    } catch (error) {
      if (!(error instanceof ApiError && error.code === 404)) throw error;
    }
    this.rows = new Map();
    this.upsert(this.rows, payload, [payload]);
    this.publish();
  }

  /**
   * Lists all objects page by page, and returns the version from which to watch. The first list is shown as its pages
   * arrive. A later list replaces the old rows only when it is complete.
   */
  async list() {
    /** @type {Map<string, Row>} */
    const rows = new Map();
    const isFirstList = !this.state.get().data;
    const limit = this.kind.verbs.includes("watch") ? PAGE_SIZE : undefined;
    /** @type {Payload} */
    let page = {};
    do {
      const query = { ...this.query, limit, continue: page.metadata?.continue };
      page = await json(withQuery(pathOf(this.kind, this.namespace), query), this.requestOptions);
      this.upsert(rows, page, page.items ?? []);
      if (rows.size > this.maxObjects) {
        this.abandon();
        return "";
      }
      const isPartial = Boolean(page.metadata?.continue);
      if (isFirstList || !isPartial) {
        this.rows = rows;
        this.publish({ isPartial });
      }
    } while (page.metadata?.continue);
    return page.metadata?.resourceVersion ?? "";
  }

  abandon() {
    this.stop.abort();
    this.rows = new Map();
    this.state.set({ off: true, exceedsLimit: true });
  }

  /** Applies watch events until the server ends the watch. */
  async watch() {
    const query = { ...this.query, watch: true, allowWatchBookmarks: true, resourceVersion: this.resourceVersion };
    const response = await kubernetes(withQuery(pathOf(this.kind, this.namespace), query), this.requestOptions);
    for await (const batch of lines(response)) {
      for (const line of batch.filter(Boolean)) this.apply(JSON.parse(line));
    }
  }

  /** @param {{type: string, object: Payload & {code?: number, message?: string}}} event */
  apply({ type, object }) {
    if (type === "ERROR") throw new ApiError(object.code ?? 500, object.message ?? "");
    this.resourceVersion = object.metadata?.resourceVersion || this.resourceVersion;
    if (type === "BOOKMARK") return;
    if (type === "DELETED") {
      for (const row of rowsOf(object, [object])) this.rows.delete(keyOf(row));
    } else {
      this.upsert(this.rows, object, [object]);
    }
    this.redrawTimer ??= setTimeout(() => this.publish(), REDRAW_DELAY_MS);
  }

  async run() {
    let canWatch = this.kind.verbs.includes("watch");
    while (!this.stop.signal.aborted) {
      try {
        if (canWatch) {
          this.resourceVersion ||= await this.list();
          if (this.stop.signal.aborted) return;
          await this.watch();
          await pause(RETRY_DELAY_MS / 4);
        } else {
          await (this.name ? this.get() : this.list());
          await pause(POLL_INTERVAL_MS);
        }
      } catch (thrown) {
        const error = /** @type {LoadError} */ (thrown);
        // A pending redraw would otherwise come after the error, and clear it.
        if (this.redrawTimer) this.publish();
        // The user may still be allowed to list the kind, or to get the named object.
        const canPollInstead = canWatch && error.code === 403 && Boolean(this.name || this.resourceVersion);
        const isVersionExpired = error.code === 410;
        // List again after any error, since a cluster that was restored from a backup has other resource versions.
        this.resourceVersion = "";
        if (canPollInstead) canWatch = false;
        if (canPollInstead || isVersionExpired) {
          await pause(RETRY_DELAY_MS / 10);
        } else if (error.isTransient) {
          this.state.set({ ...this.state.get(), error });
          await pause(RETRY_DELAY_MS);
        } else {
          this.state.set({ error });
          await pause(POLL_INTERVAL_MS);
        }
      }
    }
  }
}

/**
 * Lists the objects of a kind without watching them.
 * @param {Kind} kind
 * @param {ListOptions} options
 * @param {AbortSignal} signal
 */
export async function listOnce(kind, options, signal) {
  const list = new LiveList(kind, options);
  signal.addEventListener("abort", () => list.stop.abort());
  await list.list();
  return list.state.get();
}

/** @type {Map<string, LiveList>} */
const sharedLists = new Map();
const OFF = store(/** @type {ListResult} */ ({ off: true }));

/**
 * Returns the objects of a kind, and renders the component again when they change. The result is `off` if `id` is
 * falsy, if the cluster does not serve the kind, or if the list exceeds `maxObjects`.
 * @template {string} Id
 * @param {Id | Falsy} id The kind's ID, such as `deployments.apps`.
 * @param {ListOptions} options
 */
export function useList(id, options = {}) {
  const { namespace, name, table, maxObjects, ...selectors } = options;
  const kind = id ? kindOf(id) : undefined;
  const path = kind && pathOf(kind, namespace, name);
  const key = kind ? JSON.stringify([session.get()?.since, path, table, maxObjects, selectors]) : "";
  // biome-ignore lint/correctness/useExhaustiveDependencies: `key` is made of the kind and all options.
  const list = useMemo(() => kind && (sharedLists.get(key) ?? new LiveList(kind, options)), [key]);
  useEffect(() => {
    if (!list) return;
    if (!list.isStarted) {
      list.isStarted = true;
      sharedLists.set(key, list);
      list.run();
    }
    list.users++;
    clearTimeout(list.stopTimer);
    return () => {
      list.users--;
      if (list.users > 0) return;
      list.stopTimer = setTimeout(() => {
        list.stop.abort();
        sharedLists.delete(key);
      }, KEEP_UNUSED_MS);
    };
  }, [list, key]);
  return /** @type {ListResult<ObjectOf<Id>>} */ (useStore(list?.state ?? OFF));
}

/**
 * Like `useList`, but the result is also `off` if the user may not list the kind.
 * @template {string} Id
 * @param {Can} can
 * @param {Id | Falsy} id
 * @param {ListOptions} [options]
 * @returns {ListResult<ObjectOf<Id>>}
 */
export const useAllowedList = (can, id, options) => useList(id && can("list", id) ? id : undefined, options);
