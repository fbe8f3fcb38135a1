//! Computes the patches that initialize a Node: its provider ID, its addresses, and the removal of the taint with
//! which a kubelet waits for a cloud provider. This file does no I/O.

use load_balancer_class::NodeAddress;
use serde_json::{Map, Value, json};

use super::node::{Node, Taint};

/// The taint of kubelets that wait for an external cloud provider.
const UNINITIALIZED: &str = "node.cloudprovider.kubernetes.io/uninitialized";
/// The annotation in which such a kubelet reports its `--node-ip`.
const NODE_IP: &str = "alpha.kubernetes.io/provided-node-ip";

/// A strategic merge patch for a Node or one of its subresources.
#[derive(Debug, PartialEq)]
pub(super) struct NodePatch {
    pub subresource: Option<&'static str>,
    pub body: Value,
}

/// Returns the patches that a Node needs, in the order in which they must be applied.
pub(super) fn plan(node: &Node) -> Vec<NodePatch> {
    let mut patches = Vec::new();
    // The UID makes a patch fail if the Node has been replaced by another of the same name.
    // The resource version guards against concurrent changes of the taints.
    let metadata = json!({"uid": node.metadata.uid, "resourceVersion": node.metadata.resource_version});
    let is_uninitialized = node.spec.taints.iter().any(|taint| taint.key == UNINITIALIZED);
    if is_uninitialized && let Some(ips) = node.metadata.annotation(NODE_IP) {
        let addresses = addresses(ips, &node.metadata.name);
        if node.status.addresses != addresses {
            // This directive makes the patch replace the list instead of merging into it.
            let mut list = vec![json!({"$patch": "replace"})];
            list.extend(addresses.iter().map(|address| json!(address)));
            let body = json!({"metadata": metadata, "status": {"addresses": list}});
            patches.push(NodePatch { subresource: Some("status"), body });
        }
    }

    let mut spec = Map::new();
    if node.spec.provider_id.is_empty()
        && let Some(id) = provider_id(node)
    {
        spec.insert("providerID".to_owned(), id.into());
    }
    if is_uninitialized {
        let remaining: Vec<&Taint> = node.spec.taints.iter().filter(|taint| taint.key != UNINITIALIZED).collect();
        spec.insert("taints".to_owned(), json!(remaining));
    }
    if !spec.is_empty() {
        patches.push(NodePatch { subresource: None, body: json!({"metadata": metadata, "spec": spec}) });
    }
    patches
}

/// Builds `status.addresses` from a comma-separated list of IP addresses and the name of the Node.
fn addresses(ips: &str, node_name: &str) -> Vec<NodeAddress> {
    let entry = |kind: &str, address: &str| NodeAddress { kind: kind.to_owned(), address: address.to_owned() };
    let mut addresses: Vec<NodeAddress> = ips.split(',').map(|ip| entry("InternalIP", ip.trim())).collect();
    addresses.push(entry("Hostname", node_name));
    addresses
}

/// Derives the provider ID from the firmware's system UUID, or else from the machine ID. The provider ID ends in the
/// name of the Node, because some vendors give a whole series of servers the same UUID.
fn provider_id(node: &Node) -> Option<String> {
    let info = &node.status.node_info;
    let id = if info.system_uuid.is_empty() { &info.machine_id } else { &info.system_uuid };
    if id.is_empty() {
        return None;
    }
    Some(format!("metal://{}/{}", id.to_lowercase(), node.metadata.name))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan_for(node: &Value) -> Vec<NodePatch> {
        plan(&client::nulls::from_value(node).unwrap())
    }

    #[test]
    fn missing_node_fields_are_populated() {
        let node = json!({"metadata": {"name": "n1", "uid": "u", "resourceVersion": "7"}, "spec": {},
            "status": {"nodeInfo": {"systemUUID": "AB-1", "machineID": "cd"}}});
        let metadata = json!({"uid": "u", "resourceVersion": "7"});
        let body = json!({"metadata": metadata, "spec": {"providerID": "metal://ab-1/n1"}});
        assert_eq!(plan_for(&node), [NodePatch { subresource: None, body }]);
        // An existing provider ID is kept.
        let mut known = node.clone();
        known["spec"]["providerID"] = "aws:///x".into();
        assert!(plan_for(&known).is_empty(), "an existing provider ID must not change");
        // Without a system UUID or a machine ID, no provider ID is set.
        let mut blank = node;
        blank["status"] = json!({});
        assert!(plan_for(&blank).is_empty(), "a Node without IDs must not get a provider ID");
    }

    #[test]
    fn addresses_are_set_before_taint_removal() {
        // An unrelated taint must survive, even with a field that this version does not know.
        let other = json!({"key": "k", "effect": "NoExecute", "futureField": [1]});
        let node = json!({"metadata": {"name": "n1", "resourceVersion": "7", "annotations": {NODE_IP: "192.0.2.5"}},
            "spec": {"providerID": "x", "taints": [{"key": UNINITIALIZED, "effect": "NoSchedule"}, other]}});
        let patches = plan_for(&node);
        assert_eq!(patches[0].subresource, Some("status"));
        // Element 0 is the `$patch` directive.
        assert_eq!(patches[0].body["status"]["addresses"][1], json!({"type": "InternalIP", "address": "192.0.2.5"}));
        assert_eq!(patches[1].body["spec"], json!({"taints": [other]}));
        assert!(patches.iter().all(|patch| patch.body["metadata"]["resourceVersion"] == "7"));
    }
}
