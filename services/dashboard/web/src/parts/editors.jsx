// The three uses of the YAML editor in `editor.jsx`: changing an object, creating objects, and changing a machine's
// configuration. Each provides the editor with a dry run and a way to save. This file is loaded on demand.

import { useMemo, useState } from "preact/hooks";
import { parse, parseAllDocuments, stringify } from "yaml";
import { kindNamed, pathOf } from "../api/cluster.js";
import { json, kubernetes, patch } from "../api/http.js";
import { call, toBase64 } from "../api/machines.js";
import { count, sentence } from "../model/format.js";
import { LAST_APPLIED, merge, mergePatch } from "../model/merge.js";
import { describe } from "../model/schema.js";
import { templateOf } from "../model/templates.js";
import { go, objectUrl } from "../router.js";
import { useLoad } from "../state.js";
import { showToast } from "./dialogs.jsx";
import { Difference, Editor } from "./editor.jsx";

/** @import { ApplyConfigResponse } from "../api/machine-api.d.ts" */
/** @import { Kind, KubeObject, Note, OpenApiDocument, Result, ReviewResult } from "../types.d.ts" */

/** @type {(type: string, test: RegExp, resolve: (text: string) => unknown) => import("yaml").ScalarTag} */
const scalar = (type, test, resolve) => ({ tag: `tag:yaml.org,2002:${type}`, default: true, test, resolve });

/**
 * Reads YAML as kubectl does: `0644` is octal, and `yes` is true. The library's YAML 1.1 mode goes too far: it also
 * parses dates, reads `12:30` in base 60, and turns `.` and `e2` into NaN.
 * @type {import("yaml").SchemaOptions & import("yaml").ToStringOptions & import("yaml").CreateNodeOptions}
 */
const DIALECT = {
  customTags: (tags) => [
    scalar("int", /^0[0-7]+$/, (text) => parseInt(text, 8)),
    scalar("bool", /^(y|Y|yes|Yes|YES|on|On|ON)$/, () => true),
    scalar("bool", /^(n|N|no|No|NO|off|Off|OFF)$/, () => false),
    ...tags,
  ],
  resolveKnownTags: false,
  lineWidth: 0,
  aliasDuplicateObjects: false,
};

/**
 * Removes what the user should not edit: the fields that the server keeps changing, and kubectl's copy of the object.
 * Saving sends a merge patch, so these fields keep their values.
 * @param {KubeObject} object
 */
function editable({ apiVersion, kind, metadata: fullMetadata, status, ...rest }, { withStatus = false } = {}) {
  const { managedFields, resourceVersion, generation, ...metadata } = fullMetadata;
  const { [LAST_APPLIED]: copy, ...annotations } = metadata.annotations ?? {};
  if (copy) metadata.annotations = annotations;
  return { apiVersion, kind, metadata, ...rest, ...(withStatus && status ? { status } : {}) };
}

/** @param {unknown} value */
const toText = (value) => stringify(value, DIALECT);
/**
 * Sorts the fields, so that their order does not show up in a diff.
 * @param {unknown} value
 */
const toCompare = (value) => stringify(value, { ...DIALECT, sortMapEntries: true });
const STRICT = "fieldValidation=Strict&fieldManager=corten-dashboard";

/**
 * Returns the editor's `describe` function. It fetches the OpenAPI schemas for the `apiVersion` in the typed text.
 * @param {string} initial
 * @returns {import("./editor.jsx").Describe}
 */
function useHelp(initial) {
  const [apiVersion, setApiVersion] = useState(initial);
  const path =
    /^[\w.-]+(\/\w+)?$/.test(apiVersion) && `/openapi/v3/${apiVersion.includes("/") ? "apis" : "api"}/${apiVersion}`;
  /** @type {Result<OpenApiDocument>} */
  const { data } = useLoad(path && ((signal) => json(path, { signal })), path);
  return (text, fields) => {
    const [version, kind] = ["apiVersion", "kind"].map((key) => text.match(new RegExp(`^${key}: *(\\S+)`, "m"))?.[1]);
    if (version && version !== apiVersion && kindNamed(version, kind)) setApiVersion(version);
    return data && describe(data, kind, fields);
  };
}

/**
 * Sends a request as a dry run. Returns the object as it would be stored, and the server's warnings as notes.
 * @param {string} path
 * @param {import("../api/http.js").RequestOptions} options
 * @returns {Promise<{object: KubeObject, notes: Note[]}>}
 */
async function dryRun(path, options) {
  const response = await kubernetes(`${path}?${STRICT}&dryRun=All`, options).catch((error) => {
    // The server quotes the whole patch before it names the field.
    throw Object.assign(error, {
      message: error.message.replace(
        /^ *"" is invalid: patch: Invalid value: ".*[^\\]}": (strict decoding error: )?/s,
        "",
      ),
    });
  });
  const warnings = [...(response.headers.get("warning") ?? "").matchAll(/299 - "((?:[^"\\]|\\.)*)"/g)];
  return {
    object: await response.json(),
    notes: warnings.map(([, text]) => ({ tone: "warn", text: sentence(text.replace(/\\(.)/g, "$1")) })),
  };
}

