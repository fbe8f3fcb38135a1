//! The life of a VolumeSnapshot, with and without upstream's snapshot-controller.
//!
//! The argument `"Delete"` is the reclaim policy of the StorageClass. `SHOP` and `OTHER` are namespaces.

use api_types::Object as _;
use controller_testing::simulate;
use serde_json::json;
use storage_api::{LocalSnapshot, LocalVolume};

use super::world::{CLAIM, OTHER, SEEDS, SHOP, World, claim, run_scenario};
use crate::controller::NAMESPACE;
use crate::controller::kinds::{Claim, Lease, SNAPSHOT_GROUP, VolumeSnapshot, VolumeSnapshotContent};
use crate::controller::snapshots::UPSTREAM_LEASE;

fn create_snapshot(world: &World, namespace: &str, name: &str) {
    let spec = json!({"source": {"persistentVolumeClaimName": CLAIM}});
    let snapshot = json!({"metadata": {"namespace": namespace, "name": name}, "spec": spec});
    world.cluster.create(VolumeSnapshot::RESOURCE, snapshot);
}

fn is_ready(world: &World, namespace: &str, name: &str) -> bool {
    world.cluster.get::<VolumeSnapshot>(namespace, name).unwrap().status.ready_to_use
}

#[test]
fn deleted_snapshots_leave_nothing_behind_with_or_without_the_upstream_controller() {
    // The controller under test handles snapshots only if upstream's controller is not running, that is, if upstream's
    // Lease has expired.
    for (renew_time, is_upstream_running) in
        [("2020-01-01T00:00:00.000000Z", false), ("2200-01-01T00:00:00.000000Z", true)]
    {
        simulate(SEEDS, async |cluster| {
            let metadata = json!({"namespace": NAMESPACE, "name": UPSTREAM_LEASE});
            cluster.create(Lease::RESOURCE, json!({"metadata": metadata, "spec": {"renewTime": renew_time}}));
            let world = &World::start(cluster, "Delete").await;
            world.create_bound_claim(SHOP).await;
            // `early` is deleted while it may still be in progress, and `late` only after everything has settled.
            create_snapshot(world, SHOP, "early");
            create_snapshot(world, SHOP, "late");
            // This namespace has no claim of that name.
            create_snapshot(world, OTHER, "late");
            world.run_for_a_while().await;
            cluster.delete(VolumeSnapshot::RESOURCE, SHOP, "early");
            world.settle().await;
            assert_eq!(is_ready(world, SHOP, "late"), !is_upstream_running);
            assert!(!is_ready(world, OTHER, "late"));

            // The data must be erased even if a user removes the finalizers.
            cluster.patch(VolumeSnapshot::RESOURCE, SHOP, "late", &json!({"metadata": {"finalizers": null}}));
            cluster.delete(VolumeSnapshot::RESOURCE, SHOP, "late");
            cluster.delete(VolumeSnapshot::RESOURCE, OTHER, "late");
            world.delete_claim();
            world.settle().await;
            let leftovers = [
                world.names::<VolumeSnapshot>(),
                world.names::<VolumeSnapshotContent>(),
                world.names::<LocalSnapshot>(),
                world.names::<Claim>(),
                world.data_of(SHOP),
            ];
            assert_eq!(leftovers.concat(), [""; 0]);
        });
    }
}

#[test]
fn a_deleted_snapshot_is_kept_while_a_claim_of_its_namespace_is_restored_from_it() {
    run_scenario("Delete", async |world| {
        let cluster = &world.cluster;
        world.create_bound_claim(SHOP).await;
        create_snapshot(world, SHOP, "nightly");
        cluster.wait_until("the snapshot is ready", || is_ready(world, SHOP, "nightly")).await;
        // A full node keeps the restore from finishing.
        world.disks.lock().full_node = "a";
        for namespace in [SHOP, OTHER] {
            let mut copy = claim(namespace, "copy");
            copy["spec"]["dataSource"] =
                json!({"apiGroup": SNAPSHOT_GROUP, "kind": "VolumeSnapshot", "name": "nightly"});
            cluster.create(Claim::RESOURCE, copy);
        }
        // The two LocalVolumes are the original and the copy in `SHOP`. The namespace `OTHER` has no such snapshot.
        cluster.wait_until("the copy has begun", || cluster.list::<LocalVolume>().len() == 2).await;
        cluster.delete(VolumeSnapshot::RESOURCE, SHOP, "nightly");
        world.settle().await;
        assert!(cluster.get::<VolumeSnapshot>(SHOP, "nightly").is_some());
        assert!(!cluster.list::<LocalSnapshot>()[0].metadata.is_terminating());
        cluster.delete(Claim::RESOURCE, SHOP, "copy");
        world.settle().await;
        assert_eq!([world.names::<VolumeSnapshot>(), world.names::<LocalSnapshot>()].concat(), [""; 0]);
    });
}
