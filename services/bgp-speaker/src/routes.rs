//! Decides which routes this machine announces by BGP, and gives a reason for each route that it withholds. This file
//! does no I/O.
//!
//! [`Table::apply`] records one change without looking at unrelated objects, and says whether the routes can be
//! affected. The caller needs to call [`Table::routes`], which lists all routes, only if they can be affected.
//!
//! The readiness of the Node is ignored: its pods and Service rules keep working without a kubelet or a control plane,
//! and the routers notice by themselves when the machine dies.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use bgp::Route;
use bgp_api::{Remote, Settings};
use ipnet::IpNet;
use load_balancer_class::{EndpointSlice, Family, LocalEndpoints, Node, Service, ServiceFamily};

use crate::addresses::{Addresses, ServiceName};

/// The kinds of objects that are watched.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Service,
    Node,
    Slice,
}

/// Identifies an object of a known kind. The namespace of a Node is empty.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    namespace: Box<str>,
    name: Box<str>,
}

impl Key {
    pub fn new(namespace: &str, name: &str) -> Self {
        Key { namespace: namespace.into(), name: name.into() }
    }
}

/// A change of something that the routes depend on.
pub enum Event {
    /// A Service has been added or changed.
    Service(Box<Service>),
    /// A Node has been added or changed.
    Node(Box<Node>),
    /// An EndpointSlice has been added or changed.
    Slice(Box<EndpointSlice>),
    Deleted(Kind, Key),
    /// A list of all objects of a kind begins.
    Listing(Kind),
    /// The list is complete. Any known object that was not in the list no longer exists.
    Synced(Kind),
    Settings(Settings),
    /// kube-proxy has written its rules, so this machine can handle traffic for load balancer addresses.
    ProxySynced,
    ShuttingDown,
}

/// The state of this machine's own Node.
#[derive(PartialEq)]
struct OwnNode {
    is_excluded: bool,
    pod_ranges: Vec<IpNet>,
}

/// Everything that the routes depend on.
#[derive(Default)]
pub struct Table {
    node_name: String,
    /// The pod subnets of the cluster. A pod range outside them is withheld.
    pod_subnets: Vec<IpNet>,
    settings: Option<Settings>,
    node: Option<OwnNode>,
    /// The InternalIPs of all Nodes, by name.
    node_addresses: BTreeMap<Box<str>, Vec<IpAddr>>,
    addresses: Addresses,
    endpoints: LocalEndpoints,
    /// The objects that were known when the current list began, and have not appeared in it yet.
    unlisted: BTreeMap<Kind, BTreeSet<Key>>,
    /// The kinds that have been listed completely at least once.
    synced: BTreeSet<Kind>,
    /// Whether EndpointSlices are needed. This becomes true with the first Service that has
    /// `externalTrafficPolicy: Local`, and stays true.
    pub needs_slices: bool,
    is_proxy_synced: bool,
    is_shutting_down: bool,
}

/// A route that this machine announces or withholds.
pub struct Entry<'a> {
    pub route: Route,
    /// `None` for a route to this node's pods.
    pub service: Option<ServiceName<'a>>,
    /// The reason why the route is not announced.
    pub withheld: Option<&'static str>,
}

impl Table {
    pub fn new(node_name: String, pod_subnets: Vec<IpNet>) -> Table {
        Table { node_name, pod_subnets, ..Table::default() }
    }

    /// Records an event. Returns false if it cannot affect the routes.
    pub fn apply(&mut self, event: Event) -> bool {
        match event {
            Event::Service(service) => {
                let key = Key::new(&service.metadata.namespace, &service.metadata.name);
                self.mark_listed(Kind::Service, &key);
                let is_changed = self.addresses.set(&key.namespace, &key.name, Some(&service));
                self.needs_slices |= is_changed && service.is_local();
                return is_changed;
            }
            Event::Node(node) => {
                self.mark_listed(Kind::Node, &Key::new("", &node.metadata.name));
                return self.set_node(&node.metadata.name, Some(&node));
            }
            Event::Slice(slice) => {
                let key = Key::new(&slice.metadata.namespace, &slice.metadata.name);
                self.mark_listed(Kind::Slice, &key);
                return self.set_slice(&key, slice.served_on(&self.node_name));
            }
            Event::Deleted(kind, key) => return self.remove(kind, &key),
            Event::Listing(kind) => {
                self.unlisted.insert(kind, self.keys(kind));
                return false;
            }
            Event::Synced(kind) => {
                for key in self.unlisted.remove(&kind).unwrap_or_default() {
                    self.remove(kind, &key);
                }
                self.synced.insert(kind);
            }
            Event::Settings(settings) => self.settings = Some(settings),
            Event::ProxySynced => self.is_proxy_synced = true,
            Event::ShuttingDown => self.is_shutting_down = true,
        }
        true
    }

    fn keys(&self, kind: Kind) -> BTreeSet<Key> {
        match kind {
            Kind::Service => {
                self.addresses.iter().map(|(service, _)| Key::new(service.namespace, service.name)).collect()
            }
            Kind::Slice => self.endpoints.slice_names().map(|(namespace, name)| Key::new(namespace, name)).collect(),
            Kind::Node => self.node_addresses.keys().map(|name| Key::new("", name)).collect(),
        }
    }

