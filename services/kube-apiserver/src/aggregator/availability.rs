//! The condition `Available` of an APIService, with upstream's reasons and messages. Pure.

use crate::webhook::ServiceReference;
use apimachinery::meta::{self, Condition};
use apimachinery::tree::{items, str_at};
use serde_json::Value;

const AVAILABLE: &str = "Available";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdict {
    pub is_available: bool,
    pub reason: String,
    pub message: String,
}

impl Verdict {
    fn new(is_available: bool, reason: &str, message: impl Into<String>) -> Self {
        Self { is_available, reason: reason.to_owned(), message: message.into() }
    }

    pub fn local() -> Self {
        Self::new(true, "Local", "Local APIServices are always available")
    }

    pub fn passed() -> Self {
        Self::new(true, "Passed", "all checks passed")
    }

    pub fn failed_discovery(url: &str, cause: &dyn std::fmt::Display) -> Self {
        Self::new(false, "FailedDiscoveryCheck", format!("failing or missing response from {url}: {cause}"))
    }

    pub fn stored(api_service: &Value) -> Self {
        let condition = meta::condition(api_service, AVAILABLE).unwrap_or(&Value::Null);
        Self::new(condition["status"] == "True", str_at(condition, &["reason"]), str_at(condition, &["message"]))
    }

    /// Compares without the message, which can name the endpoint that one API server happened to try.
    pub fn agrees_with(&self, other: &Self) -> bool {
        self.is_available == other.is_available && self.reason == other.reason
    }

    pub fn write_to(&self, api_service: &mut Value, now: &str) {
        let status = if self.is_available { "True" } else { "False" };
        let condition = Condition { kind: AVAILABLE, status, reason: &self.reason, message: &self.message };
        meta::set_condition(api_service, condition, now);
    }
}

/// Judges a Service followed by its EndpointSlices, and returns the host at which the server is to be probed.
pub fn check_service<'a>(reference: &ServiceReference, objects: &'a [Value]) -> Result<&'a str, Verdict> {
    let subject = format!("service/{} in {:?}", reference.name, reference.namespace);
    let fail = |reason: &str, message: String| Err(Verdict::new(false, reason, message));
    let Some((service, slices)) = objects.split_first() else {
        return fail("ServiceNotFound", format!("{subject} is not present"));
    };
    let cluster_ip = str_at(service, &["spec", "clusterIP"]);
    match str_at(service, &["spec", "type"]) {
        "ClusterIP" => {}
        "ExternalName" => return Ok(str_at(service, &["spec", "externalName"])),
        _ => return Ok(cluster_ip),
    }
    let Some(port) = items(service, &["spec", "ports"]).iter().find(|port| port["port"] == reference.port) else {
        return fail("ServicePortError", format!("{subject} is not listening on port {}", reference.port));
    };
    if slices.is_empty() {
        return fail("EndpointsNotFound", format!("cannot find endpointslices for {subject}"));
    }
    let name = str_at(port, &["name"]);
    let serves = |slice: &Value| {
        items(slice, &["endpoints"]).iter().any(|endpoint| endpoint["conditions"]["ready"] != false)
            && items(slice, &["ports"]).iter().any(|port| str_at(port, &["name"]) == name && port["port"].is_number())
    };
    if !slices.iter().any(serves) {
        return fail(
            "MissingEndpoints",
            format!("endpointslices for {subject} have no addresses with port name {name:?}"),
        );
    }
    Ok(cluster_ip)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_service_is_judged_before_its_server() {
        let service = |ty: &str, port: u16| json!({"spec": {"type": ty, "clusterIP": "ip", "externalName": "name", "ports": [{"name": "a", "port": port}]}});
        let slice = |port: &str, ready: bool| json!({"ports": [{"name": port, "port": 1}], "endpoints": [{"conditions": {"ready": ready}}]});
        let table = [
            (vec![], "ServiceNotFound"),
            (vec![service("ClusterIP", 80)], "ServicePortError"),
            (vec![service("ClusterIP", 443)], "EndpointsNotFound"),
            (vec![service("ClusterIP", 443), slice("a", false), slice("b", true)], "MissingEndpoints"),
            (vec![service("ClusterIP", 443), slice("a", false), slice("a", true)], "ip"),
            (vec![service("NodePort", 80)], "ip"),
            (vec![service("ExternalName", 80)], "name"),
        ];
        let reference = ServiceReference { namespace: "n".into(), name: "s".into(), port: 443, path: String::new() };
        for (objects, want) in table {
            assert_eq!(check_service(&reference, &objects).map_or_else(|verdict| verdict.reason, Into::into), want);
        }
    }
}
