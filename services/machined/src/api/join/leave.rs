//! The RPC Leave, with which an administrator removes a worker that was reset or is gone. It revokes the worker's
//! certificates and deletes its Node.
//!
//! The request may carry a CSR of the worker's machine key, to prove which machine is leaving. The [`Tenure`] of a node
//! name records which machine key holds that name, and which keys are revoked. The Lease `kube-system/machine-NAME`
//! records the holder too, and a key counts as the holder if either record names it. A key is identified by its
//! fingerprint.

use client::DeleteParams;
use client::resource::NODES;
use machine_api::v1::{LeaveRequest, LeaveResponse};
use node_services::tenure::Tenure;
use tonic::Status;

use super::{Running, api_client, api_status, holder, nodes, plan};
use crate::identity::join::lease_name;
use crate::identity::tenure::{self, Record};
use crate::machine::Machine;

pub(in crate::api) async fn leave(
    machine: &Machine,
    running: &Running,
    request: &LeaveRequest,
) -> Result<LeaveResponse, Status> {
    let api = api_client(machine, running)?;
    let name = &request.hostname;
    plan::check_host_name(name)?;
    let key = match request.machine_csr.as_str() {
        "" => None,
        csr => Some(
            pki::csr_key_fingerprint(csr).map_err(|error| Status::invalid_argument(format!("machine_csr: {error}")))?,
        ),
    };
    let node = nodes(&api, name, &[]).await.map_err(api_status)?.into_iter().find(|node| node.name == *name);
    let lease_holder = tenure::lease(&api, &lease_name(name)).await.map_err(api_status)?.as_ref().and_then(holder);
    // Refuse to remove this machine or another control-plane machine.
    // A worker can put the control-plane label on its Node, so the label counts only if no worker holds the name.
    if *name == running.node.hostname
        || (lease_holder.is_none() && node.as_ref().is_some_and(|node| node.is_control_plane))
    {
        return Err(Status::failed_precondition(format!("{name} is no worker: see cortenctl store remove-member")));
    }
    let record = Record::get(&api, name).await.map_err(api_status)?;
    let is_unknown = node.is_none() && lease_holder.is_none() && record.tenure == Tenure::default();
    let holds =
        |key: &str| record.tenure.is_held_by(key) || lease_holder.as_ref().is_some_and(|holder| holder.key == key);
    // If the request has a key, the name in it was reported by the worker itself. The key must therefore hold that
    // name, or a compromised worker could get another worker removed. There is nothing to check if the cluster has no
    // record of the name, or if the request has no key.
    let may_free_name = is_unknown || key.as_deref().is_none_or(holds);
    let revoke = |tenure: &mut Tenure| {
        if may_free_name {
            tenure.vacate(pki::now());
        }
        // The key of the leaving machine is revoked even if it does not hold the name.
        if let Some(key) = key.as_deref() {
            tenure.revoke(key);
        }
    };
    record.change(&api, revoke).await.map_err(api_status)?;
    if is_unknown && key.is_none() {
        return Err(Status::not_found(format!(
            "no worker is named {name}; any certificates for that name are revoked"
        )));
    }
    // The administrator may have deleted the Node already.
    let Some(node) = node else { return Ok(LeaveResponse {}) };
    if !may_free_name {
        return Err(Status::permission_denied(format!("Node {name} does not belong to this machine")));
    }
    // A conflict means that the UID differs, so the Node has already been deleted and created again.
    match api.delete(NODES, None, name, &DeleteParams { uid: Some(node.uid), ..DeleteParams::default() }).await {
        Err(error) if !error.is_not_found() && !error.is_conflict() => return Err(api_status(error)),
        _ => tracing::info!(name, "the machine has left the cluster"),
    }
    Ok(LeaveResponse {})
}
