//! The cluster's zone, indexed from Namespaces, Services and EndpointSlices. Pure.
//!
//! An object's key is `NAME.NAMESPACE`, so that a part of a query's name finds a Service without a copy.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use client::follow::Delta;

use crate::objects::{self, Object, ServiceSpec};
use crate::records::{self, Records, TTL_SECONDS};
use crate::wire::{Record, name, rtype};

/// A change of one of the three collections.
#[derive(Debug)]
pub enum Update {
    Namespace(Delta<Object>),
    Service(Delta<Object>),
    Slice(Delta<Object>),
}

#[derive(Debug)]
pub struct Zone {
    domain: String,
    /// The names that do not depend on objects.
    pub fixed: Records,
    /// The zone's SOA, without an owner.
    pub soa: Record,
    /// Tells for each collection whether it has been listed.
    listed: [bool; 3],
    namespaces: HashSet<Box<str>>,
    services: HashMap<Arc<str>, Service>,
    /// The slices of each Service, which need not exist.
    slices: HashMap<Arc<str>, Vec<Slice>>,
    /// The Service of each slice.
    owners: HashMap<Arc<str>, Arc<str>>,
    /// Services by their cluster IPs.
    by_cluster_ip: HashMap<IpAddr, Arc<str>>,
    /// The Services of each endpoint address, once for each time that a slice lists it.
    by_endpoint: HashMap<IpAddr, Vec<Arc<str>>>,
}

#[derive(Debug)]
pub enum Service {
    ClusterIp { addresses: Box<[IpAddr]>, ports: Box<[Port]> },
    Headless,
    ExternalName(Box<Record>),
}

/// A port; its name may be empty.
#[derive(Debug)]
pub struct Port {
    pub name: Box<str>,
    /// Lower case, as in SRV names.
    pub protocol: &'static str,
    pub number: u16,
}

/// The ready endpoints and the ports of an EndpointSlice.
#[derive(Debug)]
pub struct Slice {
    key: Arc<str>,
    pub endpoints: Box<[Endpoint]>,
    pub ports: Box<[Port]>,
}

/// One address of an endpoint.
#[derive(Debug)]
pub struct Endpoint {
    hostname: Option<Box<str>>,
    pub address: IpAddr,
}

impl Endpoint {
    /// Returns the hostname, else the address with dashes.
    pub fn label(&self) -> String {
        self.hostname.as_deref().map_or_else(|| self.address.to_string().replace(['.', ':'], "-"), str::to_owned)
    }

    /// Compares with a label, and with the address that [`parse_dashed_ip`] reads in it.
    pub fn has_label(&self, label: &str, address: Option<IpAddr>) -> bool {
        self.hostname.as_deref().map_or(address == Some(self.address), |hostname| hostname == label)
    }
}

/// Parses an address with dashes, such as `10-1-2-3` or `fd00--1`.
pub fn parse_dashed_ip(label: &str) -> Option<IpAddr> {
    label.replace('-', ".").parse().or_else(|_| label.replace('-', ":").parse()).ok()
}

impl Zone {
    /// Creates the zone of a server with these addresses. `None` if the domain is invalid.
    pub fn new(domain: &str, addresses: &[IpAddr]) -> Option<Self> {
        let domain = domain.trim_matches('.').to_lowercase();
        let server = format!("ns.dns.{domain}");
        let mut fixed = Records::default();
        let soa = records::soa(&domain);
        fixed.add_zone(&domain, soa.clone());
        fixed.add(&domain, Record::new(rtype::NS, TTL_SECONDS, name::encode(&server)?));
        fixed.add(&format!("dns-version.{domain}"), Record::new(rtype::TXT, TTL_SECONDS, *b"\x051.1.0"));
        for address in addresses {
            fixed.add(&server, Record::address(*address, TTL_SECONDS));
        }
        Some(Zone {
            domain,
            fixed,
            soa,
            listed: [false; 3],
            namespaces: HashSet::new(),
            services: HashMap::new(),
            slices: HashMap::new(),
            owners: HashMap::new(),
            by_cluster_ip: HashMap::new(),
            by_endpoint: HashMap::new(),
        })
    }

    /// The zone's name without the final dot.
    pub fn domain(&self) -> &str {
        &self.domain
    }

    pub fn is_synced(&self) -> bool {
        self.listed == [true; 3]
    }