/** @param {{kind: Kind, object: KubeObject, canEdit: boolean}} props */
export function ObjectEditor({ kind, object, canEdit }) {
  const { namespace, name } = object.metadata;
  const path = pathOf(kind, namespace, name);
  // If the kind has the status subresource, the server ignores a change of the status here, so it is not offered.
  const withStatus = !canEdit || !kind.subresources.includes("status");
  /** @param {KubeObject} full */
  const strip = (full) => editable(full, { withStatus });
  /** @type {(typed: string, base: string) => Promise<ReviewResult>} */
  const review = async (typed, base) => {
    const mine = parse(typed, DIALECT);
    /** @type {KubeObject} */
    const live = await json(path);
    if (!mine?.metadata) throw new Error("The YAML must be an object with metadata.");
    /** @type {string[]} */
    const conflicts = [];
    const merged = merge(parse(base, DIALECT), mine, strip(live), conflicts);
    const change = /** @type {{metadata?: object}} */ (mergePatch(strip(live), merged));
    const body = { ...change, metadata: { ...change.metadata, resourceVersion: live.metadata.resourceVersion } };
    // The dry run has no resource version, so that a controller's update of the status does not make it fail.
    const { object: result, notes } = await dryRun(path, {
      method: "PATCH",
      type: "application/merge-patch+json",
      body: change,
    });
    if (conflicts.length) {
      const text = `Someone else has also changed ${conflicts.join(", ")}. Saving overwrites that change.`;
      notes.push({ tone: "warn", text });
    }
    const save = () => patch(`${path}?${STRICT}`, body).then(() => showToast(`${kind.name} ${name} was saved`));
    return {
      before: toCompare(strip(live)),
      after: toCompare(strip(result)),
      notes,
      effect: JSON.stringify([change, conflicts]),
      save,
    };
  };
  const text = useMemo(() => toText(editable(object, { withStatus })), [object, withStatus]);
  return (
    <Editor
      key={`${path} ${canEdit}`}
      id={path}
      text={text}
      review={canEdit ? review : undefined}
      describe={useHelp(kind.apiVersion)}
    />
  );
}

/**
 * Creates the objects of one or more YAML documents. The initial text is a template for `kind` in `namespace`.
 * @param {{kind: Kind, namespace: string}} props
 */
export function NewObjects({ kind, namespace }) {
  /** @type {(typed: string) => Promise<ReviewResult>} */
  const review = async (typed) => {
    const documents = parseAllDocuments(typed, DIALECT);
    const [error] = documents.flatMap(({ errors }) => errors);
    if (error) throw error;
    const requests = documents
      .map((document) => document.toJS())
      .filter(Boolean)
      .map((body) => {
        const bodyKind = kindNamed(body.apiVersion, body.kind);
        if (!bodyKind) throw new Error(`The cluster has no kind ${body.kind} in ${body.apiVersion}.`);
        // The document may name another version than the preferred one.
        const versioned = { ...bodyKind, root: bodyKind.root.replace(/[^/]+$/, body.apiVersion.split("/").pop()) };
        return { kind: bodyKind, path: pathOf(versioned, body.metadata?.namespace ?? namespace), body };
      });
    const newNamespaces = requests
      .filter(({ kind }) => kind.id === "namespaces")
      .map(({ body }) => body.metadata?.name);
    const tried = await Promise.all(
      requests.map(({ path, body }) => {
        if (!newNamespaces.includes(body.metadata?.namespace ?? "")) return dryRun(path, { method: "POST", body });
        const text = `${body.kind} ${body.metadata.name} cannot be validated before its namespace exists.`;
        return { object: body, notes: [/** @type {Note} */ ({ tone: "idle", text })] };
      }),
    );
    const save = async () => {
      let firstUrl;
      for (const { kind, path, body } of requests) {
        /** @type {KubeObject} */
        const { metadata } = await json(`${path}?${STRICT}`, { method: "POST", body });
        firstUrl ??= objectUrl(kind, metadata.namespace, metadata.name);
      }
      showToast(`${count(requests.length, "object")} created`);
      if (firstUrl) go(firstUrl);
    };
    const after = tried.map(({ object }) => toText(editable(object))).join("---\n");
    return { before: "", after, notes: tried.flatMap(({ notes }) => notes), verb: "Create", save };
  };
  const text = toText(templateOf(kind, namespace));
  return <Editor id={`new ${kind.id}`} text={text} review={review} describe={useHelp(kind.apiVersion)} />;
}

/**
 * Edits the configuration of the machine at `address`. `onApplied` gets the machine's response.
 * @param {{address: string, text: string, onApplied: (response: ApplyConfigResponse) => void}} props
 */
export function ConfigEditor({ address, text, onApplied }) {
  /** @type {(typed: string, base: string) => Promise<ReviewResult>} */
  const review = async (typed, base) => {
    const config = toBase64(new TextEncoder().encode(typed));
    const stored = async () => (await call(address, "GetConfig")).stored;
    const before = await stored();
    const { message, changes, restarts } = await call(address, "ApplyConfig", { config, dryRun: true });
    /** @type {Note[]} */
    const notes = [];
    if (before !== base) {
      const text =
        "Someone else has changed the configuration since you started editing. Applying overwrites that change.";
      notes.push({ tone: "warn", text });
    }
    const summary = [message, ...changes];
    if (restarts.length) summary.push(`restarts ${restarts.join(", ")}`);
    notes.push({ tone: "idle", text: summary.join("\n") });
    const save = async () => {
      if ((await stored()) !== before) throw Object.assign(new Error("The configuration has changed."), { code: 409 });
      onApplied(await call(address, "ApplyConfig", { config }));
    };
    return { before, after: typed, notes, verb: "Apply", effect: before, save };
  };
  return <Editor id={address} text={text} review={review} />;
}

/**
 * Shows the diff of two values as YAML.
 * @param {{before: unknown, after: unknown}} props
 */
export const ValueDifference = ({ before, after }) => (
  <Difference before={toCompare(before)} after={toCompare(after)} />
);
