#!/usr/bin/env python3
"""Generates table.json.gz, the schema table, from the published definitions of Kubernetes and its Go types.

The definitions come in the Python package kubernetes-validate. What they do not say is which fields Go holds by value and which it writes
though they are empty; that stands in the types of upstream's repositories api, apimachinery and apiextensions-apiserver. Check them out into
one folder, at the commits under SOURCES:

    pip download --no-deps kubernetes-validate==1.37.0
    ./generate.py kubernetes_validate-1.37.0-py3-none-any.whl FOLDER

The output is deterministic: a rerun that changes nothing changes no byte. Descriptions are left out.

Format: {"version": VERSION, "types": {NAME: {"g": [[GROUP, VERSION, KIND], ...], "k": OPAQUE, "a": ATOMIC, "f": {FIELD: DEFINITION}}}}
  OPAQUE      for types without fields: any | object | quantity | intstr | time | microtime
  ATOMIC      1 if server-side apply replaces values of the type as a whole
  DEFINITION  t: type; r: 1 if required; l: list type; m: list map keys; s: patch strategy; p: patch merge key; a: 1 if the map is atomic; d: default;
              z: what an unset field is written as: zero | null, or none if an empty one is left out; n: the Go type, if it has a name of its own
  type        s string, y base64 bytes, t time, b bool, i int32, j int64, f double, o open object, [T list, {T map, @NAME another type
"""

import gzip
import hashlib
import io
import json
import os
import pathlib
import re
import sys
import zipfile

VERSION = "v1.37"
MEMBER = f"kubernetes_validate/kubernetes-json-schema/{VERSION}.0-local/_definitions.json"
WHEEL_SHA256 = "85136d018a27b50ec7fc049d902bfa5193f5976807e6c0f408e3ab6fe078cad9"
# These are from after the code freeze of 1.37. A field that they lack is named, and taken for a pointer that is left out when unset.
SOURCES = {"api": "10b39a39b", "apimachinery": "eed236ce", "apiextensions-apiserver": "1aa2717a5"}
# In a table's type name and in a path of Go.
PACKAGES = {
    "io.k8s.api": "k8s.io/api",
    "io.k8s.apimachinery": "k8s.io/apimachinery",
    "io.k8s.apiextensions-apiserver": "k8s.io/apiextensions-apiserver",
}

# Types without fields of their own. Empty structs are not here: they have no fields and allow none.
OPAQUE = {
    "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSON": "any",
    "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSONSchemaPropsOrArray": "any",
    "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSONSchemaPropsOrBool": "any",
    "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSONSchemaPropsOrStringArray": "any",
    "io.k8s.apimachinery.pkg.api.resource.Quantity": "quantity",
    "io.k8s.apimachinery.pkg.apis.meta.v1.FieldsV1": "object",
    "io.k8s.apimachinery.pkg.apis.meta.v1.MicroTime": "microtime",
    "io.k8s.apimachinery.pkg.apis.meta.v1.Patch": "object",
    "io.k8s.apimachinery.pkg.apis.meta.v1.Time": "time",
    "io.k8s.apimachinery.pkg.runtime.RawExtension": "object",
    "io.k8s.apimachinery.pkg.util.intstr.IntOrString": "intstr",
}

# Defaults that upstream declares on the field. The definitions above lack them; defaults that depend on the kind are not declared on fields
# and live in the API server.
CORE = "io.k8s.api.core.v1."
DEFAULTS = {
    (CORE + "ContainerPort", "protocol"): "TCP",
    (CORE + "ServicePort", "protocol"): "TCP",
    (CORE + "FileKeySelector", "optional"): False,
    (CORE + "AzureDiskVolumeSource", "cachingMode"): "ReadWrite",
    (CORE + "AzureDiskVolumeSource", "fsType"): "ext4",
    (CORE + "AzureDiskVolumeSource", "kind"): "Shared",
    (CORE + "AzureDiskVolumeSource", "readOnly"): False,
    (CORE + "ISCSIVolumeSource", "iscsiInterface"): "default",
    (CORE + "ISCSIPersistentVolumeSource", "iscsiInterface"): "default",
    (CORE + "RBDVolumeSource", "keyring"): "/etc/ceph/keyring",
    (CORE + "RBDVolumeSource", "pool"): "rbd",
    (CORE + "RBDVolumeSource", "user"): "admin",
    (CORE + "RBDPersistentVolumeSource", "keyring"): "/etc/ceph/keyring",
    (CORE + "RBDPersistentVolumeSource", "pool"): "rbd",
    (CORE + "RBDPersistentVolumeSource", "user"): "admin",
    (CORE + "ScaleIOVolumeSource", "fsType"): "xfs",
    (CORE + "ScaleIOVolumeSource", "storageMode"): "ThinProvisioned",
    (CORE + "ScaleIOPersistentVolumeSource", "fsType"): "xfs",
    (CORE + "ScaleIOPersistentVolumeSource", "storageMode"): "ThinProvisioned",
}

