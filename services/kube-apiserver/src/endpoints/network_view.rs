//! Lists and watches with only the fields that routes, Services, DNS and NetworkPolicies refer to, which every node
//! needs for all objects. They are always JSON, and a batch of events has only the last state of each object.
//!
//! - `/apis/network.corten.dev/v1/pods`: a node must not learn more about the pods of others. The view has a group of
//!   its own so that a role can grant it alone. It is no resource, and discovery omits it.
//! - Nodes, Services and EndpointSlices with `Accept: application/json;g=network.corten.dev;v=v1;as=NodeView`: whole,
//!   they would be most of a node's traffic. As a media type it needs no grant, and other servers take the client's
//!   next choice. With `host=A,B`, a list has only the Nodes with such a name or address.

use super::encode::{JSON, ListMeta};
use super::list::{self, ListOptions};
use super::{Target, encode_list, list_stream, watch};
use crate::context::Call;
use crate::storage::Stored;
use crate::storage::cache::{Event, EventKind, Frame};
use crate::storage::scope::Scope;
use crate::transport::body::{Request, Response};
use api_resources::errors::ApiError;
use apimachinery::field_mask::FieldMask::{self, Except, Keep, Only, Skip};
use apimachinery::meta;
use bytes::Bytes;
use serde_json::{Value, json};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

const GROUP: &str = "network.corten.dev";

const NODE_LABELS: FieldMask = Only(&[
    ("node-role.kubernetes.io/control-plane", Keep),
    ("node.kubernetes.io/exclude-from-external-load-balancers", Keep),
    ("topology.kubernetes.io/zone", Keep),
]);
const NODE_ANNOTATIONS: FieldMask =
    Only(&[(node_services::POD_NETWORK_ANNOTATION, Keep), ("corten.dev/rotate-wireguard-key", Keep)]);
const NODE: FieldMask = Only(&[
    ("metadata", Only(&[("name", Keep), ("uid", Keep), ("labels", NODE_LABELS), ("annotations", NODE_ANNOTATIONS)])),
    ("spec", Only(&[("podCIDR", Keep), ("podCIDRs", Keep)])),
    ("status", Only(&[("addresses", Keep), ("conditions", Only(&[("type", Keep), ("status", Keep)]))])),
]);

const CONTAINER: FieldMask =
    Only(&[("restartPolicy", Keep), ("ports", Only(&[("name", Keep), ("protocol", Keep), ("containerPort", Keep)]))]);
const POD: FieldMask = Only(&[
    ("metadata", Only(&[("namespace", Keep), ("name", Keep), ("uid", Keep), ("labels", Keep)])),
    (
        "spec",
        Only(&[("nodeName", Keep), ("hostNetwork", Keep), ("containers", CONTAINER), ("initContainers", CONTAINER)]),
    ),
    ("status", Only(&[("phase", Keep), ("podIPs", Keep)])),
]);

const SERVICE_LABELS: FieldMask = Only(&[
    ("kubernetes.io/service-name", Keep),
    ("service.kubernetes.io/headless", Keep),
    ("service.kubernetes.io/service-proxy-name", Keep),
]);
const SERVICE_METADATA: FieldMask = Only(&[
    ("namespace", Keep),
    ("name", Keep),
    ("uid", Keep),
    ("creationTimestamp", Keep),
    ("labels", SERVICE_LABELS),
    ("annotations", Only(&[("endpoints.kubernetes.io/last-change-trigger-time", Keep)])),
]);
const SERVICE: FieldMask = Only(&[
    ("metadata", SERVICE_METADATA),
    ("spec", Except(&[("selector", Skip)])),
    ("status", Only(&[("loadBalancer", Keep)])),
]);
const ENDPOINT_SLICE: FieldMask = Only(&[
    ("metadata", SERVICE_METADATA),
    ("addressType", Keep),
    ("endpoints", Except(&[("targetRef", Skip), ("zone", Skip), ("deprecatedTopology", Skip)])),
    ("ports", Keep),
]);

/// The view of a resource in version v1.
pub struct View {
    group: &'static str,
    plural: &'static str,
    kind: &'static str,
    mask: &'static FieldMask,
    /// Drops what a mask cannot.
    reduce: fn(&mut Value),
}

