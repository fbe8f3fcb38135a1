use std::sync::Arc;

use serde_json::{Value, json};

use super::plan::{Observed, Step, claim, default_class, volume};

fn a_volume(name: &str, size: &str, change: impl Fn(&mut Value)) -> Arc<Value> {
    let mut volume = json!({
        "metadata": {"name": name},
        "spec": {"capacity": {"storage": size}, "accessModes": ["ReadWriteOnce"], "storageClassName": "slow",
                 "persistentVolumeReclaimPolicy": "Retain"},
        "status": {"phase": "Available"},
    });
    change(&mut volume);
    Arc::new(volume)
}

fn a_claim(change: impl Fn(&mut Value)) -> Value {
    let mut claim = json!({
        "metadata": {"name": "c", "namespace": "n", "uid": "claim"},
        "spec": {"resources": {"requests": {"storage": "1Gi"}}, "accessModes": ["ReadWriteOnce"], "storageClassName": "slow"},
        "status": {"phase": "Pending"},
    });
    change(&mut claim);
    claim
}

fn decide(of: &Value, volumes: &[Arc<Value>], class: Option<Value>) -> Vec<Step> {
    claim(of, &Observed { volumes, class: class.as_ref(), default_class: None })
}

/// The volume that the first step binds, or the reason of the event.
fn outcome(steps: &[Step]) -> String {
    steps
        .iter()
        .find_map(|step| match step {
            Step::Volume(volume) => Some(volume["metadata"]["name"].as_str().unwrap().to_owned()),
            Step::ClaimEvent(_, reason, _) => Some((*reason).to_owned()),
            _ => None,
        })
        .unwrap_or_default()
}

#[test]
fn selects_smallest_matching_volume() {
    let held = |uid: &'static str| {
        move |v: &mut Value| v["spec"]["claimRef"] = json!({"name": "c", "namespace": "n", "uid": uid})
    };
    let other = |field: &'static str, value: Value| move |v: &mut Value| v["spec"][field] = value.clone();
    let one = |v: Arc<Value>| vec![v];
    let cases = [
        ("smallest", vec![a_volume("big", "5Gi", |_| {}), a_volume("small", "2Gi", |_| {})], "small"),
        ("held for it", vec![a_volume("small", "2Gi", |_| {}), a_volume("held", "5Gi", held(""))], "held"),
        ("held for an earlier one", one(a_volume("v", "2Gi", held("earlier"))), "ProvisioningFailed"),
        ("too small", one(a_volume("v", "1Mi", |_| {})), "ProvisioningFailed"),
        ("other class", one(a_volume("v", "2Gi", other("storageClassName", json!("fast")))), "ProvisioningFailed"),
        ("other mode", one(a_volume("v", "2Gi", other("volumeMode", json!("Block")))), "ProvisioningFailed"),
        (
            "other access",
            one(a_volume("v", "2Gi", other("accessModes", json!(["ReadOnlyMany"])))),
            "ProvisioningFailed",
        ),
        (
            "other attributes",
            one(a_volume("v", "2Gi", other("volumeAttributesClassName", json!("a")))),
            "ProvisioningFailed",
        ),
        ("held, but too small", one(a_volume("v", "1Mi", held("claim"))), "ProvisioningFailed"),
        ("released", one(a_volume("v", "2Gi", |v| v["status"]["phase"] = "Released".into())), "ProvisioningFailed"),
        ("going", one(a_volume("v", "2Gi", |v| v["metadata"]["deletionTimestamp"] = "t".into())), "ProvisioningFailed"),
    ];
    let class = json!({"provisioner": "kubernetes.io/no-provisioner"});
    for (case, volumes, expected) in cases {
        assert_eq!(outcome(&decide(&a_claim(|_| {}), &volumes, Some(class.clone()))), expected, "{case}");
    }
    let picky = a_claim(|c| c["spec"]["selector"] = json!({"matchLabels": {"disk": "ssd"}}));
    assert_eq!(outcome(&decide(&picky, &[a_volume("v", "2Gi", |_| {})], Some(class))), "ProvisioningFailed");
}

#[test]
fn delayed_binding_and_provisioning() {
    let waits = json!({"provisioner": "example.com/disk", "volumeBindingMode": "WaitForFirstConsumer"});
    let free = [a_volume("free", "2Gi", |_| {})];
    let selected = a_claim(|c| c["metadata"]["annotations"] = json!({"volume.kubernetes.io/selected-node": "a"}));
    assert_eq!(outcome(&decide(&a_claim(|_| {}), &free, Some(waits.clone()))), "WaitForFirstConsumer");
    assert_eq!(outcome(&decide(&selected, &free, Some(waits))), "ExternalProvisioning", "its volume is being made");

    let steps = decide(&a_claim(|_| {}), &[], Some(json!({"provisioner": "example.com/disk"})));
    let annotated = |s: &Step| {
        matches!(s, Step::Claim(c)
        if c["metadata"]["annotations"]["volume.kubernetes.io/storage-provisioner"] == "example.com/disk")
    };
    assert!(steps.iter().any(annotated));
    assert_eq!(outcome(&steps), "ExternalProvisioning");
    assert_eq!(outcome(&decide(&a_claim(|_| {}), &[], None)), "ProvisioningFailed");
}

