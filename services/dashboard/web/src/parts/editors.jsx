// What the editor edits: an object, new objects, and a machine's configuration. It is fetched on demand.

import { useMemo, useState } from "preact/hooks";
import { parse, parseAllDocuments, stringify } from "yaml";
import { kindNamed, pathOf } from "../api/cluster.js";
import { json, kubernetes, patch } from "../api/http.js";
import { call, toBase64 } from "../api/machines.js";
import { count, sentence } from "../model/format.js";
import { LAST_APPLIED, merge, mergePatch } from "../model/merge.js";
import { describe } from "../model/schema.js";
import { go, objectUrl } from "../router.js";
import { useLoad } from "../state.js";
import { showToast } from "./dialogs.jsx";
import { Difference, Editor } from "./editor.jsx";

const scalar = (type, test, resolve) => ({ tag: `tag:yaml.org,2002:${type}`, default: true, test, resolve });

/**
 * As kubectl reads it: `0644` is octal, and `yes` is true. The library's own YAML 1.1 would also make dates, sums of
 * `12:30`, and NaN of `.` and `e2`.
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

/** Without what the server keeps changing, and without kubectl's copy of the object. A merge patch leaves both. */
function editable(
  { apiVersion, kind, metadata: { managedFields, resourceVersion, generation, ...metadata }, status, ...rest },
  withStatus,
) {
  const { [LAST_APPLIED]: copy, ...annotations } = metadata.annotations ?? {};
  if (copy) metadata.annotations = annotations;
  return { apiVersion, kind, metadata, ...rest, ...(withStatus && status && { status }) };
}

const toText = (value) => stringify(value, DIALECT);
/** The order of fields is no difference. */
const toCompare = (value) => stringify(value, { ...DIALECT, sortMapEntries: true });
const STRICT = "fieldValidation=Strict&fieldManager=corten-dashboard";

/** Returns `describe` for the editor. The schemas are fetched for the `apiVersion` that the text has. */
function useHelp(initial) {
  const [apiVersion, setApiVersion] = useState(initial);
  const path =
    /^[\w.-]+(\/\w+)?$/.test(apiVersion) && `/openapi/v3/${apiVersion.includes("/") ? "apis" : "api"}/${apiVersion}`;
  const { data } = useLoad(path && ((signal) => json(path, { signal })), path);
  return (text, fields) => {
    const [version, kind] = ["apiVersion", "kind"].map((key) => text.match(new RegExp(`^${key}: *(\\S+)`, "m"))?.[1]);
    if (version && version !== apiVersion && kindNamed(version, kind)) setApiVersion(version);
    return data && describe(data, kind, fields);
  };
}

/** Tries a request without effect. Returns the object as it would be, and the server's warnings as notes. */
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
  return [await response.json(), warnings.map(([, text]) => ["warn", sentence(text.replace(/\\(.)/g, "$1"))])];
}

export function ObjectEditor({ kind, object, canEdit }) {
  const { namespace, name } = object.metadata;
  const path = pathOf(kind, namespace, name);
  // With that subresource, a change of the status here would be ignored.
  const strip = (it) => editable(it, !canEdit || !kind.subresources.includes("status"));
  const review = async (typed, base) => {
    const [mine, live, clashes] = [parse(typed, DIALECT), await json(path), []];
    if (!mine?.metadata) throw new Error("The text is no object with metadata.");
    const change = mergePatch(strip(live), merge(parse(base, DIALECT), mine, strip(live), clashes));
    const body = { ...change, metadata: { ...change.metadata, resourceVersion: live.metadata.resourceVersion } };
    // The dry run may do without the version, since controllers change the status at any time.
    const [result, notes] = await dryRun(path, { method: "PATCH", type: "application/merge-patch+json", body: change });
    if (clashes.length)
      notes.push(["warn", `Somebody has also changed ${clashes.join(", ")}. Saving replaces that with yours.`]);
    const save = () => patch(`${path}?${STRICT}`, body).then(() => showToast(`${kind.name} ${name} is saved`));
    return {
      before: toCompare(strip(live)),
      after: toCompare(strip(result)),
      notes,
      effect: JSON.stringify([change, clashes]),
      save,
    };
  };
  const text = useMemo(() => toText(strip(object)), [object, canEdit]);
  return (
    <Editor
      key={`${path} ${canEdit}`}
      id={path}
      text={text}
      review={canEdit && review}
      describe={useHelp(kind.apiVersion)}
    />
  );
}

export function NewObjects({ kind, namespace }) {
  const review = async (typed) => {
    const documents = parseAllDocuments(typed, DIALECT);
    const [error] = documents.flatMap(({ errors }) => errors);
    if (error) throw error;
    const requests = documents
      .map((document) => document.toJS())
      .filter(Boolean)
      .map((body) => {
        const own = kindNamed(body.apiVersion, body.kind);
        if (!own) throw new Error(`The cluster has no kind ${body.kind} in ${body.apiVersion}.`);
        const versioned = { ...own, root: own.root.replace(/[^/]+$/, body.apiVersion.split("/").pop()) };
        return [own, pathOf(versioned, body.metadata?.namespace ?? namespace), { method: "POST", body }];
      });
    const created = requests.filter(([own]) => own.id === "namespaces").map(([, , { body }]) => body.metadata?.name);
    const untried = (body) => [
      body,
      [["idle", `${body.kind} ${body.metadata.name} cannot be tried before its namespace exists.`]],
    ];
    const tried = await Promise.all(
      requests.map(([, path, options]) =>
        created.includes(options.body.metadata?.namespace ?? "") ? untried(options.body) : dryRun(path, options),
      ),
    );
    const save = async () => {
      let url;
      for (const [own, path, options] of requests) {
        const { metadata } = await json(`${path}?${STRICT}`, options);
        url ??= objectUrl(own, metadata.namespace, metadata.name);
      }
      showToast(`${count(requests.length, "object")} created`);
      go(url);
    };
    const after = tried.map(([object]) => toText(editable(object))).join("---\n");
    return { before: "", after, notes: tried.flatMap(([, notes]) => notes), verb: "Create", save };
  };
  const metadata = { name: "", ...(kind.namespaced && { namespace }) };
  const text = toText({ apiVersion: kind.apiVersion, kind: kind.name, metadata });
  return <Editor id={`new ${kind.id}`} text={text} review={review} describe={useHelp(kind.apiVersion)} />;
}

/** `onApplied` gets the machine's answer. */
export function ConfigEditor({ address, text, onApplied }) {
  const review = async (typed, base) => {
    const config = toBase64(new TextEncoder().encode(typed));
    const stored = async () => (await call(address, "GetConfig")).stored;
    const [before, { message, changes, restarts }] = [
      await stored(),
      await call(address, "ApplyConfig", { config, dryRun: true }),
    ];
    const notes = [
      before !== base && [
        "warn",
        "Somebody has changed the configuration since you began. Applying yours undoes that.",
      ],
      ["idle", [message, ...changes, ...(restarts.length ? [`restarts ${restarts.join(", ")}`] : [])].join("\n")],
    ];
    const save = async () => {
      if ((await stored()) !== before) throw Object.assign(new Error("The configuration has changed."), { code: 409 });
      onApplied(await call(address, "ApplyConfig", { config }));
    };
    return { before, after: typed, notes: notes.filter(Boolean), verb: "Apply", effect: before, save };
  };
  return <Editor id={address} text={text} review={review} />;
}

export const ValueDifference = ({ before, after }) => (
  <Difference before={toCompare(before)} after={toCompare(after)} />
);
