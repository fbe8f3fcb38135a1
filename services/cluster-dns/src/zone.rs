//! The zone data, indexed from Namespaces, Services and EndpointSlices. Pure.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use serde_json::Value;

#[derive(Debug)]
pub struct Zone {
    /// Lower-case labels of the zone, without the root.
    domain: String,
    /// The addresses of the zone's name server.
    servers: Vec<IpAddr>,
    namespaces: HashSet<String>,
    services: HashMap<Key, Service>,
    /// Keyed by Service, then by slice name.
    slices: HashMap<Key, BTreeMap<String, Slice>>,
    /// Services by their cluster IPs.
    by_cluster_ip: HashMap<IpAddr, Key>,
    /// Slices by the addresses of their endpoints.
    by_endpoint: HashMap<IpAddr, Vec<Arc<SliceId>>>,
}

/// The namespace and name of an object.
pub type Key = (String, String);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Service {
    ClusterIp { addresses: Vec<IpAddr>, ports: Vec<Port> },
    Headless,
    ExternalName(String),
}

/// A port; its name may be empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Port {
    pub name: String,
    /// Lower case, as in SRV names.
    pub protocol: String,
    pub number: u16,
}

/// The ready endpoints and the ports of an EndpointSlice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Slice {
    pub endpoints: Vec<Endpoint>,
    pub ports: Vec<Port>,
}

/// One address of an endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// The endpoint's hostname, else its address with dashes.
    pub label: String,
    pub address: IpAddr,
}

#[derive(Debug, PartialEq, Eq)]
struct SliceId {
    service: Key,
    name: String,
}

impl Zone {
    pub fn new(domain: &str, servers: &[IpAddr]) -> Self {
        Zone {
            domain: domain.trim_matches('.').to_lowercase(),
            servers: servers.to_vec(),
            namespaces: HashSet::new(),
            services: HashMap::new(),
            slices: HashMap::new(),
            by_cluster_ip: HashMap::new(),
            by_endpoint: HashMap::new(),
        }
    }

    /// The zone's name without the final dot.
    pub fn domain(&self) -> &str {
        &self.domain
    }

    pub fn servers(&self) -> &[IpAddr] {
        &self.servers
    }

    pub fn apply_namespace(&mut self, object: &Value) {
        self.namespaces.insert(text(&object["metadata"]["name"]).to_owned());
    }

    pub fn remove_namespace(&mut self, object: &Value) {
        self.namespaces.remove(text(&object["metadata"]["name"]));
    }

    pub fn apply_service(&mut self, object: &Value) {
        self.remove_service(object);
        let Some(service) = service(&object["spec"]) else { return };
        let key = key(object);
        if let Service::ClusterIp { addresses, .. } = &service {
            self.by_cluster_ip.extend(addresses.iter().map(|address| (*address, key.clone())));
        }
        self.services.insert(key, service);
    }

    pub fn remove_service(&mut self, object: &Value) {
        let key = key(object);
        let Some(Service::ClusterIp { addresses, .. }) = self.services.remove(&key) else { return };
        for address in addresses {
            // The address may have been reallocated to another Service.
            if self.by_cluster_ip.get(&address) == Some(&key) {
                self.by_cluster_ip.remove(&address);
            }
        }
    }

    pub fn apply_slice(&mut self, object: &Value) {
        self.remove_slice(object);
        let Some(id) = slice_id(object) else { return };
        let (id, slice) = (Arc::new(id), slice(object));
        for endpoint in &slice.endpoints {
            self.by_endpoint.entry(endpoint.address).or_default().push(Arc::clone(&id));
        }
        self.slices.entry(id.service.clone()).or_default().insert(id.name.clone(), slice);
    }

    pub fn remove_slice(&mut self, object: &Value) {
        let Some(id) = slice_id(object) else { return };
        let Entry::Occupied(mut slices) = self.slices.entry(id.service.clone()) else { return };
        let removed = slices.get_mut().remove(&id.name);
        if slices.get().is_empty() {
            slices.remove();
        }
        for endpoint in removed.into_iter().flat_map(|slice| slice.endpoints) {
            if let Entry::Occupied(mut ids) = self.by_endpoint.entry(endpoint.address) {
                ids.get_mut().retain(|other| **other != id);
                if ids.get().is_empty() {
                    ids.remove();
                }
            }
        }
    }

    pub fn has_namespace(&self, namespace: &str) -> bool {
        self.namespaces.contains(namespace)
    }

    pub fn service(&self, namespace: &str, name: &str) -> Option<&Service> {
        self.services.get(&(namespace.to_owned(), name.to_owned()))
    }

    pub fn slices(&self, namespace: &str, service: &str) -> impl Iterator<Item = &Slice> {
        self.slices.get(&(namespace.to_owned(), service.to_owned())).into_iter().flat_map(BTreeMap::values)
    }

    pub fn service_at(&self, address: IpAddr) -> Option<&Key> {
        self.by_cluster_ip.get(&address)
    }

