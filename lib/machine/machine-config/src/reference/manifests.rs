//! The rows of `cluster.inlineManifests` and `cluster.extraManifests`.

use super::{Row, row};

pub(super) const ABOUT: &str = "\
The control plane applies each version of these [manifests](../cluster/bootstrap-manifests.md) once. Workers refuse the fields.";

pub(super) const ROWS: &[Row] = &[
    row(
        "cluster.inlineManifests",
        "list",
        Some("none"),
        "Manifests whose text is part of the configuration. Together they can have 640 KiB.",
        "- name: apps\n  contents: |\n    apiVersion: v1\n    kind: Namespace\n    metadata: {name: apps}",
    ),
    row(
        "cluster.inlineManifests[].name",
        "DNS label",
        None,
        "A name that no other manifest in either list has.",
        "apps",
    ),
    row(
        "cluster.inlineManifests[].namespace",
        "DNS label",
        Some("`default`"),
        "The namespace of the objects that name none. It is not created.",
        "apps",
    ),
    row(
        "cluster.inlineManifests[].contents",
        "string",
        None,
        "Kubernetes objects, as one or more YAML documents.",
        "'{apiVersion: v1, kind: Namespace, metadata: {name: apps}}'",
    ),
    row(
        "cluster.extraManifests",
        "list",
        Some("none"),
        "Manifests that the control plane downloads. Each can have 16 MiB.",
        "[{name: flux}]",
    ),
    row(
        "cluster.extraManifests[].name",
        "DNS label",
        None,
        "A name that no other manifest in either list has.",
        "flux",
    ),
    row(
        "cluster.extraManifests[].namespace",
        "DNS label",
        Some("`default`"),
        "The namespace of the objects that name none. It is not created.",
        "flux-system",
    ),
    row(
        "cluster.extraManifests[].url",
        "`https://` or `http://` URL",
        None,
        "The address of the file. Redirects are followed.",
        "https://files.example.com/flux/install.yaml",
    ),
    row(
        "cluster.extraManifests[].sha256",
        "64 hexadecimal digits",
        None,
        "The SHA-256 checksum of the file. A file with another checksum is not applied.",
        "9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08",
    ),
    row(
        "cluster.extraManifests[].headers",
        "mapping",
        Some("none"),
        "HTTP headers for the download, such as credentials.",
        "{Authorization: Bearer 0123abcd}",
    ),
];
