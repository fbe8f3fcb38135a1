//! The RPC Machines, which lists the cluster's machines from its Nodes and from the members of the store (Corten's
//! etcd). `cortenctl` uses it to find the machines to call.

use std::time::Duration;

use machine_api::v1::MachinesResponse;
use tonic::Status;

use super::{Running, api_client, api_status};
use crate::machine::Machine;
use crate::subsystems::membership::{peers, roster};

/// Kept short, because a user is waiting at a terminal.
const TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn call(machine: &Machine, running: &Running) -> Result<MachinesResponse, Status> {
    let client = api_client(machine, running)?;
    // An empty list of hosts selects all Nodes.
    let nodes = tokio::time::timeout(TIMEOUT, roster::nodes(&client, &[])).await;
    let nodes = nodes.map_err(|_| Status::unavailable("timed out waiting for the API server"))?.map_err(api_status)?;
    let members = peers::known(&machine.paths, running.node.ip).await;
    Ok(MachinesResponse { machines: roster::machines(&nodes, &members, &running.node.hostname) })
}
