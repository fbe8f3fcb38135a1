//! The cluster-wide controller, which runs in one elected process on the control plane. It does the work that the CSI
//! sidecars (provisioner, resizer, snapshotter) and the snapshot controller do for other drivers.
//!
//! [`run`] registers an informer for each cached kind, and a reconcile function for each reconciled kind. A reconcile
//! function is pure: it reads the caches through a [`Plan`], and adds the writes that it wants to that plan. The
//! [`executor`] carries the plan out, and calls the function again whenever an object that it has read changes.

mod backups;
mod caches;
mod capacity;
mod colocation;
mod dependencies;
mod executor;
mod indexes;
mod install;
mod kinds;
mod local_volumes;
mod nfs;
mod persistent_volumes;
mod placement;
mod plan;
mod provision;
mod recovery;
mod replace;
mod request;
mod resize;
mod snapshots;
#[cfg(test)]
mod tests;

use std::time::Duration;

use api_types::Object;
use api_types::custom_resource::definition_name;
use client::Client;
use controller::crd::{CustomResourceDefinition, MANAGED_BY};
use controller::{Informer, InformerBuilder, LeaderElector};
use daemon::Shutdown;
use storage_api::{DRIVER, Kind, StorageNode};

use self::executor::Executor;
pub use self::install::clean_up;
use self::kinds::{Claim, CsiDriver, Lease, UnscheduledPod, VolumeSnapshotClass};
use self::plan::Plan;
use crate::NAME;

/// The namespace of the controller's Lease and of its CSIStorageCapacities.
const NAMESPACE: &str = "kube-system";

/// Says whether the controller also does the work of upstream's snapshot-controller, and installs the CRDs for that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotController {
    Enabled,
    Disabled,
}

/// Says whether the controller may work on NFS shares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NfsAccess {
    /// `trash_retention` is how long the trash of a share keeps a deleted volume.
    Allowed { trash_retention: Duration },
    /// The cluster is a restore drill, whose classes and volumes name the shares of production.
    Forbidden,
}

/// Runs the controller whenever this process is the leader, until shutdown.
pub async fn lead(
    client: &Client,
    snapshot_controller: SnapshotController,
    nfs_access: NfsAccess,
    shutdown: &Shutdown,
) {
    LeaderElector::new(client, NAMESPACE, NAME)
        .run(shutdown, || run(client.clone(), snapshot_controller, nfs_access))
        .await;
}

/// Installs the CRDs and reconciles all objects, until the future is dropped.
async fn run(client: Client, snapshot_controller: SnapshotController, nfs_access: NfsAccess) {
    let client = &client;
    let own_capacities = Informer::builder(client).namespace(NAMESPACE).labels(format!("{MANAGED_BY}={NAME}"));
    let mut executor = Executor::new(client, snapshot_controller, nfs_access)
        .reconciles(Informer::builder(client), reconcile_claim)
        .reconciles(Informer::builder(client), persistent_volumes::reconcile)
        .reconciles(Informer::builder(client), local_volumes::reconcile_volume)
        .reconciles(Informer::builder(client), local_volumes::reconcile_snapshot)
        .reconciles(Informer::builder(client), snapshots::reconcile)
        .reconciles(Informer::builder(client), snapshots::content::reconcile)
        .reconciles(Informer::builder(client), capacity::reconcile_node)
        .reconciles(Informer::builder(client), reconcile_storage_node)
        .reconciles(own_capacities, capacity::reconcile_capacity)
        .reconciles(Informer::builder(client), install::reconcile_namespace)
        .reconciles(Informer::builder(client).fields(UnscheduledPod::SELECTOR), colocation::reconcile_pod)
        .reconciles(Informer::builder(client), nfs::reconcile_class)
        .reads(Informer::<VolumeSnapshotClass>::builder(client))
        .reads(named::<CsiDriver>(client, DRIVER))
        .reads(named::<Lease>(client, snapshots::UPSTREAM_LEASE).namespace(NAMESPACE));
    for kind in Kind::ALL {
        executor = executor.reads(named::<CustomResourceDefinition>(client, &definition_name(kind.resource())));
    }
    for name in install::snapshot_definition_names() {
        let installer = install::crd_installer(client);
        executor = executor.reconciles(named::<CustomResourceDefinition>(client, &name), move |plan, definition| {
            install::reconcile_snapshot_definition(plan, definition, &installer);
        });
    }
    let installer = install::crd_installer(client);
    let definitions = install::definitions(snapshot_controller);
    tokio::join!(installer.run(&definitions), executor.run());
}

/// Describes an informer for the single object with this name.
fn named<T: Object>(client: &Client, name: &str) -> InformerBuilder<T> {
    Informer::builder(client).fields(format!("metadata.name={name}"))
}

fn reconcile_storage_node(plan: &mut Plan<'_>, storage_node: &StorageNode) {
    // Orphan recovery creates objects for data that has none, and can fail if the node has reported invalid values. A
    // failed write skips all later writes, so the capacities are planned first.
    capacity::reconcile_storage_node(plan, storage_node);
    recovery::recover_orphans(plan, storage_node);
}

fn reconcile_claim(plan: &mut Plan<'_>, claim: &Claim) {
    // `release_source_claim` returns true if it plans to remove the finalizer that protects the claim during a
    // snapshot. That write triggers another reconciliation, so the rest can wait. A terminating claim needs neither a
    // volume nor a resize.
    if snapshots::release_source_claim(plan, claim) || claim.metadata.is_terminating() {
        return;
    }
    if claim.spec.volume_name.is_empty() {
        provision::reconcile_unbound_claim(plan, claim);
    } else {
        resize::reconcile_bound_claim(plan, claim);
    }
}
