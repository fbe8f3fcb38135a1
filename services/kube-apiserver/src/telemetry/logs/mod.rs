//! `logs`: the lines of pods and services on all nodes, as one stream in the order of time.
//!
//! [`feed`] reads one node, [`merge`] joins the feeds, and [`order`] holds its buffers. Any node may have the lines of
//! a deleted pod, so all are asked unless the request names some.

mod feed;
mod merge;
mod order;

use api_resources::errors::ApiError;
use api_resources::registry::Registry;
use bytes::Bytes;
use daemon::task;
use futures_util::StreamExt;
use jiff::Timestamp;
use telemetry_api::logs::{Pods, Query};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::nodes::{self, NotReady};
use super::parameters::{self, invalid, optional, repeated};
use super::trust;
use crate::context::Call;
use crate::request_info::Attributes;
use crate::transport::body::{self, Response};
use crate::transport::query::Query as Parameters;
use crate::transport::respond;

const OF_PODS: [&str; 4] = ["pod", "container", "labelSelector", "workload"];
const OTHERS: [&str; 7] = ["service", "node", "sinceTime", "untilTime", "contains", "tailLines", "follow"];
/// Lines, or pieces of long ones, that wait for a slow client.
const QUEUE: usize = 32;

pub fn is_requested(a: &Attributes) -> bool {
    a.group == telemetry_api::GROUP && a.resource == "logs" && a.verb == "list"
}

/// Lists what a request is authorized as. One for logs needs the rights to their sources, and none to itself.
pub fn rights(a: &Attributes, given: &Parameters) -> Vec<Attributes> {
    if !is_requested(a) {
        return vec![a.clone()];
    }
    let mut rights =
        Vec::from_iter(wants_pods(given, &a.namespace).then(|| right("pods", &a.namespace, given.get("pod"))));
    if !repeated(given, "service").is_empty() {
        let nodes = Some(repeated(given, "node")).filter(|named| !named.is_empty()).unwrap_or(vec![String::new()]);
        rights.extend(nodes.iter().map(|node| right("nodes", "", node)));
    }
    rights
}

fn right(resource: &str, namespace: &str, name: &str) -> Attributes {
    Attributes {
        verb: "get".into(),
        version: "v1".into(),
        resource: resource.into(),
        subresource: "log".into(),
        namespace: namespace.into(),
        name: name.into(),
        ..Attributes::default()
    }
}

fn wants_pods(given: &Parameters, namespace: &str) -> bool {
    repeated(given, "service").is_empty() || !namespace.is_empty() || OF_PODS.iter().any(|name| given.has(name))
}

pub async fn serve(call: &Call) -> Result<Response, ApiError> {
    let namespace = &call.attributes().namespace;
    let mut query = parse(&call.query, namespace, &call.state.storage.registry())?;
    // A tenant that takes all of its seats must not keep administrators from its logs.
    let reads_all = call.state.authorizer.authorize(&call.user, &right("pods", "", "")).is_allowed();
    let seat = nodes::seat(call, if reads_all && !namespace.is_empty() { "administrators' logs" } else { "logs" })?;
    let horizon = trust::horizon(call, &right("pods", namespace, call.query.get("pod"))).await?;
    query.since = query.since.max(horizon.map(nanoseconds));
    let named = repeated(&call.query, "node");
    let not_ready = if named.is_empty() && query.services.is_empty() { NotReady::Skip } else { NotReady::Ask };
    let names = if named.is_empty() { nodes::all(&call.state).await? } else { named };
    let located = nodes::locate(&call.state, names, not_ready).await;
    let (sender, receiver) = mpsc::channel(QUEUE);
    let state = call.state.clone();
    tokio::spawn(task::isolated(async move {
        let _seat = seat;
        let merge = merge::Merge { state: &state, client: &sender };
        tokio::select! {
            () = sender.closed() => {}
            () = state.closing.wait() => merge.say_at_once("the API server is shutting down"),
            () = merge.run(located, query) => {}
        }
    }));
    let chunks = ReceiverStream::new(receiver).ready_chunks(QUEUE).map(|lines| Ok(Bytes::from(lines.concat())));
    Ok(respond::with_type(200, "application/x-ndjson", body::stream(chunks)))
}

