//! Reduces the informer caches, which dominate memory in a cluster with tens of thousands of pods.
//!
//! Cached Pods, Nodes, ConfigMaps, Secrets, custom resources and their definitions keep only the fields that
//! controllers read. They must never be written back in an update: patch them, or read them from the server first.
//!
//! The resources in [`COMPACT`] are cached as JSON text, and a read of one at rest decodes a tree. Search them through
//! [`crate::index`], or else with `Informer::iter` or `iter_namespace`, so that only the matches are trees at once.

use apimachinery::field_mask::FieldMask::{self, Except, Keep, Only, Skip};
use apimachinery::field_mask::METADATA;
use apimachinery::tree;
use client::Resource;
use client::resource::{
    CONFIGMAPS, DEPLOYMENTS, ENDPOINTS, ENDPOINTSLICES, LEASES, NODES, PODS, REPLICASETS, SECRETS, SERVICEACCOUNTS,
    SERVICES,
};
use serde_json::{Map, Value};

use crate::resource::{CONTROLLERREVISIONS, JOBS, STATEFULSETS};

/// Resources cached as JSON text. They are numerous, and most objects are read only when they change.
pub const COMPACT: [Resource<'static>; 13] = [
    CONFIGMAPS,
    CONTROLLERREVISIONS,
    DEPLOYMENTS,
    ENDPOINTS,
    ENDPOINTSLICES,
    JOBS,
    LEASES,
    PODS,
    REPLICASETS,
    SECRETS,
    SERVICEACCOUNTS,
    SERVICES,
    STATEFULSETS,
];

/// The ConfigMap whose key `since` holds the date on which the API server began tracking the use of legacy tokens.
pub const LEGACY_TOKEN_TRACKING: &str = "kube-apiserver-legacy-service-account-token-tracking";

const CONTAINER: FieldMask = Only(&[("name", Keep), ("ports", Keep), ("resources", Keep), ("restartPolicy", Keep)]);
const CONTAINER_STATUS: FieldMask =
    Only(&[("name", Keep), ("ready", Keep), ("restartCount", Keep), ("state", Keep), ("lastState", Keep)]);
const POD_SPEC: FieldMask = Only(&[
    ("nodeName", Keep),
    ("affinity", Keep),
    ("tolerations", Keep),
    ("volumes", Keep),
    ("containers", CONTAINER),
    ("initContainers", CONTAINER),
    ("resources", Keep),
    ("overhead", Keep),
    ("hostname", Keep),
    ("subdomain", Keep),
    ("priorityClassName", Keep),
    ("activeDeadlineSeconds", Keep),
    ("resourceClaims", Keep),
]);
const POD_STATUS: FieldMask = Except(&[
    ("containerStatuses", CONTAINER_STATUS),
    ("initContainerStatuses", CONTAINER_STATUS),
    ("ephemeralContainerStatuses", Skip),
    ("allocatedResources", Skip),
    ("hostIPs", Skip),
    ("qosClass", Skip),
    ("observedGeneration", Skip),
]);
/// The fields about placement, resources, addresses and termination.
const POD: FieldMask = Except(&[METADATA, ("spec", POD_SPEC), ("status", POD_STATUS)]);
/// The image list is most of a Node.
const NODE: FieldMask =
    Except(&[METADATA, ("status", Except(&[("images", Skip), ("features", Skip), ("runtimeHandlers", Skip)]))]);

