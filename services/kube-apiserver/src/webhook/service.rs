//! Resolves a Service to its endpoints, as upstream does with `--enable-aggregator-routing`. Unlike a cluster IP, this
//! spreads the calls over the pods and leaves a pod as soon as it is withdrawn, although connections are kept open.

use super::dial::Address;
use super::{Error, ServiceReference};
use crate::storage::{Storage, Stored};
use api_resources::errors::ApiError;
use apimachinery::tree::{int_at, items, str_at};
use serde_json::Value;
use std::sync::Arc;

const SERVICE_NAME: &str = "kubernetes.io/service-name";

/// Returns the cached Service followed by its EndpointSlices, or nothing if there is no such Service.
pub async fn objects(storage: &Storage, reference: &ServiceReference) -> Result<Vec<Arc<Stored>>, ApiError> {
    let ServiceReference { namespace, name, .. } = reference;
    let services = storage.cache_with_own_writes(storage.require("", "services")?).await?;
    let Some(service) = services.get(&format!("{namespace}/{name}")) else { return Ok(Vec::new()) };
    let slices = storage.cache_with_own_writes(storage.require("discovery.k8s.io", "endpointslices")?).await?;
    let is_own = |slice: &Arc<Stored>| slice.labels.get(SERVICE_NAME).is_some_and(|n| n == name);
    Ok(std::iter::once(service).chain(slices.snapshot(&format!("{namespace}/")).0.into_iter().filter(is_own)).collect())
}

/// Returns the ready endpoints of a port among [`objects`]. If there are none, terminating ones that still serve stand
/// in, as they do behind a cluster IP.
pub fn addresses(reference: &ServiceReference, objects: &[Value]) -> Result<Vec<Address>, Error> {
    let (service, slices) = objects.split_first().ok_or_else(|| Error::ServiceNotFound(reference.name.clone()))?;
    if service["spec"]["type"] == "ExternalName" {
        return Ok(vec![(str_at(service, &["spec", "externalName"]).to_owned(), reference.port)]);
    }
    let is_wanted = |port: &&Value| port["port"] == reference.port && matches!(str_at(port, &["protocol"]), "" | "TCP");
    let port = items(service, &["spec", "ports"]).iter().find(is_wanted);
    let port = port.ok_or_else(|| Error::ServicePort(reference.name.clone(), reference.port))?;
    // A dual-stack Service lists each pod twice, and only its first family is sure to be routed from here.
    let family = service["spec"]["ipFamilies"][0].as_str();
    let slices = || slices.iter().filter(|slice| family.is_none_or(|family| slice["addressType"] == family));
    let with = |is_usable: fn(&Value) -> bool| -> Vec<Address> {
        slices().flat_map(|slice| endpoints(slice, str_at(port, &["name"]), is_usable)).collect()
    };
    [with(|conditions| conditions["ready"] != false), with(|conditions| conditions["serving"] == true)]
        .into_iter()
        .find(|addresses| !addresses.is_empty())
        .ok_or_else(|| Error::NoEndpoints(reference.name.clone()))
}

fn endpoints(slice: &Value, port_name: &str, is_usable: fn(&Value) -> bool) -> Vec<Address> {
    let port = items(slice, &["ports"]).iter().find(|port| str_at(port, &["name"]) == port_name);
    let Some(port) = port.and_then(|port| u16::try_from(int_at(port, &["port"])?).ok()) else { return Vec::new() };
    let usable = items(slice, &["endpoints"]).iter().filter(|endpoint| is_usable(&endpoint["conditions"]));
    usable.filter_map(|endpoint| Some((endpoint["addresses"][0].as_str()?.to_owned(), port))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_service_resolves_to_its_usable_endpoints() {
        let service = json!({"spec": {"ipFamilies": ["IPv4"], "ports": [{"name": "https", "port": 443}]}});
        let slice = |family: &str, address: &str, conditions: Value| {
            json!({"addressType": family, "ports": [{"name": "metrics", "port": 80}, {"name": "https", "port": 8443}],
                "endpoints": [{"addresses": [address], "conditions": conditions}]})
        };
        let ready = slice("IPv4", "10.0.0.1", json!({}));
        let other_family = slice("IPv6", "fd00::1", json!({}));
        let leaving = slice("IPv4", "10.0.0.2", json!({"ready": false, "serving": true}));
        let starting = slice("IPv4", "10.0.0.3", json!({"ready": false, "serving": false}));
        let external = json!({"spec": {"type": "ExternalName", "externalName": "example.com"}});
        let table = [
            (443, vec![&service, &ready, &other_family, &leaving], "10.0.0.1:8443"),
            (443, vec![&service, &leaving, &starting], "10.0.0.2:8443"),
            (443, vec![&service, &starting], "no endpoints available for service \"s\""),
            (444, vec![&service, &ready], "no service port 444 found for service \"s\""),
            (444, vec![&external], "example.com:444"),
            (443, vec![], "service \"s\" not found"),
        ];
        for (port, objects, want) in table {
            let reference = ServiceReference { namespace: "n".into(), name: "s".into(), port, path: String::new() };
            let got = match addresses(&reference, &objects.into_iter().cloned().collect::<Vec<_>>()) {
                Ok(found) => found.iter().map(|(host, port)| format!("{host}:{port}")).collect(),
                Err(error) => error.to_string(),
            };
            assert_eq!(got, want);
        }
    }
}