fn parse(given: &Parameters, namespace: &str, registry: &Registry) -> Result<Query, ApiError> {
    parameters::check_known(given, &[OF_PODS.as_slice(), &OTHERS].concat())?;
    parameters::selector(given, "labelSelector")?;
    let pods = Pods {
        namespace: Some(namespace.to_owned()).filter(|namespace| !namespace.is_empty()),
        name: optional(given, "pod")?,
        container: optional(given, "container")?,
        label_selector: optional(given, "labelSelector")?,
        workload: optional(given, "workload")?.map(|text: String| workload(&text, registry)).transpose()?,
    };
    let query = Query {
        pods: wants_pods(given, namespace).then_some(pods),
        services: repeated(given, "service"),
        since: optional(given, "sinceTime")?.map(nanoseconds),
        until: optional(given, "untilTime")?.map(nanoseconds),
        contains: optional(given, "contains")?,
        tail: optional(given, "tailLines")?,
        follow: given.flag("follow"),
    };
    if !query.services.is_empty() && !namespace.is_empty() {
        return Err(invalid("service", "services are in no namespace"));
    }
    if query.follow && query.until.is_some() {
        return Err(invalid("untilTime", "cannot be combined with follow"));
    }
    Ok(query)
}

/// Takes any of kubectl's names for the kind, and returns the one by which nodes know it.
fn workload(text: &str, registry: &Registry) -> Result<String, ApiError> {
    let (kind, name) = text.split_once('/').ok_or(invalid("workload", "must be KIND/NAME, as in deployment/web"))?;
    let kind = kind.to_lowercase();
    let resource = registry.resources().iter().find(|resource| {
        let names = [&*resource.kind, &*resource.gvr.resource, &resource.singular];
        names.iter().any(|name| name.eq_ignore_ascii_case(&kind)) || resource.short_names.contains(&kind)
    });
    let resource = resource.ok_or_else(|| invalid("workload", format!("the cluster has no kind {kind:?}")))?;
    Ok(format!("{}/{name}", resource.kind.to_lowercase()))
}

fn nanoseconds(time: Timestamp) -> i64 {
    i64::try_from(time.as_nanosecond().max(0)).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request_info::RequestInfo;

    #[test]
    fn each_source_needs_its_right() {
        for (target, want) in [
            ("logs?", &["pods/log  "][..]),
            ("logs?service=", &["pods/log  "]),
            ("namespaces/n/logs?pod=p&pod=q", &["pods/log n p"]),
            ("logs?service=kubelet&container=c", &["pods/log  ", "nodes/log  "]),
            ("logs?service=*&node=a&node=b", &["nodes/log  a", "nodes/log  b"]),
            ("logs?service=*&node=&labelSelector=", &["pods/log  ", "nodes/log  "]),
        ] {
            let (path, given) = target.split_once('?').unwrap();
            let given = Parameters::parse(Some(given));
            let a = RequestInfo::resolve(&http::Method::GET, &format!("/apis/telemetry.corten.dev/v1/{path}"), &given);
            let text = |a: &Attributes| format!("{} {} {}", a.full_resource(), a.namespace, a.name);
            let rights = rights(&a.attributes, &given);
            assert_eq!(rights.iter().map(text).collect::<Vec<_>>(), want, "{target}");
            let query = parse(&given, &a.attributes.namespace, &Registry::builtin()).unwrap();
            let right = rights.iter().find(|right| right.resource == "pods");
            let name = query.pods.map(|pods| pods.name.unwrap_or_default());
            assert_eq!(name.as_ref(), right.map(|right| &right.name), "{target}: what is asked is what is authorized");
        }
    }

    #[test]
    fn errors_name_the_parameter() {
        let until = "untilTime=2026-01-01T00:00:00Z&follow";
        let registry = Registry::builtin();
        let others = ["tailLines=-1", "sinceTime=1h", "labelSelector=%3D%3D%3D", "selector=a", until];
        for text in others.into_iter().chain(["workload=web", "workload=deplyoment/web"]) {
            let error = parse(&Parameters::parse(Some(text)), "", &registry).unwrap_err().to_string();
            assert_eq!(error.split(':').next(), text.split('=').next(), "{error}");
        }
        assert!(parse(&Parameters::parse(Some("service=kubelet")), "n", &registry).is_err());
        for text in ["deploy/web", "Deployment/web", "deployments/web"] {
            assert_eq!(workload(text, &registry).unwrap(), "deployment/web");
        }
    }
}
