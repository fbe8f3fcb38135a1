//! The health check `layers`. A layer is an optional image, such as a driver, that is mounted on top of the operating
//! system. Each layer gets its own verdict, so that a layer that already failed before an upgrade does not hide a new
//! failure of another layer.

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
