//! The `/pods`, `/runningpods`, `/configz` and `/checkpoint` endpoints.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::{Path, Query, State};
use axum::response::Json;
use cri_api::v1;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{ErrorResponse, find_pod};
use crate::observed::{ContainerState, labels};
use crate::shared::Shared;

fn list(items: Vec<Value>) -> Json<Value> {
    Json(json!({"apiVersion": "v1", "kind": "PodList", "metadata": {}, "items": items}))
}

/// Serves `/pods`: the pods bound to this node.
pub async fn bound(State(shared): State<Arc<Shared>>) -> Json<Value> {
    list(shared.pods.list().iter().map(|p| Value::clone(p)).collect())
}

/// Serves `/runningpods`: the running containers according to the runtime.
pub async fn running(State(shared): State<Arc<Shared>>) -> Result<Json<Value>, ErrorResponse> {
    let filter = v1::ContainerFilter {
        state: Some(v1::ContainerStateValue { state: v1::ContainerState::ContainerRunning as i32 }),
        ..Default::default()
    };
    let call = v1::ListContainersRequest { filter: Some(filter) };
    let response = shared.cri.api.runtime.clone().list_containers(call).await;
    let containers = response.map_err(|e| ErrorResponse::internal(e.message()))?.into_inner().containers;
    Ok(list(by_pod(containers.into_iter().map(|c| (c.labels, c.image.map(|i| i.image).unwrap_or_default())))))
}

type Labels = std::collections::HashMap<String, String>;

fn by_pod(containers: impl Iterator<Item = (Labels, String)>) -> Vec<Value> {
    let mut pods: BTreeMap<(String, String, String), Vec<Value>> = BTreeMap::new();
    for (labels, image) in containers {
        let label = |name: &str| labels.get(name).cloned().unwrap_or_default();
        let pod = (label(labels::POD_NAMESPACE), label(labels::POD_NAME), label(labels::POD_UID));
        let container = json!({"name": label(labels::CONTAINER_NAME), "image": image, "resources": {}});
        pods.entry(pod).or_default().push(container);
    }
    pods.into_iter()
        .map(|((namespace, name, uid), containers)| {
            let metadata = json!({"name": name, "namespace": namespace, "uid": uid});
            json!({"metadata": metadata, "spec": {"containers": containers}, "status": {}})
        })
        .collect()
}

pub async fn configuration(State(shared): State<Arc<Shared>>) -> Json<Value> {
    Json(json!({"kubeletconfig": shared.config}))
}

#[derive(Debug, Default, Deserialize)]
pub struct Checkpoint {
    /// In seconds; zero uses the runtime's default.
    #[serde(default)]
    timeout: i64,
}

/// Serves `POST /checkpoint/<namespace>/<pod>/<container>`, if the runtime supports checkpointing.
pub async fn checkpoint(
    State(shared): State<Arc<Shared>>,
    Path((namespace, name, container)): Path<(String, String, String)>,
    Query(query): Query<Checkpoint>,
) -> Result<Json<Value>, ErrorResponse> {
    if query.timeout < 0 {
        return Err(ErrorResponse::bad_request("timeout must not be negative"));
    }
    let pod = find_pod(&shared, &namespace, &name)?;
    let observed = shared.cri.observe(&pod.metadata.uid).await.map_err(ErrorResponse::internal)?;
    let running = observed.instances(&container).find(|c| c.state == ContainerState::Running);
    let id = running.map(|c| c.id.clone()).ok_or_else(|| {
        ErrorResponse::not_found(format!("container {container:?} of pod {namespace:?}/{name:?} is not running"))
    })?;
    let dir = shared.root.join("checkpoints");
    std::fs::create_dir_all(&dir).map_err(|e| ErrorResponse::internal(format!("{}: {e}", dir.display())))?;
    let stamp = apimachinery::time::now_rfc3339();
    let file = dir.join(format!("checkpoint-{name}_{namespace}-{container}-{stamp}.tar"));
    let location = file.to_string_lossy().into_owned();
    let written = shared.cri.checkpoint(id, location.clone(), query.timeout).await;
    let text = |e| format!("checkpointing of {namespace}/{name}/{container} failed ({e})");
    written.map_err(|e| ErrorResponse::internal(text(e)))?;
    Ok(Json(json!({"items": [location]})))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn containers_are_listed_with_their_pods() {
        let container = |pod: &str, name: &str| {
            let pairs = [(labels::POD_NAME, pod), (labels::POD_NAMESPACE, "n"), (labels::CONTAINER_NAME, name)];
            (pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect::<Labels>(), "i".to_owned())
        };
        let pods = by_pod([container("b", "x"), container("a", "y"), container("b", "z")].into_iter());
        let names: Vec<&Value> = pods.iter().map(|p| &p["metadata"]["name"]).collect();
        assert_eq!(names, ["a", "b"]);
        assert_eq!(pods[1]["spec"]["containers"].as_array().map(Vec::len), Some(2));
    }
}
