//! The RPC Health, which runs the machine's health checks.

use machine_api::v1::HealthResponse;

use super::{Api, State};
use crate::status::health::{self, Check, Status};

pub(super) async fn call(api: &Api) -> HealthResponse {
    let checks = match &api.state {
        State::Running(applier) => health::check(&api.machine, &applier.running()).await,
        _ => {
            let reason = format!("not a member of a cluster: {}", api.machine.phase.borrow().reason());
            vec![Check { name: "machine", subject: None, status: Status::Failed, reason }]
        }
    };
    HealthResponse { checks: health::report(&checks) }
}
