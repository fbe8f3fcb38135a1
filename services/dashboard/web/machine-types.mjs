// Writes the TypeScript declarations of the machine API, so that the type checker knows the fields of each message.
// They describe protobuf's JSON form as the dashboard's service sends it: with default values, and with 64-bit integers
// and bytes as strings.
//
// Usage: node machine-types.mjs MACHINE.PROTO OUTPUT.D.TS

import { readFileSync, writeFileSync } from "node:fs";
import protobuf from "protobufjs";

const [protoFile, outputFile] = process.argv.slice(2);
const { root, package: packageName } = protobuf.parse(readFileSync(protoFile, "utf8"));
root.resolveAll();

function typeOf(field) {
  let type = "number";
  if (field.resolvedType) type = field.resolvedType.name;
  else if (field.type === "bool") type = "boolean";
  else if (field.type === "string" || field.type === "bytes" || field.type.endsWith("64")) type = "string";
  if (field.map) return `Record<string, ${type}>`;
  return field.repeated ? `${type}[]` : type;
}

/** A message, a field marked `optional` and a member of a `oneof` are left out of the JSON if they are not set. */
function isOptional(field) {
  return !field.repeated && !field.map && (field.resolvedType instanceof protobuf.Type || Boolean(field.partOf));
}

function declare(item) {
  if (item instanceof protobuf.Enum) {
    const values = Object.keys(item.values).map((name) => JSON.stringify(name));
    return `export type ${item.name} = ${values.join(" | ")};`;
  }
  if (item instanceof protobuf.Service) {
    const calls = item.methodsArray.map(
      (call) => `  ${call.name}: { request: Partial<${call.requestType}>; response: ${call.responseType} };\n`,
    );
    return `export interface Calls {\n${calls.join("")}}`;
  }
  const fields = item.fieldsArray.map((field) => `  ${field.name}${isOptional(field) ? "?" : ""}: ${typeOf(field)};\n`);
  return `export interface ${item.name} {\n${fields.join("")}}`;
}

const declarations = root.lookup(packageName).nestedArray.map(declare);
writeFileSync(outputFile, `// Generated from machine.proto by machine-types.mjs.\n\n${declarations.join("\n")}\n`);
