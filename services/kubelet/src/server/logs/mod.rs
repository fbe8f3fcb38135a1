//! Container logs over HTTP.

mod follow;

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::response::{IntoResponse, Response};
use daemon::task;
use serde::Deserialize;
use tokio_stream::wrappers::ReceiverStream;

use super::{ErrorResponse, find_pod};
use crate::log_format::Filter;
use crate::observed::{ContainerState, RuntimeContainer};
use crate::shared::Shared;

/// The query parameters of `PodLogOptions`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Options {
    follow: Option<String>,
    previous: Option<String>,
    timestamps: Option<String>,
    tail_lines: Option<i64>,
    limit_bytes: Option<u64>,
    since_seconds: Option<i64>,
    since_time: Option<String>,
    stream: Option<String>,
}

fn flag(value: Option<&String>) -> bool {
    value.is_some_and(|v| matches!(v.as_str(), "true" | "1" | ""))
}

impl Options {
    fn filter(&self, now: jiff::Timestamp) -> Result<Filter, ErrorResponse> {
        let since = match (&self.since_time, self.since_seconds) {
            (Some(time), None) => {
                Some(time.parse().map_err(|e| ErrorResponse::bad_request(format!("sinceTime: {e}")))?)
            }
            (None, Some(seconds)) if seconds > 0 => jiff::Timestamp::from_second(now.as_second() - seconds).ok(),
            (None, None) => None,
            _ => {
                return Err(ErrorResponse::bad_request(
                    "sinceSeconds must be positive, and at most one of sinceTime and sinceSeconds may be set",
                ));
            }
        };
        let stream = match self.stream.as_deref() {
            None | Some("" | "All") => None,
            Some("Stdout") => Some(false),
            Some("Stderr") => Some(true),
            Some(other) => {
                return Err(ErrorResponse::bad_request(format!("stream: {other:?} is not All, Stdout or Stderr")));
            }
        };
        Ok(Filter { since, timestamps: flag(self.timestamps.as_ref()), stream })
    }
}

pub async fn serve(
    State(shared): State<Arc<Shared>>,
    Path((namespace, pod, container)): Path<(String, String, String)>,
    Query(options): Query<Options>,
) -> Result<Response, ErrorResponse> {
    let filter = options.filter(jiff::Timestamp::now())?;
    if options.tail_lines.is_some_and(|n| n < 0) {
        return Err(ErrorResponse::bad_request("tailLines must not be negative"));
    }
    let instance = find(&shared, &namespace, &pod, &container, flag(options.previous.as_ref())).await?;
    let (sender, receiver) = tokio::sync::mpsc::channel(8);
    let follow = flag(options.follow.as_ref()) && instance.state == ContainerState::Running;
    let path = instance.log_path.clone();
    let reader = task::blocking(move || follow::Reader::open(&path, filter, &options))
        .await
        .map_err(|e| ErrorResponse::internal(format!("failed to open log file {:?}: {e}", instance.log_path)))?;
    tokio::spawn(task::isolated(reader.run(shared, instance.id, follow, sender)));
    let body = Body::from_stream(ReceiverStream::new(receiver));
    Ok(([("content-type", "text/plain"), ("transfer-encoding", "chunked")], body).into_response())
}

/// Finds the current or previous container instance.
async fn find(
    shared: &Shared,
    namespace: &str,
    name: &str,
    container: &str,
    previous: bool,
) -> Result<RuntimeContainer, ErrorResponse> {
    let pod = find_pod(shared, namespace, name)?;
    if pod.container(container).is_none() {
        return Err(ErrorResponse::not_found(format!("container {container:?} not found in pod {name:?}")));
    }
    let observed = shared.cri.observe(&pod.metadata.uid).await.map_err(ErrorResponse::internal)?;
    let mut instances = observed.instances(container);
    let found = if previous {
        let ended = |c: &&RuntimeContainer| c.state == ContainerState::Exited;
        match instances.next() {
            Some(first) if first.state == ContainerState::Exited && waits(&pod.status, container) => Some(first),
            _ => instances.find(ended),
        }
    } else {
        instances.find(|c| c.state != ContainerState::Created)
    };
    found.cloned().ok_or_else(|| {
        ErrorResponse::bad_request(if previous {
            format!("previous terminated container {container:?} in pod {name:?} not found")
        } else {
            let reason = waiting_reason(&pod.status, container).unwrap_or("ContainerCreating");
            format!("container {container:?} in pod {name:?} is waiting to start: {reason}")
        })
    })
}

fn container_status<'a>(status: &'a serde_json::Value, container: &str) -> Option<&'a serde_json::Value> {
    ["containerStatuses", "initContainerStatuses"]
        .iter()
        .filter_map(|list| status[*list].as_array())
        .flatten()
        .find(|s| s["name"] == container)
}

fn waiting_reason<'a>(status: &'a serde_json::Value, container: &str) -> Option<&'a str> {
    container_status(status, container)?["state"]["waiting"]["reason"].as_str()
}

/// While a container waits to restart, its latest instance counts as the previous one.
fn waits(status: &serde_json::Value, container: &str) -> bool {
    waiting_reason(status, container).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_checked() {
        let now = "2026-01-01T00:01:00Z".parse().unwrap();
        let options = Options { since_seconds: Some(30), timestamps: Some("true".into()), ..Options::default() };
        let filter = options.filter(now).unwrap();
        assert_eq!(filter.since, Some("2026-01-01T00:00:30Z".parse().unwrap()));
        assert!(filter.timestamps);
        let both =
            Options { since_seconds: Some(1), since_time: Some("2026-01-01T00:00:00Z".into()), ..Options::default() };
        assert!(both.filter(now).is_err());
        assert!(Options { since_time: Some("yesterday".into()), ..Options::default() }.filter(now).is_err());
    }
}
