//! The rows of `cluster.drill`.

use super::{Row, row};

pub(super) const ABOUT: &str = "\
If this section is present, even if it is empty, the cluster is a [restore drill](../backup/disaster-recovery.md): a
copy that runs alongside production to test disaster recovery. Every machine of the drill needs the section.
`cortenctl cluster restore --drill` writes it for you.

A drill starts pods only in the listed namespaces. It never mounts an `nfs` or `iscsi` volume, provisions nothing on
NFS servers, and has no load balancer. You cannot combine this section with `machine.network.bgp`,
`cluster.loadBalancerPools`, `cluster.machines.enabled` or `cluster.snapshots.s3`. You can use
`cluster.storage.backups` only with `readOnly`.";

pub(super) const ROWS: &[Row] = &[row(
    "cluster.drill.namespaces",
    "list of namespaces, or `['*']` for all",
    Some("none"),
    "The namespaces whose pods can start. All other pods, including those in `kube-system`, stay Pending with\n\
     the reason `HeldForDrill`. Removing a namespace from the list does not stop pods that have already\n\
     started, so delete them yourself.",
    "[shop]",
)];
