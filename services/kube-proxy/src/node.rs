//! The fields of this machine's Node that affect Services. Pure.

use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::Value;

/// Cluster Autoscaler's taint for nodes about to be removed, which load balancers should drain.
const TO_BE_DELETED: &str = "ToBeDeletedByClusterAutoscaler";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Node {
    /// Internal addresses, then external ones. The first of each family is its primary address.
    pub addresses: Vec<IpAddr>,
    pub pod_cidrs: Vec<IpNet>,
    /// The label `topology.kubernetes.io/zone`; empty if unset.
    pub zone: String,
    /// True if the Node exists and is not being deleted, so load balancers may use it.
    pub is_eligible: bool,
}

impl Node {
    pub fn new(object: &Value) -> Self {
        let metadata = &object["metadata"];
        let spec = &object["spec"];
        let addresses = |kind: &'static str| {
            let of_kind = items(&object["status"]["addresses"]).filter(move |address| address["type"] == kind);
            of_kind.filter_map(|address| address["address"].as_str()?.parse::<IpAddr>().ok())
        };
        Node {
            addresses: addresses("InternalIP").chain(addresses("ExternalIP")).collect(),
            pod_cidrs: networks(&spec["podCIDRs"]).collect(),
            zone: metadata["labels"]["topology.kubernetes.io/zone"].as_str().unwrap_or_default().to_owned(),
            is_eligible: metadata["deletionTimestamp"].is_null()
                && !items(&spec["taints"]).any(|taint| taint["key"] == TO_BE_DELETED),
        }
    }
}

/// Reads a list of CIDRs.
pub fn networks(list: &Value) -> impl Iterator<Item = IpNet> {
    items(list).filter_map(|range| range.as_str()?.parse().ok())
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn addresses_zone_and_eligibility_are_read() {
        let addresses = json!([{"type": "Hostname", "address": "a"}, {"type": "ExternalIP", "address": "203.0.113.1"},
                               {"type": "InternalIP", "address": "fd00::1"}]);
        let node = |metadata: Value, taint: &str| {
            let spec = json!({"taints": [{"key": taint}], "podCIDRs": ["10.244.0.0/24"]});
            Node::new(&json!({"metadata": metadata, "spec": spec, "status": {"addresses": addresses}}))
        };
        let expected = Node {
            addresses: vec!["fd00::1".parse().unwrap(), "203.0.113.1".parse().unwrap()],
            pod_cidrs: vec!["10.244.0.0/24".parse().unwrap()],
            zone: "z".to_owned(),
            is_eligible: true,
        };
        assert_eq!(node(json!({"labels": {"topology.kubernetes.io/zone": "z"}}), "other"), expected);
        assert!(!node(json!({}), TO_BE_DELETED).is_eligible);
        assert!(!node(json!({"deletionTimestamp": "now"}), "other").is_eligible);
    }
}
