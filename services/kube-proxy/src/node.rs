//! The fields of this machine's Node that affect Services. Pure.

use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::Value;

/// Cluster Autoscaler's taint for nodes about to be removed, which load balancers should drain.
const TO_BE_DELETED: &str = "ToBeDeletedByClusterAutoscaler";

/// A reason to exit and be started again.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Change {
    #[error("the Node was deleted")]
    Deleted,
    #[error("the Node's addresses have changed from {old:?} to {new:?}")]
    Addresses { old: Vec<IpAddr>, new: Vec<IpAddr> },
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Node {
    pub exists: bool,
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
            exists: true,
            addresses: addresses("InternalIP").chain(addresses("ExternalIP")).collect(),
            pod_cidrs: networks(&spec["podCIDRs"]).collect(),
            zone: metadata["labels"]["topology.kubernetes.io/zone"].as_str().unwrap_or_default().to_owned(),
            is_eligible: metadata["deletionTimestamp"].is_null()
                && !items(&spec["taints"]).any(|taint| taint["key"] == TO_BE_DELETED),
        }
    }

    /// Checks that `new` continues this state. The first addresses are no change: the proxy starts before the kubelet.
    pub fn check_successor(&self, new: &Node) -> Result<(), Change> {
        if self.exists && !new.exists {
            return Err(Change::Deleted);
        }
        let primary = |node: &Node| -> Vec<IpAddr> {
            [true, false].iter().filter_map(|v4| node.addresses.iter().copied().find(|a| a.is_ipv4() == *v4)).collect()
        };
        let (old, new) = (primary(self), primary(new));
        if old.is_empty() || old == new { Ok(()) } else { Err(Change::Addresses { old, new }) }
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
    fn kube_proxy_exits_when_its_node_changes_address_or_goes() {
        let node = |texts: Option<&str>| {
            let addresses = texts.into_iter().flat_map(str::split_whitespace).map(|text| text.parse().unwrap());
            Node { exists: texts.is_some(), addresses: addresses.collect(), ..Node::default() }
        };
        for (old, new, exits) in [
            (None, None, false),
            (None, Some("192.0.2.1"), false),
            (Some(""), Some("192.0.2.1"), false),
            (Some("192.0.2.1"), Some("192.0.2.1 203.0.113.1"), false),
            (Some("192.0.2.1"), Some("192.0.2.2"), true),
            (Some("192.0.2.1"), Some("192.0.2.1 fd00::1"), true),
            (Some("192.0.2.1"), None, true),
        ] {
            assert_eq!(node(old).check_successor(&node(new)).is_err(), exits, "{old:?} to {new:?}");
        }
    }

    #[test]
    fn addresses_zone_and_eligibility_are_read() {
        let addresses = json!([{"type": "Hostname", "address": "a"}, {"type": "ExternalIP", "address": "203.0.113.1"},
                               {"type": "InternalIP", "address": "fd00::1"}]);
        let node = |metadata: Value, taint: &str| {
            let spec = json!({"taints": [{"key": taint}], "podCIDRs": ["10.244.0.0/24"]});
            Node::new(&json!({"metadata": metadata, "spec": spec, "status": {"addresses": addresses}}))
        };
        let expected = Node {
            exists: true,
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
