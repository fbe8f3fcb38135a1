//! Tests that all volumes of a pod are placed on one node when some of its claims are copies (clones or restored
//! snapshots), which must be created on the node of their source.
//!
//! The claim `data` is on the node `a`. The tests play the scheduler, which selects the node `b` for every new claim.

use api_types::Object as _;
use serde_json::{Value, json};
use storage_api::{LocalVolume, SELECTED_NODE, StorageNode};

use super::world::{CLAIM, SHOP, World, claim, run_scenario};
use crate::controller::colocation::NODE_CONFLICT;
use crate::controller::kinds::{Claim, SNAPSHOT_GROUP, UnscheduledPod, VolumeSnapshot};

/// The `dataSource` of a claim that starts empty instead of as a copy.
const EMPTY: Value = Value::Null;

fn clone_of(name: &str) -> Value {
    json!({"kind": "PersistentVolumeClaim", "name": name})
}

fn from_snapshot() -> Value {
    json!({"apiGroup": SNAPSHOT_GROUP, "kind": "VolumeSnapshot", "name": "nightly"})
}

fn take_snapshot(world: &World, of: &str) {
    let spec = json!({"source": {"persistentVolumeClaimName": of}});
    let snapshot = json!({"metadata": {"namespace": SHOP, "name": "nightly"}, "spec": spec});
    world.cluster.create(VolumeSnapshot::RESOURCE, snapshot);
}

fn create_pod(world: &World, name: &str, claims: &[&str]) {
    let mut volumes = Vec::new();
    for claim in claims {
        // The claim of an ephemeral volume is named after the pod and the volume.
        volumes.push(match claim.strip_prefix(&format!("{name}-")) {
            Some(volume) => json!({"name": volume, "ephemeral": {"volumeClaimTemplate": {"spec": {}}}}),
            None => json!({"name": claim, "persistentVolumeClaim": {"claimName": claim}}),
        });
    }
    let pod = json!({"metadata": {"namespace": SHOP, "name": name}, "spec": {"volumes": volumes}});
    world.cluster.create(UnscheduledPod::RESOURCE, pod);
}

/// Creates a claim that the scheduler has sent to the node `b`.
fn create_claim(world: &World, name: &str, source: Value) {
    let mut claim = claim(SHOP, name);
    claim["metadata"]["annotations"][SELECTED_NODE] = "b".into();
    claim["spec"]["dataSource"] = source;
    world.cluster.create(Claim::RESOURCE, claim);
}

/// Returns the node of each claim's volume, or an empty string for a claim without one.
fn nodes_of<const N: usize>(world: &World, claims: [&str; N]) -> [String; N] {
    let volumes = world.cluster.list::<LocalVolume>();
    claims.map(|name| {
        let of_claim = volumes.iter().filter(|volume| volume.spec.claim_ref.name == name);
        // The node names are concatenated, so that an unexpected second volume fails the caller's assertion.
        of_claim.map(|volume| volume.spec.node_name.as_str()).collect()
    })
}

#[test]
fn new_claims_follow_a_copy_of_the_same_pod() {
    for source in [clone_of(CLAIM), from_snapshot()] {
        run_scenario("Delete", async |world| {
            world.create_bound_claim(SHOP).await;
            take_snapshot(world, CLAIM);
            create_claim(world, "copy", source.clone());
            // The copy may or may not be bound by the time that the other claims are handled.
            world.run_for_a_while().await;
            create_pod(world, "mover", &["copy", "cache", "mover-scratch"]);
            create_pod(world, "unrelated", &["own"]);
            for name in ["cache", "mover-scratch", "own"] {
                create_claim(world, name, EMPTY);
            }
            world.settle().await;
            assert_eq!(nodes_of(world, ["copy", "cache", "mover-scratch", "own"]), ["a", "a", "a", "b"]);
            assert!(!world.has_event(NODE_CONFLICT));
        });
    }
}

