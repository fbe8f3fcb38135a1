//! Lists the cluster's machines with their addresses, by combining the Nodes and the members of the store (Corten's
//! etcd).

use std::net::IpAddr;
use std::time::Duration;

use api_types::{ObjectMeta, impl_object};
use client::resource::NODES;
use client::{Client, query_string};
use machine_api::v1::{ClusterMachine, StoreMember};
use serde::Deserialize;
use serde_json::Value;

use super::peers;
use crate::machine::Machine;

/// The timeout of [`known`]. It is short, since the API server may be down, and the configuration under review may be
/// the one that repairs it.
const REVIEW_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Node {
    pub(crate) metadata: ObjectMeta,
    pub(crate) status: NodeStatus,
}

impl_object!(Node, NODES);

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct NodeStatus {
    pub(crate) addresses: Vec<NodeAddress>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct NodeAddress {
    #[serde(rename = "type")]
    kind: String,
    pub(crate) address: String,
}

impl Node {
    pub(crate) fn is_control_plane(&self) -> bool {
        self.metadata.label(CONTROL_PLANE).is_some()
    }

    /// Returns the Node's first internal address, or else its first external one.
    fn preferred_address(&self) -> Option<&str> {
        let of_kind = |kind: &str| self.status.addresses.iter().find(|address| address.kind == kind);
        let preferred = of_kind("InternalIP").or_else(|| of_kind("ExternalIP"))?;
        Some(&preferred.address)
    }
}

/// Lists Nodes in the API server's node view, a reduced form with only a few fields. The result includes every Node
/// whose name or address is in `hosts`, and may include others. If `hosts` is empty, all Nodes are listed.
pub(crate) async fn nodes(api: &Client, hosts: &[String]) -> Result<Vec<Node>, client::Error> {
    let path = NODES.path(None, None, None) + &query_string(&[("host", &hosts.join(","))]);
    let items = api.with_node_view().get_raw(&path).await?.get_mut("items").map(Value::take).unwrap_or_default();
    client::nulls::from_value(&items)
        .map_err(|error| client::Error::Response { request: path, reason: error.to_string() })
}

/// Lists the machines, for validating a new configuration. If the API server or the store's member at `own_ip` does not
/// answer, the list is built from the other source alone.
pub(crate) async fn known(machine: &Machine, own_ip: IpAddr) -> Vec<ClusterMachine> {
    let nodes = tokio::time::timeout(REVIEW_TIMEOUT, async {
        let client = Client::from_kubeconfig(&machine.paths.at("/etc/kubernetes/machined.conf")).ok()?;
        nodes(&client, &[]).await.ok()
    });
    let (nodes, members) = tokio::join!(nodes, peers::known(&machine.paths, own_ip));
    // No machine needs to be marked as `answering` here.
    let own_name = "";
    machines(&nodes.ok().flatten().unwrap_or_default(), &members, own_name)
}

/// Lists a machine for each Node that has an address, and for each member that has no such Node. The machine named
/// `own_name` is marked as `answering`, which tells an API client that the list comes from that machine.
pub(crate) fn machines(nodes: &[Node], members: &[StoreMember], own_name: &str) -> Vec<ClusterMachine> {
    let mut all = Vec::new();
    for node in nodes {
        let Some(address) = node.preferred_address() else { continue };
        let name = &node.metadata.name;
        all.push(ClusterMachine {
            name: name.clone(),
            address: address.to_owned(),
            answering: name == own_name,
            is_worker: !node.is_control_plane() && members.iter().all(|member| member.name != *name),
            zone: node.metadata.label("topology.kubernetes.io/zone").unwrap_or_default().to_owned(),
        });
    }
    for member in members {
        let Some(address) = peers::host(member) else { continue };
        let name = member.name.clone();
        // A member that has never started has no name.
        if !name.is_empty() && all.iter().all(|known| known.name != name && known.address != address) {
            all.push(ClusterMachine { answering: name == own_name, name, address, ..ClusterMachine::default() });
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_fields_that_are_read_exist() {
        controller_testing::schemas::assert_fields_exist::<Node>();
    }

    #[test]
    fn nodes_prefer_internal_addresses_and_members_without_a_node_are_added() {
        let node = |name: &str, addresses: &[(&str, &str)]| {
            let addresses: Vec<Value> =
                addresses.iter().map(|(kind, at)| json!({"type": kind, "address": at})).collect();
            let node = json!({"metadata": {"name": name}, "status": {"addresses": addresses}});
            serde_json::from_value::<Node>(node).unwrap()
        };
        let nodes = [
            node("a", &[("Hostname", "a"), ("ExternalIP", "192.0.2.1"), ("InternalIP", "10.0.0.1")]),
            node("b", &[("ExternalIP", "192.0.2.2")]),
            node("hollow", &[]),
        ];
        let found: Vec<_> = machines(&nodes, &[], "b").into_iter().map(|m| (m.name, m.address, m.answering)).collect();
        assert_eq!(found, [("a".into(), "10.0.0.1".into(), false), ("b".into(), "192.0.2.2".into(), true)]);
        // Each row has a member's name and the last byte of its address. The member is added only if it has a name, and
        // shares neither name nor address with a Node.
        for (name, last, is_added) in [("c", 3, true), ("a", 3, false), ("renamed", 1, false), ("", 3, false)] {
            let peer_urls = vec![peers::url([10, 0, 0, last].into())];
            let member = StoreMember { name: name.to_owned(), peer_urls, ..StoreMember::default() };
            assert_eq!(machines(&nodes, &[member], "b").len() == 3, is_added, "{name}");
        }
    }
}
