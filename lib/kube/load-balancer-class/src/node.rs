//! The fields of a Node that decide which addresses a machine may announce.

use std::collections::BTreeMap;
use std::net::IpAddr;

use api_types::{Condition, ObjectMeta, Resource, impl_object};
use serde::{Deserialize, Serialize};

/// Upstream's label for Nodes that load balancers must not use.
pub const EXCLUDE_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Node {
    pub metadata: ObjectMeta,
    pub spec: NodeSpec,
    status: NodeStatus,
}

// The last argument says that the resource is not namespaced.
impl_object!(Node, Resource::new("", "v1", "nodes", "Node", false));

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct NodeSpec {
    #[serde(rename = "podCIDRs")]
    pub pod_cidrs: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct NodeStatus {
    addresses: Vec<NodeAddress>,
    conditions: Vec<Condition>,
}

/// An entry of a Node's `status.addresses`.
#[derive(Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct NodeAddress {
    #[serde(rename = "type")]
    pub kind: String,
    pub address: String,
}

impl Node {
    pub fn is_ready(&self) -> bool {
        Condition::find(&self.status.conditions, "Ready").is_some_and(Condition::is_true)
    }

    /// Returns true if the Node has [`EXCLUDE_LABEL`].
    pub fn is_excluded(&self) -> bool {
        self.metadata.labels.contains_key(EXCLUDE_LABEL)
    }

    /// Returns the InternalIPs. No machine may announce such an address for a Service, since that would divert all
    /// traffic of this Node.
    ///
    /// ExternalIPs are left out, because they need not be on any interface of the Node.
    pub fn internal_ips(&self) -> Vec<IpAddr> {
        let internal = self.status.addresses.iter().filter(|entry| entry.kind == "InternalIP");
        internal.filter_map(|entry| entry.address.parse().ok()).collect()
    }

    /// Drops what the methods above do not read, since every machine caches all Nodes.
    pub fn trim(&mut self) {
        // Keep only `EXCLUDE_LABEL`. Build a new map, because `retain` would not free the memory of the old map.
        self.metadata.labels = self.metadata.labels.remove_entry(EXCLUDE_LABEL).into_iter().collect();
        self.metadata.annotations = BTreeMap::new();
        self.spec = NodeSpec::default();
        self.status.conditions.retain(|condition| condition.kind == "Ready");
        self.status.conditions.shrink_to_fit();
    }
}
