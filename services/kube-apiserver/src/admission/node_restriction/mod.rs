//! NodeRestriction limits a kubelet's writes to its own Node, Lease and CSINode, the pods bound to it and their claims.
//! It also applies to the other node services, whatever RBAC grants them. Reads are restricted by the Node authorizer.
//!
//! Rules and messages are upstream's (KEP-279, KEP-1314 for pods, KEP-2535 and KEP-4412 for tokens). Two rules are
//! stricter, because other machines act on the contents of a Node: a node cannot choose its pod CIDR, and cannot report
//! an address that would make the API server connect to itself. A service that has an annotation on its Node can change
//! nothing else there.

mod pod_certificate;
mod pods;
mod token;

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use node_services::NodeClient;
use serde_json::Value;

use super::{AdmissionFuture, AdmissionRequest, Operation, Plugin};
use crate::authz::node_identity::NodeIdentity;
use crate::context::Context;
use crate::proxy::machine::Machine;
use api_resources::strategy::certificate::parse_csr;
use api_resources::strategy::tree::{at, items, map_at, remove, same, str_at, within};

pub struct NodeRestriction;

impl Plugin for NodeRestriction {
    fn name(&self) -> &'static str {
        "NodeRestriction"
    }

    fn admit<'a>(&'a self, cx: &'a Context<'_>, request: &'a mut AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        Box::pin(async move {
            let own = NodeIdentity::of(cx.user).filter(|_| request.operation != Operation::Connect);
            let Some(NodeIdentity { node, service }) = own else { return Ok(()) };
            if node.is_empty() {
                return Err(request.forbidden(&format!("could not determine node from user {:?}", cx.user.name)));
            }
            let refusal = match (request.resource.group(), request.resource.plural(), request.subresource) {
                ("", "serviceaccounts", Some("token")) => token::check_token_request(cx, node, request).await?,
                ("", "pods", None) if request.operation == Operation::Create => {
                    pods::check_create(cx, node, request.object).await?
                }
                ("", "pods", Some("eviction")) => pods::check_eviction(cx, node, request).await?,
                ("certificates.k8s.io", "podcertificaterequests", _) => {
                    pod_certificate::check_request(cx, node, request).await?
                }
                ("", "nodes", _) if let Some(key) = service.and_then(NodeClient::annotation) => {
                    check_annotation(node, key, request)
                }
                ("", "nodes", _) => match check_request(node, request) {
                    Some(reason) => Some(reason),
                    None => {
                        let machine = Machine::current(&cx.state.config.service_cluster_ip_range);
                        check_addresses(node, request, machine).await
                    }
                },
                _ => check_request(node, request),
            };
            refusal.map_or(Ok(()), |reason| Err(request.forbidden(&reason)))
        })
    }
}

/// Runs the checks that need no cluster state. Returns the reason for rejection, if any.
fn check_request(node: &str, request: &AdmissionRequest<'_>) -> Option<String> {
    let foreign = object_name(request) != node;
    match (request.resource.group(), request.resource.plural()) {
        ("", "nodes") => check_node(node, request),
        ("", "pods") => pods::check_pod(node, request),
        ("", "persistentvolumeclaims") => check_pvc_status(node, request),
        ("coordination.k8s.io", "leases") if request.namespace != "kube-node-lease" => {
            Some("can only access leases in the \"kube-node-lease\" system namespace".into())
        }
        ("coordination.k8s.io", "leases") if foreign => {
            Some("can only access node lease with the same name as the requesting node".into())
        }
        ("storage.k8s.io", "csinodes") if foreign => {
            Some("can only access CSINode with the same name as the requesting node".into())
        }
        ("certificates.k8s.io", "certificatesigningrequests") if request.operation == Operation::Create => {
            check_csr(node, request.object)
        }
        ("resource.k8s.io", "resourceslices") => check_resource_slice(node, request),
        (storage_api::GROUP, _) if request.old.is_none_or(|old| old["spec"]["nodeName"] != node) => {
            Some("can only report on the storage of the requesting node".into())
        }
        _ => None,
    }
}

fn object_name<'a>(request: &'a AdmissionRequest<'_>) -> &'a str {
    if request.name.is_empty() { str_at(request.object, &["metadata", "name"]) } else { request.name }
}

fn check_node(node: &str, request: &AdmissionRequest<'_>) -> Option<String> {
    let target = object_name(request);
    if target != node {
        return Some(format!("node {node:?} is not allowed to modify node {target:?}"));
    }
    if request.operation == Operation::Delete {
        return None;
    }
    let created = request.operation == Operation::Create;
    let new = &*request.object;
    let old = request.old.unwrap_or(&Value::Null);
    let changes = |path: &[&str]| !same(at(new, path), at(old, path));
    let configures = at(new, &["spec", "configSource"]).is_some() && changes(&["spec", "configSource"]);
    let table = [
        (created && configures, "create pods with a non-nil configSource"),
        (configures, "update configSource to a new non-nil configSource"),
        (!created && changes(&["spec", "taints"]), "modify taints"),
        // Only an administrator decides when a Node is deleted.
        (changes(&["metadata", "ownerReferences"]), "modify ownerReferences"),
        (changes(&["metadata", "finalizers"]), "modify finalizers"),
        // Pods select nodes by this label.
        (changes(HOSTNAME) && str_at(new, HOSTNAME) != node, "be called by another hostname"),
        // A node must not uncordon itself.
        (!created && changes(&["spec", "unschedulable"]), "modify unschedulable"),
        // All other nodes route these ranges to this node.
        (changes(&["spec", "podCIDR"]) || changes(&["spec", "podCIDRs"]), "modify podCIDRs"),
    ];
    if let Some((_, subject)) = table.into_iter().find(|(refused, _)| *refused) {
        return Some(format!("node {node:?} is not allowed to {subject}"));
    }
    let labels = forbidden_labels(new, old)?;
    Some(if created {
        format!("node {node:?} is not allowed to set the following labels: {labels}")
    } else {
        format!("is not allowed to modify labels: {labels}")
    })
}

