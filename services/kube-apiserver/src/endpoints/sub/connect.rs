//! The pod subresources that the kubelet serves: log, exec, attach and portforward.

use crate::admission::{self, AdmissionRequest, Operation};
use crate::context::Call;
use crate::endpoints::{Target, read};
use crate::proxy::backend::Endpoint;
use crate::proxy::machine::Machine;
use crate::proxy::{location, target, upgrade};
use crate::state::State;
use crate::transport::body::{Request, Response, StreamError};
use crate::transport::{body, respond, websocket};
use api_resources::errors::ApiError;
use apimachinery::meta;
use apimachinery::tree::{bool_at, str_at};
use component_helpers::declared_features::{WEB_SOCKETS, is_declared};
use daemon::task;
use futures_util::TryStreamExt;
use http_body_util::BodyExt;
use serde_json::Value;
use streaming::translate::{self, StreamOptions};
use streaming::tunnel;

pub async fn log(call: &Call, target: &Target, mut request: Request) -> Result<Response, ApiError> {
    let errors = target::check_log_options(&call.query)?;
    if !errors.is_empty() {
        return Err(ApiError::invalid("", "PodLogOptions", &target.name, &errors));
    }
    let pod = read::find(call, target).await?.object();
    let container = target::container(&pod, call.query.get("container"))?;
    if pod["spec"]["nodeName"].as_str().is_none_or(str::is_empty) {
        // An unscheduled pod has no logs, which is not an error.
        let mut nothing = respond::bytes(204, bytes::Bytes::new());
        nothing.headers_mut().remove(http::header::CONTENT_TYPE);
        return Ok(nothing);
    }
    let path = target::log_path(&target.namespace, &target.name, container, &call.query);
    let (endpoint, _) = kubelet_of(&call.state, &pod).await?;
    let mut kubelet = call.state.backends.kubelet(&endpoint).await?;
    let response = kubelet.get(&path).await?;
    if !response.status().is_success() {
        return Err(kubelet_error(response).await);
    }
    let chunks = response.into_body().into_data_stream();
    if websocket::is_requested(request.headers()) {
        return websocket::send(&mut request, chunks);
    }
    let chunks = chunks.map_err(|e| -> StreamError { Box::new(e) });
    Ok(respond::with_type(200, "text/plain", body::stream(chunks)))
}

/// Serves exec, attach and portforward. The connection is passed through, or translated if the kubelet does not support
/// the client's protocol.
pub async fn stream(call: &Call, target: &Target, sub: &str, request: Request) -> Result<Response, ApiError> {
    let options = admit_connection(call, target, sub, target::options(sub, &call.query)).await?;
    let pod = read::find(call, target).await?.object();
    let path = match sub {
        "portforward" => target::port_forward_path(&target.namespace, &target.name, &options),
        _ => {
            let container = target::container(&pod, str_at(&options, &["container"]))?;
            target::stream_path(sub, &target.namespace, &target.name, container, &options)
        }
    };
    let (kubelet, node) = kubelet_of(&call.state, &pod).await?;
    let needs =
        |protocol| streaming::websocket::offers(request.headers(), protocol) && !is_declared(&node, WEB_SOCKETS);
    match sub {
        "portforward" if needs(tunnel::PROTOCOL) => tunnelled(call, kubelet, &path, request).await,
        "exec" | "attach" if needs(translate::PROTOCOL) => translated(call, kubelet, path, &options, request),
        _ => {
            let kubelet = call.state.backends.kubelet(&kubelet).await?;
            upgrade::pass(kubelet, &path, request).await
        }
    }
}

/// Runs admission for a CONNECT, with `options` as the object, as upstream does. Returns them as mutated, which is
/// what validating admission has approved.
pub async fn admit_connection(call: &Call, target: &Target, sub: &str, mut options: Value) -> Result<Value, ApiError> {
    let request = AdmissionRequest {
        subresource: Some(sub),
        ..AdmissionRequest::new(Operation::Connect, &target.res, &target.namespace, &target.name, &mut options)
    };
    admission::admit_and_validate(&call.context(false), request).await?;
    Ok(options)
}

/// Translates `v5.channel.k8s.io` to SPDY.
fn translated(
    call: &Call,
    kubelet: Endpoint,
    path: String,
    options: &Value,
    mut request: Request,
) -> Result<Response, ApiError> {
    let flag = |name| bool_at(options, &[name]);
    let streams =
        StreamOptions { stdin: flag("stdin"), stdout: flag("stdout"), stderr: flag("stderr"), tty: flag("tty") };
    let (response, socket) = websocket::accept(&mut request, Some(translate::PROTOCOL))?;
    let state = call.state.clone();
    tokio::spawn(task::isolated(async move {
        let Ok(client) = socket.await else { return };
        match upgrade::spdy(&state.backends, &kubelet, &path, translate::BACKEND_PROTOCOL).await {
            Ok(kubelet) => translate::run(client, kubelet, streams).await,
            Err(error) => translate::reject(client, &error.to_value()).await,
        }
    }));
    Ok(response)
}

/// Unwraps SPDY tunnelled in WebSocket.
async fn tunnelled(call: &Call, kubelet: Endpoint, path: &str, mut request: Request) -> Result<Response, ApiError> {
    let (response, socket) = websocket::accept(&mut request, Some(tunnel::PROTOCOL))?;
    let kubelet = upgrade::spdy(&call.state.backends, &kubelet, path, tunnel::INNER_PROTOCOL).await?;
    tokio::spawn(task::isolated(async move {
        if let Ok(client) = socket.await {
            tunnel::run(client, kubelet).await;
        }
    }));
    Ok(response)
}

/// Returns the endpoint of the pod's kubelet, and its Node.
async fn kubelet_of(state: &State, pod: &Value) -> Result<(Endpoint, Value), ApiError> {
    let node = pod["spec"]["nodeName"].as_str().unwrap_or_default();
    if node.is_empty() {
        return Err(ApiError::bad_request(format!("pod {} does not have a host assigned", meta::name(pod))));
    }
    let node = object(state, "nodes", "", node).await?;
    let machine = Machine::current(&state.config.service_cluster_ip_range).await;
    Ok((location::kubelet(&node, &machine)?, node))
}

/// Reads a core/v1 object; 404 if it does not exist.
pub async fn object(state: &State, plural: &str, namespace: &str, name: &str) -> Result<Value, ApiError> {
    let missing = || ApiError::internal(format!("the resource table has no {plural}"));
    let res = state.resource("", "v1", plural).ok_or_else(missing)?;
    match state.storage.get(res, namespace, name).await? {
        Some(stored) => Ok(stored.object()),
        None => Err(ApiError::not_found("", plural, name)),
    }
}

/// Converts a kubelet's error response to an API error.
async fn kubelet_error(response: http::Response<hyper::body::Incoming>) -> ApiError {
    let status = response.status();
    let text = body::read(response.into_body()).await.unwrap_or_default();
    let text = String::from_utf8_lossy(&text).trim().to_string();
    match status.as_u16() {
        404 => ApiError::new(404, "NotFound", text),
        400 => ApiError::bad_request(text),
        _ => ApiError::internal(format!("the kubelet answered {status}: {text}")),
    }
}
