//! The RPC Bgp, which returns the sessions and routes of the service `bgp-speaker` as JSON.

use machine_api::v1::BgpResponse;
use machine_config::Config;
use tonic::Status;

use crate::machine::Machine;

pub(super) async fn call(machine: &Machine, config: &Config, with_routes: bool) -> Result<BgpResponse, Status> {
    // Without a BGP configuration the service does not run, so the status is empty.
    if config.machine.network.bgp.is_none() {
        return Ok(BgpResponse { status: b"{}".to_vec() });
    }
    match crate::host::bgp::status(&machine.paths, with_routes).await {
        Ok(status) => Ok(BgpResponse { status }),
        Err(error) => Err(Status::failed_precondition(error.to_string())),
    }
}
