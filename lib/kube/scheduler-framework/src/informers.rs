//! Watches of everything that scheduling depends on, merged into one stream of [`Update`]s.

use apimachinery::tree;
use client::Client;
use client::follow::{Delta, follow};
use client::resource::{
    NAMESPACES, NODES, PERSISTENTVOLUMECLAIMS, PERSISTENTVOLUMES, PODS, REPLICASETS, Resource, SERVICES,
};
use daemon::backoff::Backoff;
use daemon::task;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::cache::Cache;
use crate::objects::{
    BudgetObject, CapacityObject, ClaimObject, ClassObject, CsiDriverObject, CsiNodeObject, DeviceClassObject,
    NamespaceObject, NodeObject, PodObject, ResourceClaimObject, SelectingObject, SliceObject, TaintRuleObject,
    VolumeObject,
};

/// Capacity of the stream. When it is full, the watches stop reading, so that updates stay on the server.
const CHANNEL_CAPACITY: usize = 512;
/// A field selector that leaves out finished pods, which use no resources.
const NOT_FINISHED: &str = "status.phase!=Succeeded,status.phase!=Failed";

// The last argument of `Resource::new` says whether the resource is namespaced.
const BUDGETS: Resource = Resource::new("policy", "v1", "poddisruptionbudgets", "PodDisruptionBudget", true);
const STORAGECLASSES: Resource = Resource::new("storage.k8s.io", "v1", "storageclasses", "StorageClass", false);
const CSINODES: Resource = Resource::new("storage.k8s.io", "v1", "csinodes", "CSINode", false);
const CSIDRIVERS: Resource = Resource::new("storage.k8s.io", "v1", "csidrivers", "CSIDriver", false);
const CAPACITIES: Resource = Resource::new("storage.k8s.io", "v1", "csistoragecapacities", "CSIStorageCapacity", true);
const STATEFULSETS: Resource = Resource::new("apps", "v1", "statefulsets", "StatefulSet", true);
const RESOURCESLICES: Resource = Resource::new("resource.k8s.io", "v1", "resourceslices", "ResourceSlice", false);
const DEVICECLASSES: Resource = Resource::new("resource.k8s.io", "v1", "deviceclasses", "DeviceClass", false);
const TAINTRULES: Resource = Resource::new("resource.k8s.io", "v1", "devicetaintrules", "DeviceTaintRule", false);
pub const RESOURCECLAIMS: Resource = Resource::new("resource.k8s.io", "v1", "resourceclaims", "ResourceClaim", true);
const REPLICATIONCONTROLLERS: Resource =
    Resource::new("", "v1", "replicationcontrollers", "ReplicationController", true);

/// A change of any watched object.
pub enum Update {
    /// The delta is boxed, because a pod is twice as large as the other kinds of objects.
    Pod(Box<Delta<PodObject>>),
    Node(Delta<NodeObject>),
    Namespace(Delta<NamespaceObject>),
    Service(Delta<SelectingObject>),
    ReplicaSet(Delta<SelectingObject>),
    StatefulSet(Delta<SelectingObject>),
    ReplicationController(Delta<SelectingObject>),
    DisruptionBudget(Delta<BudgetObject>),
    PersistentVolumeClaim(Delta<ClaimObject>),
    PersistentVolume(Delta<VolumeObject>),
    StorageClass(Delta<ClassObject>),
    CsiNode(Delta<CsiNodeObject>),
    CsiDriver(Delta<CsiDriverObject>),
    StorageCapacity(Delta<CapacityObject>),
    ResourceSlice(Delta<SliceObject>),
    DeviceClass(Delta<DeviceClassObject>),
    TaintRule(Delta<TaintRuleObject>),
    ResourceClaim(Delta<ResourceClaimObject>),
}

impl Update {
    /// Stores a change of a storage or device object in the cache, and ignores other updates. Returns true if the
    /// change may make an unschedulable pod fit.
    pub fn store(self, cache: &mut Cache) -> bool {
        let (volumes, devices) = (&mut cache.volumes, &mut cache.devices);
        match self {
            Update::PersistentVolumeClaim(Delta::Applied(claim)) => volumes.set_claim(claim),
            Update::PersistentVolumeClaim(Delta::Deleted(id)) => volumes.remove_claim(&id.namespace, &id.name),
            Update::PersistentVolume(Delta::Applied(volume)) => volumes.set_volume(volume),
            Update::PersistentVolume(Delta::Deleted(id)) => volumes.remove_volume(&id.name),
            Update::StorageClass(Delta::Applied(class)) => volumes.set_class(&class.metadata.name.clone(), Some(class)),
            Update::StorageClass(Delta::Deleted(id)) => volumes.set_class(&id.name, None),
            Update::CsiNode(Delta::Applied(node)) => volumes.set_limits(&node.metadata.name, Some(&node)),
            Update::CsiNode(Delta::Deleted(id)) => volumes.set_limits(&id.name, None),
            Update::CsiDriver(Delta::Applied(driver)) => {
                volumes.set_driver(&driver.metadata.name, Some(driver.spec));
            }
            Update::CsiDriver(Delta::Deleted(id)) => volumes.set_driver(&id.name, None),
            Update::StorageCapacity(Delta::Applied(capacity)) => return volumes.set_capacity(&capacity),
            Update::StorageCapacity(Delta::Deleted(id)) => {
                volumes.remove_capacity(&id.namespace, &id.name);
                return false;
            }
            Update::ResourceSlice(Delta::Applied(slice)) => {
                devices.set_slice(&slice.metadata.name.clone(), Some(slice));
            }
            Update::ResourceSlice(Delta::Deleted(id)) => devices.set_slice(&id.name, None),
            Update::DeviceClass(Delta::Applied(class)) => devices.set_class(&class.metadata.name.clone(), Some(class)),
            Update::DeviceClass(Delta::Deleted(id)) => devices.set_class(&id.name, None),
            Update::TaintRule(Delta::Applied(rule)) => devices.set_rule(&rule.metadata.name, Some(rule.spec)),
            Update::TaintRule(Delta::Deleted(id)) => devices.set_rule(&id.name, None),
            Update::ResourceClaim(Delta::Applied(claim)) => devices.set_claim(claim),
            Update::ResourceClaim(Delta::Deleted(id)) => devices.remove_claim(&id.namespace, &id.name),
            _ => return false,
        }
        true
    }

