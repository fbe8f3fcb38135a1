//! Tests how PersistentVolumeClaims restrict scheduling, and how volumes are selected for them.

use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{BindingError, PodVolumes, SELECTED_NODE, WrittenVersions};
use crate::cache::Cache;
use crate::pod::Pod;
use crate::testing::{assign, cluster, node, pod, schedule};

fn read<T: DeserializeOwned>(object: Value) -> T {
    serde_json::from_value(object).unwrap()
}

/// Builds a cluster with the node n1 in zone a, the node n2 in zone b, and three StorageClasses: `local` has only
/// static volumes, `dynamic` provisions volumes in zone a, and `now` binds claims immediately.
fn storage() -> Cache {
    let zone =
        |zone: &'static str| move |n: &mut Value| n["metadata"]["labels"]["topology.kubernetes.io/zone"] = zone.into();
    let mut cache = cluster(&[node("n1", "4", zone("a")), node("n2", "4", zone("b"))]);
    let topologies = json!([{"matchLabelExpressions": [{"key": "topology.kubernetes.io/zone", "values": ["a"]}]}]);
    for (name, provisioner, mode, allowed) in [
        ("local", "kubernetes.io/no-provisioner", "WaitForFirstConsumer", json!([])),
        ("dynamic", "example.com/csi", "WaitForFirstConsumer", topologies),
        ("now", "example.com/csi", "Immediate", json!([])),
    ] {
        let class = json!({"metadata": {"name": name}, "provisioner": provisioner, "volumeBindingMode": mode,
                           "allowedTopologies": allowed});
        cache.volumes.set_class(name, Some(read(class)));
    }
    cache
}

