//! The life of a volume: provisioning, expansion, replacement and deletion.
//!
//! `run_scenario` takes the reclaim policy of the StorageClass, and runs a test several times with random faults on a
//! simulated cluster with the nodes `a` and `b`. Tests act on the claim in the namespace `SHOP`; `OTHER` is a second
//! namespace. `run_for_a_while` waits for a random time, and `Cluster::settle` suspends the faults and waits until
//! nothing changes any more. `World::settle` does the same after 20 more seconds with faults. `data_of` lists the
//! volumes that a namespace has on the nodes' disks.
//!
//! A *replacement* creates a LocalVolume named `new` on node `b`, which takes over the claim from the volume on node
//! `a`. It either restores a backup or moves the current data.

use api_types::Object as _;
use node_services::budget;
use serde_json::{Value, json};
use storage_api::{FINALIZER, LocalSnapshot, LocalVolume};

use super::world::{BACKUP, CLAIM, CLASS, OTHER, QUIET, SHOP, World, run_scenario};
use crate::controller::kinds::{Claim, Namespace, Node, PersistentVolume, StorageClass};

/// The source of a replacement that moves the current data instead of restoring a backup.
const MOVE: Value = Value::Null;

/// Returns true if the LocalVolume is closed to new pods, as it is while it is being replaced.
fn is_sealed(world: &World, name: &str) -> bool {
    world.cluster.get::<LocalVolume>("", name).unwrap().spec.sealed
}

#[test]
fn deleting_a_claim_at_any_time_leaves_nothing_and_does_not_affect_other_namespaces() {
    run_scenario("Delete", async |world| {
        world.create_claim(OTHER);
        world.create_claim(SHOP);
        world.run_for_a_while().await;
        world.delete_claim();
        world.settle().await;
        assert_eq!(world.data_of(SHOP), [""; 0]);
        assert_eq!(world.names::<LocalVolume>(), [world.bound_volume(OTHER).unwrap()]);
        assert_eq!(world.names::<PersistentVolume>().len(), 1);
    });
}

#[test]
fn retained_data_outlives_claim_and_volume() {
    run_scenario("Retain", async |world| {
        world.create_claim(SHOP);
        world.cluster.wait_until("the claim is bound", || world.bound_volume(SHOP).is_some()).await;
        world.cluster.delete(PersistentVolume::RESOURCE, "", &world.names::<PersistentVolume>()[0]);
        world.run_for_a_while().await;
        world.delete_claim();
        world.settle().await;
        assert_eq!(world.data_of(SHOP).len(), 1);
        assert_eq!(world.names::<PersistentVolume>(), [""; 0]);
    });
}

#[test]
fn a_node_without_space_gives_the_claim_back_to_the_scheduler() {
    run_scenario("Delete", async |world| {
        world.disks.lock().full_node = "a";
        world.create_claim(SHOP);
        world.settle().await;
        assert_eq!(world.cluster.get::<Claim>(SHOP, CLAIM).unwrap().selected_node(), None);
        assert_eq!(world.names::<LocalVolume>(), [""; 0]);
        assert!(world.has_event("ProvisioningFailed"));
    });
}

#[test]
fn copies_that_a_move_has_overtaken_do_not_hold_up_its_end() {
    run_scenario("Delete", async |world| {
        let old = world.create_bound_claim(SHOP).await;
        world.disks.lock().full_node = "a";
        let mut clone = super::world::claim(SHOP, "clone");
        clone["spec"]["dataSource"] = json!({"kind": Claim::RESOURCE.kind, "name": CLAIM});
        world.cluster.create(Claim::RESOURCE, clone);
        let spec = json!({"nodeName": "a", "source": {"volume": old}});
        world.cluster.create(LocalSnapshot::RESOURCE, json!({"metadata": {"name": "pending"}, "spec": spec}));
        world.settle().await;
        world.start_replacement(MOVE);
        world.settle().await;
        assert!(!world.names::<LocalVolume>().contains(&old));
        assert_ne!(world.cluster.get::<Claim>(SHOP, "clone").unwrap().spec.volume_name, "");
    });
}