    /// The labels of endpoints with this address, each with its Service. Sorted, without duplicates.
    pub fn endpoints_at(&self, address: IpAddr) -> Vec<(&Key, &str)> {
        let ids = self.by_endpoint.get(&address).into_iter().flatten();
        let mut found: Vec<(&Key, &str)> = ids
            .filter_map(|id| Some((&id.service, self.slices.get(&id.service)?.get(&id.name)?)))
            .flat_map(|(service, slice)| slice.endpoints.iter().map(move |endpoint| (service, endpoint)))
            .filter(|(_, endpoint)| endpoint.address == address)
            .map(|(service, endpoint)| (service, endpoint.label.as_str()))
            .collect();
        found.sort_unstable();
        found.dedup();
        found
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn key(object: &Value) -> Key {
    (text(&object["metadata"]["namespace"]).to_owned(), text(&object["metadata"]["name"]).to_owned())
}

fn slice_id(object: &Value) -> Option<SliceId> {
    let service = object["metadata"]["labels"]["kubernetes.io/service-name"].as_str()?;
    let (namespace, name) = key(object);
    Some(SliceId { service: (namespace, service.to_owned()), name })
}

fn service(spec: &Value) -> Option<Service> {
    if spec["type"] == "ExternalName" {
        return Some(Service::ExternalName(text(&spec["externalName"]).to_owned()));
    }
    if spec["clusterIP"] == "None" {
        return Some(Service::Headless);
    }
    let listed = spec["clusterIPs"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let mut addresses: Vec<IpAddr> =
        listed.chain(spec["clusterIP"].as_str()).filter_map(|ip| ip.parse().ok()).collect();
    addresses.sort_unstable();
    addresses.dedup();
    // If no cluster IP is allocated yet, a later event brings it.
    (!addresses.is_empty()).then(|| Service::ClusterIp { addresses, ports: ports(&spec["ports"]) })
}

fn ports(list: &Value) -> Vec<Port> {
    let ports = list.as_array().into_iter().flatten();
    ports
        .filter_map(|port| {
            Some(Port {
                name: text(&port["name"]).to_owned(),
                protocol: port["protocol"].as_str().unwrap_or("TCP").to_lowercase(),
                number: port["port"].as_u64()?.try_into().ok()?,
            })
        })
        .collect()
}

fn slice(object: &Value) -> Slice {
    let mut endpoints = Vec::new();
    for endpoint in object["endpoints"].as_array().into_iter().flatten() {
        // Those of Services with publishNotReadyAddresses are marked ready by the EndpointSlice controller.
        if endpoint["conditions"]["ready"] == false {
            continue;
        }
        for address in endpoint["addresses"].as_array().into_iter().flatten().filter_map(Value::as_str) {
            let Ok(parsed) = address.parse() else { continue };
            let dashed = || address.replace(['.', ':'], "-");
            let hostname = endpoint["hostname"].as_str().filter(|name| !name.is_empty());
            endpoints.push(Endpoint { label: hostname.map_or_else(dashed, str::to_owned), address: parsed });
        }
    }
    Slice { endpoints, ports: ports(&object["ports"]) }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn slice(service: &str, addresses: &[&str]) -> Value {
        json!({"metadata": {"namespace": "n", "name": "s", "labels": {"kubernetes.io/service-name": service}},
               "endpoints": [{"addresses": addresses}]})
    }

    #[test]
    fn records_track_endpoint_slices() {
        let mut zone = Zone::new("cluster.local", &[IpAddr::from([10, 96, 0, 10])]);
        let at = |zone: &Zone, last: u8| {
            let found = zone.endpoints_at(IpAddr::from([10, 244, 0, last]));
            found.iter().map(|((_, service), label)| format!("{label}.{service}")).collect::<Vec<_>>()
        };
        zone.apply_slice(&slice("web", &["10.244.0.2", "10.244.0.3"]));
        assert_eq!(at(&zone, 2), ["10-244-0-2.web"]);
        zone.apply_slice(&slice("web", &["10.244.0.3"]));
        assert_eq!((at(&zone, 2).len(), at(&zone, 3).len()), (0, 1));
        zone.remove_slice(&slice("web", &[]));
        assert!(at(&zone, 3).is_empty() && zone.by_endpoint.is_empty() && zone.slices.is_empty());
    }

    #[test]
    fn reused_ip_resolves_to_current_service() {
        let mut zone = Zone::new("cluster.local", &[IpAddr::from([10, 96, 0, 10])]);
        let address = IpAddr::from([10, 96, 0, 9]);
        let service = |name: &str| json!({"metadata": {"namespace": "n", "name": name}, "spec": {"clusterIP": address.to_string()}});
        zone.apply_service(&service("old"));
        // Events of two Services may come in any order.
        zone.apply_service(&service("new"));
        zone.remove_service(&service("old"));
        assert_eq!(zone.service_at(address).map(|(_, name)| name.as_str()), Some("new"));
        zone.remove_service(&service("new"));
        assert_eq!(zone.service_at(address), None);
    }
}
