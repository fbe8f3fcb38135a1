//! The RPC BootReport, which lists the boot stages of PID 1 and of machined in chronological order.

use init_api::{Reply, Request};
use machine_api::v1::{BootReportResponse, Stage};
use tonic::Status;

use super::init_status;
use crate::machine::Machine;

pub(super) async fn call(machine: &Machine) -> Result<BootReportResponse, Status> {
    let mut stages = match machine.init.call(Request::BootReport).await.map_err(init_status)? {
        Reply::Boot(stages) => stages
            .into_iter()
            .map(|stage| Stage {
                component: "init".to_owned(),
                name: stage.name,
                done_ms: stage.done_ms,
                detail: stage.detail,
                ok: stage.ok,
            })
            .collect(),
        _ => Vec::new(),
    };
    stages.extend(machine.stages.list());
    stages.sort_by_key(|stage| stage.done_ms);
    Ok(BootReportResponse { stages })
}