#[test]
fn partial_bindings_are_completed() {
    let mut volumes = vec![a_volume("v", "2Gi", |_| {})];
    let mut pvc = a_claim(|_| {});
    let class = json!({"provisioner": "kubernetes.io/no-provisioner"});
    let mut writes = Vec::new();
    for _ in 0..10 {
        let steps = decide(&pvc, &volumes, Some(class.clone()));
        // Crash after every single write: only the first step is done.
        let Some(step) = steps.into_iter().find(|s| !matches!(s, Step::EnqueueClaim(_))) else { break };
        match step {
            Step::Volume(new) | Step::VolumeStatus(new) => volumes[0] = Arc::new(new),
            Step::Claim(new) | Step::ClaimStatus(new) => pvc = new,
            other => panic!("{other:?}"),
        }
        writes.push(());
    }
    assert_eq!(writes.len(), 4);
    assert_eq!((&pvc["status"]["phase"], &volumes[0]["status"]["phase"]), (&json!("Bound"), &json!("Bound")));
    assert_eq!((&pvc["spec"]["volumeName"], &pvc["status"]["capacity"]["storage"]), (&json!("v"), &json!("2Gi")));
    assert_eq!(volumes[0]["spec"]["claimRef"]["uid"], "claim");
    assert!(volume(&volumes[0], Some(&pvc)).is_empty(), "settled");

    let lost = decide(&pvc, &[], Some(class.clone()));
    assert_eq!(outcome(&lost), "ClaimLost");
    let Step::ClaimStatus(lost) = &lost[0] else { panic!("{lost:?}") };
    assert_eq!(lost["status"], json!({"phase": "Lost"}));

    // A volume of the same name takes its place.
    let again = a_volume("v", "3Gi", |v| v["spec"]["claimRef"] = volumes[0]["spec"]["claimRef"].clone());
    let steps = decide(lost, &[again], Some(class));
    let Some(Step::ClaimStatus(found)) = steps.last() else { panic!("{steps:?}") };
    assert_eq!((&found["status"]["phase"], &found["status"]["capacity"]["storage"]), (&json!("Bound"), &json!("3Gi")));
}

#[test]
fn volumes_follow_their_claims() {
    let held = |uid: &'static str| {
        a_volume("v", "2Gi", move |v| {
            v["spec"]["claimRef"] = json!({"name": "c", "namespace": "n", "uid": uid});
            v["status"] = json!({});
        })
    };
    let phase = |steps: Vec<Step>| {
        steps.into_iter().find_map(|s| match s {
            Step::VolumeStatus(v) => Some(v["status"]["phase"].as_str().unwrap().to_owned()),
            _ => None,
        })
    };
    let named = |name: &'static str| a_claim(move |c| c["spec"]["volumeName"] = name.into());
    assert_eq!(phase(volume(&a_volume("v", "1Gi", |v| v["status"] = json!({})), None)).as_deref(), Some("Available"));
    assert_eq!(phase(volume(&held(""), None)).as_deref(), Some("Available"));
    assert_eq!(phase(volume(&held("claim"), Some(&named("v")))).as_deref(), Some("Bound"));
    assert_eq!(phase(volume(&held("claim"), None)).as_deref(), Some("Released"));
    assert_eq!(phase(volume(&held("earlier"), Some(&named("v")))).as_deref(), Some("Released"));
    assert!(matches!(&volume(&held("claim"), Some(&named("")))[0], Step::EnqueueClaim(key) if key == "n/c"));
    let let_go = volume(&held("claim"), Some(&named("other")));
    assert!(matches!(&let_go[0], Step::Volume(v) if v["spec"]["claimRef"].get("uid").is_none()));
    let mut gone = Value::clone(&held("claim"));
    gone["spec"]["persistentVolumeReclaimPolicy"] = "Delete".into();
    assert_eq!(phase(volume(&gone, None)).as_deref(), Some("Failed"));
    gone["spec"]["csi"] = json!({});
    assert_eq!(phase(volume(&gone, None)).as_deref(), Some("Released"));
    gone["metadata"]["annotations"] = json!({"pv.kubernetes.io/provisioned-by": "example.com/disk"});
    assert_eq!(phase(volume(&gone, Some(&named("other")))).as_deref(), Some("Released"), "a surplus volume");
}

#[test]
fn default_class_is_assigned_retroactively() {
    let class = |name: &str, created: &str, default: &str| {
        let annotations = json!({"storageclass.kubernetes.io/is-default-class": default});
        Arc::new(json!({"metadata": {"name": name, "creationTimestamp": created, "annotations": annotations}}))
    };
    let all =
        [class("old", "1", "true"), class("b", "2", "true"), class("a", "2", "true"), class("none", "3", "false")];
    let default = default_class(&all);
    assert_eq!(default, Some("a"), "the newest, then by name");
    assert_eq!(default_class(&all[3..]), None);

    let without = |value: Value| a_claim(|c| c["spec"]["storageClassName"] = value.clone());
    let given = |of: &Value, volumes: &[Arc<Value>]| {
        let steps = claim(of, &Observed { volumes, class: None, default_class: default });
        steps.into_iter().find_map(|step| match step {
            Step::Claim(claim) => Some(claim["spec"]["storageClassName"].clone()),
            _ => None,
        })
    };
    let plain = a_volume("plain", "2Gi", |v| v["spec"]["storageClassName"] = "".into());
    assert_eq!(given(&without(Value::Null), &[]), Some(json!("a")));
    assert_eq!(given(&without(Value::Null), &[plain]), None, "a matching volume without a class takes precedence");
    assert_eq!(given(&without(json!("")), &[]), None, "an empty class opts out of the default");
    assert_eq!(given(&without(json!("slow")), &[]), None);
}
