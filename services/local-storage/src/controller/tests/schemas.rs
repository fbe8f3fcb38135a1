//! Checks the controller's types against the schemas of their kinds, and the derived CRDs against the previous release.

use api_types::custom_resource::definition;
use api_types::{CustomResource as _, Object, Resource};
use controller_testing::schemas::{
    assert_fields_are_defined, assert_fields_exist, assert_valid_definition, differences,
};
use serde_json::{Value, json};
use storage_api::{LocalSnapshot, LocalVolume, StorageNode};

use crate::controller::kinds::{
    Claim, CsiDriver, CsiStorageCapacity, Lease, Namespace, Node, PersistentVolume, StorageClass, UnscheduledPod,
    VolumeSnapshot, VolumeSnapshotClass, VolumeSnapshotContent,
};
use crate::controller::{SnapshotController, install};

const PREVIOUS_LOCAL_VOLUME: &str = include_str!("../../../../../lib/machine/storage-api/fixtures/local_volume.yaml");
const PREVIOUS_STORAGE_NODE: &str = include_str!("../../../../../lib/machine/storage-api/fixtures/storage_node.yaml");

/// Returns the CRDs of LocalVolume, LocalSnapshot and StorageNode as the previous release installed them.
pub fn previous_definitions() -> [Value; 3] {
    let parse = |resource: Resource, yaml: &str| {
        let (fixture, _warnings) = apimachinery::yaml::parse(yaml.as_bytes()).unwrap();
        definition(resource, fixture)
    };
    [
        parse(LocalVolume::RESOURCE, PREVIOUS_LOCAL_VOLUME),
        // A LocalSnapshot has the same schema as a LocalVolume.
        parse(LocalSnapshot::RESOURCE, PREVIOUS_LOCAL_VOLUME),
        parse(StorageNode::RESOURCE, PREVIOUS_STORAGE_NODE),
    ]
}

#[test]
fn built_in_kinds_have_all_fields_that_the_controller_reads() {
    assert_fields_exist::<Claim>();
    assert_fields_exist::<CsiDriver>();
    assert_fields_exist::<CsiStorageCapacity>();
    assert_fields_exist::<Lease>();
    assert_fields_exist::<Namespace>();
    assert_fields_exist::<Node>();
    assert_fields_exist::<PersistentVolume>();
    assert_fields_exist::<StorageClass>();
    assert_fields_exist::<UnscheduledPod>();
}

#[test]
fn snapshot_kinds_have_all_fields_that_the_controller_reads() {
    fn check<T: Object>() {
        let definitions = install::definitions(SnapshotController::Enabled);
        let definition = definitions.iter().find(|definition| definition["spec"]["names"]["kind"] == T::RESOURCE.kind);
        assert_fields_are_defined::<T>(definition.unwrap());
    }
    check::<VolumeSnapshot>();
    check::<VolumeSnapshotContent>();
    check::<VolumeSnapshotClass>();
}

#[test]
fn the_derived_definitions_are_valid_and_only_add_to_those_of_the_previous_release() {
    let [volume, snapshot, storage_node] = previous_definitions();
    for (previous, mut derived) in [
        (volume, LocalVolume::definition()),
        (snapshot, LocalSnapshot::definition()),
        (storage_node, StorageNode::definition()),
    ] {
        assert_valid_definition(&derived);
        // The fixtures have no descriptions. `differences` ignores descriptions in the schema, but not in columns.
        for column in derived["spec"]["versions"][0]["additionalPrinterColumns"].as_array_mut().unwrap() {
            column.as_object_mut().unwrap().remove("description");
        }
        // Each entry is the end of a difference's path. All these additions are optional fields or harmless limits.
        let additions = [
            "backupsInUse",
            "bindRequested",
            "claimTemplate",
            "clusterUid",
            "generation",
            "recovered",
            "released",
            "replacedBy",
            "replacesGeneration",
            "retained",
            "ownership",
            "stillMounted",
            "orphans",
            "supportsRecovery",
            "comparedRevision",
            "observedGeneration.format",
            "claimRef.properties.namespace.maxLength",
            "claimRef.properties.name.maxLength",
            "claimRef.properties.uid.maxLength",
        ];
        let mut found = differences(&previous, &derived);
        found.retain(|difference| !additions.iter().any(|path| difference.contains(&format!(".{path}: null -> "))));
        assert_eq!(found, Vec::<String>::new());
    }
}

#[test]
fn no_status_that_a_node_can_write_makes_an_object_unreadable() {
    // The schema accepts these values, although 1e30 exceeds 64 bits, 2.0 is a float, and `../x` is no backup ID.
    let status = json!({"observedGeneration": 1e30, "bytes": 2.0, "backup": {"last": "../x", "sentBytes": 1e30}});
    let volume = json!({"metadata": {}, "spec": {"nodeName": "a"}, "status": status});
    let volume: LocalVolume = client::nulls::from_value(&volume).unwrap();
    // The float is read as an integer, and the invalid backup ID is dropped.
    assert_eq!((volume.status.bytes, volume.status.backup.last), (2, None));
    let status = json!({"disks": [{"totalBytes": 1e30, "availableBytes": 1.0}],
        "orphans": [{"bytes": 1e30, "ownership": {"generation": 2.0}}]});
    let node = json!({"metadata": {}, "spec": {"nodeName": "a"}, "status": status});
    let node: StorageNode = client::nulls::from_value(&node).unwrap();
    // A number that is too large saturates.
    assert_eq!((node.status.disks[0].total_bytes, node.status.disks[0].available_bytes), (u64::MAX, 1));
}
