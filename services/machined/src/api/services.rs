//! The RPCs ServiceList, ServiceStart, ServiceStop and ServiceRestart, which are passed on to PID 1.

use init_api::Request;
use machine_api::v1::{ServiceListResponse, ServiceResponse};
use tonic::{Response, Status};

use super::init_status;
use crate::machine::Machine;

pub(super) async fn list(machine: &Machine) -> Result<ServiceListResponse, Status> {
    Ok(ServiceListResponse { services: machine.init.services().await.map_err(init_status)? })
}

pub(super) async fn change(machine: &Machine, request: Request) -> Result<Response<ServiceResponse>, Status> {
    if matches!(&request, Request::ServiceStop(name) if name == "machined") {
        return Err(Status::failed_precondition("machined serves this API, so nothing could start it again"));
    }
    if let Request::ServiceStart(name) | Request::ServiceStop(name) | Request::ServiceRestart(name) = &request
        && node_services::SERVICES.iter().any(|spec| spec.name == name && machine.is_switched_off(spec))
    {
        return Err(Status::failed_precondition(format!("{name} is switched off in the machine configuration")));
    }
    machine.init.call(request).await.map_err(init_status)?;
    Ok(Response::new(ServiceResponse {}))
}
