//! Computes the patches that initialize a Node. Pure.

use apimachinery::{meta, tree};
use serde_json::{Value, json};

/// The taint of kubelets that wait for an external cloud provider.
const UNINITIALIZED: &str = "node.cloudprovider.kubernetes.io/uninitialized";
/// The annotation with such a kubelet's `--node-ip`.
const NODE_IP: &str = "alpha.kubernetes.io/provided-node-ip";

/// Returns strategic merge patches with their subresources, to be applied in order.
pub(super) fn plan(node: &Value) -> Vec<(Option<&'static str>, Value)> {
    let uid = meta::uid(node);
    let mut patches = Vec::new();
    let taints = tree::items(node, &["spec", "taints"]);
    let waits = taints.iter().any(|taint| taint["key"] == UNINITIALIZED);
    let ips = meta::annotation(node, NODE_IP).filter(|_| waits);
    if let Some(ips) = ips {
        let internal = ips.split(',').map(|ip| json!({"type": "InternalIP", "address": ip.trim()}));
        let mut addresses: Vec<Value> = internal.collect();
        addresses.push(json!({"type": "Hostname", "address": meta::name(node)}));
        let known = tree::items(node, &["status", "addresses"]);
        if known != addresses {
            addresses.insert(0, json!({"$patch": "replace"}));
            patches.push((Some("status"), json!({"metadata": {"uid": uid}, "status": {"addresses": addresses}})));
        }
    }
    let mut spec = json!({});
    if let Some(id) = provider_id(node).filter(|_| tree::str_at(node, &["spec", "providerID"]).is_empty()) {
        spec["providerID"] = id.into();
    }
    if waits {
        let left: Vec<&Value> = taints.iter().filter(|taint| taint["key"] != UNINITIALIZED).collect();
        spec["taints"] = json!(left);
    }
    if spec != json!({}) {
        // The resource version guards against concurrent changes of the taints.
        let metadata = json!({"uid": uid, "resourceVersion": meta::resource_version(node)});
        let metadata = if patches.is_empty() { metadata } else { json!({"uid": uid}) };
        patches.push((None, json!({"metadata": metadata, "spec": spec})));
    }
    patches
}

/// Derives the provider ID from the firmware's system UUID, or else from the machine ID. Whole series of
/// servers share a UUID, so the name is what makes it unique.
fn provider_id(node: &Value) -> Option<String> {
    let info = &node["status"]["nodeInfo"];
    let number =
        ["systemUUID", "machineID"].into_iter().filter_map(|field| info[field].as_str()).find(|id| !id.is_empty());
    number.map(|number| format!("metal://{}/{}", number.to_lowercase(), meta::name(node)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_node_fields_are_populated() {
        let node = json!({"metadata": {"name": "n1", "uid": "u", "resourceVersion": "7"}, "spec": {},
            "status": {"nodeInfo": {"systemUUID": "AB-1", "machineID": "cd"}}});
        let metadata = json!({"uid": "u", "resourceVersion": "7"});
        assert_eq!(plan(&node), [(None, json!({"metadata": metadata, "spec": {"providerID": "metal://ab-1/n1"}}))]);
        let mut known = node.clone();
        known["spec"]["providerID"] = "aws:///x".into();
        assert!(plan(&known).is_empty(), "never changed");
        let mut blank = node;
        blank["status"] = json!({});
        assert!(plan(&blank).is_empty(), "nothing known yet");
    }

    #[test]
    fn addresses_are_set_before_taint_removal() {
        let node = json!({"metadata": {"name": "n1", "uid": "u", "annotations": {NODE_IP: "192.0.2.5"}},
            "spec": {"providerID": "x", "taints": [{"key": UNINITIALIZED, "effect": "NoSchedule"}, {"key": "k"}]}});
        let patches = plan(&node);
        assert_eq!(patches[0].0, Some("status"));
        assert_eq!(patches[0].1["status"]["addresses"][1], json!({"type": "InternalIP", "address": "192.0.2.5"}));
        assert_eq!(patches[1].1["spec"], json!({"taints": [{"key": "k"}]}));
    }
}
