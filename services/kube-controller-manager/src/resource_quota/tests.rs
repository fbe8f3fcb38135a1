use std::sync::Arc;

use apimachinery::quantity::Quantity;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::plan::{Charged, count, is_in_scopes, kinds};
use super::usage;

fn now() -> Timestamp {
    "2026-01-02T00:00:00Z".parse().unwrap()
}

fn text(usage: &usage::Usage) -> String {
    usage.iter().map(|(name, amount)| format!("{name}={amount}")).collect::<Vec<_>>().join(" ")
}

#[test]
fn usage_reflects_requests() {
    let container =
        |cpu: &str| json!({"resources": {"requests": {"cpu": cpu, "example.com/x": "2"}, "limits": {"cpu": "1"}}});
    let mut sidecar = container("100m");
    sidecar["restartPolicy"] = "Always".into();
    let pod = json!({"spec": {"containers": [container("200m"), container("300m")],
        "initContainers": [sidecar, container("800m")]}});
    let mut finished = pod.clone();
    finished["status"]["phase"] = "Succeeded".into();
    let service = |spec: Value| json!({"spec": spec});
    let ports = json!([{"port": 1}, {"port": 2, "nodePort": 30000}]);
    let claim = json!({"spec": {"storageClassName": "fast", "resources": {"requests": {"storage": "1Gi"}}}});
    let cases = [
        ("pods", pod, "cpu=900m limits.cpu=3 pods=1 requests.cpu=900m requests.example.com/x=6"),
        ("pods", finished, ""),
        (
            "pods",
            json!({"spec": {"resources": {"requests": {"memory": "1Gi"}}, "containers": []}}),
            "memory=1Gi pods=1 requests.memory=1Gi",
        ),
        ("services", service(json!({"type": "ClusterIP", "ports": ports})), "services=1 services.nodeports=0"),
        ("services", service(json!({"type": "NodePort", "ports": ports})), "services=1 services.nodeports=2"),
        (
            "services",
            service(json!({"type": "LoadBalancer", "ports": ports})),
            "services=1 services.loadbalancers=1 services.nodeports=2",
        ),
        (
            "services",
            service(json!({"type": "LoadBalancer", "allocateLoadBalancerNodePorts": false, "ports": ports})),
            "services=1 services.loadbalancers=1 services.nodeports=1",
        ),
        (
            "persistentvolumeclaims",
            claim,
            "fast.storageclass.storage.k8s.io/persistentvolumeclaims=1 \
             fast.storageclass.storage.k8s.io/requests.storage=1Gi persistentvolumeclaims=1 requests.storage=1Gi",
        ),
        ("secrets", json!({}), "secrets=1"),
    ];
    for (plural, object, expected) in cases {
        assert_eq!(text(&usage::of("", plural, &object, now())), expected, "{plural} {object}");
    }
}

#[test]
fn claims_use_devices_of_their_classes() {
    let claim = json!({"spec": {"devices": {"requests": [
        {"name": "a", "exactly": {"deviceClassName": "gpu", "allocationMode": "ExactCount", "count": 2}},
        {"name": "b", "exactly": {"deviceClassName": "nic", "allocationMode": "All"}},
        {"name": "c", "firstAvailable": [
            {"name": "x", "deviceClassName": "gpu", "allocationMode": "ExactCount", "count": 4},
            {"name": "y", "deviceClassName": "gpu", "allocationMode": "ExactCount", "count": 1},
            {"name": "z", "deviceClassName": "fpga", "allocationMode": "ExactCount", "count": 1}]}]}}});
    let expected = "fpga.deviceclass.resource.k8s.io/devices=1 gpu.deviceclass.resource.k8s.io/devices=6 \
                    nic.deviceclass.resource.k8s.io/devices=32";
    assert_eq!(text(&usage::of("resource.k8s.io", "resourceclaims", &claim, now())), expected);
    let quota = json!({"spec": {"hard": {"gpu.deviceclass.resource.k8s.io/devices": "5"}}});
    let found: Vec<String> = kinds(&quota).iter().map(|(group, plural)| format!("{group}/{plural}")).collect();
    assert_eq!(found, ["resource.k8s.io/resourceclaims"]);
}

#[test]
fn scopes_match_pods() {
    let ending = json!({"spec": {"activeDeadlineSeconds": 5, "containers": []}});
    let busy =
        json!({"spec": {"priorityClassName": "high", "containers": [{"resources": {"requests": {"cpu": "1"}}}]}});
    let select = |operator: &str, values: Value| {
        json!({"spec": {"scopeSelector": {"matchExpressions": [
            {"scopeName": "PriorityClass", "operator": operator, "values": values}]}}})
    };
    let scope = |name: &str| json!({"spec": {"scopes": [name]}});
    let cases = [
        (scope("Terminating"), true, false),
        (scope("NotTerminating"), false, true),
        (scope("BestEffort"), true, false),
        (scope("NotBestEffort"), false, true),
        (select("In", json!(["high"])), false, true),
        (select("NotIn", json!(["high"])), true, false),
        (select("Exists", json!([])), false, true),
        (json!({}), true, true),
    ];
    for (quota, first, second) in cases {
        let of = |pod: &Value| is_in_scopes(&quota, "", "pods", pod);
        assert_eq!((of(&ending), of(&busy)), (first, second), "{quota}");
    }
}

