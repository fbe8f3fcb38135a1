//! Lists and watches of pods and Nodes with only the fields that NetworkPolicies and routes refer to, which every node
//! needs for all of them. They are always JSON.
//!
//! - `/apis/network.corten.dev/v1/pods`: a node must not learn more about the pods of others. The view has a group of
//!   its own so that a role can grant it alone. It is no resource, and discovery omits it.
//! - `/api/v1/nodes` with `Accept: application/json;g=network.corten.dev;v=v1;as=NodeView`: whole Nodes, with every
//!   update of their status, would be most of a node's traffic. As a media type it needs no grant, and other servers
//!   take the client's next choice. With `host=A,B`, a list has only the Nodes with such a name or address.

use super::list::{self, ListOptions};
use super::{Target, watch};
use crate::context::Call;
use crate::storage::Stored;
use crate::storage::cache::{Event, EventKind, Frame, frame};
use crate::transport::body::{Request, Response, full};
use crate::transport::respond;
use api_resources::errors::ApiError;
use serde_json::{Map, Value};
use std::collections::HashSet;

const GROUP: &str = "network.corten.dev";
const NODE_LABELS: [&str; 2] = ["node-role.kubernetes.io/control-plane", "topology.kubernetes.io/zone"];
const NODE_ANNOTATIONS: [&str; 2] = [node_services::POD_NETWORK_ANNOTATION, "corten.dev/rotate-wireguard-key"];

/// The view of a core resource.
pub struct View {
    plural: &'static str,
    kind: &'static str,
    /// Returns the visible parts of an object's metadata, spec and status.
    reduce: fn(&Value) -> [Value; 3],
}

static NODES: View = View { plural: "nodes", kind: "Node", reduce: reduce_node };
static PODS: View = View { plural: "pods", kind: "Pod", reduce: reduce_pod };

pub fn requested(call: &Call) -> Option<&'static View> {
    let a = call.attributes();
    let prefers_view = || {
        let first = call.header(http::header::ACCEPT).and_then(|accept| accept.split(',').next());
        first.is_some_and(|first| first.split(';').any(|parameter| parameter.trim() == "as=NodeView"))
    };
    match (a.group.as_str(), a.version.as_str(), a.resource.as_str(), a.subresource.as_str()) {
        (GROUP, "v1", "pods", "") => Some(&PODS),
        ("", "v1", "nodes", "") if matches!(a.verb.as_str(), "list" | "watch") && prefers_view() => Some(&NODES),
        _ => None,
    }
}

pub async fn serve(view: &View, call: Call, request: Request) -> Result<Response, ApiError> {
    let View { plural, kind, .. } = view;
    let a = call.attributes();
    // A selector would tell the values of fields that the view omits.
    if a.group == GROUP && !call.query.get("fieldSelector").is_empty() {
        return Err(ApiError::bad_request(format!("{plural}.{GROUP} takes no fieldSelector")));
    }
    let res = call.state.storage.registry().lookup("", "v1", plural).cloned();
    let res = res.filter(|res| res.namespaced || a.namespace.is_empty()).ok_or_else(ApiError::no_such_page)?;
    let target = Target { res, sub: None, namespace: a.namespace.clone(), name: a.name.clone() };
    match a.verb.as_str() {
        "watch" => watch::watch(call, target, request).await,
        "list" => {
            let (mut all, meta) = list::read(&call, &target, &ListOptions::parse(&target.res, &call.query)?).await?;
            if call.query.has("host") {
                let hosts: HashSet<&str> = call.query.get("host").split(',').collect();
                all.retain(|object| view.hosts(object).any(|host| hosts.contains(host)));
            }
            let items = all.iter().map(|object| view.text(object, object.revision)).collect::<Vec<_>>().join(",");
            let meta = meta.to_value();
            let body = format!(r#"{{"kind":"{kind}List","apiVersion":"v1","metadata":{meta},"items":[{items}]}}"#);
            Ok(respond::with_type(200, "application/json", full(body)))
        }
        _ => Err(ApiError::method_not_allowed(GROUP, plural)),
    }
}

impl View {
    /// Encodes an object that exists when a watch begins.
    pub fn initial_frame(&self, object: &Stored) -> Frame {
        frame(EventKind::Added.name(), self.text(object, object.revision).into())
    }

    /// Encodes an event, unless it changes nothing in the view, like most updates of a status.
    pub fn event_frame(&self, event: &Event, kind: EventKind) -> Option<Frame> {
        let old = event.previous.as_deref();
        let new = event.object.as_deref();
        if kind == EventKind::Modified && old.map(|old| self.cached(old)) == new.map(|new| self.cached(new)) {
            return None;
        }
        let object = if kind == EventKind::Deleted { old } else { new }?;
        Some(frame(kind.name(), self.text(object, event.revision).into()))
    }

    fn text(&self, object: &Stored, revision: i64) -> String {
        let (kind, rest) = (self.kind, self.cached(object));
        format!(r#"{{"kind":"{kind}","apiVersion":"v1","metadata":{{"resourceVersion":"{revision}",{rest}"#)
    }

    /// Returns the view's text after the resource version. It is computed once for all nodes.
    fn cached<'a>(&self, object: &'a Stored) -> &'a str {
        object.network_view.get_or_init(|| {
            let [metadata, spec, status] = (self.reduce)(&object.object());
            format!(r#"{},"spec":{spec},"status":{status}}}"#, metadata.to_string().trim_start_matches('{')).into()
        })
    }

    /// Lists a Node's name and addresses without parsing it, since every joining machine has all Nodes searched.
    fn hosts<'a>(&self, node: &'a Stored) -> impl Iterator<Item = &'a str> {
        let addresses = self.cached(node).split(r#"{"address":""#).skip(1);
        addresses.filter_map(|rest| rest.split('"').next()).chain([node.name.as_str()])
    }
}

fn reduce_node(node: &Value) -> [Value; 3] {
    let mut metadata = only(&node["metadata"], &["name", "uid"]);
    metadata["labels"] = only(&node["metadata"]["labels"], &NODE_LABELS);
    metadata["annotations"] = only(&node["metadata"]["annotations"], &NODE_ANNOTATIONS);
    [metadata, only(&node["spec"], &["podCIDR", "podCIDRs"]), only(&node["status"], &["addresses"])]
}

fn reduce_pod(pod: &Value) -> [Value; 3] {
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
        assert_eq!(serde_json::from_str::<Value>(&PODS.text(&stored, 9)).unwrap(), expected);
    }
}
