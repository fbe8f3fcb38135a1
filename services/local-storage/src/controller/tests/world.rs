//! Simulates everything around the controller under test: two nodes with their disks, the volume binder and the
//! kubelet.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use api_types::{Meta as _, Object};
use controller_testing::{Cluster, Faults, Objects, simulate};
use parking_lot::Mutex;
use serde_json::{Value, json};
use storage_api::{DRIVER, FINALIZER, LocalVolume, SELECTED_NODE, StorageNode};

use super::nodes::{Disks, run_nodes};
use crate::controller::kinds::{
    Claim, Namespace, Node, PersistentVolume, STORAGE_PROVISIONER, StorageClass, VolumeSnapshotClass,
};
use crate::controller::{NfsAccess, SnapshotController, run};

pub const NFS_ACCESS: NfsAccess = NfsAccess::Allowed { trash_retention: Duration::ZERO };
/// The seeds for the random faults and delays. Each scenario runs once with each seed.
pub const SEEDS: Range<u64> = 0..4;
/// The time without changes after which the controller has nothing left to do.
pub const QUIET: Duration = Duration::from_secs(60);
/// The namespace in which a scenario acts.
pub const SHOP: &str = "shop";
/// A namespace with objects of the same names, which a scenario must not affect.
pub const OTHER: &str = "other";
/// The name of the claim in either namespace.
pub const CLAIM: &str = "data";
pub const CLASS: &str = "test";
/// The ID of the backup that every volume reports, in the form `node/namespace/claim/volume/time`.
pub const BACKUP: &str = "a/shop/data/v/20260101T000000Z";
/// The longest time that the simulated nodes, binder and kubelet take to react to a change.
const ACTOR_DELAY: Duration = Duration::from_secs(2);

pub struct World {
    pub cluster: Cluster,
    pub disks: Arc<Mutex<Disks>>,
}

/// Runs a scenario for each seed, in a cluster whose StorageClass has this reclaim policy. The controller is
/// running, but there are no claims yet.
pub fn run_scenario(reclaim_policy: &str, scenario: impl AsyncFn(&World)) {
    simulate(SEEDS, async |cluster| scenario(&World::start(cluster, reclaim_policy).await).await);
}

/// Creates the namespaces, the nodes `a` and `b`, and the class [`CLASS`].
pub fn create_basic_objects(cluster: &Cluster, reclaim_policy: &str) {
    for name in ["kube-system", SHOP, OTHER] {
        cluster.create(Namespace::RESOURCE, json!({"metadata": {"name": name}}));
    }
    for name in ["a", "b"] {
        create_node(cluster, name);
    }
    let class = json!({"metadata": {"name": CLASS}, "provisioner": DRIVER, "reclaimPolicy": reclaim_policy});
    cluster.create(StorageClass::RESOURCE, class);
}

pub fn create_node(cluster: &Cluster, name: &str) {
    let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
    cluster.create(Node::RESOURCE, json!({"metadata": {"name": name}, "status": status}));
}

/// Builds a claim for which the scheduler has chosen the node `a`.
pub fn claim(namespace: &str, name: &str) -> Value {
    let annotations = json!({SELECTED_NODE: "a", STORAGE_PROVISIONER: DRIVER});
    let spec = json!({"storageClassName": CLASS, "resources": {"requests": {"storage": "1Gi"}}});
    json!({"metadata": {"namespace": namespace, "name": name, "annotations": annotations}, "spec": spec})
}

impl World {
    /// Creates a world in which only the scenario acts.
    pub fn new(cluster: &Cluster) -> World {
        World { cluster: cluster.clone(), disks: Arc::default() }
    }

    /// Starts the simulated components and two replicas of the controller, and then turns fault injection on.
    pub async fn start(cluster: &Cluster, reclaim_policy: &str) -> World {
        create_basic_objects(cluster, reclaim_policy);
        let world = World::new(cluster);
        let disks = Arc::clone(&world.disks);
        cluster.add_invariant(move |objects| assert_bound_claims_have_data(objects, &disks.lock()));
        let disks = Arc::clone(&world.disks);
        cluster.add_actor(ACTOR_DELAY, move |cluster| run_nodes(cluster, &disks));
        cluster.add_actor(ACTOR_DELAY, run_binder);
        cluster.add_actor(ACTOR_DELAY, run_kubelet);
        // Faults are off during the installation, which has tests of its own.
        cluster.set_faults(Faults::NONE);
        cluster.start_replicas(2, |client| run(client, SnapshotController::Enabled, NFS_ACCESS));
        // The installation creates a StorageNode for each of the two nodes, and one VolumeSnapshotClass.
        let is_installed =
            || cluster.list::<StorageNode>().len() == 2 && cluster.list::<VolumeSnapshotClass>().len() == 1;
        cluster.wait_until("the controller has installed itself", is_installed).await;
        cluster.set_faults(Faults::ALL);
        world
    }

    pub fn create_claim(&self, namespace: &str) {
        self.cluster.create(Claim::RESOURCE, claim(namespace, CLAIM));
    }

    /// Creates the claim, and waits until its LocalVolume names a PersistentVolume. Returns the LocalVolume's name.
    pub async fn create_bound_claim(&self, namespace: &str) -> String {
        self.create_claim(namespace);
        let is_complete = || {
            let volume = self.bound_volume(namespace).and_then(|name| self.cluster.get::<LocalVolume>("", &name));
            volume.is_some_and(|volume| volume.spec.persistent_volume_name.is_some())
        };
        self.cluster.wait_until("the claim is bound", is_complete).await;
        self.bound_volume(namespace).unwrap()
    }