#[test]
fn status_is_recomputed_and_overrides_user_edits() {
    let mut quota =
        json!({"spec": {"hard": {"pods": "5", "count/deployments.apps": "1", "services": "2", "configmaps": "3"}}});
    let found: Vec<String> = kinds(&quota).iter().map(|(group, plural)| format!("{group}/{plural}")).collect();
    assert_eq!(found, ["/configmaps", "/pods", "/services", "apps/deployments"]);
    let of = |group: &str, plural: &str, count: usize| {
        (
            (group.to_owned(), plural.to_owned()),
            std::iter::repeat_with(|| Arc::new(json!({}))).take(count).collect::<Vec<_>>(),
        )
    };
    let objects = [of("", "pods", 2), of("apps", "deployments", 1), of("", "configmaps", 1)];
    let first = count(&quota, objects.clone(), None, now()).status.unwrap();
    assert_eq!(first["used"], json!({"pods": "2", "count/deployments.apps": "1", "services": "0", "configmaps": "1"}));
    quota["status"] = first;
    assert!(count(&quota, objects.clone(), None, now()).status.is_none(), "settled");
    quota["status"]["used"]["pods"] = "4".into();
    assert_eq!(count(&quota, objects.clone(), None, now()).status.unwrap()["used"]["pods"], "2");
    quota["status"]["used"]["pods"] = "2000m".into();
    assert!(count(&quota, objects.clone(), None, now()).status.is_none(), "the same amount");
}

/// Admission has charged a quota for objects that are not there yet.
#[test]
fn pending_charges_are_kept() {
    let quota = json!({"spec": {"hard": {"pods": "5"}}, "status": {"hard": {"pods": "5"}, "used": {"pods": "3"}}});
    let pod = json!({});
    let leaving = |at: &str| json!({"metadata": {"deletionTimestamp": at, "deletionGracePeriodSeconds": 0}});
    let counted = "2026-01-01T23:59:00Z";
    // (existing pods, deleted pods, expected usage)
    let cases = [
        ("two are on their way", vec![pod.clone()], 0, None, true),
        ("one of them, and one has gone", vec![pod.clone()], 1, Some("2"), true),
        ("all that is left is there", vec![pod.clone()], 2, Some("1"), false),
        ("more are there than were charged", vec![pod.clone(); 4], 0, Some("4"), false),
        ("one has left by itself", vec![pod.clone(), leaving("2026-01-01T23:59:30Z")], 0, Some("2"), true),
        ("that was known before", vec![pod, leaving("2026-01-01T23:58:30Z")], 0, None, true),
    ];
    for (case, pods, released, used, has_pending_charges) in cases {
        let released = usage::Usage::from([("pods".to_owned(), Quantity::from_value(released))]);
        let charged = Charged { released, counted: counted.parse().unwrap() };
        let pods = ((String::new(), "pods".to_owned()), pods.into_iter().map(Arc::new).collect::<Vec<_>>());
        let found = count(&quota, [pods], Some(charged), now());
        let status = found.status.map(|status| status["used"]["pods"].clone());
        assert_eq!((status, found.has_pending_charges), (used.map(Value::from), has_pending_charges), "{case}");
    }
}

#[test]
fn pods_past_grace_period_use_no_quota() {
    let quota = json!({"spec": {"hard": {"pods": "5", "count/pods": "5"}}});
    let pod = |deleted: &str| json!({"metadata": {"deletionTimestamp": deleted, "deletionGracePeriodSeconds": 30}});
    let cases = [
        ("not deleted", json!({}), "1", None),
        ("is ending", pod("2026-01-02T00:00:10Z"), "1", Some("2026-01-02T00:00:40Z")),
        ("may still end", pod("2026-01-01T23:59:30Z"), "1", Some("2026-01-02T00:00:00Z")),
        ("is stuck", pod("2026-01-01T23:59:29Z"), "0", None),
    ];
    for (case, pod, used, next) in cases {
        let found = count(&quota, [((String::new(), "pods".to_owned()), [Arc::new(pod)])], None, now());
        assert_eq!(found.status.unwrap()["used"], json!({"pods": used, "count/pods": "1"}), "{case}");
        assert_eq!(found.next, next.map(|then| then.parse().unwrap()), "{case}");
    }
}

#[test]
fn scopes_match_claims() {
    let quota = |operator: &str, values: Value| {
        json!({"spec": {"scopeSelector": {"matchExpressions": [
            {"scopeName": "VolumeAttributesClass", "operator": operator, "values": values}]}}})
    };
    let (none, gold) = (json!({}), json!({"spec": {"volumeAttributesClassName": "gold"}}));
    let mut changing = gold.clone();
    changing["status"]["currentVolumeAttributesClassName"] = "silver".into();
    for (quota, expected) in [
        (quota("In", json!(["gold"])), [false, true, true]),
        (quota("In", json!(["silver"])), [false, false, true]),
        (quota("NotIn", json!(["gold"])), [true, false, true]),
        (quota("Exists", json!([])), [false, true, true]),
        (quota("DoesNotExist", json!([])), [true, false, false]),
        (json!({"spec": {"scopes": ["BestEffort"]}}), [false, false, false]),
    ] {
        let of = |claim: &Value| is_in_scopes(&quota, "", "persistentvolumeclaims", claim);
        assert_eq!([of(&none), of(&gold), of(&changing)], expected, "{quota}");
    }
}