/// Stores a claim for 5 GiB in the namespace `n`, after applying `change` to its JSON.
fn claim(cache: &mut Cache, name: &str, class: &str, change: impl Fn(&mut Value)) {
    let mut claim = json!({
        "metadata": {"namespace": "n", "name": name, "uid": name}, "status": {"phase": "Pending"},
        "spec": {"storageClassName": class, "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "5Gi"}}},
    });
    change(&mut claim);
    cache.volumes.set_claim(read(claim));
}

fn bound_to(volume: &'static str) -> impl Fn(&mut Value) {
    move |claim| {
        claim["spec"]["volumeName"] = volume.into();
        claim["metadata"]["annotations"] = json!({"pv.kubernetes.io/bind-completed": "yes"});
    }
}

/// Stores a volume of the class `local` that only the node `on` can use.
fn volume(cache: &mut Cache, name: &str, size: &str, on: &str, change: impl Fn(&mut Value)) {
    let terms = json!([{"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [on]}]}]);
    let mut volume = json!({
        "metadata": {"name": name, "resourceVersion": "1"}, "status": {"phase": "Available"},
        "spec": {"storageClassName": "local", "capacity": {"storage": size}, "accessModes": ["ReadWriteOnce"],
                 "nodeAffinity": {"required": {"nodeSelectorTerms": terms}}},
    });
    change(&mut volume);
    cache.volumes.set_volume(read(volume));
}

/// Builds a pod that mounts the claim.
fn claim_pod(name: &str, claim: &str) -> Pod {
    pod(name, |p| p["spec"]["volumes"] = json!([{"name": "v", "persistentVolumeClaim": {"claimName": claim}}]))
}

/// Tries to schedule a pod that mounts the claim, and returns the reason why that fails.
fn message(cache: &mut Cache, claim: &str) -> String {
    schedule(cache, &claim_pod("p", claim), &[]).unwrap_err().message()
}

#[test]
fn volume_messages_match_upstream() {
    let mut cache = storage();
    let head = "0/2 nodes are available:";
    assert_eq!(message(&mut cache, "none"), format!("{head} persistentvolumeclaim \"none\" not found."));
    claim(&mut cache, "now", "now", |_| {});
    assert_eq!(message(&mut cache, "now"), format!("{head} pod has unbound immediate PersistentVolumeClaims."));
    claim(&mut cache, "going", "local", |c| c["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into());
    assert_eq!(message(&mut cache, "going"), format!("{head} persistentvolumeclaim \"going\" is being deleted."));
    claim(&mut cache, "local", "local", |_| {});
    let nothing = "node(s) didn't find available persistent volumes to bind";
    assert_eq!(message(&mut cache, "local"), format!("{head} 2 {nothing}."));
    claim(&mut cache, "away", "local", bound_to("away"));
    let lost = "node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s)";
    assert_eq!(message(&mut cache, "away"), format!("{head} 2 {lost}."));
    // The volume now exists, but on a node that is not in the cluster.
    volume(&mut cache, "away", "5Gi", "n9", |_| {});
    assert_eq!(message(&mut cache, "away"), format!("{head} 2 node(s) didn't match PersistentVolume's node affinity."));
}

#[test]
fn a_bound_claim_selects_the_node() {
    let mut cache = storage();
    volume(&mut cache, "disk", "5Gi", "n2", |_| {});
    claim(&mut cache, "data", "local", bound_to("disk"));
    assert_eq!(schedule(&mut cache, &claim_pod("p", "data"), &[]).as_deref(), Ok("n2"));
}

#[test]
fn unbound_claims_get_the_smallest_volume_or_a_new_one() {
    let mut cache = storage();
    // `right` is the best match for 5 GiB. `held` and `gold` would be closer in size, but `held` is reserved for
    // another claim, and `gold` has a VolumeAttributesClass that the claim does not ask for.
    volume(&mut cache, "small", "1Gi", "n2", |_| {});
    volume(&mut cache, "large", "50Gi", "n2", |_| {});
    volume(&mut cache, "right", "6Gi", "n2", |_| {});
    volume(&mut cache, "held", "5Gi", "n2", |v| v["spec"]["claimRef"] = json!({"namespace": "n", "name": "other"}));
    volume(&mut cache, "gold", "5Gi", "n2", |v| v["spec"]["volumeAttributesClassName"] = "gold".into());
    claim(&mut cache, "data", "local", |_| {});
    claim(&mut cache, "new", "dynamic", |_| {});
    assert_eq!(schedule(&mut cache, &claim_pod("p", "data"), &[]).as_deref(), Ok("n2"));
    assert_eq!(schedule(&mut cache, &claim_pod("p", "new"), &[]).as_deref(), Ok("n1"), "only zone a is provisioned");

    let pod_volumes = |cache: &Cache, name: &str, on: &str| {
        let slot = cache.slot(on).unwrap();
        let claims = cache.volumes.pod_volume_claims(&claim_pod("p", name));
        cache.volumes.find_pod_volumes(&claims.delay_binding, &cache.node_info(slot).node)
    };
    let key = |name: &str| ("n".into(), name.into());
    let chosen = pod_volumes(&cache, "data", "n2").unwrap();
    assert_eq!(chosen, PodVolumes { static_bindings: vec![("right".into(), key("data"))], dynamic_provisions: vec![] });
    assert_eq!(
        pod_volumes(&cache, "new", "n1").unwrap(),
        PodVolumes { static_bindings: vec![], dynamic_provisions: vec![key("new")] }
    );

    // Assuming the choice reserves `right` in the cache, so a second claim gets the next larger volume.
    cache.volumes.assume(&chosen, "n2");
    claim(&mut cache, "second", "local", |_| {});
    let second = pod_volumes(&cache, "second", "n2").unwrap();
    assert_eq!(
        second,
        PodVolumes { static_bindings: vec![("large".into(), key("second"))], dynamic_provisions: vec![] }
    );

    let n2 = Arc::clone(&cache.node_info(cache.slot("n2").unwrap()).node);
    // The scheduler's write gave the volume the resource version 7. `check_bindings` returns true once the cache shows
    // that version and the bound claim, and fails if the volume loses its claimRef.
    let written = WrittenVersions { volumes: vec![7], claims: vec![] };
    let held_by = |claim: Value| {
        move |v: &mut Value| {
            v["metadata"]["resourceVersion"] = "7".into();
            v["spec"]["claimRef"] = claim.clone();
        }
    };
    assert_eq!(cache.volumes.check_bindings(&chosen, &written, &n2), Ok(false));
    volume(&mut cache, "right", "6Gi", "n2", held_by(json!({"namespace": "n", "name": "data", "uid": "data"})));
    assert_eq!(cache.volumes.check_bindings(&chosen, &written, &n2), Ok(false));
    claim(&mut cache, "data", "local", bound_to("right"));
    assert_eq!(cache.volumes.check_bindings(&chosen, &written, &n2), Ok(true));
    volume(&mut cache, "right", "6Gi", "n2", held_by(Value::Null));
    assert_eq!(cache.volumes.check_bindings(&chosen, &written, &n2), Err(BindingError::ClaimRefReset("right".into())));
}

#[test]
fn provisioning_is_checked_only_after_the_write_is_seen() {
    let mut cache = storage();
    let n1 = Arc::clone(&cache.node_info(cache.slot("n1").unwrap()).node);
    let chosen = PodVolumes { static_bindings: vec![], dynamic_provisions: vec![("n".into(), "new".into())] };
    let written = WrittenVersions { volumes: vec![], claims: vec![10] };
    volume(&mut cache, "here", "5Gi", "n1", |_| {});
    volume(&mut cache, "there", "5Gi", "n2", |_| {});
    let failed = || Err(BindingError::ProvisioningFailed("new".into()));
    // The scheduler's write gave the claim the resource version 10. Each row has the cached claim's version, its
    // selected node, its volume, and the expected result. `Ok(false)` means that the scheduler keeps waiting.
    for (version, selected, bound, expected) in [
        // The cache does not show the write yet.
        ("9", None, None, Ok(false)),
        // The volume has not been provisioned yet.
        ("10", Some("n1"), None, Ok(false)),
        // The selected node was removed or changed after the write.
        ("11", None, None, failed()),
        ("11", Some("n2"), None, failed()),
        // The claim's volume is not in the cache yet.
        ("11", Some("n1"), Some("unseen"), Ok(false)),
        (
            "11",
            Some("n1"),
            Some("there"),
            Err(BindingError::NodeAffinity { volume: "there".into(), node: "n1".into() }),
        ),
        ("11", Some("n1"), Some("here"), Ok(true)),
    ] {
        claim(&mut cache, "new", "dynamic", |c| {
            if let Some(volume) = bound {
                bound_to(volume)(c);
            }
            if let Some(node) = selected {
                c["metadata"]["annotations"][SELECTED_NODE] = node.into();
            }
            c["metadata"]["resourceVersion"] = version.into();
        });
        assert_eq!(cache.volumes.check_bindings(&chosen, &written, &n1), expected, "{version} {selected:?} {bound:?}");
    }
}

#[test]
fn new_volumes_need_free_capacity_if_their_driver_reports_capacity() {
    let mut cache = storage();
    let class = json!({"provisioner": "example.com/csi", "volumeBindingMode": "WaitForFirstConsumer"});
    cache.volumes.set_class("any", Some(read(class)));
    claim(&mut cache, "new", "any", |_| {});
    // The same pod spec is used throughout, so that a stale cached filter result would fail the test.
    let pod = claim_pod("p", "new");
    // Returns the chosen node, or else the error message.
    let outcome = |cache: &mut Cache| schedule(cache, &pod, &[]).unwrap_or_else(|error| error.message());
    // Publishes the free storage of a node as a CSIStorageCapacity.
    let offer = |cache: &mut Cache, node: &str, size: &str| {
        cache.volumes.set_capacity(&read(json!({"metadata": {"name": node}, "storageClassName": "any",
            "nodeTopology": {"matchLabels": {"kubernetes.io/hostname": node}}, "capacity": size})));
    };
    // Without a CSIDriver that reports capacity, the pod fits on n1 or n2.
    assert!(outcome(&mut cache).starts_with('n'));
    cache.volumes.set_driver("example.com/csi", Some(read(json!({"storageCapacity": true}))));
    assert_eq!(outcome(&mut cache), "0/2 nodes are available: 2 node(s) did not have enough free storage.");
    offer(&mut cache, "n2", "5Gi");
    assert_eq!(outcome(&mut cache), "n2");
    offer(&mut cache, "n1", "5Gi");
    offer(&mut cache, "n2", "4Gi");
    assert_eq!(outcome(&mut cache), "n1");

    // Both nodes now have enough storage. Once a node is assumed for the claim, other pods that mount the claim must go
    // to that node, even before the informer shows the selection.
    offer(&mut cache, "n2", "9Gi");
    let chosen = PodVolumes { static_bindings: vec![], dynamic_provisions: vec![("n".into(), "new".into())] };
    for node in ["n1", "n2"] {
        cache.volumes.assume(&chosen, node);
        assert_eq!(outcome(&mut cache), node);
    }
}

#[test]
fn the_node_with_the_most_free_storage_is_preferred() {
    // Each row has the storage of n1 and of n2, and the expected node.
    for (sizes, expected) in [(["6Gi", "50Gi"], "n2"), (["50Gi", "6Gi"], "n1")] {
        let mut cache = storage();
        let class = json!({"provisioner": "d", "volumeBindingMode": "WaitForFirstConsumer"});
        cache.volumes.set_class("any", Some(read(class)));
        cache.volumes.set_driver("d", Some(read(json!({"storageCapacity": true}))));
        claim(&mut cache, "new", "any", |_| {});
        // The claim `new` is scored by each node's CSIStorageCapacity, and `existing` by the size of each node's static
        // volume. The loop below gives a node's CSIStorageCapacity and its static volume the same size.
        claim(&mut cache, "existing", "local", |_| {});
        for (node, size) in ["n1", "n2"].into_iter().zip(sizes) {
            cache.volumes.set_capacity(&read(json!({"metadata": {"name": node}, "storageClassName": "any",
                "nodeTopology": {"matchLabels": {"kubernetes.io/hostname": node}}, "capacity": size})));
            volume(&mut cache, node, size, node, |_| {});
        }
        for claim in ["new", "existing"] {
            assert_eq!(schedule(&mut cache, &claim_pod("p", claim), &[]).as_deref(), Ok(expected), "{claim}");
        }
    }
}

#[test]
fn a_driver_can_keep_pods_from_nodes_that_lack_it() {
    let mut cache = storage();
    claim(&mut cache, "new", "dynamic", |_| {});
    volume(&mut cache, "v", "5Gi", "n1", |v| v["spec"]["csi"] = json!({"driver": "example.com/csi"}));
    claim(&mut cache, "bound", "local", bound_to("v"));
    let missing = "0/2 nodes are available: 2 example.com/csi CSI driver is not installed on the node.";
    // Each row has `preventPodSchedulingIfMissing`, the drivers on n1, and the expected node or message.
    for (prevents, drivers, expected) in
        [(false, json!([]), "n1"), (true, json!([]), missing), (true, json!([{"name": "example.com/csi"}]), "n1")]
    {
        cache.volumes.set_driver("example.com/csi", Some(read(json!({"preventPodSchedulingIfMissing": prevents}))));
        cache.volumes.set_limits("n1", Some(&read(json!({"spec": {"drivers": drivers}}))));
        for claim in ["new", "bound"] {
            assert_eq!(schedule(&mut cache, &claim_pod("p", claim), &[]).unwrap_or_else(|e| e.message()), expected);
        }
    }
}

#[test]
fn read_write_once_pod_and_volume_limits() {
    let mut cache = storage();
    let csi = |v: &mut Value| {
        v["spec"]["csi"] = json!({"driver": "d", "volumeHandle": v["metadata"]["name"]});
        v["spec"]["nodeAffinity"] = Value::Null;
    };
    for name in ["v1", "v2"] {
        volume(&mut cache, name, "5Gi", "", csi);
    }
    claim(&mut cache, "c1", "local", |c| {
        bound_to("v1")(c);
        c["spec"]["accessModes"] = json!(["ReadWriteOncePod"]);
    });
    claim(&mut cache, "c2", "local", bound_to("v2"));
    // The ReadWriteOncePod claim is in use, so no node can take a second pod that mounts it.
    assign(&mut cache, &claim_pod("first", "c1"), "n1");
    let once = "node has pod using PersistentVolumeClaim with the same name and ReadWriteOncePod access mode";
    assert_eq!(message(&mut cache, "c1"), format!("0/2 nodes are available: 2 {once}."));

    // n1 allows one volume of the driver, which the pod `first` already uses.
    let limits = json!({"spec": {"drivers": [{"name": "d", "allocatable": {"count": 1}}]}});
    cache.volumes.set_limits("n1", Some(&read(limits)));
    assert_eq!(schedule(&mut cache, &claim_pod("p", "c2"), &[]).as_deref(), Ok("n2"), "n1 is at its volume limit");
    let limits = json!({"spec": {"drivers": [{"name": "d", "allocatable": {"count": 0}}]}});
    cache.volumes.set_limits("n2", Some(&read(limits)));
    assert_eq!(message(&mut cache, "c2"), "0/2 nodes are available: 2 node(s) exceed max volume count.");
}
