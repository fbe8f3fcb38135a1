//! Lists the cluster's machines with their addresses, by combining the Nodes and the members of the store (Corten's
//! etcd).

use std::net::IpAddr;
use std::time::Duration;

use client::resource::NODES;
use client::{Client, query_string};
use machine_api::v1::{ClusterMachine, StoreMember};
use serde_json::Value;

use super::peers;
use crate::machine::Machine;

/// The timeout of [`known`]. It is short, since the configuration under review may be meant to repair the API server.
const REVIEW_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";

/// Lists Nodes in the API server's node view, a reduced form with only a few fields. The result includes every Node
/// whose name or address is in `hosts`, and may include others. If `hosts` is empty, all Nodes are listed.
pub(crate) async fn nodes(api: &Client, hosts: &[String]) -> Result<Vec<Value>, client::Error> {
    let path = NODES.path(None, None, None) + &query_string(&[("host", &hosts.join(","))]);
    let items = api.with_node_view().get_raw(&path).await?.get_mut("items").map(Value::take).unwrap_or_default();
    serde_json::from_value(items).map_err(|error| client::Error::Response { request: path, reason: error.to_string() })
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
pub(crate) fn machines(nodes: &[Value], members: &[StoreMember], own_name: &str) -> Vec<ClusterMachine> {
    let machine = |node: &Value| {
        let name = node["metadata"]["name"].as_str()?;
        let addresses = node["status"]["addresses"].as_array()?;
        let of_type = |wanted: &str| addresses.iter().find(|a| a["type"] == wanted)?["address"].as_str();
        let address = of_type("InternalIP").or_else(|| of_type("ExternalIP"))?;
        let labels = &node["metadata"]["labels"];
        Some(ClusterMachine {
            name: name.to_owned(),
            address: address.to_owned(),
            answering: name == own_name,
            is_worker: labels.get(CONTROL_PLANE).is_none() && members.iter().all(|member| member.name != name),
            zone: labels["topology.kubernetes.io/zone"].as_str().unwrap_or_default().to_owned(),
        })
    };
    let mut all: Vec<ClusterMachine> = nodes.iter().filter_map(machine).collect();
    for (name, address) in members.iter().filter_map(|member| Some((member.name.clone(), peers::host(member)?))) {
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
    fn nodes_prefer_internal_addresses_and_members_without_a_node_are_added() {
        let node = |name: &str, addresses: &[(&str, &str)]| {
            let addresses: Vec<Value> =
                addresses.iter().map(|(kind, at)| json!({"type": kind, "address": at})).collect();
            json!({"metadata": {"name": name}, "status": {"addresses": addresses}})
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