    fn mark_listed(&mut self, kind: Kind, key: &Key) {
        if let Some(unlisted) = self.unlisted.get_mut(&kind) {
            unlisted.remove(key);
        }
    }

    fn remove(&mut self, kind: Kind, key: &Key) -> bool {
        match kind {
            Kind::Service => self.addresses.set(&key.namespace, &key.name, None),
            Kind::Node => self.set_node(&key.name, None),
            Kind::Slice => self.set_slice(key, None),
        }
    }

    /// Returns true if the addresses of the Node have changed, or if it is this machine's Node and its pod ranges or
    /// its exclusion from load balancers have changed.
    fn set_node(&mut self, name: &str, node: Option<&Node>) -> bool {
        let old_addresses = match node {
            Some(node) => self.node_addresses.insert(name.into(), node.internal_ips()),
            None => self.node_addresses.remove(name),
        };
        let mut is_changed = old_addresses.as_ref() != self.node_addresses.get(name);
        if name == self.node_name {
            let own = node.map(|node| OwnNode {
                is_excluded: node.is_excluded(),
                pod_ranges: node.spec.pod_cidrs.iter().filter_map(|range| range.parse().ok()).collect(),
            });
            is_changed |= own != self.node;
            self.node = own;
        }
        is_changed
    }

    /// Returns true if a Service whose route depends on local endpoints has gained its first or lost its last endpoint
    /// on this node.
    fn set_slice(&mut self, key: &Key, served: Option<ServiceFamily>) -> bool {
        let changed = self.endpoints.set(&key.namespace, &key.name, served);
        changed.iter().any(|service| {
            let addresses = self.addresses.of_service(&service.namespace, &service.name);
            addresses.iter().any(|address| address.is_local && Family::of(address.ip) == service.family)
        })
    }

    /// Names what the speaker is still waiting for after its start. The routes are complete once this returns `None`.
    pub fn waiting_for(&self) -> Option<&'static str> {
        if self.settings.is_none() {
            Some("its settings")
        } else if !self.has_services_and_nodes() || (self.needs_slices && !self.synced.contains(&Kind::Slice)) {
            Some("the API server")
        } else if !self.is_proxy_synced {
            Some("the rules of kube-proxy")
        } else {
            None
        }
    }

    fn has_services_and_nodes(&self) -> bool {
        self.synced.contains(&Kind::Service) && self.synced.contains(&Kind::Node)
    }

    /// Lists the routes to this node's pods, and then one route for each address of each Service.
    pub fn routes(&self) -> impl Iterator<Item = Entry<'_>> {
        let reason_for_all = self.reason_to_withhold_all_addresses();
        let reasons = self.reasons_to_withhold_single_addresses();
        let to_services = self.addresses.iter().map(move |(service, address)| Entry {
            route: self.addresses.route(address),
            service: Some(service),
            withheld: reason_for_all.or_else(|| reasons.get(&address.ip).copied()),
        });
        self.pod_routes().into_iter().chain(to_services)
    }

    fn pod_routes(&self) -> Vec<Entry<'_>> {
        let mut entries = Vec::new();
        if let Some(node) = &self.node
            && self.settings.as_ref().is_some_and(|settings| settings.pod_ranges)
        {
            for &prefix in &node.pod_ranges {
                let is_in_cluster = self.pod_subnets.iter().any(|subnet| subnet.contains(&prefix));
                let withheld = if is_in_cluster { None } else { Some("outside cluster.network.podSubnets") };
                entries.push(Entry { route: Route { prefix, communities: Arc::default() }, service: None, withheld });
            }
        }
        entries
    }

    fn reason_to_withhold_all_addresses(&self) -> Option<&'static str> {
        if self.is_shutting_down {
            return Some("the machine is shutting down");
        }
        if !self.has_services_and_nodes() {
            return Some("the speaker is starting");
        }
        if !self.is_proxy_synced {
            return Some("kube-proxy has no rules yet");
        }
        match &self.node {
            None => Some("the machine has no Node"),
            Some(node) if node.is_excluded => Some("the Node is excluded from load balancers"),
            Some(_) => None,
        }
    }

    /// Returns the reason for each individual address that must be withheld. The result is keyed by address rather than
    /// by Service, because an address that several Services share is only announced if this node can serve all of them.
    fn reasons_to_withhold_single_addresses(&self) -> BTreeMap<IpAddr, &'static str> {
        let mut reasons = BTreeMap::new();
        for (service, address) in self.addresses.iter() {
            if !address.is_local {
                continue;
            }
            let service_family = ServiceFamily::new(service.namespace, service.name, Family::of(address.ip));
            if !self.endpoints.contains(&service_family) {
                reasons.insert(address.ip, "no ready endpoint on this node");
            }
        }
        // A route to the address of a Node or of a peer would divert all its traffic.
        for &ip in self.node_addresses.values().flatten() {
            reasons.insert(ip, "the address of a Node");
        }
        for peer in self.settings.iter().flat_map(|settings| &settings.peers) {
            if let Remote::Address(ip) = peer.remote {
                reasons.insert(ip, "the address of a peer");
            }
        }
        reasons
    }
}
