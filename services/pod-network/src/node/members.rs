//! The few fields of all Nodes that the pod network needs. Pure.

use std::collections::BTreeMap;
use std::net::IpAddr;

use client::follow::{Delta, PartialMetadata, PartialObject};
use ipnet::IpNet;
use serde::Deserialize;
use serde_json::{Value, json};

use super::announcement::Announcement;
use crate::family::Family;

/// A Node as it arrives. Images, conditions and other annotations are never decoded.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Node {
    metadata: Metadata,
    spec: Spec,
    status: Status,
}

client::partial_metadata! {
    struct Metadata {
        annotations: Annotations,
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Annotations {
    #[serde(rename = "corten.dev/pod-network")]
    announcement: String,
    #[serde(rename = "corten.dev/rotate-wireguard-key")]
    rotation: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Spec {
    #[serde(rename = "podCIDR")]
    first: String,
    #[serde(rename = "podCIDRs")]
    all: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Status {
    addresses: Vec<Address>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Address {
    #[serde(rename = "type")]
    kind: String,
    address: String,
}

impl PartialObject for Node {
    fn metadata(&self) -> &impl PartialMetadata {
        &self.metadata
    }
}

/// A node of the pod network. Its lists have at most one entry per family, in the order of the cluster's families.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeInfo {
    uid: Box<str>,
    pub subnets: Vec<IpNet>,
    /// Its InternalIPs, except any in the range of pods.
    pub addresses: Vec<IpAddr>,
    pub announcement: Option<Announcement>,
    /// Orders the members by the time at which their public key was first seen.
    pub key_seen: u64,
}

#[derive(Debug, Default)]
pub struct NodeCache {
    pub by_name: BTreeMap<Box<str>, NodeInfo>,
    /// The value of this node's annotation `corten.dev/rotate-wireguard-key`, once its Node is known.
    pub rotation: Option<String>,
    pub is_synced: bool,
    clock: u64,
}

impl NodeCache {
    /// Records a change. Returns false if it does not matter, as with most updates of a status.
    pub fn apply(&mut self, delta: Delta<Node>, own_name: &str, cluster: &[IpNet]) -> bool {
        let node = match delta {
            Delta::Applied(node) => node,
            Delta::Deleted(identity) => return self.by_name.remove(&identity.name).is_some(),
            Delta::Synced => return !std::mem::replace(&mut self.is_synced, true),
        };
        self.clock += 1;
        let mut member = read(&node, cluster, self.clock);
        let Metadata { name, annotations: Annotations { rotation, .. }, .. } = node.metadata;
        let rotates = *name == *own_name && self.rotation.replace(rotation.clone()) != Some(rotation);
        let key = |member: &NodeInfo| member.announcement.as_ref().map(|announcement| announcement.public_key);
        let old = self.by_name.get(&name);
        if let Some(old) = old.filter(|old| key(old) == key(&member)) {
            member.key_seen = old.key_seen;
        }
        let differs = old != Some(&member);
        self.by_name.insert(name, member);
        differs || rotates
    }

    /// Finds a machine's address in a member's pod CIDRs. The route to a pod with it would cut that machine off.
    pub fn machine_within(&self, member: &NodeInfo) -> Option<IpAddr> {
        let mut addresses = self.by_name.values().flat_map(|other| &other.addresses).copied();
        addresses.find(|address| member.subnets.iter().any(|subnet| subnet.contains(address)))
    }

    /// Returns as much of a Node as an Event needs.
    pub fn reference(&self, name: &str) -> Value {
        let uid = self.by_name.get(name).map(|member| &member.uid);
        json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "uid": uid}})
    }
}

fn read(node: &Node, cluster: &[IpNet], now: u64) -> NodeInfo {
    let subnets: Vec<IpNet> =
        node.spec.all.iter().chain([&node.spec.first]).filter_map(|net| net.parse().ok()).collect();
    let internal = node.status.addresses.iter().filter(|address| address.kind == "InternalIP");
    let mut addresses: Vec<IpAddr> = internal.filter_map(|address| address.address.parse().ok()).collect();
    // The tunnel's own packets to such an address would be routed into a tunnel.
    addresses.retain(|address| !cluster.iter().any(|range| range.contains(address)));
    let families = || Family::all_of(cluster);
    NodeInfo {
        uid: node.metadata.uid.clone(),
        subnets: families().filter_map(|family| family.network(&subnets)).map(|subnet| subnet.trunc()).collect(),
        addresses: families().filter_map(|family| family.pick(&addresses)).collect(),
        announcement: Announcement::parse(&node.metadata.annotations.announcement),
        key_seen: now,
    }
}

#[cfg(test)]
pub mod tests {
    use node_services::POD_NETWORK_ANNOTATION;

    use super::*;

    /// Builds a Node from lists that are separated by spaces.
    pub fn node(name: &str, subnets: &str, addresses: &str, announcement: Option<&Announcement>) -> Value {
        let addresses: Vec<Value> =
            addresses.split(' ').map(|ip| json!({"type": "InternalIP", "address": ip})).collect();
        json!({
            "metadata": {"name": name, "annotations": {POD_NETWORK_ANNOTATION: json!(announcement).to_string()}},
            "spec": {"podCIDRs": subnets.split(' ').collect::<Vec<_>>()},
            "status": {"addresses": addresses},
        })
    }

    pub fn applied(node: &Value) -> Delta<Node> {
        Delta::Applied(serde_json::from_value(node.clone()).unwrap())
    }

    #[test]
    fn a_pod_cidr_on_the_machines_network_is_noticed() {
        let cluster = ["10.244.0.0/16".parse().unwrap()];
        let mut members = NodeCache::default();
        members.apply(applied(&node("a", "10.244.1.0/24", "192.0.2.1", None)), "a", &cluster);
        members.apply(applied(&node("b", "192.0.2.0/25", "10.244.1.7", None)), "a", &cluster);
        assert_eq!(members.machine_within(&members.by_name["a"]), None, "no node can discredit another's range");
        assert_eq!(members.machine_within(&members.by_name["b"]), Some([192, 0, 2, 1].into()));
    }

    #[test]
    fn only_relevant_changes_count() {
        let cluster = ["fd00:244::/56", "10.244.0.0/16"].map(|range| range.parse().unwrap());
        let mut members = NodeCache::default();
        let mut apply = |node: &Value| members.apply(applied(node), "a", &cluster);
        let mut own = node("a", "10.244.1.0/24 fd00:244:0:1::/64", "10.244.9.9 192.0.2.1 192.0.2.9 fd00::1", None);
        assert!(apply(&own));
        own["status"]["conditions"] = json!([{"type": "Ready"}]);
        assert!(!apply(&own));
        own["metadata"]["annotations"]["corten.dev/rotate-wireguard-key"] = "now".into();
        assert!(apply(&own) && !apply(&own));
        let member = &members.by_name["a"];
        assert_eq!(json!(member.addresses), json!(["fd00::1", "192.0.2.1"]));
        assert_eq!(json!(member.subnets), json!(["fd00:244:0:1::/64", "10.244.1.0/24"]));
    }
}