    pub fn update(&mut self, update: Update) {
        match update {
            Update::Namespace(Delta::Applied(object)) => drop(self.namespaces.insert(object.metadata.name)),
            Update::Namespace(Delta::Deleted(id)) => drop(self.namespaces.remove(&id.name)),
            Update::Namespace(Delta::Synced) => self.listed[0] = true,
            Update::Service(Delta::Applied(object)) => self.apply_service(object),
            Update::Service(Delta::Deleted(id)) => self.remove_service(&key(&id.name, &id.namespace)),
            Update::Service(Delta::Synced) => self.listed[1] = true,
            Update::Slice(Delta::Applied(object)) => self.apply_slice(object),
            Update::Slice(Delta::Deleted(id)) => drop(self.remove_slice(&key(&id.name, &id.namespace))),
            Update::Slice(Delta::Synced) => self.listed[2] = true,
        }
    }

    fn apply_service(&mut self, Object { metadata, spec, .. }: Object) {
        let key = key(&metadata.name, &metadata.namespace);
        self.remove_service(&key);
        let Some(service) = service(spec) else { return };
        if let Service::ClusterIp { addresses, .. } = &service {
            self.by_cluster_ip.extend(addresses.iter().map(|address| (*address, Arc::clone(&key))));
        }
        self.services.insert(key, service);
    }

    fn remove_service(&mut self, key: &Arc<str>) {
        let Some(Service::ClusterIp { addresses, .. }) = self.services.remove(key) else { return };
        for address in addresses {
            // The address may have been reallocated to another Service.
            if self.by_cluster_ip.get(&address) == Some(key) {
                self.by_cluster_ip.remove(&address);
            }
        }
    }

    fn apply_slice(&mut self, Object { metadata, endpoints, ports, .. }: Object) {
        let own = key(&metadata.name, &metadata.namespace);
        self.remove_slice(&own);
        let Some(service) = metadata.labels.service else { return };
        let service = key(&service, &metadata.namespace);
        let slice = Slice { key: Arc::clone(&own), endpoints: ready(endpoints), ports: valid_ports(ports) };
        // Most lists have one entry, where a vector would make room for four.
        for endpoint in &slice.endpoints {
            let services = self.by_endpoint.entry(endpoint.address).or_insert_with(|| Vec::with_capacity(1));
            services.push(Arc::clone(&service));
        }
        self.slices.entry(Arc::clone(&service)).or_insert_with(|| Vec::with_capacity(1)).push(slice);
        self.owners.insert(own, service);
    }

    fn remove_slice(&mut self, key: &Arc<str>) -> Option<()> {
        let service = self.owners.remove(key)?;
        let slices = self.slices.get_mut(&service)?;
        let slice = slices.remove(slices.iter().position(|slice| slice.key == *key)?);
        if slices.is_empty() {
            self.slices.remove(&service);
        }
        for endpoint in slice.endpoints {
            let services = self.by_endpoint.get_mut(&endpoint.address)?;
            services.swap_remove(services.iter().position(|other| *other == service)?);
            if services.is_empty() {
                self.by_endpoint.remove(&endpoint.address);
            }
        }
        Some(())
    }

    pub fn has_namespace(&self, namespace: &str) -> bool {
        self.namespaces.contains(namespace)
    }

    pub fn service(&self, key: &str) -> Option<&Service> {
        self.services.get(key)
    }

    pub fn slices(&self, service: &str) -> &[Slice] {
        self.slices.get(service).map_or(&[], Vec::as_slice)
    }

    pub fn endpoints(&self, service: &str) -> impl Iterator<Item = &Endpoint> {
        self.slices(service).iter().flat_map(|slice| &slice.endpoints)
    }

    /// Returns the name of the Service with this cluster IP, else one name for each Service that has it as an endpoint.
    pub fn names_of(&self, address: IpAddr) -> Vec<String> {
        if let Some(service) = self.by_cluster_ip.get(&address) {
            return vec![format!("{service}.svc.{}", self.domain)];
        }
        let mut names = Vec::new();
        let services: HashSet<&Arc<str>> = self.by_endpoint.get(&address).into_iter().flatten().collect();
        for service in services.into_iter().filter(|service| self.service(service).is_some()) {
            let found = self.endpoints(service).filter(|endpoint| endpoint.address == address);
            names.extend(found.map(|endpoint| format!("{}.{service}.svc.{}", endpoint.label(), self.domain)));
        }
        names.sort_unstable();
        names.dedup();
        names
    }
}

fn key(name: &str, namespace: &str) -> Arc<str> {
    format!("{name}.{namespace}").into()
}

