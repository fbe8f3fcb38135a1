//! The roles of local-storage's controller, and of the users of snapshots. Nodes get their part from the Node
//! authorizer.

use super::rules::{Role, named, r, role};

const CORE: &[&str] = &[""];
const SNAPSHOTS: &[&str] = &["snapshot.storage.k8s.io"];
const LEASES: &[&str] = &["coordination.k8s.io"];
const EXTENSIONS: &[&str] = &["apiextensions.k8s.io"];
/// The CustomResourceDefinitions that the controller installs and upgrades.
const DEFINITIONS: &[&str] = &[
    "localsnapshots.storage.corten.dev",
    "localvolumes.storage.corten.dev",
    "storagenodes.storage.corten.dev",
    "volumesnapshotclasses.snapshot.storage.k8s.io",
    "volumesnapshotcontents.snapshot.storage.k8s.io",
    "volumesnapshots.snapshot.storage.k8s.io",
];
const READ: &[&str] = &["get", "list", "watch"];
const OWN: &[&str] = &["create", "delete", "get", "list", "patch", "watch"];
/// For what `--cleanup` removes by label.
const INSTALL: &[&str] = &["create", "deletecollection", "get", "list", "watch"];

pub const ROLES: &[Role] = &[
    role(
        "system:local-storage",
        &[
            r(READ, CORE, &["namespaces", "nodes"]),
            r(&["list", "watch"], CORE, &["pods"]),
            r(&["get", "list", "patch", "watch"], CORE, &["persistentvolumeclaims"]),
            r(&["patch"], CORE, &["persistentvolumeclaims/status"]),
            r(OWN, CORE, &["persistentvolumes"]),
            r(&["create", "patch"], CORE, &["events"]),
            r(OWN, &[storage_api::GROUP], &["localsnapshots", "localvolumes", "storagenodes"]),
            r(INSTALL, &["storage.k8s.io"], &["csidrivers", "csistoragecapacities", "storageclasses"]),
            r(&["delete", "patch"], &["storage.k8s.io"], &["csistoragecapacities"]),
            r(INSTALL, SNAPSHOTS, &["volumesnapshotclasses"]),
            r(OWN, SNAPSHOTS, &["volumesnapshotcontents"]),
            r(&["get", "list", "patch", "watch"], SNAPSHOTS, &["volumesnapshots"]),
            r(&["patch"], SNAPSHOTS, &["volumesnapshotcontents/status", "volumesnapshots/status"]),
            r(&["create", "delete", "get", "list", "watch"], EXTENSIONS, &["customresourcedefinitions"]),
            named(&["patch"], EXTENSIONS, &["customresourcedefinitions"], DEFINITIONS),
            r(&["create"], LEASES, &["leases"]),
            named(&["delete", "get", "update"], LEASES, &["leases"], &["local-storage"]),
            named(&["list", "watch"], LEASES, &["leases"], &["snapshot-controller-leader"]),
        ],
    )
    .bound_to_users(&["system:local-storage"]),
    role("system:local-storage:aggregate-to-view", &[r(READ, SNAPSHOTS, &["volumesnapshots"])]).in_role("view"),
    role(
        "system:local-storage:aggregate-to-edit",
        &[r(&["create", "delete", "deletecollection", "patch", "update"], SNAPSHOTS, &["volumesnapshots"])],
    )
    .in_role("edit"),
];
