// Finds the OpenAPI description of the field at the cursor of the YAML editor. The field's path is derived from the
// indentation, since a text that is being typed seldom parses.

import { required } from "./required.js";

/** @import { FieldDescription, OpenApiDocument, Schema } from "../types.d.ts" */

/** Captures a line's indentation, including the dashes of list items, and its key if it has one. */
const LINE = /^([\s-]*)(?:["']?([^\s"':#]+)["']?:(?:\s|$))?/;

/**
 * Returns the keys that lead to the last of these lines, including that line's own key if it has one.
 * @param {string[]} lines
 */
export function pathAt(lines) {
  const path = [];
  let depth = Infinity;
  for (const [index, line] of [...lines.entries()].reverse()) {
    if (line === "---") break;
    const [, indent, key] = required(line.match(LINE));
    if (indent.length >= depth || (!key && index < lines.length - 1)) continue;
    depth = indent.length;
    if (key) path.unshift(key);
  }
  return path;
}

/**
 * Resolves a `$ref`. The field's own description is kept, since it is more specific than that of its type.
 * @param {OpenApiDocument} document
 * @param {Schema | undefined} schema
 * @returns {Schema | undefined}
 */
function resolve(document, schema) {
  const name = (schema?.$ref ?? schema?.allOf?.[0]?.$ref)?.split("/").pop();
  return name ? { ...document.components?.schemas[name], ...schema } : schema;
}

/**
 * Returns the schema of the field at `path` in a kind, with the `fields` that it can contain. Returns undefined for an
 * unknown field.
 * @param {OpenApiDocument} document
 * @param {string | undefined} kind
 * @param {string[]} path
 * @returns {FieldDescription | undefined}
 */
export function describe(document, kind, path) {
  /** @param {Schema} schema */
  const isRoot = (schema) => schema["x-kubernetes-group-version-kind"]?.some((gvk) => gvk.kind === kind);
  /**
   * A path has no indexes, so a list stands for its items.
   * @param {Schema | undefined} schema
   */
  const itemSchema = (schema) => resolve(document, schema?.items) ?? schema;
  let schema = Object.values(document.components?.schemas ?? {}).find(isRoot);
  for (const key of path) {
    const { properties, additionalProperties } = itemSchema(schema) ?? {};
    schema = resolve(
      document,
      properties?.[key] ?? (additionalProperties && { description: schema?.description, ...additionalProperties }),
    );
  }
  return schema && { ...schema, fields: itemSchema(schema)?.properties ?? {} };
}
