//! The work of the CSI sidecars and of the snapshot controller, done for the whole cluster by one elected process.
//!
//! Each row of [`WATCHES`] caches a resource, and may name a pure function that decides about its objects on a
//! [`Plan`]. [`executor`] calls that function whenever something changes that it has read.

mod capacity;
mod executor;
mod install;
mod local_volumes;
mod nfs;
mod persistent_volumes;
mod plan;
mod provision;
mod replace;
mod request;
mod resize;
mod snapshots;
#[cfg(test)]
mod tests;

use apimachinery::meta;
use client::{Client, Resource};
use daemon::Shutdown;
use serde_json::{Value, json};

use crate::NAME;
use crate::resources::{
    CAPACITIES, CLAIMS, CLASSES, CONTENTS, DEFINITIONS, DRIVERS, LEASES, LOCAL_SNAPSHOTS, LOCAL_VOLUMES, NAMESPACES,
    NODES, PERSISTENTVOLUMES, SNAPSHOT_CLASSES, SNAPSHOTS, STORAGE_NODES,
};
pub use install::clean_up;
use plan::Plan;

const NAMESPACE: &str = "kube-system";
/// The label, with the value [`NAME`], of the objects that the controller makes for itself.
const MANAGED_BY: &str = "app.kubernetes.io/managed-by";

/// Returns `None` where there is nothing more to do for now.
type Decide = fn(&mut Plan<'_>, &Value) -> Option<()>;

struct Watch {
    resource: Resource<'static>,
    decide: Option<Decide>,
    /// Limits the cache to objects of these names. That of a namespaced resource holds only those in [`NAMESPACE`].
    names: &'static [&'static str],
    /// Limits it to the objects with the label [`MANAGED_BY`] in [`NAMESPACE`].
    is_own: bool,
    trim: Option<fn(&mut Value)>,
}

const fn cached(resource: Resource<'static>) -> Watch {
    Watch { resource, decide: None, names: &[], is_own: false, trim: None }
}

const fn decided(resource: Resource<'static>, decide: Decide) -> Watch {
    Watch { decide: Some(decide), ..cached(resource) }
}

const WATCHES: &[Watch] = &[
    decided(CLAIMS, claim),
    decided(PERSISTENTVOLUMES, persistent_volumes::reclaim),
    decided(LOCAL_VOLUMES, local_volumes::volume),
    decided(LOCAL_SNAPSHOTS, local_volumes::snapshot),
    decided(SNAPSHOTS, snapshots::bind),
    decided(CONTENTS, snapshots::content),
    Watch { trim: Some(trim_node), ..decided(NODES, capacity::register) },
    decided(STORAGE_NODES, capacity::publish),
    Watch { is_own: true, ..decided(CAPACITIES, capacity::withdraw) },
    Watch { trim: Some(keep_metadata), ..decided(NAMESPACES, install::cluster) },
    Watch { names: &install::DEFINED, trim: Some(keep_metadata), ..decided(DEFINITIONS, install::snapshot_class) },
    Watch { names: &[storage_api::DRIVER], ..cached(DRIVERS) },
    Watch { names: &[snapshots::UPSTREAM_LEASE], ..cached(LEASES) },
    cached(CLASSES),
    cached(SNAPSHOT_CLASSES),
];

fn claim(plan: &mut Plan<'_>, claim: &Value) -> Option<()> {
    if snapshots::release_source(plan, claim) || plan::is_deleted(claim) {
        return None;
    }
    if request::volume_name(claim).is_empty() { provision::claim(plan, claim) } else { resize::claim(plan, claim) }
}

fn keep_metadata(object: &mut Value) {
    if let Some(metadata) = object["metadata"].as_object_mut() {
        metadata.remove("annotations");
    }
    *object = json!({"apiVersion": object["apiVersion"], "kind": object["kind"], "metadata": object["metadata"]});
}

fn trim_node(node: &mut Value) {
    let ready = meta::condition(node, "Ready").map(|ready| json!({"type": "Ready", "status": ready["status"]}));
    let is_cordoned = node["spec"]["unschedulable"] == true;
    keep_metadata(node);
    node["spec"] = json!({"unschedulable": is_cordoned});
    node["status"] = json!({"conditions": Vec::from_iter(ready)});
}

/// Runs the controllers whenever this process is the leader, until shutdown.
pub async fn lead(client: &Client, binds_snapshots: bool, shutdown: &Shutdown) {
    let elector = controller::LeaderElector::new(client, NAMESPACE, NAME);
    elector.run(shutdown, || executor::run(client, binds_snapshots)).await;
}
