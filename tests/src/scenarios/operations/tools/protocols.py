"""Compares our .proto files with the descriptors that are compiled into the Go programs on the other side.

Our files are subsets written by hand, and our test plugins are built from them too, so they would share a wrong number.

Usage: protocols.py FOLDER PROGRAM...
"""

import pathlib
import re
import sys
import tempfile
import zlib

from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet
from google.protobuf.message import DecodeError
from grpc_tools import protoc

# Upstream's programs are of 1.34, which has dropped the first of these fields and does not have the others yet.
KNOWN = {".v1.DynamicResource.class_name", ".v1alpha1.DeviceHealth.health_check_timeout_seconds"}
KNOWN |= {".k8s.io.kubelet.pkg.apis.dra.v1.Device.share_id", ".v1.ClaimResource.share_id"}
KNOWN |= {".v1alpha1.DeviceHealth.message"}
KNOWN |= {"etcdserverpb.KV/RangeStream"}  # of etcd 3.7


def compiled(folder):
    standard = pathlib.Path(protoc.__file__).with_name("_proto")
    with tempfile.NamedTemporaryFile() as out:
        # Every scenario has the real containerd on the other side.
        sources = [str(path) for path in folder.rglob("*.proto") if "containerd" not in path.parts]
        flags = [f"-I{folder}", f"-I{standard}", "--include_imports", f"-o{out.name}"]
        assert protoc.main(["protoc", *flags, *sources]) == 0
        return FileDescriptorSet.FromString(out.read()).file


def embedded(program):
    """Yields the descriptors in a program. Older generators compress them; in the others the syntax comes last."""
    last = b"b\x06proto3"
    for match in re.finditer(rb"\n.[\w/.-]+\.proto\x12", program, re.DOTALL):
        yield program[match.start() : program.find(last, match.start()) + len(last)]
    for match in re.finditer(rb"\x1f\x8b\x08\0\0\0\0\0\x02\xff", program):
        yield zlib.decompressobj(31).decompress(program[match.start() : match.start() + (1 << 16)])


def parsed(candidates):
    for candidate in candidates:
        try:
            yield FileDescriptorProto.FromString(candidate)
        except DecodeError:
            pass


def index(files):
    """Returns all methods, and all messages and enumerations, by their full names."""
    methods, types = {}, {}

    def add(scope, items):
        for item in items:
            name = f"{scope}.{item.name}"
            types.setdefault(name, item)
            add(name, [*getattr(item, "nested_type", []), *getattr(item, "enum_type", [])])

    for file in files:
        add(f".{file.package}", [*file.message_type, *file.enum_type])
        for service in file.service:
            for method in service.method:
                methods.setdefault(f"{file.package}.{service.name}/{method.name}", method)
    return methods, types


def streaming(method):
    return method.client_streaming, method.server_streaming


def plain(name):
    return name.replace("_", "").lower()


def differences(name, their_name, seen):
    """Compares two types and all that they contain. The names of types are not on the wire."""
    if (name, their_name) in seen or (name == their_name and name.startswith(".google.protobuf.")):
        return
    seen.add((name, their_name))
    ours, theirs = our_types[name], their_types[their_name]
    if hasattr(ours, "value"):
        values = {(value.name, value.number) for value in theirs.value}
        yield from (f"{name}.{value.name}" for value in ours.value if (value.name, value.number) not in values)
        return
    fields = {(plain(field.name), field.number, field.type, field.label): field for field in theirs.field}
    for field in ours.field:
        other = fields.get((plain(field.name), field.number, field.type, field.label))
        if other is None:
            yield f"{name}.{field.name}"
        elif field.type_name:
            yield from differences(field.type_name, other.type_name, seen)


folder, *programs = map(pathlib.Path, sys.argv[1:])
our_methods, our_types = index(compiled(folder))
their_methods, their_types = index(file for path in programs for file in parsed(embedded(path.read_bytes())))
found, seen = set(), set()
for path, ours in our_methods.items():
    theirs = their_methods.get(path)
    if not theirs or streaming(ours) != streaming(theirs):
        found.add(path)
    else:
        found.update(differences(ours.input_type, theirs.input_type, seen))
        found.update(differences(ours.output_type, theirs.output_type, seen))
assert seen and found <= KNOWN, f"upstream has these otherwise, or not at all: {sorted(found - KNOWN)}"
print(f"{len(our_methods)} methods and {len(seen)} types agree")
