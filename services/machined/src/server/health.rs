//! Health: runs the machine's checks.

use machine_api::v1::{HealthCheck, HealthResponse};

use super::{Api, State};
use crate::health::{self, Check, Status};

pub(super) async fn call(api: &Api) -> HealthResponse {
    let checks = match &api.state {
        State::Running(applier) => health::check(&api.machine, &applier.running()).await,
        _ => {
            let reason = format!("not a member of a cluster: {}", api.machine.phase.borrow().reason());
            vec![Check { name: "machine", status: Status::Failed, reason }]
        }
    };
    let message =
        |check: Check| HealthCheck { name: check.name.to_owned(), status: check.status.into(), reason: check.reason };
    HealthResponse { checks: checks.into_iter().map(message).collect() }
}
