//! Checks the derived CustomResourceDefinitions, the patches of the status, and objects that cannot be decoded.

use api_types::CustomResource as _;
use controller_testing::schemas;
use serde_json::{Value, json};

use super::*;

#[test]
fn the_api_server_accepts_the_definitions() {
    schemas::assert_valid_definition(&Machine::definition());
    schemas::assert_valid_definition(&MachinePool::definition());
}

/// The API server stores all integers with 64 bits, so adding the format `int64` rejects no value that was valid
/// before. The previous release ignores an optional field that it does not know.
#[test]
fn the_definitions_differ_from_the_previous_release_only_in_integer_formats_and_optional_fields() {
    let differences =
        |previous: &str, current: Value| schemas::differences(&serde_json::from_str(previous).unwrap(), &current);
    let gains_format =
        |field: &str| format!(r#"schema.openAPIV3Schema.properties.status.properties.{field}.format: null -> "int64""#);
    let gains_field = |field: &str| {
        let path = format!("schema.openAPIV3Schema.properties.status.properties.provisioning.properties.{field}");
        let pointer = format!("/spec/versions/0/{}", path.replace('.', "/"));
        format!("{path}: null -> {}", Machine::definition().pointer(&pointer).unwrap())
    };
    assert_eq!(
        differences(include_str!("../fixtures/previous_machines.json"), Machine::definition()),
        [gains_format("inventory.properties.processors"), gains_field("eraseSeen"), gains_field("eraseSeenIn")]
    );
    assert_eq!(
        differences(include_str!("../fixtures/previous_machinepools.json"), MachinePool::definition()),
        [gains_format("machines"), gains_format("unhealthy")]
    );
}

/// Each part of the status is written as a merge patch, in which only a null removes a field.
#[test]
fn each_status_patch_has_only_its_own_fields_and_nulls_for_those_that_are_unset() {
    let operation =
        Operation { cause: Cause::Repair, step: OperationStep::Fenced, since: "t".into(), attempts: 1, erase: None };
    let fleet = json!({
        "phase": "", "nodeName": null, "pool": null, "controlPlane": false, "power": null, "conditions": [],
        "hardware": {"architecture": "", "cpu": "", "memory": ""},
        "lastOperation": {"cause": "Repair", "step": "Fenced", "since": "t", "attempts": 1, "erase": null},
    });
    assert_eq!(json!(FleetStatus { last_operation: Some(operation), ..FleetStatus::default() }), fleet);
    let provisioning = json!({
        "step": "Discovered", "since": "", "reason": "", "message": "", "address": null, "fingerprint": null,
        "awaitsNode": false, "hadNode": false, "erasing": null, "erasingOn": null, "spentOrders": [],
        "eraseSeen": null, "eraseSeenIn": null,
    });
    assert_eq!(json!(ProvisioningStatus::default()), provisioning);
    let inventory = json!({"model": "", "uuid": "", "processors": 0, "memoryBytes": 0, "cards": [], "disks": []});
    assert_eq!(json!(Inventory::default()), inventory);
}

#[test]
fn a_machine_of_a_later_release_keeps_its_identity_and_allows_no_action() {
    let spec = json!({"accepted": true, "erase": "disk", "macs": ["a"], "uuid": "u", "bmc": {"url": "ipmi://b"}});
    let status = json!({"controlPlane": true, "inventory": {"cards": [{"mac": "b"}]}});
    let known = json!({"metadata": {"name": "m", "labels": {"rack": "1"}}, "spec": spec, "status": status});
    let decoded = Machine::deserialize(&known).unwrap();
    assert!(decoded.decode_error.is_none() && decoded.spec.bmc.is_some() && decoded.status.fleet.control_plane);
    // Each patch sets an enum field to "Later", a value that only a later release knows.
    for patch in [
        json!({"spec": {"power": "Later"}}),
        json!({"status": {"provisioning": {"step": "Later"}}}),
        json!({"status": {"lastOperation": {"cause": "Later", "step": "Fenced", "since": "", "attempts": 0}}}),
    ] {
        let machine = Machine::deserialize(apimachinery::patch::merge(known.clone(), &patch).unwrap()).unwrap();
        assert!(machine.decode_error.is_some(), "{patch}");
        // Of the spec, only the MAC addresses and the UUID remain, and the Machine reads as paused.
        let macs = vec!["a".to_owned()];
        let uuid = Some("u".to_owned());
        assert_eq!(machine.spec, MachineSpec { paused: true, macs, uuid, ..MachineSpec::default() });
        assert_eq!((&machine.metadata, &machine.status), (&decoded.metadata, &decoded.status));
    }
}

#[test]
fn a_pool_of_a_later_release_keeps_only_its_selector() {
    // This release does not know the disk condition `bus`.
    let spec = json!({"selector": {"matchLabels": {"a": "b"}}, "repair": {}, "install": {"disk": {"bus": "later"}}});
    let pool = MachinePool::deserialize(json!({"spec": spec})).unwrap();
    assert!(pool.decode_error.is_some() && pool.spec.repair.is_none());
    assert_eq!(pool.spec.selector.match_labels["a"], "b");
}
