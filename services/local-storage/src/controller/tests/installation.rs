//! Tests the installation of the CRDs ("definitions"), the StorageClass and the VolumeSnapshotClass: in a new cluster,
//! after an upgrade, and when they are removed again.
//!
//! `simulate` runs a test against a simulated API server that injects faults, once for each random seed in its range.
//! `create_basic_objects` creates namespaces, Nodes and a StorageClass that is not a default class. Its second argument
//! is the reclaim policy of that class.

use std::time::Duration;

use api_types::custom_resource::definition_name;
use api_types::{Meta as _, Object as _};
use client::resource::CUSTOMRESOURCEDEFINITIONS;
use controller::crd::{CustomResourceDefinition, MANAGED_BY};
use controller_testing::{Cluster, Faults, simulate};
use serde_json::{Value, json};
use storage_api::{FINALIZER, LocalVolume};

use super::schemas::previous_definitions;
use super::world::{NFS_ACCESS, SHOP, World, create_basic_objects};
use crate::NAME;
use crate::controller::kinds::{Namespace, StorageClass, VolumeSnapshot, VolumeSnapshotClass};
use crate::controller::{SnapshotController, clean_up, install, run};

/// The number of CRDs for Corten's own kinds. They come first in `install::definitions`.
const OWN_CRDS: usize = 3;
/// The number of CRDs including the three for snapshots.
const ALL_CRDS: usize = 6;

/// Runs the controller under faults for 20 simulated seconds, and then without them until it has nothing left to do.
async fn run_until_quiet(cluster: &Cluster, snapshot_controller: SnapshotController) {
    let waiting = async {
        tokio::time::sleep(Duration::from_secs(20)).await;
        // An informer waits up to three minutes before it looks again for a resource that was not served.
        cluster.settle(Duration::from_secs(240)).await;
    };
    tokio::select! {
        () = run(cluster.client(), snapshot_controller, NFS_ACCESS) => unreachable!(),
        () = waiting => {}
    }
}

fn count_definitions(cluster: &Cluster) -> usize {
    cluster.list::<CustomResourceDefinition>().len()
}

fn create_retained_volume(cluster: &Cluster, name: &str) -> Value {
    let spec = json!({"nodeName": "a", "persistentVolumeName": "gone", "sealed": false, "scheduledBackups": false});
    let volume = json!({"metadata": {"name": name, "finalizers": [FINALIZER]}, "spec": spec});
    Value::clone(&cluster.create(LocalVolume::RESOURCE, volume))
}

fn create_snapshot(cluster: &Cluster) {
    let spec = json!({"source": {"persistentVolumeClaimName": "data"}});
    cluster.create(VolumeSnapshot::RESOURCE, json!({"metadata": {"namespace": SHOP, "name": "kept"}, "spec": spec}));
}

#[test]
fn a_cluster_gets_its_definitions_and_one_default_class() {
    simulate(0..2, async |cluster| {
        create_basic_objects(cluster, "Delete");
        cluster.start_replicas(2, |client| run(client, SnapshotController::Enabled, NFS_ACCESS));
        let is_installed =
            || count_definitions(cluster) == ALL_CRDS && cluster.list::<VolumeSnapshotClass>().len() == 1;
        cluster.wait_until("everything is installed", is_installed).await;
        // A deleted CRD is installed again.
        cluster.delete(CUSTOMRESOURCEDEFINITIONS, "", &definition_name(LocalVolume::RESOURCE));
        // An informer may have missed both the creation and the deletion. The installer then notices only at its next
        // resync, which comes after five minutes.
        cluster.settle(Duration::from_secs(360)).await;
        World::new(cluster).settle().await;
        assert_eq!(count_definitions(cluster), ALL_CRDS);
        let classes = cluster.list::<StorageClass>();
        let defaults: Vec<&str> = classes.iter().filter(|class| class.is_default()).map(|class| class.name()).collect();
        // `local` is the class that the controller installs.
        assert_eq!(defaults, ["local"]);
        // The only other class is the test's own. Nothing limits a directory volume, so no class offers one by default.
        assert_eq!(classes.len(), 2);
    });
}