/// Deleting the LocalVolume `new` aborts the move, unless the move has already completed.
#[test]
fn a_move_is_made_wholly_or_not_at_all() {
    for is_aborted in [false, true] {
        run_scenario("Delete", async |world| {
            world.create_bound_claim(SHOP).await;
            world.start_replacement(MOVE);
            world.run_for_a_while().await;
            if is_aborted {
                world.cluster.delete(LocalVolume::RESOURCE, "", "new");
            }
            world.settle().await;
            let bound = world.bound_volume(SHOP).unwrap();
            // Only an aborted move may leave the claim on the old volume. In any case, exactly one volume remains.
            assert!(bound == "new" || is_aborted);
            assert!(!is_sealed(world, &bound));
            assert_eq!(world.data_of(SHOP), [bound.as_str()]);
            assert_eq!(world.names::<LocalVolume>(), [bound]);
        });
    }
}

#[test]
fn a_restore_keeps_all_fields_of_the_persistent_volume_and_the_data_of_a_node_that_may_return() {
    run_scenario("Delete", async |world| {
        let cluster = &world.cluster;
        let old = world.create_bound_claim(SHOP).await;
        let name = world.names::<PersistentVolume>().remove(0);
        let metadata = json!({"labels": {"team": "red"}, "annotations": {"note": "kept"}});
        // The controller's own type for PersistentVolumes lacks this field of the spec, which must survive
        // nevertheless.
        let extra_fields = json!({"metadata": metadata, "spec": {"volumeAttributesClassName": "gold"}});
        cluster.patch(PersistentVolume::RESOURCE, "", &name, &extra_fields);
        let read_volume = || cluster.read(|objects| objects.get_json(PersistentVolume::RESOURCE, "", &name)).unwrap();
        let before = read_volume();
        cluster.delete(Node::RESOURCE, "", "a");
        cluster.settle(QUIET).await;
        assert!(world.has_event("VolumeUnreachable"));

        world.start_replacement(json!({"backup": BACKUP}));
        world.settle().await;
        assert_eq!(world.bound_volume(SHOP).as_deref(), Some("new"));
        let after = read_volume();
        let mut expected_spec = before["spec"].clone();
        expected_spec["csi"]["volumeHandle"] = "new".into();
        let node_name_pointer = "/nodeAffinity/required/nodeSelectorTerms/0/matchExpressions/0/values/0";
        *expected_spec.pointer_mut(node_name_pointer).unwrap() = "b".into();
        assert_eq!(after["spec"], expected_spec);
        for field in ["labels", "annotations", "finalizers"] {
            assert_eq!(after["metadata"][field], before["metadata"][field]);
        }

        world.delete_claim();
        world.settle().await;
        // The old data stays recorded, because only the missing node `a` can erase it.
        assert_eq!(world.data_of(SHOP), [old.as_str()]);
        assert_eq!(world.names::<LocalVolume>(), [old]);
    });
}

#[test]
fn the_quota_counts_the_actual_size_of_a_resized_volume() {
    run_scenario("Delete", async |world| {
        let name = world.create_bound_claim(SHOP).await;
        // The request is raised and then lowered. The volume may have grown to 9Gi in between, and cannot shrink.
        for size in ["9Gi", "2Gi"] {
            let request = json!({"spec": {"resources": {"requests": {"storage": size}}}});
            world.cluster.patch(Claim::RESOURCE, SHOP, CLAIM, &request);
            world.run_for_a_while().await;
        }
        world.settle().await;
        let volume_bytes = world.cluster.get::<LocalVolume>("", &name).unwrap().status.bytes;
        let quota_bytes = world.cluster.get::<Claim>(SHOP, CLAIM).unwrap().status.allocated_resources.bytes();
        assert!(quota_bytes == volume_bytes && volume_bytes >= 2 << 30, "{quota_bytes} for {volume_bytes}");
    });
}

/// Without `is_late`, the claim is deleted during the move. With `is_late`, the move completes, its LocalVolume is
/// deleted in an attempt to abort that comes too late, and then the claim is deleted. In both cases, the retained
/// PersistentVolume must point to data that pods can use.
#[test]
fn retained_data_stays_usable_if_the_claim_is_deleted_during_or_after_a_move() {
    for is_late in [false, true] {
        run_scenario("Retain", async |world| {
            world.create_bound_claim(SHOP).await;
            world.start_replacement(MOVE);
            if is_late {
                let is_moved = || world.bound_volume(SHOP).as_deref() == Some("new");
                world.cluster.wait_until("the volume has moved", is_moved).await;
                world.cluster.delete(LocalVolume::RESOURCE, "", "new");
                world.settle().await;
            }
            world.run_for_a_while().await;
            world.delete_claim();
            world.settle().await;
            let volume = world.cluster.list::<PersistentVolume>().remove(0);
            let kept = volume.local_volume_name().unwrap();
            assert!(!is_sealed(world, kept));
            // The target of the move stays as a recovered volume if it was complete when the claim was deleted.
            let is_recovered =
                |name: &str| world.cluster.get::<LocalVolume>("", name).is_some_and(|it| it.spec.recovered);
            let mut data = world.data_of(SHOP);
            data.retain(|name| name == kept || !is_recovered(name));
            assert_eq!(data, [kept]);
        });
    }
}

