//! The rows of `cluster.inlineManifests` and `cluster.extraManifests`.

use super::{Row, row};

pub(super) const ABOUT: &str = "\
The control plane applies each version of these [bootstrap manifests](../cluster/bootstrap-manifests.md) once. Worker
nodes reject these fields.";

pub(super) const ROWS: &[Row] = &[
    row(
        "cluster.inlineManifests",
        "list",
        Some("none"),
        "Manifests whose text is part of the configuration. Their total size is limited to 640 KiB.",
        "- name: apps\n  contents: |\n    apiVersion: v1\n    kind: Namespace\n    metadata: {name: apps}",
    ),
    row(
        "cluster.inlineManifests[].name",
        "DNS label",
        None,
        "The name of the manifest. It must be unique across `inlineManifests` and `extraManifests`.",
        "apps",
    ),
    row(
        "cluster.inlineManifests[].namespace",
        "DNS label",
        Some("`default`"),
        "The namespace for objects that do not specify one. Corten does not create this namespace.",
        "apps",
    ),
    row(
        "cluster.inlineManifests[].contents",
        "string",
        None,
        "The Kubernetes objects to apply, as one or more YAML documents.",
        "'{apiVersion: v1, kind: Namespace, metadata: {name: apps}}'",
    ),
    row(
        "cluster.extraManifests",
        "list",
        Some("none"),
        "Manifests that the control plane downloads from a URL. Each one is limited to 16 MiB.",
        "[{name: flux}]",
    ),
    row(
        "cluster.extraManifests[].name",
        "DNS label",
        None,
        "The name of the manifest. It must be unique across `inlineManifests` and `extraManifests`.",
        "flux",
    ),
    row(
        "cluster.extraManifests[].namespace",
        "DNS label",
        Some("`default`"),
        "The namespace for objects that do not specify one. Corten does not create this namespace.",
        "flux-system",
    ),
    row(
        "cluster.extraManifests[].url",
        "`https://` or `http://` URL",
        None,
        "The URL of the file. The control plane follows redirects.",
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
        "HTTP headers to send with the download request, such as credentials.",
        "{Authorization: Bearer 0123abcd}",
    ),
];
