//! Reboot, Shutdown and Reset: forwarded to PID 1, which also stops machined.

use init_api::Request;
use machine_api::v1::{ResetRequest, ResetResponse};
use machine_config::Role;
use tonic::Status;

use super::{Api, State, init_status};
use crate::disks;
use crate::identity::join;
use crate::machine::Machine;
use crate::machine::events::Kind;
use crate::subsystems::membership;

pub(super) async fn call(machine: &Machine, request: Request) -> Result<(), Status> {
    machine.events.record(Kind::Power, &format!("{request:?} requested").to_lowercase());
    machine.init.call(request).await.map(drop).map_err(init_status)
}

pub(super) async fn reset(api: &Api, request: &ResetRequest) -> Result<ResetResponse, Status> {
    let machine = &api.machine;
    disks::check_reset(machine).await?;
    let node = if let State::Joining(unjoined) = &api.state {
        // If it has never joined, a Node of its name belongs to another machine.
        join::has_joined(&machine.paths).then(|| unjoined.hostname.clone())
    } else {
        let running = api.configured()?.running();
        let is_worker = running.config.role == Role::Worker;
        if !is_worker {
            membership::leave(machine, &running, request).await?;
        }
        is_worker.then(|| running.node.hostname.clone())
    };
    // A machine whose key is unreadable must still be able to reset.
    let leave = node.and_then(|name| {
        join::leave_request(&machine.paths, &name)
            .inspect_err(|error| machine.console_warn(&format!("the Node will not be deleted: {error}")))
            .ok()
    });
    call(machine, Request::Reset).await.map(|()| ResetResponse { leave })
}