#[test]
fn a_node_outside_the_allowed_topologies_gets_no_volume() {
    run_scenario("Delete", async |world| {
        let elsewhere = json!([{"matchLabelExpressions": [{"key": "zone", "values": ["other"]}]}]);
        world.cluster.patch(StorageClass::RESOURCE, "", CLASS, &json!({"allowedTopologies": elsewhere}));
        world.create_claim(SHOP);
        world.settle().await;
        assert_eq!(world.data_of(SHOP), [""; 0]);
    });
}

#[test]
fn a_claim_whose_class_is_deleted_during_provisioning_leaves_no_data() {
    run_scenario("Delete", async |world| {
        world.create_claim(SHOP);
        world.cluster.wait_until("the node has created the data", || !world.data_of(SHOP).is_empty()).await;
        world.cluster.delete(StorageClass::RESOURCE, "", CLASS);
        world.settle().await;
        assert_eq!(world.data_of(SHOP), [""; 0]);
    });
}

#[test]
fn a_claim_over_its_namespaces_budget_waits_until_a_volume_is_gone() {
    run_scenario("Delete", async |world| {
        let cluster = &world.cluster;
        // A namespace's budget limits its number of volumes on each node. This label scales the budget, and its
        // smallest value allows five volumes.
        for namespace in [SHOP, OTHER] {
            let labels = json!({"metadata": {"labels": {budget::LABEL: "0.01"}}});
            cluster.patch(Namespace::RESOURCE, "", namespace, &labels);
        }
        for number in 0..5 {
            let spec = json!({"nodeName": "a", "claimRef": {"namespace": SHOP}, "persistentVolumeName": "retained"});
            let metadata = json!({"name": format!("retained-{number}"), "finalizers": [FINALIZER]});
            cluster.create(LocalVolume::RESOURCE, json!({"metadata": metadata, "spec": spec}));
        }
        world.settle().await;
        world.create_claim(SHOP);
        world.create_claim(OTHER);
        cluster.settle(QUIET).await;
        assert!(world.bound_volume(SHOP).is_none() && world.has_event(budget::REASON));
        assert!(world.bound_volume(OTHER).is_some());
        cluster.delete(LocalVolume::RESOURCE, "", "retained-0");
        world.settle().await;
        assert!(world.bound_volume(SHOP).is_some());
    });
}

#[test]
fn an_unreadable_local_volume_causes_no_erasure_and_blocks_no_provisioning() {
    run_scenario("Delete", async |world| {
        let cluster = &world.cluster;
        let name = world.create_bound_claim(SHOP).await;
        // The schema accepts any string as the ID of a backup, but the controller cannot parse this one.
        cluster.patch(LocalVolume::RESOURCE, "", &name, &json!({"spec": {"source": {"backup": "invalid"}}}));
        world.delete_claim();
        world.create_claim(OTHER);
        world.settle().await;
        let stored = cluster.read(|objects| objects.get_json(LocalVolume::RESOURCE, "", &name)).unwrap();
        // The controller has neither asked the node to erase the data (`spec.erase`) nor deleted the object.
        assert!(stored["spec"]["erase"] == false && stored["metadata"]["deletionTimestamp"].is_null());
        assert_eq!(world.names::<PersistentVolume>().len(), 2);
        assert_eq!(world.data_of(SHOP), [name.as_str()]);

        // No other volume is erased either, because the unreadable object might be an unfinished copy that needs that
        // volume as its source.
        let other = world.bound_volume(OTHER).unwrap();
        cluster.delete(Claim::RESOURCE, OTHER, CLAIM);
        world.settle().await;
        assert_eq!(world.data_of(OTHER), [other]);

        // Once the object is readable again, both volumes are erased.
        cluster.patch(LocalVolume::RESOURCE, "", &name, &json!({"spec": {"source": null}}));
        world.settle().await;
        assert!(world.data_of(SHOP).is_empty() && world.data_of(OTHER).is_empty());
    });
}
