//! ApplyConfig: validates and stores a configuration. In maintenance mode it takes effect immediately.

use machine_api::v1::{ApplyConfigRequest, ApplyConfigResponse};
use tonic::Status;

use super::{Api, State};
use crate::config;

pub(super) async fn call(api: &Api, request: ApplyConfigRequest) -> Result<ApplyConfigResponse, Status> {
    let text =
        String::from_utf8(request.config).map_err(|_| Status::invalid_argument("the configuration is not UTF-8"))?;
    let checked = config::check("config", &text).map_err(|e| Status::invalid_argument(e.to_string()))?;
    crate::disks::ensure(&api.machine, &checked).await?;
    let paths = &api.machine.paths;
    config::store(paths, &text).map_err(|e| Status::internal(format!("failed to store the configuration: {e}")))?;
    let message = match &api.state {
        State::Maintenance { apply, .. } => {
            config::keep_applied(paths, &text)
                .map_err(|e| Status::internal(format!("failed to apply the configuration: {e}")))?;
            // The channel is full if a concurrent request won the race.
            apply.try_send(checked).map_err(|_| Status::aborted("another configuration is being applied"))?;
            "configuration stored; applying it now".to_owned()
        }
        State::Running(_) => match config::argument(&config::command_line()) {
            None => "configuration stored; it takes effect at the next boot".to_owned(),
            Some(file) => format!("configuration stored, but overridden by the kernel argument corten.config={file}"),
        },
    };
    Ok(ApplyConfigResponse { message })
}
