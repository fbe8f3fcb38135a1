//! The rows of `cluster.drill`.

use super::{Row, row};

pub(super) const ABOUT: &str = "\
With this section, even an empty one, the cluster is a [restore drill](../backup/disaster-recovery.md): a copy that runs beside
production. Every machine needs it. `cortenctl cluster restore --drill` writes it.

A drill starts pods only in the listed namespaces. It never mounts an `nfs` or `iscsi` volume, provisions nothing on NFS
servers, and has no load balancer. It excludes `machine.network.bgp`, `cluster.loadBalancerPools`,
`cluster.machines.enabled`, `cluster.snapshots.s3`, and `cluster.storage.backups` without `readOnly`.";

pub(super) const ROWS: &[Row] = &[row(
    "cluster.drill.namespaces",
    "list of namespaces, or `['*']` for all",
    Some("none"),
    "The namespaces whose pods start. All other pods, also those of `kube-system`, stay Pending with the reason\n\
     `HeldForDrill`. Removing a namespace does not stop the pods that have started: delete them.",
    "[shop]",
)];