    /// Tells whether this marks the end of a resource's initial list.
    pub fn is_synced(&self) -> bool {
        if let Update::Pod(delta) = self {
            return matches!(**delta, Delta::Synced);
        }
        matches!(
            self,
            Update::Node(Delta::Synced)
                | Update::Namespace(Delta::Synced)
                | Update::Service(Delta::Synced)
                | Update::ReplicaSet(Delta::Synced)
                | Update::StatefulSet(Delta::Synced)
                | Update::ReplicationController(Delta::Synced)
                | Update::DisruptionBudget(Delta::Synced)
                | Update::PersistentVolumeClaim(Delta::Synced)
                | Update::PersistentVolume(Delta::Synced)
                | Update::StorageClass(Delta::Synced)
                | Update::CsiNode(Delta::Synced)
                | Update::CsiDriver(Delta::Synced)
                | Update::StorageCapacity(Delta::Synced)
                | Update::ResourceSlice(Delta::Synced)
                | Update::DeviceClass(Delta::Synced)
                | Update::TaintRule(Delta::Synced)
                | Update::ResourceClaim(Delta::Synced)
        )
    }
}

/// Watches DeviceTaintRules. If the API server is too old to serve them, they are reported as synced immediately, so
/// that scheduling does not wait until the API server is upgraded.
async fn follow_rules(client: Client, sender: mpsc::Sender<Update>) {
    let mut backoff = Backoff::default();
    let served = loop {
        match client.get_raw("/apis/resource.k8s.io/v1").await {
            Ok(served) => break served,
            // The other watches get the same error and log it.
            Err(_) => tokio::time::sleep(backoff.next_delay()).await,
        }
    };
    if !tree::items(&served, &["resources"]).iter().any(|resource| resource["name"] == TAINTRULES.plural) {
        let _ = sender.send(Update::TaintRule(Delta::Synced)).await;
    }
    follow(client, TAINTRULES, "", sender, Update::TaintRule).await;
}

/// Starts all watches. Returns the stream of updates, the tasks (which stop when the set is dropped), and the number of
/// initial lists to wait for. `with_workloads` adds Services and workloads, which only default spread constraints need.
pub fn start(client: &Client, with_workloads: bool) -> (mpsc::Receiver<Update>, JoinSet<()>, usize) {
    let (sender, updates) = mpsc::channel(CHANNEL_CAPACITY);
    let mut tasks = JoinSet::new();
    macro_rules! watch {
        ($($resource:expr, $field_selector:expr, $update:expr;)*) => {
            $(
                let watching = follow(client.clone(), $resource, $field_selector, sender.clone(), $update);
                tasks.spawn(task::lasting(&format!("watch: {}", $resource.plural), watching));
            )*
        };
    }
    watch! {
        // Each row has a resource, a field selector, and the constructor of its `Update`.
        NODES, "", Update::Node;
        PODS, NOT_FINISHED, |delta| Update::Pod(Box::new(delta));
        NAMESPACES, "", Update::Namespace;
        BUDGETS, "", Update::DisruptionBudget;
        PERSISTENTVOLUMECLAIMS, "", Update::PersistentVolumeClaim;
        PERSISTENTVOLUMES, "", Update::PersistentVolume;
        STORAGECLASSES, "", Update::StorageClass;
        CSINODES, "", Update::CsiNode;
        CSIDRIVERS, "", Update::CsiDriver;
        CAPACITIES, "", Update::StorageCapacity;
        RESOURCESLICES, "", Update::ResourceSlice;
        DEVICECLASSES, "", Update::DeviceClass;
        RESOURCECLAIMS, "", Update::ResourceClaim;
    }
    if with_workloads {
        watch! {
            SERVICES, "", Update::Service;
            REPLICASETS, "", Update::ReplicaSet;
            STATEFULSETS, "", Update::StatefulSet;
            REPLICATIONCONTROLLERS, "", Update::ReplicationController;
        }
    }
    tasks.spawn(task::lasting("watch: devicetaintrules", follow_rules(client.clone(), sender)));
    let num_resources = tasks.len();
    (updates, tasks, num_resources)
}