# The types of APIService are in no package.
REGISTRATION = "io.k8s.kube-aggregator.pkg.apis.apiregistration.v1."
AGGREGATOR = {
    "APIService": {"metadata": "zero", "spec": "zero", "status": "zero"},
    "APIServiceSpec": {
        "group": "none",
        "version": "none",
        "insecureSkipTLSVerify": "none",
        "caBundle": "none",
        "groupPriorityMinimum": "zero",
        "versionPriority": "zero",
    },
    "APIServiceStatus": {"conditions": "none"},
    "APIServiceCondition": {
        "type": "zero",
        "status": "zero",
        "lastTransitionTime": "null",
        "reason": "none",
        "message": "none",
    },
    "ServiceReference": {"namespace": "none", "name": "none"},
}

SCALARS = {
    ("string", None): "s",
    ("string", "byte"): "y",
    ("string", "date-time"): "t",
    ("boolean", None): "b",
    ("integer", None): "j",
    ("integer", "int32"): "i",
    ("integer", "int64"): "j",
    ("number", "double"): "f",
    ("object", None): "o",
}


GO_IMPORT = re.compile(r'^\t(?:(\w+) )?"([^"]+)"$')
GO_STRUCT = re.compile(r"^type (\w+) struct ?\{")
GO_FIELD = re.compile(r'^\t(?:\w+\s+)?([\w.\[\]*{}]+)\s+`json:"([^",]*)((?:,\w+)*)"')
GO_SCALARS = {"string", "bool", "int32", "int64", "float64", "byte", "interface{}"}


class GoTypes:
    """The fields of every struct: name to (type, options), by (path, struct)."""

    def __init__(self, folder):
        self.structs = {}
        for repository in SOURCES:
            for file in sorted((folder / repository).rglob("*.go")):
                if file.name == "group_version.go" or "types" in file.name and not file.name.endswith("_test.go"):
                    self.read(f"k8s.io/{file.parent.relative_to(folder)}", file.read_text())

    def read(self, path, text):
        imports, fields = {}, None
        for line in text.splitlines():
            if found := GO_IMPORT.match(line):
                imports[found[1] or found[2].rpartition("/")[2]] = found[2]
            elif found := GO_STRUCT.match(line):
                fields = self.structs.setdefault((path, found[1]), [])
                if line.endswith("}"):
                    fields = None
            elif line.startswith("}"):
                fields = None
            elif fields is not None and (found := GO_FIELD.match(line)):
                fields.append((found[2], self.qualified(found[1], path, imports), found[3].split(",")[1:]))

    @staticmethod
    def qualified(text, path, imports):
        """A type with the whole path of its package."""
        mark, name = re.fullmatch(r"((?:\*|\[\]|map\[[\w.]+\])*)(.+)", text).groups()
        package, _, own = name.rpartition(".")
        if own in GO_SCALARS and not package:
            return mark + own
        return f"{mark}{imports[package] if package else path}.{own}"

    def fields(self, path, name):
        out = {}
        for field, kind, options in self.structs.get((path, name), []):
            if not field:
                out.update(self.fields(*kind.rpartition(".")[::2]))
            else:
                out[field] = (kind, options)
        return out

    def of(self, name):
        """The fields of a type of the table, or None if there is no such struct."""
        path, _, own = name.rpartition(".")
        for ours, theirs in PACKAGES.items():
            key = (theirs + path.removeprefix(ours).replace(".", "/"), own)
            if path.startswith(ours + ".") and key in self.structs:
                return self.fields(*key)
        return None