fn service(spec: ServiceSpec) -> Option<Service> {
    if &*spec.kind == "ExternalName" {
        // An IPv4 address passes API validation but is not a valid CNAME target.
        let target = Some(spec.external_name.trim_end_matches('.')).filter(|name| name.parse::<IpAddr>().is_err());
        return Some(Service::ExternalName(Record::new(rtype::CNAME, TTL_SECONDS, name::encode(target?)?).into()));
    }
    if &*spec.cluster_ip == "None" {
        return Some(Service::Headless);
    }
    let listed = spec.cluster_ips.iter().chain([&spec.cluster_ip]);
    let mut addresses: Vec<IpAddr> = listed.filter_map(|ip| ip.parse().ok()).collect();
    addresses.sort_unstable();
    addresses.dedup();
    // If no cluster IP is allocated yet, a later event brings it.
    (!addresses.is_empty()).then(|| Service::ClusterIp { addresses: addresses.into(), ports: valid_ports(spec.ports) })
}

fn valid_ports(ports: Vec<objects::Port>) -> Box<[Port]> {
    let valid = |port: objects::Port| {
        let protocol = port.protocol.as_deref().unwrap_or("TCP");
        let protocol = ["tcp", "udp", "sctp"].into_iter().find(|known| known.eq_ignore_ascii_case(protocol))?;
        Some(Port { name: port.name, protocol, number: port.port?.try_into().ok()? })
    };
    ports.into_iter().filter_map(valid).collect()
}

fn ready(endpoints: Vec<objects::Endpoint>) -> Box<[Endpoint]> {
    let mut ready = Vec::new();
    // Those of Services with publishNotReadyAddresses are marked ready by the EndpointSlice controller.
    for endpoint in endpoints.into_iter().filter(|endpoint| endpoint.conditions.ready != Some(false)) {
        let hostname = Some(endpoint.hostname).filter(|name| !name.is_empty());
        let addresses = endpoint.addresses.iter().filter_map(|address| address.parse().ok());
        ready.extend(addresses.map(|address| Endpoint { hostname: hostname.clone(), address }));
    }
    ready.into()
}

#[cfg(test)]
mod tests {
    use client::follow::Identity;
    use serde_json::json;

    use super::*;
    use crate::testing::{self, service, slice};

    fn deleted(name: &str) -> Delta<Object> {
        Delta::Deleted(Identity { namespace: "n".into(), name: name.into(), ..Identity::default() })
    }

    #[test]
    fn records_track_endpoint_slices() {
        let mut zone = testing::zone();
        let at = |zone: &Zone, last: u8| zone.names_of(IpAddr::from([10, 244, 0, last])).join(" ");
        for name in ["web", "db"] {
            zone.update(service(name, json!({"clusterIP": "None"})));
        }
        zone.update(slice("s", "web", json!([]), json!([{"addresses": ["10.244.0.2", "10.244.0.3"]}])));
        zone.update(slice("t", "web", json!([]), json!([{"addresses": ["10.244.0.3"]}])));
        assert_eq!(at(&zone, 3), "10-244-0-3.web.n.svc.cluster.local");
        zone.update(slice("s", "db", json!([]), json!([{"addresses": ["10.244.0.2"]}])));
        assert_eq!(at(&zone, 2), "10-244-0-2.db.n.svc.cluster.local");
        assert_eq!(at(&zone, 3), "10-244-0-3.web.n.svc.cluster.local");
        zone.update(Update::Slice(deleted("s")));
        zone.update(Update::Slice(deleted("t")));
        assert!(zone.by_endpoint.is_empty() && zone.slices.is_empty() && zone.owners.is_empty());
    }

    /// The work must not grow with the square of their number.
    #[test]
    fn an_address_that_is_listed_many_times_has_one_name() {
        let mut zone = testing::zone();
        zone.update(service("web", json!({"clusterIP": "None"})));
        zone.update(slice("s", "web", json!([]), vec![json!({"addresses": vec!["10.244.0.2"; 100]}); 100].into()));
        assert_eq!(zone.names_of([10, 244, 0, 2].into()), ["10-244-0-2.web.n.svc.cluster.local"]);
    }

    #[test]
    fn reused_ip_resolves_to_current_service() {
        let mut zone = testing::zone();
        let address = IpAddr::from([10, 96, 0, 9]);
        // Events of two Services may come in any order.
        zone.update(service("old", json!({"clusterIP": address})));
        zone.update(service("new", json!({"clusterIP": address})));
        zone.update(Update::Service(deleted("old")));
        assert_eq!(zone.names_of(address), ["new.n.svc.cluster.local"]);
        zone.update(Update::Service(deleted("new")));
        assert!(zone.names_of(address).is_empty());
    }
}
