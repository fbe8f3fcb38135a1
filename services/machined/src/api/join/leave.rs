//! The RPC Leave, with which an administrator removes a worker that was reset or is gone. It revokes the worker's
//! certificates, and deletes or [`release`]s its Node. It also removes a control-plane machine that is not a member of
//! the store, as after a restore.
//!
//! The request may carry a CSR of the worker's machine key, to prove which machine is leaving. The [`Tenure`] of a node
//! name records which machine key holds that name, and which keys are revoked. The Lease `kube-system/machine-NAME`
//! records the holder too, and a key counts as the holder if either record names it. A key is identified by its
//! fingerprint.

use std::sync::Arc;

use client::DeleteParams;
use client::resource::NODES;
use jiff::Timestamp;
use machine_api::v1::{LeaveRequest, LeaveResponse};
use node_services::tenure::Tenure;
use tonic::Status;

use super::{Running, api_client, api_status, holder, nodes, plan, release};
use crate::identity::join::lease_name;
use crate::identity::tenure::{self, Record};
use crate::machine::Machine;
use crate::subsystems::membership;

pub(in crate::api) async fn leave(
    machine: &Arc<Machine>,
    running: &Arc<Running>,
    request: &LeaveRequest,
) -> Result<LeaveResponse, Status> {
    let api = api_client(machine, running)?;
    let name = &request.hostname;
    plan::check_host_name(name)?;
    let key = leaving_key(request)?;
    let node = nodes(&api, name, &[]).await.map_err(api_status)?.into_iter().find(|node| node.name == *name);
    let lease = tenure::lease(&api, &lease_name(name)).await.map_err(api_status)?;
    let lease_holder = lease.as_ref().and_then(holder);
    // A worker can put the control-plane label on its Node, so the label counts only if no worker holds the name.
    let is_control_plane = lease_holder.is_none() && node.as_ref().is_some_and(|node| node.is_control_plane);
    // A release reserves the name for a worker, so it must not rely on the label alone.
    let may_be_member = is_control_plane || (request.keep_node && lease_holder.is_none());
    // Refuse to remove this machine or another member of the store, and refuse a worker that names a control plane.
    if *name == running.node.hostname
        || (is_control_plane && key.is_some())
        || (may_be_member && membership::member_names(machine.clone(), running.clone()).await?.contains(name))
    {
        return Err(Status::failed_precondition(format!("{name} is not a worker: see cortenctl store remove-member")));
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
    let released = lease.as_ref().and_then(release::read);
    if !request.keep_node || plan::release_revokes(released, lease_holder.as_ref(), node.as_ref(), Timestamp::now()) {
        record.change(&api, revoke).await.map_err(api_status)?;
    }
    if is_unknown && key.is_none() {
        return Err(Status::not_found(format!(
            "no worker is named {name}; any certificates for that name are revoked"
        )));
    }
    if request.keep_node {
        // A control-plane machine needs no permission to take over its Node, and a Lease would keep it from joining.
        if !is_control_plane {
            release::record(&api, name, node.as_ref(), lease.as_ref()).await.map_err(api_status)?;
        }
        if let Some(node) = &node {
            release::clear_status(&api, node).await.map_err(api_status)?;
        }
        tracing::info!(name, "the name is released for another machine");
        return Ok(LeaveResponse {});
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

/// Returns the fingerprint of the key in the request's CSR, if it has one.
fn leaving_key(request: &LeaveRequest) -> Result<Option<String>, Status> {
    if request.machine_csr.is_empty() {
        return Ok(None);
    }
    if request.keep_node {
        return Err(Status::invalid_argument("keep_node cannot be combined with machine_csr"));
    }
    let key = pki::csr_key_fingerprint(&request.machine_csr);
    key.map(Some).map_err(|error| Status::invalid_argument(format!("machine_csr: {error}")))
}