static PODS: View = View { group: "", plural: "pods", kind: "Pod", mask: &POD, reduce: keep_named_ports };
static BY_MEDIA_TYPE: [View; 3] = [
    View { group: "", plural: "nodes", kind: "Node", mask: &NODE, reduce: keep_readiness },
    View { group: "", plural: "services", kind: "Service", mask: &SERVICE, reduce: |_| {} },
    View {
        group: "discovery.k8s.io",
        plural: "endpointslices",
        kind: "EndpointSlice",
        mask: &ENDPOINT_SLICE,
        reduce: |_| {},
    },
];

pub fn requested(call: &Call) -> Option<&'static View> {
    let a = call.attributes();
    let prefers_view = || {
        let first = call.header(http::header::ACCEPT).and_then(|accept| accept.split(',').next());
        first.is_some_and(|first| first.split(';').any(|parameter| parameter.trim() == "as=NodeView"))
    };
    match (a.group.as_str(), a.version.as_str(), a.resource.as_str(), a.subresource.as_str()) {
        (GROUP, "v1", "pods", "") => Some(&PODS),
        (group, "v1", plural, "") if matches!(a.verb.as_str(), "list" | "watch") && prefers_view() => {
            BY_MEDIA_TYPE.iter().find(|view| (view.group, view.plural) == (group, plural))
        }
        _ => None,
    }
}

pub async fn serve(view: &'static View, call: Call, request: Request) -> Result<Response, ApiError> {
    let View { group, plural, kind, .. } = view;
    let a = call.attributes();
    // A selector would tell the values of fields that the view omits.
    if a.group == GROUP && !call.query.get("fieldSelector").is_empty() {
        return Err(ApiError::bad_request(format!("{plural}.{GROUP} takes no fieldSelector")));
    }
    let res = call.state.storage.registry().lookup(group, "v1", plural).cloned();
    let res = res.filter(|res| res.namespaced || a.namespace.is_empty()).ok_or_else(ApiError::no_such_page)?;
    let target = Target { res, sub: None, namespace: a.namespace.clone(), name: a.name.clone() };
    match a.verb.as_str() {
        "watch" => watch::watch(call, target, request).await,
        "list" => {
            let options = ListOptions::parse(&target.res, &call.query)?;
            let (all, meta) = match is_by_host(&call) {
                true => by_host(&call, &target, &options).await?,
                false => list::read(&call, &target, &options).await?,
            };
            let encoder = list_stream::json(&target.res, &format!("{kind}List"), &meta.to_value(), |object, out| {
                out.extend_from_slice(view.text(object, object.revision, ["", ""]).as_bytes());
            });
            encode_list::send(&call, JSON, all, encoder)
        }
        _ => Err(ApiError::method_not_allowed(GROUP, plural)),
    }
}

/// Tells whether only the Nodes of some hosts are asked for. A watch ignores `host`, and costs what it always does.
pub fn is_by_host(call: &Call) -> bool {
    call.attributes().verb == "list"
        && call.query.has("host")
        && requested(call).is_some_and(|view| view.kind == "Node")
}

/// Finds Nodes through the cache's indexes, so that a join costs the same in any cluster. The list is always the
/// most recent, and has one page.
async fn by_host(
    call: &Call,
    target: &Target,
    options: &ListOptions,
) -> Result<(Vec<Arc<Stored>>, ListMeta), ApiError> {
    let hosts: HashSet<&str> = call.query.get("host").split(',').collect();
    let scopes: Vec<_> =
        hosts.into_iter().flat_map(|host| [Scope::Key(host.into()), Scope::Node(host.into())]).collect();
    let cacher = call.state.storage.cache(&target.res);
    cacher.wait_until_fresh().await?;
    let (mut nodes, revision) = cacher.union(&scopes);
    nodes.retain(|node| options.selection.matches(node));
    Ok((nodes, ListMeta { revision, ..ListMeta::default() }))
}

impl View {
    /// Encodes an object that exists when a watch begins.
    pub fn initial_frame(&self, object: &Stored) -> Frame {
        self.frame(EventKind::Added, object, object.revision)
    }

