//! Code shared by the Endpoints and EndpointSlice controllers: pod selection and port resolution.

use std::sync::Arc;

use apimachinery::selector::LabelSelector;
use apimachinery::{meta, tree};
use controller::{Change, Informer, WorkQueue};
use serde_json::{Value, json};

use crate::pods::{self, Pod};
use crate::{handlers, index};

/// The label on the Endpoints and EndpointSlices of a headless Service.
pub const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";
/// Limit of a Service's resolved ports, since every pod can resolve every named target port differently.
pub const RESOLVED_PORTS_MAX: usize = 20_000;

/// Tells whether the controllers manage a Service's endpoints, which requires a selector.
pub fn is_managed(service: &Value) -> bool {
    tree::str_at(service, &["spec", "type"]) != "ExternalName"
        && tree::map_at(service, &["spec", "selector"]).is_some_and(|selector| !selector.is_empty())
}

pub fn is_headless(service: &Value) -> bool {
    tree::str_at(service, &["spec", "clusterIP"]) == "None"
}

pub fn publishes_unready(service: &Value) -> bool {
    service["spec"]["publishNotReadyAddresses"] == true
}

fn selector(service: &Value) -> Option<LabelSelector> {
    tree::map_at(service, &["spec", "selector"]).filter(|labels| !labels.is_empty()).map(LabelSelector::from_map)
}

fn selects(service: &Value, pod: &Value) -> bool {
    selector(service).is_some_and(|selector| selector.matches(meta::labels(pod)))
}

/// Returns the selected pods that have an IP and have not terminated, sorted by name.
pub fn pods_of(service: &Value, all: &Informer) -> Vec<Arc<Pod>> {
    let Some(selector) = selector(service) else { return Vec::new() };
    let mut chosen = index::selected::<Pod>(all, meta::namespace(service), &selector);
    chosen.retain(|pod| !pod.is_finished() && !pod.ips.is_empty());
    chosen.sort_by(|a, b| a.name.cmp(&b.name));
    chosen
}

/// Returns a pod's address of the family `IPv4` or `IPv6`.
pub fn address_of<'a>(pod: &'a Pod, family: &str) -> Option<&'a str> {
    pod.ips.iter().map(|ip| &**ip).find(|ip| ip.contains(':') == (family == "IPv6"))
}

/// Enqueues a Service when it changes, or when a pod changes that it selects or used to select.
pub fn watch(services: &Informer, pods: &Informer, queue: &WorkQueue<String>) {
    handlers::on_own_change(services, queue, |_| {});
    let services = services.clone();
    let to = queue.clone();
    handlers::on_later_change(pods, move |change| {
        let (old, new) = match &change {
            Change::Applied { old, new } => (old.as_ref(), new),
            Change::Deleted(last) => (None, last),
        };
        if old.is_some_and(|old| is_endpoint_unchanged(old, new)) {
            return;
        }
        for pod in std::iter::once(new).chain(old.filter(|old| meta::labels(old) != meta::labels(new))) {
            let selecting = index::selecting(&services, pod).into_iter().filter(|service| selects(service, pod));
            selecting.for_each(|service| to.add(meta::key(&service)));
        }
    });
}

/// Tells whether a pod update leaves its endpoint and its Service membership unchanged.
fn is_endpoint_unchanged(old: &Value, new: &Value) -> bool {
    let relevant_fields = |pod: &Value| {
        let fields = [
            tree::at(pod, &["metadata", "labels"]).cloned(),
            tree::at(pod, &["status", "podIPs"]).cloned(),
            tree::at(pod, &["status", "podIP"]).cloned(),
            tree::at(pod, &["status", "phase"]).cloned(),
            tree::at(pod, &["spec", "nodeName"]).cloned(),
        ];
        (fields, pods::is_terminating(pod), pods::is_ready(pod), meta::uid(pod).to_owned())
    };
    relevant_fields(old) == relevant_fields(new)
}

/// Resolves the Service's target ports for a pod and sorts them. Skips named ports that the pod lacks.
pub fn resolve_ports(service: &Value, pod: &Pod) -> Vec<Value> {
    let resolve = |port: &Value| {
        let protocol = port["protocol"].as_str().unwrap_or("TCP");
        let number = match &port["targetPort"] {
            Value::String(name) => {
                pod.ports.iter().find(|own| *own.name == **name && *own.protocol == *protocol)?.number
            }
            Value::Number(number) if number.as_i64() != Some(0) => number.as_i64()?,
            _ => tree::int_at(port, &["port"])?,
        };
        let mut resolved = json!({"name": tree::str_at(port, &["name"]), "protocol": protocol, "port": number});
        if let Some(application) = port["appProtocol"].as_str() {
            resolved["appProtocol"] = application.into();
        }
        Some(resolved)
    };
    let mut ports: Vec<Value> = tree::items(service, &["spec", "ports"]).iter().filter_map(resolve).collect();
    ports.sort_by_key(|port| (port["name"].to_string(), port["protocol"].to_string(), tree::int_at(port, &["port"])));
    ports
}

/// Returns the pod's hostname if this headless Service is its subdomain.
pub fn hostname<'a>(service: &Value, pod: &'a Pod) -> Option<&'a str> {
    (!pod.hostname.is_empty() && is_headless(service) && *pod.subdomain == *meta::name(service))
        .then_some(&pod.hostname)
}

/// Builds the `targetRef` of a pod's endpoint.
pub fn target(pod: &Pod) -> Value {
    json!({"kind": "Pod", "namespace": pod.namespace, "name": pod.name, "uid": pod.uid})
}
