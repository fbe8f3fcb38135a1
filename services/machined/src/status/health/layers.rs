//! The health check `layers`. Each driver layer is a subject of its own, so that a layer that already failed before an
//! upgrade does not hide the failure of another.

use machine_api::v1::LayerState;

use super::{Findings, Status};
use crate::config::Running;
use crate::machine::Machine;
use crate::subsystems::layers;

pub(super) async fn check(machine: &Machine, running: &Running) -> Findings {
    let evaluate = |layer: machine_api::v1::Layer| {
        let status = match layer.state() {
            LayerState::Mounted => Status::Ok,
            LayerState::Failed => Status::Failed,
            _ => Status::Warning,
        };
        (Some(layer.name.clone()), (status, layers::sentence(&layer)))
    };
    layers::list(machine, &running.config).await.into_iter().map(evaluate).collect()
}
