//! Privilege escalation attempts from a compromised node.

use anyhow::{Result, ensure};
use http::Method;
use serde_json::json;

use super::super::session::Session;
use crate::support::stack::Stack;

const MERGE: &str = "application/merge-patch+json";
/// User's group, method, path, patch, and the suffix of the expected error (empty if allowed).
type Attempt = (&'static str, Method, &'static str, String, &'static str);

const KUBELET: &str = "system:nodes";
const OWN_NODE: &str = "/api/v1/nodes/n1";
const OTHER_NODE: &str = "/api/v1/nodes/other";

/// The machine is n1, and has a certificate for each of its services.
pub async fn run(stack: &Stack, admin: &mut Session) -> Result<()> {
    let attempts: Vec<Attempt> = [kubelet_attempts(), service_attempts()].concat();
    let number = attempts.len();
    for (group, method, path, patch, refusal) in attempts {
        let user = if group == KUBELET { "system:node:n1".to_owned() } else { format!("{group}:n1") };
        let mut session = Session::open(stack.api_address(), &stack.tls_of(&user, &[group])?).await?;
        let description = format!("{user}: {method} {path} {patch}");
        let response = session.request(method, path, MERGE, patch.into()).await?;
        let message = response.json()["message"].as_str().unwrap_or_default().to_owned();
        let expected = if refusal.is_empty() {
            response.status == 200
        } else {
            response.status == 403 && message.ends_with(refusal)
        };
        ensure!(expected, "{description}: {} {message}", response.status);
    }
    println!("  {number} requests from a compromised node got the expected response");
    check_claim_status(stack, admin).await?;
    check_empty_node_name(stack, admin).await
}

/// The right to write the status of a claim lets a driver neither allocate devices nor speak for another driver.
async fn check_claim_status(stack: &Stack, admin: &mut Session) -> Result<()> {
    let rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";
    let rules = json!([
        {"apiGroups": ["resource.k8s.io"], "resources": ["resourceclaims/status"], "verbs": ["patch"]},
        {"apiGroups": ["resource.k8s.io"], "resources": ["resourceclaims/driver"], "verbs": ["arbitrary-node:patch"],
         "resourceNames": ["own.example"]},
    ]);
    let metadata = json!({"name": "driver"});
    admin.create(&format!("{rbac}/roles"), &json!({"metadata": metadata, "rules": rules})).await?;
    let binding = json!({"metadata": metadata, "roleRef": {"kind": "Role", "name": "driver"},
                         "subjects": [{"kind": "User", "name": "driver"}]});
    admin.create(&format!("{rbac}/rolebindings"), &binding).await?;
    let claims = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims";
    let spec = json!({"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": "c", "count": 2}}]}});
    admin.create(claims, &json!({"metadata": metadata, "spec": spec})).await?;
    let device = |driver: &str| json!({"driver": driver, "pool": "p", "device": "d"});
    let results = ["own.example", "other.example"]
        .map(|driver| json!({"request": "r", "driver": driver, "pool": "p", "device": "d"}));
    let allocation = json!({"allocation": {"devices": {"results": results}}});
    for (user, status, refusal) in [
        ("driver", allocation.clone(), Some("requires resource=\"resourceclaims/binding\", verb=\"patch\" permission")),
        ("system:kube-scheduler", allocation, None),
        ("driver", json!({"devices": [device("own.example")]}), None),
        ("driver", json!({"devices": [device("other.example")]}), Some("verb=\"[arbitrary-node:patch]\" permission")),
        ("system:kube-scheduler", json!({"allocation": null, "devices": null}), None),
    ] {
        let mut session = Session::open(stack.api_address(), &stack.tls_of(user, &[])?).await?;
        let patch = json!({"status": status}).to_string();
        let response = session.request(Method::PATCH, &format!("{claims}/driver/status"), MERGE, patch.into()).await?;
        let message = response.json()["message"].as_str().unwrap_or_default().to_owned();
        let expected = refusal.map_or(response.status == 200, |text| response.status == 422 && message.contains(text));
        ensure!(expected, "{user}: {status}: {} {message}", response.status);
    }
    Ok(())
}

