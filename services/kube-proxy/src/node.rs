//! The fields of this machine's Node that affect Services. Pure.

use std::net::Ipv4Addr;

use serde_json::Value;

/// Cluster Autoscaler's taint for nodes about to be removed, which load balancers should drain.
const TO_BE_DELETED: &str = "ToBeDeletedByClusterAutoscaler";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Node {
    pub name: String,
    /// The primary address, on which node ports are served; `None` until the kubelet reports it.
    pub address: Option<Ipv4Addr>,
    /// The label `topology.kubernetes.io/zone`; empty if unset.
    pub zone: String,
    /// True if the Node exists and is not being deleted, so load balancers may use it.
    pub eligible: bool,
}

impl Node {
    /// Reads the Node object, if there is one.
    pub fn new(name: &str, object: Option<&Value>) -> Self {
        let Some(object) = object else { return Node { name: name.to_owned(), ..Node::default() } };
        let (metadata, taints) = (&object["metadata"], object["spec"]["taints"].as_array());
        let addresses = object["status"]["addresses"].as_array();
        let address = |kind: &str| {
            let mut addresses = addresses.into_iter().flatten().filter(|address| address["type"] == kind);
            addresses.find_map(|address| address["address"].as_str()?.parse().ok())
        };
        Node {
            name: name.to_owned(),
            address: address("InternalIP").or_else(|| address("ExternalIP")),
            zone: metadata["labels"]["topology.kubernetes.io/zone"].as_str().unwrap_or_default().to_owned(),
            eligible: metadata["deletionTimestamp"].is_null()
                && !taints.into_iter().flatten().any(|taint| taint["key"] == TO_BE_DELETED),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn address_zone_and_eligibility_are_read() {
        let addresses = json!([{"type": "Hostname", "address": "a"}, {"type": "ExternalIP", "address": "203.0.113.1"},
                               {"type": "InternalIP", "address": "fd00::1"}, {"type": "InternalIP", "address": "192.0.2.1"}]);
        let object = |metadata: Value, taint: &str| json!({"metadata": metadata, "spec": {"taints": [{"key": taint}]}, "status": {"addresses": addresses}});
        let labels = json!({"labels": {"topology.kubernetes.io/zone": "z"}});
        let node = Node::new("a", Some(&object(labels, "other")));
        let address = Some(Ipv4Addr::new(192, 0, 2, 1));
        assert_eq!(node, Node { name: "a".to_owned(), address, zone: "z".to_owned(), eligible: true });
        assert!(!Node::new("a", Some(&object(json!({}), TO_BE_DELETED))).eligible);
        assert!(!Node::new("a", Some(&object(json!({"deletionTimestamp": "now"}), "other"))).eligible);
        assert!(!Node::new("a", None).eligible);
    }
}
