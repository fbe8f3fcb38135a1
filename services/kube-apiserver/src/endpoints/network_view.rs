//! `/apis/network.corten.dev/v1/pods`: lists and watches of pods with only the fields that NetworkPolicies refer to.
//!
//! Every node needs these for all pods, and must not learn more about those of other nodes. The view has a group of its
//! own so that a role can grant it alone. It is no resource: discovery omits it, and it is always JSON.

use super::list::{self, ListOptions};
use super::{Target, watch};
use crate::context::Call;
use crate::request_info::Attributes;
use crate::storage::Stored;
use crate::storage::cache::{Event, EventKind, Frame, frame};
use crate::transport::body::{Request, Response, full};
use crate::transport::respond;
use api_resources::errors::ApiError;
use serde_json::{Map, Value};

const GROUP: &str = "network.corten.dev";

pub fn is_requested(a: &Attributes) -> bool {
    (a.group.as_str(), a.version.as_str(), a.resource.as_str(), a.subresource.as_str()) == (GROUP, "v1", "pods", "")
}

pub async fn serve(call: Call, request: Request) -> Result<Response, ApiError> {
    let a = call.attributes();
    // A selector would tell the values of fields that the view omits.
    if !call.query.get("fieldSelector").is_empty() {
        return Err(ApiError::bad_request(format!("pods.{GROUP} takes no fieldSelector")));
    }
    let res = call.state.storage.registry().lookup("", "v1", "pods").cloned().ok_or_else(ApiError::no_such_page)?;
    let target = Target { res, sub: None, namespace: a.namespace.clone(), name: a.name.clone() };
    match a.verb.as_str() {
        "watch" => watch::watch(call, target, request).await,
        "list" => {
            let (pods, meta) = list::read(&call, &target, &ListOptions::parse(&target.res, &call.query)?).await?;
            let items = pods.iter().map(|pod| text(pod, pod.revision)).collect::<Vec<_>>().join(",");
            let meta = meta.to_value();
            let body = format!(r#"{{"kind":"PodList","apiVersion":"v1","metadata":{meta},"items":[{items}]}}"#);
            Ok(respond::with_type(200, "application/json", full(body)))
        }
        _ => Err(ApiError::method_not_allowed(GROUP, "pods")),
    }
}

/// Encodes a pod that exists when a watch begins.
pub fn initial_frame(pod: &Stored) -> Frame {
    frame(EventKind::Added.name(), text(pod, pod.revision).into())
}

/// Encodes an event, unless it changes nothing in the view, like most updates of a status.
pub fn event_frame(event: &Event, kind: EventKind) -> Option<Frame> {
    let old = event.previous.as_deref();
    let new = event.object.as_deref();
    if kind == EventKind::Modified && old.map(cached) == new.map(cached) {
        return None;
    }
    let pod = if kind == EventKind::Deleted { old } else { new }?;
    Some(frame(kind.name(), text(pod, event.revision).into()))
}

fn text(pod: &Stored, revision: i64) -> String {
    format!(r#"{{"kind":"Pod","apiVersion":"v1","metadata":{{"resourceVersion":"{revision}",{}"#, cached(pod))
}

/// Returns the view's text after the resource version. It is computed once for all nodes.
fn cached(pod: &Stored) -> &str {
    pod.network_view.get_or_init(|| {
        let [metadata, spec, status] = reduce(&pod.object());
        format!(r#"{},"spec":{spec},"status":{status}}}"#, metadata.to_string().trim_start_matches('{')).into()
    })
}

/// Returns the visible parts of a pod's metadata, spec and status.
fn reduce(pod: &Value) -> [Value; 3] {
    let mut spec = only(&pod["spec"], &["nodeName", "hostNetwork"]);
    for list in ["containers", "initContainers"] {
        let containers: Vec<Value> = items(&pod["spec"][list]).filter_map(with_named_ports).collect();
        if !containers.is_empty() {
            spec[list] = containers.into();
        }
    }
    [only(&pod["metadata"], &["namespace", "name", "uid", "labels"]), spec, only(&pod["status"], &["phase", "podIPs"])]
}

fn with_named_ports(container: &Value) -> Option<Value> {
    let named = items(&container["ports"]).filter(|port| port["name"].is_string());
    let ports: Vec<Value> = named.map(|port| only(port, &["name", "protocol", "containerPort"])).collect();
    (!ports.is_empty()).then(|| {
        let mut reduced = only(container, &["restartPolicy"]);
        reduced["ports"] = ports.into();
        reduced
    })
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn only(object: &Value, fields: &[&str]) -> Value {
    let present = fields.iter().filter_map(|field| Some(((*field).to_owned(), object.get(*field)?.clone())));
    present.collect::<Map<_, _>>().into()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::storage::codec;
    use crate::testing::lookup;

    #[test]
    fn the_view_has_labels_addresses_and_named_ports_only() {
        let web = json!({"name": "web", "containerPort": 80, "protocol": "TCP"});
        let container = json!({"name": "hidden", "image": "hidden", "args": ["hidden"], "restartPolicy": "Always",
            "env": [{"name": "hidden"}], "ports": [web, {"containerPort": 81}]});
        let pod = json!({"kind": "Pod", "apiVersion": "v1",
            "metadata": {"name": "p", "namespace": "n", "uid": "u", "labels": {"a": "b"},
                "annotations": {"hidden": ""}},
            "spec": {"nodeName": "n1", "containers": [{"name": "hidden"}], "initContainers": [container],
                "volumes": [{"name": "hidden"}]},
            "status": {"phase": "Running", "podIPs": [{"ip": "10.0.0.1"}], "message": "hidden"}});
        let stored = codec::decode(lookup("", "v1", "pods").unwrap(), pod.to_string().as_bytes(), 7).unwrap();
        let expected = json!({"kind": "Pod", "apiVersion": "v1",
            "metadata": {"name": "p", "namespace": "n", "uid": "u", "labels": {"a": "b"}, "resourceVersion": "9"},
            "spec": {"nodeName": "n1", "initContainers": [{"restartPolicy": "Always", "ports": [web]}]},
            "status": {"phase": "Running", "podIPs": [{"ip": "10.0.0.1"}]}});
        assert_eq!(serde_json::from_str::<Value>(&text(&stored, 9)).unwrap(), expected);
    }
}
