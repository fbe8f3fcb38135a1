// Finds the description of the field at a place in a YAML text. It goes by indentation, since a text that is being
// typed seldom parses.

const LINE = /^([\s-]*)(?:["']?([^\s"':#]+)["']?:(?:\s|$))?/;

/** Returns the keys that lead to the last of these lines, its own included if it has one. */
export function pathAt(lines) {
  const path = [];
  let depth = Infinity;
  for (const [at, line] of [...lines.entries()].reverse()) {
    if (line === "---") break;
    const [, indent, key] = line.match(LINE);
    if (indent.length >= depth || (!key && at < lines.length - 1)) continue;
    depth = indent.length;
    if (key) path.unshift(key);
  }
  return path;
}

/** Resolves a reference. The field's own description is more to the point than that of its type. */
function resolve(document, schema) {
  const name = (schema?.$ref ?? schema?.allOf?.[0]?.$ref)?.split("/").pop();
  return name ? { ...document.components.schemas[name], ...schema } : schema;
}

/** Returns `{type, description, enum, fields}` from an OpenAPI v3 document, or undefined for an unknown field. */
export function describe(document, kind, path) {
  const isRoot = (schema) => schema["x-kubernetes-group-version-kind"]?.some((it) => it.kind === kind);
  const inner = (schema) => resolve(document, schema?.items) ?? schema;
  let schema = Object.values(document.components?.schemas ?? {}).find(isRoot);
  for (const key of path) {
    const { properties, additionalProperties } = inner(schema) ?? {};
    schema = resolve(
      document,
      properties?.[key] ?? (additionalProperties && { description: schema.description, ...additionalProperties }),
    );
  }
  return schema && { ...schema, fields: inner(schema).properties ?? {} };
}