    /// Encodes a batch of events, without those that change nothing in the view, like most updates of a status, and
    /// with only the last state of an object that changes often.
    pub fn frames<'a>(&self, events: impl Iterator<Item = (&'a Event, EventKind)>) -> Vec<Frame> {
        let most = events.size_hint().1.unwrap_or(0);
        let mut sent: Vec<Option<(EventKind, &Stored, &Event)>> = Vec::with_capacity(most);
        let mut places: HashMap<(&str, &str), usize> = HashMap::with_capacity(most);
        for (event, mut kind) in events {
            let (old, new) = (event.previous.as_deref(), event.object.as_deref());
            let Some(object) = (if kind == EventKind::Deleted { old } else { new }) else { continue };
            let differs = || old.map(|old| self.cached(old)) != Some(self.cached(object));
            if kind == EventKind::Modified && !event.changes_view.get_or_init(differs) {
                continue;
            }
            let earlier = places.insert((&object.namespace, &object.name), sent.len());
            if let Some((first, ..)) = earlier.filter(|_| kind == EventKind::Modified).and_then(|at| sent[at].take()) {
                kind = first;
            }
            sent.push(Some((kind, object, event)));
        }
        let frame =
            |(kind, object, event): (_, _, &Event)| event.view_frame(kind, || self.frame(kind, object, event.revision));
        sent.into_iter().flatten().map(frame).collect()
    }

    fn frame(&self, kind: EventKind, object: &Stored, revision: i64) -> Frame {
        let opening = [r#"{"type":""#, kind.name(), r#"","object":"#].concat();
        [self.text(object, revision, [&opening, "}\n"]).into(), Bytes::new(), Bytes::new()]
    }

    fn text(&self, object: &Stored, revision: i64, [before, after]: [&str; 2]) -> String {
        let (slash, revision) = (if self.group.is_empty() { "" } else { "/" }, revision.to_string());
        let (version, metadata) = (r#"","apiVersion":""#, r#"v1","metadata":{"resourceVersion":""#);
        [
            before,
            r#"{"kind":""#,
            self.kind,
            version,
            self.group,
            slash,
            metadata,
            &revision,
            r#"","#,
            self.cached(object),
            after,
        ]
        .concat()
    }

    /// Returns the view's text after the resource version. It is computed once for all nodes.
    fn cached<'a>(&self, object: &'a Stored) -> &'a str {
        object.network_view.get_or_init(|| {
            let mut rest = object.masked(self.mask);
            (self.reduce)(&mut rest);
            let metadata = rest.as_object_mut().and_then(|fields| fields.remove("metadata")).unwrap_or_default();
            let (metadata, rest) = (metadata.to_string(), rest.to_string());
            [&metadata[1..], if rest == "{}" { "" } else { "," }, &rest[1..]].concat().into()
        })
    }
}

fn keep_readiness(node: &mut Value) {
    let status = if meta::is_condition_true(node, "Ready") { "True" } else { "False" };
    node["status"]["conditions"] = json!([{"type": "Ready", "status": status}]);
}

fn keep_named_ports(pod: &mut Value) {
    meta::child_mut(pod, "spec").retain(|_, field| {
        let Some(containers) = field.as_array_mut() else { return true };
        containers.retain_mut(|container| {
            container["ports"].as_array_mut().is_some_and(|ports| {
                ports.retain(|port| port["name"].is_string());
                !ports.is_empty()
            })
        });
        !containers.is_empty()
    });
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Instant;

    use super::*;
    use crate::storage::cache::Cache;
    use crate::storage::codec;
    use crate::storage::scope::Scope;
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
        assert_eq!(serde_json::from_str::<Value>(&PODS.text(&stored, 9, ["", ""])).unwrap(), expected);
    }

    #[test]
    fn a_batch_has_the_last_state_of_each_object_and_every_deletion() {
        let res = lookup("", "v1", "services").unwrap();
        let mut cache = Cache::default();
        let writes = [("a", 1), ("b", 1), ("a", 2), ("b", 0), ("b", 2), ("c", 1), ("b", 3), ("c", 1)];
        for (revision, (name, port)) in (1..).zip(writes) {
            let object =
                json!({"metadata": {"name": name}, "spec": {"ports": [{"port": port}], "selector": {"a": revision}}});
            match port {
                0 => cache.remove(name, revision, Instant::now()),
                _ => cache.put(name.into(), Arc::new(codec::encode(res, object, revision)), Instant::now()),
            }
        }
        let (events, _) = cache.events(&Scope::All, 0, 100).unwrap();
        let frames = BY_MEDIA_TYPE[1].frames(events.iter().map(|event| (&**event, event.kind_for(|_| true).unwrap())));
        let summary = |frame: &Frame| {
            let event: Value = serde_json::from_slice(&frame[0]).unwrap();
            let object = &event["object"];
            format!("{} {} {}", event["type"].as_str().unwrap(), meta::name(object), meta::resource_version(object))
        };
        assert_eq!(
            frames.iter().map(summary).collect::<Vec<_>>(),
            ["ADDED b 2", "ADDED a 3", "DELETED b 4", "ADDED c 6", "ADDED b 7"]
        );
    }
}