    /// Stops the agent of one node, and starts that of the other. An empty name starts both.
    pub fn set_stopped_node(&self, name: &'static str) {
        self.disks.lock().stopped_node = name;
        // The simulated nodes act only after a change of an object, so change an unrelated label to wake them.
        let label = self.cluster.random(usize::MAX).to_string();
        self.cluster.patch(Namespace::RESOURCE, "", OTHER, &json!({"metadata": {"labels": {"changed": label}}}));
    }

    pub fn delete_claim(&self) {
        assert!(self.cluster.delete(Claim::RESOURCE, SHOP, CLAIM));
    }

    /// Returns the name of the LocalVolume behind the claim of a namespace.
    pub fn bound_volume(&self, namespace: &str) -> Option<String> {
        self.cluster.read(|objects| local_volume_of(objects, &objects.get(namespace, CLAIM)?))
    }

    /// Creates the LocalVolume `new` on the node `b` to replace the claim's volume, as `cortenctl volumes` does.
    /// `source` names the backup to restore, or is null to move the current data.
    pub fn start_replacement(&self, source: Value) {
        let old_name = self.bound_volume(SHOP).unwrap();
        let mut spec = json!(self.cluster.get::<LocalVolume>("", &old_name).unwrap().spec);
        spec["nodeName"] = "b".into();
        spec["replaces"] = old_name.into();
        spec["source"] = source;
        spec["persistentVolumeName"] = Value::Null;
        spec["replacesGeneration"] = spec["generation"].take();
        let metadata = json!({"name": "new", "finalizers": [FINALIZER]});
        self.cluster.create(LocalVolume::RESOURCE, json!({"metadata": metadata, "spec": spec}));
    }

    /// Returns the IDs of all data that the nodes hold for a namespace, outside the trash.
    pub fn data_of(&self, namespace: &str) -> Vec<String> {
        let disks = self.disks.lock();
        let kept = disks.data.values().filter(|data| !data.is_in_trash && data.record.claim_ref.namespace == namespace);
        kept.map(|data| data.record.id.clone()).collect()
    }

    pub fn names<T: Object>(&self) -> Vec<String> {
        self.cluster.list::<T>().iter().map(|object| object.name().to_owned()).collect()
    }

    pub fn has_event(&self, reason: &str) -> bool {
        self.cluster.event_reasons().iter().any(|recorded| recorded == reason)
    }

    /// Lets everything run for a random time, so that the scenario's next action meets an arbitrary state.
    pub async fn run_for_a_while(&self) {
        self.cluster.sleep_up_to(Duration::from_secs(20)).await;
    }

    /// Lets everything run with faults for 20 seconds, and then without faults until nothing changes any more.
    pub async fn settle(&self) {
        tokio::time::sleep(Duration::from_secs(20)).await;
        self.cluster.settle(QUIET).await;
    }
}

fn local_volume_of(objects: &Objects, claim: &Claim) -> Option<String> {
    let volume = objects.get::<PersistentVolume>("", &claim.spec.volume_name)?;
    volume.local_volume_name().map(str::to_owned)
}

fn assert_bound_claims_have_data(objects: &Objects, disks: &Disks) {
    // A restored store can bind a claim to data that has been erased since the snapshot.
    if disks.is_store_restored {
        return;
    }
    for claim in objects.list::<Claim>() {
        if let Some(id) = local_volume_of(objects, &claim) {
            let has_data = disks.data.get(&id).is_some_and(|data| !data.is_in_trash);
            assert!(has_data, "the claim in {} has lost its data:\n{objects}", claim.namespace());
        }
    }
}

fn run_binder(cluster: &Cluster) {
    for volume in cluster.list::<PersistentVolume>() {
        bind_or_release(cluster, &volume);
    }
}

/// Binds a PersistentVolume to the claim that it names, or releases it if that claim is gone.
pub fn bind_or_release(cluster: &Cluster, volume: &PersistentVolume) {
    let reference = volume.spec.claim_ref.as_ref().unwrap();
    let claim = cluster.get::<Claim>(&reference.namespace, &reference.name);
    let claim = claim.filter(|claim| reference.uid.is_empty() || claim.uid() == reference.uid);
    let phase = if claim.is_some() { "Bound" } else { "Released" };
    if claim.is_some_and(|claim| claim.spec.volume_name.is_empty()) {
        let status = json!({"phase": "Bound", "capacity": volume.spec.capacity});
        let patch = json!({"spec": {"volumeName": volume.name()}, "status": status});
        cluster.patch(Claim::RESOURCE, &reference.namespace, &reference.name, &patch);
    }
    if volume.status.phase != phase {
        cluster.patch(PersistentVolume::RESOURCE, "", volume.name(), &json!({"status": {"phase": phase}}));
    }
}

/// Completes the expansions that the controller has handed to the kubelet.
fn run_kubelet(cluster: &Cluster) {
    for claim in cluster.list::<Claim>() {
        if claim.status.allocated_resource_statuses.storage == "NodeResizePending" {
            // A claim has no PersistentVolume for a moment while its volume is replaced.
            let Some(volume) = cluster.get::<PersistentVolume>("", &claim.spec.volume_name) else { continue };
            let status =
                json!({"capacity": volume.spec.capacity, "allocatedResourceStatuses": null, "conditions": null});
            cluster.patch(Claim::RESOURCE, claim.namespace(), claim.name(), &json!({"status": status}));
        }
    }
}