/// Returns the reason for rejection unless the request changes only this annotation of the node's own Node.
fn check_annotation(node: &str, key: &str, request: &AdmissionRequest<'_>) -> Option<String> {
    let rest = |object: &Value| {
        let mut object = object.clone();
        within(&mut object, "metadata", |metadata| {
            for field in ["resourceVersion", "managedFields"] {
                remove(metadata, field);
            }
            within(metadata, "annotations", |annotations| drop(remove(annotations, key)));
            if map_at(metadata, &["annotations"]).is_none_or(serde_json::Map::is_empty) {
                remove(metadata, "annotations");
            }
        });
        object
    };
    let is_update = request.operation == Operation::Update;
    let keeps_rest = is_update && request.old.is_some_and(|old| same(Some(&rest(request.object)), Some(&rest(old))));
    check_node(node, request).or_else(|| {
        (!keeps_rest).then(|| format!("this service of node {node:?} may only modify the annotation {key}"))
    })
}

/// Returns the reason for rejection if a node reports a new address that it must not have. `machine` is awaited only if
/// the addresses have changed.
async fn check_addresses(
    node: &str,
    request: &AdmissionRequest<'_>,
    machine: impl Future<Output = Machine>,
) -> Option<String> {
    let path = &["status", "addresses"];
    if request.operation == Operation::Delete
        || same(at(request.object, path), request.old.and_then(|old| at(old, path)))
    {
        return None;
    }
    let machine = machine.await;
    let addresses = items(request.object, path).iter().filter_map(|address| str_at(address, &["address"]).parse().ok());
    let foreign = { addresses }.find(|address| !machine.admits(node, *address))?;
    Some(format!("node {node:?} is not allowed to have the address {foreign}"))
}

/// Lists the changed labels that a node must not set on itself, because they steer workloads.
fn forbidden_labels(new: &Value, old: &Value) -> Option<String> {
    let labels = |v| map_at(v, &["metadata", "labels"]);
    let keys = [labels(new), labels(old)].into_iter().flatten().flat_map(|map| map.keys());
    let changed: BTreeSet<&String> =
        keys.filter(|k| labels(new).and_then(|l| l.get(*k)) != labels(old).and_then(|l| l.get(*k))).collect();
    let forbidden: Vec<&str> = changed.into_iter().map(String::as_str).filter(|key| is_reserved_label(key)).collect();
    (!forbidden.is_empty()).then(|| forbidden.join(", "))
}

const HOSTNAME: &[&str] = &["metadata", "labels", "kubernetes.io/hostname"];

/// Well-known labels that kubelets may set on their own Node.
const KUBELET_LABELS: [&str; 11] = [
    "kubernetes.io/hostname",
    "kubernetes.io/os",
    "kubernetes.io/arch",
    "beta.kubernetes.io/os",
    "beta.kubernetes.io/arch",
    "beta.kubernetes.io/instance-type",
    "node.kubernetes.io/instance-type",
    "failure-domain.beta.kubernetes.io/zone",
    "failure-domain.beta.kubernetes.io/region",
    "topology.kubernetes.io/zone",
    "topology.kubernetes.io/region",
];

fn is_reserved_label(key: &str) -> bool {
    let Some((namespace, _)) = key.split_once('/') else { return false };
    let within =
        |domain: &str| namespace.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'));
    let kubelets = KUBELET_LABELS.contains(&key) || within("kubelet.kubernetes.io") || within("node.kubernetes.io");
    within("node-restriction.kubernetes.io") || ((within("kubernetes.io") || within("k8s.io")) && !kubelets)
}

/// Allows a node to update only the status fields that report volume expansion.
fn check_pvc_status(node: &str, request: &AdmissionRequest<'_>) -> Option<String> {
    let old = match (request.operation, request.subresource, request.old) {
        (Operation::Update, Some("status"), Some(old)) => old,
        _ => return Some("may only update PVC status".into()),
    };
    let rest = |claim: &Value| {
        let mut claim = claim.clone();
        for (part, fields) in [
            ("metadata", &["resourceVersion", "managedFields"][..]),
            ("status", &["capacity", "conditions", "allocatedResources", "allocatedResourceStatuses"][..]),
        ] {
            within(&mut claim, part, |part| {
                for field in fields {
                    remove(part, field);
                }
            });
        }
        claim
    };
    let reason =
        format!("node {node:?} is not allowed to update fields other than status.quantity and status.conditions");
    (!same(Some(&rest(request.object)), Some(&rest(old)))).then_some(reason)
}

/// Allows a node to request kubelet certificates only in its own name.
fn check_csr(node: &str, request: &Value) -> Option<String> {
    let signer = str_at(request, &["spec", "signerName"]);
    if !matches!(signer, "kubernetes.io/kubelet-serving" | "kubernetes.io/kube-apiserver-client-kubelet") {
        return None;
    }
    let own = parse_csr(request).is_ok_and(|csr| csr.common_name.strip_prefix("system:node:") == Some(node));
    (!own).then(|| format!("can only create a node CSR with CN=system:node:{node}"))
}

fn check_resource_slice(node: &str, request: &AdmissionRequest<'_>) -> Option<String> {
    let (verb, slice) = match request.operation {
        Operation::Create => ("create", &*request.object),
        Operation::Delete => ("delete", request.old?),
        _ => return None,
    };
    let reason = || format!("can only {verb} ResourceSlice with the same NodeName as the requesting node");
    (str_at(slice, &["spec", "nodeName"]) != node).then(reason)
}
