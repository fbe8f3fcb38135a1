//! Tests how much of a ResourceQuota an object uses, and which objects the scopes of a quota select.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::*;

/// Formats an object's usage as `name=amount` pairs in alphabetical order, without zero amounts and `count/` entries.
/// Also checks that `counted_resource` maps each name back to this resource.
fn usage(group: &str, plural: &str, object: &Value) -> String {
    let usage = object_usage(group, plural, object, Timestamp::UNIX_EPOCH);
    for name in usage.keys() {
        assert_eq!(counted_resource(name), Some((group, plural)), "{name}");
    }
    let amounts = usage.iter().filter(|(name, amount)| !name.starts_with("count/") && !amount.is_zero());
    amounts.map(|(name, amount)| format!("{name}={amount}")).collect::<Vec<_>>().join(" ")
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
    // Columns: the resource, the object, and its expected usage.
    let cases = [
        // The request peaks at 100m (sidecar) + 800m (init container). The limit and `example.com/x` peak while both
        // containers and the sidecar run.
        ("pods", pod, "cpu=900m limits.cpu=3 pods=1 requests.cpu=900m requests.example.com/x=6"),
        // A finished pod uses nothing.
        ("pods", finished, ""),
        (
            "pods",
            json!({"spec": {"resources": {"requests": {"memory": "1Gi"}}, "containers": []}}),
            "memory=1Gi pods=1 requests.memory=1Gi",
        ),
        ("services", service(json!({"type": "ClusterIP", "ports": ports})), "services=1"),
        ("services", service(json!({"type": "NodePort", "ports": ports})), "services=1 services.nodeports=2"),
        (
            "services",
            service(json!({"type": "LoadBalancer", "ports": ports})),
            "services=1 services.loadbalancers=1 services.nodeports=2",
        ),
        // Without automatic allocation, only the explicit node port counts.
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
        assert_eq!(usage("", plural, &object), expected, "{plural} {object}");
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
    // `gpu` is 2 plus the larger alternative (4). Mode `All` counts as 32, the maximum for one claim.
    let expected = "fpga.deviceclass.resource.k8s.io/devices=1 gpu.deviceclass.resource.k8s.io/devices=6 \
                    nic.deviceclass.resource.k8s.io/devices=32";
    assert_eq!(usage("resource.k8s.io", "resourceclaims", &claim), expected);
}

#[test]
fn scopes_match_pods() {
    let best_effort_with_deadline = json!({"spec": {"activeDeadlineSeconds": 5, "containers": []}});
    let burstable_high_priority =
        json!({"spec": {"priorityClassName": "high", "containers": [{"resources": {"requests": {"cpu": "1"}}}]}});
    let select = |operator: &str, values: Value| {
        json!({"spec": {"scopeSelector": {"matchExpressions": [
            {"scopeName": "PriorityClass", "operator": operator, "values": values}]}}})
    };
    let scope = |name: &str| json!({"spec": {"scopes": [name]}});
    // Columns: the quota, whether it matches the best-effort pod, and whether it matches the burstable pod.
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
    for (quota, matches_best_effort, matches_burstable) in cases {
        let of = |pod: &Value| in_scope(&quota, "", "pods", pod);
        assert_eq!(
            (of(&best_effort_with_deadline), of(&burstable_high_priority)),
            (matches_best_effort, matches_burstable),
            "{quota}"
        );
    }
}

#[test]
fn scopes_match_claims() {
    let quota = |operator: &str, values: Value| {
        json!({"spec": {"scopeSelector": {"matchExpressions": [
            {"scopeName": "VolumeAttributesClass", "operator": operator, "values": values}]}}})
    };
    let none = json!({});
    let gold = json!({"spec": {"volumeAttributesClassName": "gold"}});
    // This claim is changing from silver to gold, so it has both classes.
    let mut changing = gold.clone();
    changing["status"]["currentVolumeAttributesClassName"] = "silver".into();
    // The booleans say whether the quota matches the claims `[none, gold, changing]`.
    for (quota, expected) in [
        (quota("In", json!(["gold"])), [false, true, true]),
        (quota("In", json!(["silver"])), [false, false, true]),
        (quota("NotIn", json!(["gold"])), [true, false, true]),
        (quota("Exists", json!([])), [false, true, true]),
        (quota("DoesNotExist", json!([])), [true, false, false]),
        (json!({"spec": {"scopes": ["BestEffort"]}}), [false, false, false]),
    ] {
        let of = |claim: &Value| in_scope(&quota, "", "persistentvolumeclaims", claim);
        assert_eq!([of(&none), of(&gold), of(&changing)], expected, "{quota}");
    }
}

#[test]
fn limits_of_huge_pages_and_extended_resources_are_not_counted() {
    let amounts = json!({"hugepages-2Mi": "2Mi", "example.com/x": "1"});
    let pod = json!({"spec": {"containers": [{"resources": {"requests": amounts, "limits": amounts}}]}});
    assert_eq!(usage("", "pods", &pod), "hugepages-2Mi=2Mi pods=1 requests.example.com/x=1 requests.hugepages-2Mi=2Mi");
    assert_eq!(["limits.example.com/x", "example.com/x"].map(counted_resource), [None; 2]);
}

#[test]
fn a_reverted_expansion_counts_as_allocated() {
    let claim = json!({"spec": {"resources": {"requests": {"storage": "1Gi"}}},
        "status": {"allocatedResources": {"storage": "2Gi"}}});
    assert_eq!(usage("", "persistentvolumeclaims", &claim), "persistentvolumeclaims=1 requests.storage=2Gi");
}

#[test]
fn claims_use_the_extended_resources_of_their_classes() {
    let class = json!({"metadata": {"name": "gpu"}, "spec": {"extendedResourceName": "e.com/gpu"}});
    let implicit = "deviceclass.resource.kubernetes.io/gpu";
    // The name that the scheduler gives to the claim of pod `p` with UID `u`.
    let own = "p-extended-resources-u";
    // A device of the class can be requested under two resource names: `implicit` and `e.com/gpu`. The claim's 2
    // devices count under both, minus what is already charged to the claim's own unfinished pod. Columns: the claim's
    // name, the resource that the pod requests, the pod's phase, and the claim's usage of `[implicit, e.com/gpu]`.
    for (name, requested, phase, expected) in [
        (own, "e.com/gpu", "Pending", [2, 0]),
        (own, implicit, "Pending", [0, 2]),
        (own, "e.com/gpu", "Succeeded", [2, 2]),
        // A claim with another name is not the pod's own, so nothing is subtracted.
        ("p-extended-resources-forged", "e.com/gpu", "Pending", [2, 2]),
    ] {
        let pod = json!({"metadata": {"name": "p", "uid": "u"}, "status": {"phase": phase},
            "spec": {"containers": [{"resources": {"requests": {requested: "2"}}}]}});
        let claim = json!({"metadata": {"name": name, "annotations": {crate::devices::EXTENDED_CLAIM: "true"},
                                        "ownerReferences": [{"uid": "u", "controller": true}]},
            "spec": {"devices": {"requests": [{"exactly": {"deviceClassName": "gpu", "count": 2}}]}}});
        let used = extended_usage(&claim, [&class].into_iter(), Some(&pod), Timestamp::UNIX_EPOCH);
        let found = [implicit, "e.com/gpu"].map(|resource| used[&format!("requests.{resource}")].value());
        assert_eq!(found, expected, "{name} of a pod with {requested} that is {phase}");
    }
}

#[test]
fn a_resizing_pod_counts_the_larger_of_what_it_has_and_what_it_asks_for() {
    // Columns: the memory limit in the pod's spec, the limit in its status, and the limit that is counted.
    for (desired, held, expected) in [("8Ki", "90Mi", "90Mi"), ("90Mi", "8Ki", "90Mi"), ("8Ki", "8Ki", "8Ki")] {
        let pod = json!({"spec": {"containers": [{"resources": {"limits": {"memory": desired}}}]},
            "status": {"resources": {"limits": {"memory": held}}}});
        let used = object_usage("", "pods", &pod, Timestamp::UNIX_EPOCH);
        assert_eq!(used["limits.memory"].to_string(), expected, "{desired} {held}");
    }
}
