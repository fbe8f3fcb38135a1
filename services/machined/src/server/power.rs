//! Reboot, Shutdown and Reset: forwarded to PID 1, which also stops machined.

use init_api::Request;
use tonic::Status;

use super::init_status;
use crate::events::Kind;
use crate::machine::Machine;

pub(super) async fn call(machine: &Machine, request: Request) -> Result<(), Status> {
    machine.events.record(Kind::Power, &format!("{request:?} requested").to_lowercase());
    machine.init.call(request).await.map(drop).map_err(init_status)
}
