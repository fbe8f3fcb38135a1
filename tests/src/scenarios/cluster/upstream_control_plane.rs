//! Replaces our control plane with upstream's binaries, using the same flags. Store, kubelet, kube-proxy, pod network
//! and DNS remain ours.

use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Result, anyhow, ensure};
use qemu::{down, up};
use serde_json::{Value, json};

use crate::context::Context;
use crate::scenarios::network::network_policy;
use crate::scenarios::pods::workload;

const CLUSTER: &str = "e2estock";
/// Environment variable that names a directory with any subset of upstream's binaries.
const FOLDER: &str = "UPSTREAM_KUBERNETES";
const PROGRAMS: &[&str] = &["kube-apiserver", "kube-controller-manager", "kube-scheduler", "kube-proxy", "kubelet"];
/// Roles of control-plane services that only Corten has, or whose users upstream names differently.
const OURS: [&str; 3] = ["system:metal-controller-manager", "system:machined", "system:kubelet-api-admin"];
/// Upstream's Node authorizer covers only the kubelet, so kube-proxy needs a role to read its Node.
const OWN_NODE: &str = r#"[
  {"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole", "metadata": {"name": "own-node"},
   "rules": [{"apiGroups": [""], "resources": ["nodes"], "verbs": ["get", "list", "watch"]}]},
  {"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRoleBinding", "metadata": {"name": "own-node"},
   "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "own-node"},
   "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "Group", "name": "system:kube-proxy"}]}
]"#;
/// Upstream's API server has no reduced view of pods, so pod-network needs the pods themselves for NetworkPolicies.
const ALL_PODS: &str = r#"[
  {"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole", "metadata": {"name": "all-pods"},
   "rules": [{"apiGroups": [""], "resources": ["pods"], "verbs": ["list", "watch"]}]},
  {"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRoleBinding", "metadata": {"name": "all-pods"},
   "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "all-pods"},
   "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "Group", "name": "system:pod-network"}]}
]"#;

/// Runs on a separate cluster.
pub fn run(context: &Context) -> Result<()> {
    let Some(folder) = std::env::var_os(FOLDER).map(PathBuf::from) else {
        println!("  skipped: {FOLDER} does not name a directory of upstream binaries");
        return Ok(());
    };
    let mut artifacts = context.artifacts.clone();
    let programs = PROGRAMS.iter().map(|name| (format!("usr/bin/{name}"), folder.join(name)));
    artifacts.replaced = programs.filter(|(_, program)| program.exists()).collect();
    ensure!(!artifacts.replaced.is_empty(), "{} has none of {PROGRAMS:?}", folder.display());
    println!("  using upstream's {:?}", artifacts.replaced);
    let rbac = export_rbac(context)?;
    down::down(CLUSTER)?;
    let cluster = up::configure(CLUSTER, context.cluster.driver, 1, &artifacts)?;
    let upstream = Context { cluster, artifacts };
    let outcome = std::thread::scope(|scope| {
        // The node does not get Ready without them.
        let granted = scope
            .spawn(|| upstream.eventually("the RBAC objects of our own services", || upstream.apply(&rbac).map(drop)));
        up::boot(&upstream.cluster, &upstream.artifacts, Instant::now())?;
        granted.join().map_err(|_| anyhow!("panicked"))??;
        check_workload(&upstream)
    });
    down::down(CLUSTER)?;
    outcome
}

/// Exports our bootstrap RBAC objects for users that upstream does not know.
fn export_rbac(context: &Context) -> Result<String> {
    let mut items: Vec<Value> = serde_json::from_str(OWN_NODE)?;
    items.extend(serde_json::from_str::<Vec<Value>>(ALL_PODS)?);
    for kind in ["clusterrole", "clusterrolebinding"] {
        for name in node_services::node_clients().map(|client| client.group).chain(OURS) {
            let mut object = context.get(&format!("{kind} {name}"))?;
            object["metadata"] = json!({"name": name});
            items.push(object);
        }
    }
    Ok(json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string())
}

fn check_workload(upstream: &Context) -> Result<()> {
    upstream.prepare()?;
    network_policy::on_one_node(upstream)?;
    println!("  {}", upstream.kubectl("version")?.lines().last().unwrap_or_default());
    if upstream.kubectl("api-versions")?.contains("discovery.k8s.io/v1\n") {
        return workload::run(upstream);
    }
    println!("  without Services: this level of Kubernetes has no EndpointSlices of v1");
    workload::bring_up(upstream)?;
    let file = upstream.kubectl("exec client -- /test-web cat /etc/greeting/text")?;
    ensure!(file.contains("hello from a file"), "the ConfigMap's file holds {file:?}");
    workload::scaling(upstream)?;
    workload::replacement(upstream)?;
    workload::take_down(upstream)
}