/// Returns the mask of a resource, if it has one. [`of`] then drops what depends on values.
pub fn mask(resource: Resource<'_>) -> Option<&'static FieldMask> {
    [(PODS, &POD), (NODES, &NODE)].into_iter().find_map(|(kind, mask)| (kind == resource).then_some(mask))
}

/// Reduces a pod as its informer does.
#[cfg(test)]
pub fn cached_pod(whole: &Value) -> Value {
    let mut cached = POD.decode(whole.to_string().as_bytes()).unwrap();
    pod(&mut cached);
    cached
}

/// Returns the trim function of a resource, if it has one.
pub fn of(resource: Resource<'_>) -> Option<fn(&mut Value)> {
    if resource.group.contains('.') && !resource.group.ends_with(".k8s.io") {
        return Some(custom_resource);
    }
    if (resource.group, resource.plural) == ("apiextensions.k8s.io", "customresourcedefinitions") {
        return Some(definition);
    }
    [(PODS, pod as fn(&mut Value)), (CONFIGMAPS, config_map), (SECRETS, secret)]
        .into_iter()
        .find_map(|(kind, trim)| (kind == resource).then_some(trim))
}

fn pod(pod: &mut Value) {
    if let Some(spec) = pod["spec"].as_object_mut() {
        if let Some(volumes) = spec.get_mut("volumes").and_then(Value::as_array_mut) {
            // Only the kubelet handles these volume types.
            let local = ["projected", "configMap", "secret", "emptyDir", "downwardAPI", "hostPath", "image"];
            volumes.retain(|volume| local.iter().all(|kind| volume.get(kind).is_none()));
        }
        for containers in ["containers", "initContainers"] {
            each(spec, containers, |container| {
                if let Some(ports) = container.get_mut("ports").and_then(Value::as_array_mut) {
                    // Container ports are needed only to resolve named target ports.
                    ports.retain(|port| port.get("name").is_some());
                }
                without_empty(container);
            });
        }
        without_empty(spec);
    }
    let terminating = tree::has(&pod["metadata"], "deletionTimestamp");
    let may_be_resized = apimachinery::meta::generation(pod) > 1;
    if let Some(status) = pod["status"].as_object_mut() {
        if !may_be_resized {
            status.remove("resources");
        }
        if let Some(conditions) = status.get_mut("conditions").and_then(Value::as_array_mut) {
            let internal = ["PodReadyToStartContainers", "Initialized", "ContainersReady", "PodScheduled"];
            conditions.retain(|condition| internal.iter().all(|kind| condition["type"] != *kind));
        }
        for statuses in ["containerStatuses", "initContainerStatuses"] {
            each(status, statuses, |container| {
                for state in ["state", "lastState"] {
                    // Controllers read how a container ended, and whether those of a terminating pod still run.
                    if !terminating && container.get(state).is_some_and(|state| state.get("terminated").is_none()) {
                        container.remove(state);
                    }
                }
            });
        }
    }
}

/// Drops the data, which can be a megabyte, except from the ConfigMaps that controllers read.
fn config_map(map: &mut Value) {
    let read =
        ["kube-root-ca.crt", "cluster-info", LEGACY_TOKEN_TRACKING].iter().any(|name| map["metadata"]["name"] == *name);
    if let Some(fields) = map.as_object_mut().filter(|_| !read) {
        fields.remove("data");
        fields.remove("binaryData");
    }
}

/// Drops the data of all Secrets except bootstrap and service account tokens.
fn secret(secret: &mut Value) {
    let kind = tree::str_at(secret, &["type"]);
    let read = ["bootstrap.kubernetes.io/token", "kubernetes.io/service-account-token"].contains(&kind);
    if let Some(fields) = secret.as_object_mut().filter(|_| !read) {
        fields.remove("data");
    }
}

/// Keeps the metadata, which is all that garbage collection and quotas need.
fn custom_resource(object: &mut Value) {
    if let Some(fields) = object.as_object_mut() {
        keep(fields, &["apiVersion", "kind", "metadata"]);
    }
}

/// Drops the schemas, which can be a megabyte, and the annotation in which kubectl repeats them.
fn definition(crd: &mut Value) {
    if let Some(spec) = crd["spec"].as_object_mut() {
        each(spec, "versions", |version| keep(version, &["name", "served", "storage", "subresources"]));
    }
    if let Some(metadata) = crd["metadata"].as_object_mut() {
        metadata.remove("annotations");
    }
}

fn keep(fields: &mut Map<String, Value>, names: &[&str]) {
    fields.retain(|name, _| names.contains(&name.as_str()));
}

fn each(fields: &mut Map<String, Value>, list: &str, change: impl Fn(&mut Map<String, Value>)) {
    let items = fields.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten();
    items.filter_map(Value::as_object_mut).for_each(change);
}

/// Removes empty maps and lists, which read the same as absent ones.
fn without_empty(fields: &mut Map<String, Value>) {
    fields.retain(|_, value| match value {
        Value::Object(fields) => !fields.is_empty(),
        Value::Array(items) => !items.is_empty(),
        _ => true,
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_pod_keeps_what_controllers_read() {
        let whole = json!({
            "metadata": {"name": "p", "labels": {"a": "b"}},
            "spec": {
                "nodeName": "n", "dnsPolicy": "ClusterFirst", "securityContext": {}, "schedulingGates": [],
                "containers": [{"name": "c", "image": "i", "env": [{"name": "A"}], "volumeMounts": [{"name": "v"}], "resources": {},
                                "ports": [{"name": "http", "containerPort": 80}, {"containerPort": 81}]}],
                "volumes": [{"name": "token", "projected": {}}, {"name": "data", "persistentVolumeClaim": {"claimName": "d"}},
                            {"name": "own", "ephemeral": {}}],
            },
            "status": {
                "phase": "Running", "qosClass": "BestEffort", "hostIPs": [{"ip": "1"}], "podIPs": [{"ip": "2"}],
                "conditions": [{"type": "Ready", "status": "True"}, {"type": "Initialized"}, {"type": "DisruptionTarget"}],
                "containerStatuses": [{"name": "c", "image": "i", "restartCount": 2, "state": {"running": {}},
                                       "lastState": {"terminated": {"exitCode": 3}}}],
            },
        });
        let expected = json!({
            "metadata": {"name": "p", "labels": {"a": "b"}},
            "spec": {
                "nodeName": "n", "containers": [{"name": "c", "ports": [{"name": "http", "containerPort": 80}]}],
                "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "d"}}, {"name": "own", "ephemeral": {}}],
            },
            "status": {
                "phase": "Running", "podIPs": [{"ip": "2"}],
                "conditions": [{"type": "Ready", "status": "True"}, {"type": "DisruptionTarget"}],
                "containerStatuses": [{"name": "c", "restartCount": 2, "lastState": {"terminated": {"exitCode": 3}}}],
            },
        });
        assert_eq!(cached_pod(&whole), expected);
    }

    #[test]
    fn data_is_kept_only_where_it_is_read() {
        for (trim, object, kept) in [
            (of(CONFIGMAPS), json!({"metadata": {"name": "large"}, "data": {"a": "b"}}), false),
            (of(CONFIGMAPS), json!({"metadata": {"name": "kube-root-ca.crt"}, "data": {"a": "b"}}), true),
            (of(CONFIGMAPS), json!({"metadata": {"name": LEGACY_TOKEN_TRACKING}, "data": {"since": "b"}}), true),
            (of(SECRETS), json!({"type": "Opaque", "data": {"a": "b"}}), false),
            (of(SECRETS), json!({"type": "bootstrap.kubernetes.io/token", "data": {"a": "b"}}), true),
        ] {
            let mut trimmed = object.clone();
            trim.unwrap()(&mut trimmed);
            assert_eq!(trimmed.get("data").is_some(), kept, "{object}");
        }
    }
}