#[test]
fn an_upgrade_keeps_all_objects_and_stores_the_fields_that_the_previous_release_lacked() {
    simulate(0..3, async |cluster| {
        create_basic_objects(cluster, "Delete");
        for mut definition in previous_definitions() {
            definition["metadata"]["labels"] = json!({MANAGED_BY: NAME});
            // `backupRequest` is removed to stand for a new field that the controller does not write itself.
            let spec = "/spec/versions/0/schema/openAPIV3Schema/properties/spec/properties";
            definition.pointer_mut(spec).unwrap().as_object_mut().unwrap().remove("backupRequest");
            cluster.create(CUSTOMRESOURCEDEFINITIONS, definition);
        }
        let before = create_retained_volume(cluster, "kept");
        let stores_field = || {
            cluster.patch(LocalVolume::RESOURCE, "", "kept", &json!({"spec": {"backupRequest": "now"}}));
            cluster.get::<LocalVolume>("", "kept").unwrap().spec.backup_request.is_some()
        };
        assert!(!stores_field());
        run_until_quiet(cluster, SnapshotController::Enabled).await;
        let after = cluster.read(|objects| objects.get_json(LocalVolume::RESOURCE, "", "kept")).unwrap();
        // The controller only tells the volume which cluster it is in, and that it has no claim.
        let mut expected = before["spec"].clone();
        expected["clusterUid"] = cluster.get::<Namespace>("", "kube-system").unwrap().uid().into();
        expected["released"] = true.into();
        assert_eq!((after.uid(), &after["spec"]), (before.uid(), &expected));
        assert!(stores_field());
    });
}

#[test]
fn the_administrators_snapshot_definitions_are_never_changed() {
    simulate(0..1, async |cluster| {
        create_basic_objects(cluster, "Delete");
        let mut theirs = Vec::new();
        for mut definition in install::definitions(SnapshotController::Enabled).split_off(OWN_CRDS) {
            // Make the CRD differ from Corten's, so that an overwrite would be noticed.
            definition["spec"]["names"]["shortNames"] = json!([]);
            theirs.push(cluster.create(CUSTOMRESOURCEDEFINITIONS, definition));
        }
        for snapshot_controller in [SnapshotController::Enabled, SnapshotController::Disabled] {
            run_until_quiet(cluster, snapshot_controller).await;
            assert_eq!(cluster.list::<VolumeSnapshotClass>().len(), 1);
        }
        cluster.set_faults(Faults::NONE);
        clean_up(&cluster.client()).await.unwrap();
        // Sort by name, to match the order of the list from the API server.
        theirs.sort_by(|left, right| left.name().cmp(right.name()));
        assert_eq!(cluster.read(|objects| objects.list_json(CUSTOMRESOURCEDEFINITIONS)), theirs);
    });
}

#[test]
fn without_the_snapshot_controller_its_definitions_are_removed_once_they_are_unused() {
    simulate(0..2, async |cluster| {
        create_basic_objects(cluster, "Delete");
        run_until_quiet(cluster, SnapshotController::Enabled).await;
        create_snapshot(cluster);
        run_until_quiet(cluster, SnapshotController::Disabled).await;
        assert_eq!(count_definitions(cluster), ALL_CRDS);
        cluster.delete(VolumeSnapshot::RESOURCE, SHOP, "kept");
        run_until_quiet(cluster, SnapshotController::Disabled).await;
        assert_eq!(count_definitions(cluster), OWN_CRDS);
    });
}

#[test]
fn cleaning_up_keeps_only_the_groups_of_definitions_that_still_have_objects() {
    simulate(0..1, async |cluster| {
        cluster.set_faults(Faults::NONE);
        create_basic_objects(cluster, "Delete");
        run_until_quiet(cluster, SnapshotController::Enabled).await;
        // Corten's own CRDs are one group, and those for snapshots are another. Each group gets one object.
        create_retained_volume(cluster, "kept");
        create_snapshot(cluster);
        clean_up(&cluster.client()).await.unwrap();
        assert_eq!(count_definitions(cluster), ALL_CRDS);
        // Only the class that the test has created remains.
        assert_eq!(cluster.list::<StorageClass>().len(), 1);
        cluster.delete(VolumeSnapshot::RESOURCE, SHOP, "kept");
        clean_up(&cluster.client()).await.unwrap();
        assert_eq!(count_definitions(cluster), OWN_CRDS);
        cluster.patch(LocalVolume::RESOURCE, "", "kept", &json!({"metadata": {"finalizers": null}}));
        cluster.delete(LocalVolume::RESOURCE, "", "kept");
        clean_up(&cluster.client()).await.unwrap();
        assert_eq!(count_definitions(cluster), 0);
    });
}
