//! Machines: lists the cluster's machines from its Nodes.

use std::time::Duration;

use client::{ListParams, resource};
use machine_api::v1::{ClusterMachine, MachinesResponse};
use serde_json::Value;
use tonic::Status;

use super::{Running, api_client, api_status};
use crate::machine::Machine;

/// Kept short, because a user is waiting at a terminal.
const TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn call(machine: &Machine, running: &Running) -> Result<MachinesResponse, Status> {
    let client = api_client(machine, running)?;
    let every = ListParams::default();
    let nodes = tokio::time::timeout(TIMEOUT, client.list(resource::NODES, None, &every)).await;
    let nodes = nodes.map_err(|_| Status::unavailable("timed out waiting for the API server"))?.map_err(api_status)?;
    Ok(MachinesResponse { machines: machines(&nodes.items, &running.node.hostname) })
}

/// Converts the Nodes that have an address. `own` is this machine's name.
fn machines(nodes: &[Value], own: &str) -> Vec<ClusterMachine> {
    let machine = |node: &Value| {
        let name = node["metadata"]["name"].as_str()?;
        let addresses = node["status"]["addresses"].as_array()?;
        let of_type = |wanted: &str| addresses.iter().find(|a| a["type"] == wanted)?["address"].as_str();
        let address = of_type("InternalIP").or_else(|| of_type("ExternalIP"))?;
        Some(ClusterMachine { name: name.to_owned(), address: address.to_owned(), answering: name == own })
    };
    nodes.iter().filter_map(machine).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn nodes_are_reached_by_their_internal_addresses() {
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
        let found: Vec<_> = machines(&nodes, "b").into_iter().map(|m| (m.name, m.address, m.answering)).collect();
        assert_eq!(found, [("a".into(), "10.0.0.1".into(), false), ("b".into(), "192.0.2.2".into(), true)]);
    }
}
