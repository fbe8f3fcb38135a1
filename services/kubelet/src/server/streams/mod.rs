//! The streaming endpoints: exec, attach and port-forward.
//!
//! The runtime serves SPDY/3.1 and WebSocket itself, at a single-use URL. The kubelet parses the [`request`], obtains
//! that URL and joins the connections ([`relay`]).

mod relay;
mod request;

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use cri_api::v1;
use streaming::translate::StreamOptions;

use super::{ErrorResponse, find_pod};
use crate::observed::ContainerState;
use crate::pod::Pod;
use crate::shared::Shared;
use request::{Ports, Streams};

/// Path parameters of exec and attach; the pod UID before the container is optional.
pub type Container = Path<Vec<String>>;

/// Serves requests to `/exec/<namespace>/<pod>[/<uid>]/<container>`.
pub async fn exec(
    State(shared): State<Arc<Shared>>,
    Path(path): Container,
    request: Request,
) -> Result<Response, ErrorResponse> {
    let options = Streams::parse(request.uri().query().unwrap_or_default())?;
    if options.command.is_empty() {
        return Err(ErrorResponse::bad_request("you must specify at least 1 command for the container"));
    }
    let (_, container_id, _) = running(&shared, &path).await?;
    let call = v1::ExecRequest {
        container_id,
        tty: options.tty,
        stdin: options.stdin,
        stdout: options.stdout,
        stderr: options.stderr && !options.tty,
        cmd: options.command,
    };
    let streams = StreamOptions { stdin: call.stdin, stdout: call.stdout, stderr: call.stderr, tty: call.tty };
    let url = shared.cri.api.runtime.clone().exec(call).await.map_err(runtime_error)?.into_inner().url;
    relay::serve(request, &url, Some(streams)).await
}

/// Timeout for `/run` commands.
const RUN_TIMEOUT: Duration = Duration::from_secs(600);

/// Serves `POST /run/<namespace>/<pod>[/<uid>]/<container>?cmd=...`, returning the output once the command exits.
pub async fn run(
    State(shared): State<Arc<Shared>>,
    Path(path): Container,
    request: Request,
) -> Result<Response, ErrorResponse> {
    let command = request::command(request.uri().query().unwrap_or_default());
    let (_, id, _) = running(&shared, &path).await?;
    let (code, output) = shared.cri.exec(&id, &command, RUN_TIMEOUT).await.map_err(ErrorResponse::internal)?;
    if code != 0 {
        let output = String::from_utf8_lossy(&output);
        return Err(ErrorResponse::internal(format!("command '{}' exited with {code}: {output}", command.join(" "))));
    }
    // Upstream uses this content type regardless of the output.
    Ok(([(header::CONTENT_TYPE, "application/json")], output).into_response())
}

/// Serves requests to `/attach/<namespace>/<pod>[/<uid>]/<container>`.
pub async fn attach(
    State(shared): State<Arc<Shared>>,
    Path(path): Container,
    request: Request,
) -> Result<Response, ErrorResponse> {
    let options = Streams::parse(request.uri().query().unwrap_or_default())?;
    let (pod, container_id, name) = running(&shared, &path).await?;
    // The TTY is fixed when the container starts, so ignore the client's value.
    let tty = pod.container(name).is_some_and(|c| c.tty);
    let call = v1::AttachRequest {
        container_id,
        stdin: options.stdin,
        tty,
        stdout: options.stdout,
        stderr: options.stderr && !tty,
    };
    let streams = StreamOptions { stdin: call.stdin, stdout: call.stdout, stderr: call.stderr, tty: call.tty };
    let url = shared.cri.api.runtime.clone().attach(call).await.map_err(runtime_error)?.into_inner().url;
    relay::serve(request, &url, Some(streams)).await
}

/// Serves requests to `/portForward/<namespace>/<pod>[/<uid>]`.
pub async fn port_forward(
    State(shared): State<Arc<Shared>>,
    Path(path): Path<Vec<String>>,
    request: Request,
) -> Result<Response, ErrorResponse> {
    let Ports(port) = Ports::parse(request.uri().query().unwrap_or_default())?;
    let pod = pod_of(&shared, &path)?;
    let observed = shared.cri.observe(&pod.metadata.uid).await.map_err(ErrorResponse::internal)?;
    let Some(sandbox) = observed.sandboxes.iter().find(|s| s.ready) else {
        return Err(ErrorResponse::not_found(format!("failed to find sandbox for pod {:?}", pod.metadata.name)));
    };
    let call = v1::PortForwardRequest { pod_sandbox_id: sandbox.id.clone(), port };
    let url = shared.cri.api.runtime.clone().port_forward(call).await.map_err(runtime_error)?.into_inner().url;
    relay::serve(request, &url, None).await
}

fn pod_of(shared: &Shared, path: &[String]) -> Result<Pod, ErrorResponse> {
    let [namespace, name, ..] = path else { return Err(ErrorResponse::not_found("404 page not found")) };
    let pod = find_pod(shared, namespace, name)?;
    Ok(pod)
}

/// Resolves the path to the pod and the running container's ID and name.
async fn running<'a>(shared: &Shared, path: &'a [String]) -> Result<(Pod, String, &'a str), ErrorResponse> {
    let pod = pod_of(shared, path)?;
    let name = match path {
        [_, _, uid, name] if *uid == pod.metadata.uid => name,
        [_, _, uid, _] => return Err(ErrorResponse::not_found(format!("pod with uid {uid:?} does not exist"))),
        [_, _, name] => name,
        _ => return Err(ErrorResponse::not_found("404 page not found")),
    };
    let observed = shared.cri.observe(&pod.metadata.uid).await.map_err(ErrorResponse::internal)?;
    let found = observed.instances(name).find(|c| c.state == ContainerState::Running).map(|c| c.id.clone());
    match found {
        Some(id) => Ok((pod, id, name)),
        None => Err(ErrorResponse::internal(format!("container not found ({name:?})"))),
    }
}

/// Maps a runtime error to an HTTP response.
fn runtime_error(status: tonic::Status) -> ErrorResponse {
    let code = match status.code() {
        tonic::Code::NotFound => StatusCode::NOT_FOUND,
        tonic::Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    };
    ErrorResponse(code, format!("rpc error: code = {:?} desc = {}", status.code(), status.message()))
}