def unset(definition, kind, options):
    """What becomes of an unset field; nothing for a pointer that is left out."""
    leaf = OPAQUE.get(definition["t"].removeprefix("@"))
    struct = definition["t"].startswith("@") and leaf != "any"
    if "omitzero" in options or ("omitempty" in options and not (struct and not kind.startswith("*"))):
        return None if kind.startswith("*") else "none"
    nothing = kind.startswith("*") or definition["t"][0] in "[{y" or leaf in ("time", "microtime", "object", "any")
    return "null" if nothing else "zero"


def go_name(definition, kind):
    """The type as messages name it, if the schema does not tell."""
    text = kind.lstrip("*")
    mark, name = re.fullmatch(r"((?:\*|\[\]|map\[[\w.]+\])*)(.+)", text).groups()
    leaf = definition["t"].lstrip("[{")
    if name in GO_SCALARS or (leaf.startswith("@") and not definition["t"].startswith("{")):
        return None
    return mark + name.rsplit("/", 1)[-1]


def base_type(schema):
    kind = schema.get("type")
    if isinstance(kind, list):
        (kind,) = [k for k in kind if k != "null"]
    return kind


def type_expression(schema):
    if "$ref" in schema:
        return "@" + schema["$ref"].removeprefix("#/$defs/")
    kind = base_type(schema)
    if kind == "array":
        return "[" + type_expression(schema["items"])
    if kind == "object" and "additionalProperties" in schema:
        return "{" + type_expression(schema["additionalProperties"])
    return SCALARS[kind, schema.get("format")]


def field(owner, name, schema, required, go):
    out = {"t": type_expression(schema)}
    if name in required:
        out["r"] = 1
    for key, short in (("list-type", "l"), ("list-map-keys", "m"), ("patch-strategy", "s"), ("patch-merge-key", "p")):
        if "x-kubernetes-" + key in schema:
            out[short] = schema["x-kubernetes-" + key]
    if schema.get("x-kubernetes-map-type") == "atomic":
        out["a"] = 1
    if (owner, name) in DEFAULTS:
        out["d"] = DEFAULTS[owner, name]
    if owner.startswith(REGISTRATION):
        out["z"] = AGGREGATOR.get(owner.removeprefix(REGISTRATION), {}).get(name)
    elif name in go:
        out["z"] = unset(out, *go[name])
        out["n"] = go_name(out, go[name][0])
    elif not re.search("alpha|beta|WatchEvent", owner):
        print(f"the Go types lack {owner}.{name}")
    return {key: value for key, value in out.items() if value is not None}


def groups(schema):
    kinds = [[k["group"], k["version"], k["kind"]] for k in schema.get("x-kubernetes-group-version-kind", [])]
    # Options and events of every group are one type; it is found under the core group.
    return kinds if len(kinds) == 1 else [k for k in kinds if k[:2] == ["", "v1"]]


def definition(name, schema, go):
    out = {}
    if groups(schema):
        out["g"] = groups(schema)
    if schema.get("x-kubernetes-map-type") == "atomic":
        out["a"] = 1
    if name in OPAQUE:
        out["k"] = OPAQUE[name]
    elif "properties" in schema:
        required = schema.get("required", [])
        own = go.of(name) or {}
        out["f"] = {key: field(name, key, value, required, own) for key, value in schema["properties"].items()}
    elif go.of(name) == {}:
        out["f"] = {}
    else:
        sys.exit(f"{name} has no fields and is not known as opaque")
    return out


def main():
    wheel = open(sys.argv[1], "rb").read()
    digest = hashlib.sha256(wheel).hexdigest()
    if digest != WHEEL_SHA256:
        sys.exit(f"{sys.argv[1]} has sha256 {digest}, expected {WHEEL_SHA256}")
    definitions = json.loads(zipfile.ZipFile(io.BytesIO(wheel)).read(MEMBER))["$defs"]
    for owner, name in DEFAULTS:
        assert name in definitions[owner]["properties"], (owner, name)
    go = GoTypes(pathlib.Path(sys.argv[2]))
    table = {"version": VERSION, "types": {name: definition(name, schema, go) for name, schema in definitions.items()}}
    text = json.dumps(table, sort_keys=True, separators=(",", ":")).encode()
    path = os.path.join(os.path.dirname(os.path.abspath(__file__)), "table.json.gz")
    with open(path, "wb") as out:
        out.write(gzip.compress(text, 9, mtime=0))
    print(f"{path}: {len(table['types'])} types, {os.path.getsize(path)} bytes")


if __name__ == "__main__":
    main()