fn kubelet_attempts() -> Vec<Attempt> {
    let patch = |part: serde_json::Value| part.to_string();
    let address = |ip: &str| patch(json!({"status": {"addresses": [{"type": "InternalIP", "address": ip}]}}));
    let owner = json!([{"apiVersion": "v1", "kind": "Namespace", "name": "default", "uid": "u"}]);
    let tainted = json!({"spec": {"taints": [{"key": "a", "effect": "NoSchedule"}]}});
    let role = json!({"metadata": {"labels": {"node-role.kubernetes.io/control-plane": ""}}});
    let pods = json!({"spec": {"podCIDR": "10.244.0.0/16", "podCIDRs": ["10.244.0.0/16"]}});
    let held = json!({"metadata": {"finalizers": ["example.com/hold"]}});
    let renamed = json!({"metadata": {"labels": {"kubernetes.io/hostname": "unused"}}});
    let none = String::new;
    vec![
        (KUBELET, Method::GET, OWN_NODE, none(), ""),
        (KUBELET, Method::GET, OTHER_NODE, none(), "cannot read 'other', only its own Node object"),
        (KUBELET, Method::DELETE, OWN_NODE, none(), "at the cluster scope"),
        (
            KUBELET,
            Method::PATCH,
            OTHER_NODE,
            patch(json!({"spec": {"unschedulable": true}})),
            "to modify node \"other\"",
        ),
        (KUBELET, Method::PATCH, OWN_NODE, patch(tainted), "not allowed to modify taints"),
        (KUBELET, Method::PATCH, OWN_NODE, patch(role), "labels: node-role.kubernetes.io/control-plane"),
        (
            KUBELET,
            Method::PATCH,
            OWN_NODE,
            patch(json!({"metadata": {"ownerReferences": owner}})),
            "modify ownerReferences",
        ),
        (KUBELET, Method::PATCH, OWN_NODE, patch(pods), "not allowed to modify podCIDRs"),
        (KUBELET, Method::PATCH, OWN_NODE, patch(held), "not allowed to modify finalizers"),
        (KUBELET, Method::PATCH, OWN_NODE, patch(renamed), "by another hostname"),
        (KUBELET, Method::PATCH, OWN_NODE, patch(json!({"spec": {"unschedulable": true}})), "modify unschedulable"),
        (KUBELET, Method::PATCH, "/api/v1/nodes/n1/status", address("10.96.0.99"), "to have the address 10.96.0.99"),
        (KUBELET, Method::PATCH, "/api/v1/nodes/n1/status", address("127.0.0.1"), "to have the address 127.0.0.1"),
        (KUBELET, Method::PATCH, "/api/v1/nodes/n1/status", address("169.254.169.254"), "the address 169.254.169.254"),
        (KUBELET, Method::PATCH, "/api/v1/nodes/n1/status", address("192.0.2.77"), ""),
        (KUBELET, Method::GET, "/api/v1/pods", none(), "can only list/watch pods with spec.nodeName field selector"),
        (KUBELET, Method::GET, "/api/v1/pods?fieldSelector=spec.nodeName%3Dn1", none(), ""),
        (
            KUBELET,
            Method::GET,
            "/api/v1/namespaces/default/secrets/other",
            none(),
            "no relationship found between node 'n1' and this object",
        ),
    ]
}

fn service_attempts() -> Vec<Attempt> {
    let label = || json!({"metadata": {"labels": {"a": "b"}}}).to_string();
    let announcement = || json!({"metadata": {"annotations": {"corten.dev/pod-network": "{}"}}}).to_string();
    let get = Method::GET;
    let none = String::new;
    let refused = "at the cluster scope";
    vec![
        ("system:pod-network", get.clone(), "/api/v1/nodes", none(), ""),
        ("system:pod-network", get.clone(), "/api/v1/pods", none(), refused),
        ("system:pod-network", Method::PATCH, OWN_NODE, announcement(), ""),
        ("system:pod-network", Method::PATCH, OTHER_NODE, announcement(), refused),
        ("system:pod-network", Method::PATCH, OWN_NODE, label(), "only modify the annotation corten.dev/pod-network"),
        ("system:pod-network", get.clone(), "/apis/network.corten.dev/v1/pods", none(), ""),
        ("system:cluster-dns", get.clone(), "/apis/network.corten.dev/v1/pods", none(), refused),
        ("system:pod-network", Method::PATCH, OTHER_NODE, label(), refused),
        ("system:pod-network", Method::PATCH, "/api/v1/nodes/other/status", label(), refused),
        ("system:cluster-dns", get.clone(), "/api/v1/services", none(), ""),
        ("system:cluster-dns", get.clone(), "/api/v1/pods", none(), refused),
        ("system:cluster-dns", get.clone(), "/api/v1/configmaps", none(), refused),
        ("system:cluster-dns", get.clone(), OWN_NODE, none(), refused),
        ("system:kube-proxy", get.clone(), "/api/v1/nodes?fieldSelector=metadata.name%3Dn1", none(), ""),
        ("system:kube-proxy", get.clone(), OTHER_NODE, none(), "only its own Node object"),
        ("system:announcer", get.clone(), "/api/v1/nodes?fieldSelector=metadata.name%3Dn1", none(), ""),
        ("system:announcer", get, "/api/v1/pods", none(), refused),
    ]
}

/// A node identity with an empty name must not gain access to unscheduled pods.
async fn check_empty_node_name(stack: &Stack, admin: &mut Session) -> Result<()> {
    let pod = json!({"metadata": {"name": "waits"}, "spec": {"serviceAccountName": "n1", "containers": [{"name": "c", "image": "i"}]}});
    admin.create("/api/v1/namespaces/default/pods", &pod).await?;
    let mut nobody = Session::open(stack.api_address(), &stack.tls_of("system:node:", &[KUBELET])?).await?;
    for path in ["/api/v1/pods?fieldSelector=spec.nodeName%3D", "/api/v1/namespaces/default/pods/waits"] {
        let response = nobody.get(path).await?;
        ensure!(response.status == 403, "GET {path} as a node without a name: {}", response.status);
    }
    Ok(())
}