#[test]
fn a_claim_waits_for_the_source_of_a_copy_unless_another_pod_needs_it() {
    run_scenario("Delete", async |world| {
        world.create_bound_claim(SHOP).await;
        create_pod(world, "mover", &["copy", "cache"]);
        create_pod(world, "reader", &["copy", "shared"]);
        create_pod(world, "writer", &["shared"]);
        for (name, source) in [("copy", from_snapshot()), ("cache", EMPTY), ("shared", EMPTY)] {
            create_claim(world, name, source);
        }
        world.settle().await;
        assert_eq!(nodes_of(world, ["copy", "cache", "shared"]), ["", "", "b"]);
        take_snapshot(world, CLAIM);
        world.settle().await;
        assert_eq!(nodes_of(world, ["copy", "cache"]), ["a", "a"]);
    });
}

#[test]
fn a_claim_that_binds_immediately_follows_a_copy_too() {
    run_scenario("Delete", async |world| {
        world.create_bound_claim(SHOP).await;
        // The simulated agents report no disks. Give node `b` a disk, so that it is the node with the most free space.
        let disk = json!({"name": "DATA", "totalBytes": 1_u64 << 40, "availableBytes": 1_u64 << 40});
        world.cluster.patch(StorageNode::RESOURCE, "", "b", &json!({"status": {"disks": [disk]}}));
        create_pod(world, "mover", &["copy", "cache"]);
        for (name, source) in [("copy", clone_of(CLAIM)), ("cache", EMPTY), ("alone", EMPTY)] {
            let mut claim = claim(SHOP, name);
            claim["metadata"]["annotations"].as_object_mut().unwrap().remove(SELECTED_NODE);
            claim["spec"]["dataSource"] = source;
            world.cluster.create(Claim::RESOURCE, claim);
        }
        world.settle().await;
        assert_eq!(nodes_of(world, ["copy", "cache", "alone"]), ["a", "a", "b"]);
    });
}

#[test]
fn a_pod_can_have_a_new_claim_together_with_a_copy_of_it() {
    for source in [clone_of("original"), from_snapshot()] {
        run_scenario("Delete", async |world| {
            take_snapshot(world, "original");
            create_pod(world, "both", &["original", "copy"]);
            create_claim(world, "copy", source.clone());
            create_claim(world, "original", EMPTY);
            world.settle().await;
            assert_eq!(nodes_of(world, ["original", "copy"]), ["b", "b"]);
        });
    }
}

#[test]
fn sources_on_different_nodes_are_reported_and_hold_back_only_the_empty_claim() {
    run_scenario("Delete", async |world| {
        world.create_bound_claim(SHOP).await;
        create_claim(world, "far", EMPTY);
        create_pod(world, "torn", &["left", "right", "cache"]);
        for (name, source) in [("left", clone_of(CLAIM)), ("right", clone_of("far")), ("cache", EMPTY)] {
            create_claim(world, name, source);
        }
        world.settle().await;
        assert_eq!(nodes_of(world, ["left", "right", "cache"]), ["a", "b", ""]);
        let events = world.cluster.read(|objects| objects.list_json(client::resource::EVENTS));
        let event = events.iter().find(|event| event["reason"] == NODE_CONFLICT).unwrap();
        assert_eq!(event["involvedObject"]["name"], "torn");
        let message = event["message"].as_str().unwrap();
        assert!(message.contains("PVC left is tied to the node a, but PVC right to b"), "{message}");
    });
}

#[test]
fn a_claim_that_follows_a_copy_stays_on_a_full_node() {
    run_scenario("Delete", async |world| {
        world.create_bound_claim(SHOP).await;
        world.disks.lock().full_node = "a";
        create_pod(world, "mover", &["copy", "cache"]);
        create_claim(world, "copy", clone_of(CLAIM));
        create_claim(world, "cache", EMPTY);
        world.settle().await;
        let cache = world.cluster.get::<Claim>(SHOP, "cache").unwrap();
        assert_eq!(cache.selected_node(), Some("a"));
    });
}
