//! Selects the load balancer addresses that this machine can serve at layer 2. This file does no I/O.
//!
//! An address is *servable* if a Service has it and it has no *blocker*. There are two kinds of blockers:
//!
//! - A Service with that address and `externalTrafficPolicy: Local` that has no ready endpoint of the address's IP
//!   family on this node.
//! - A Node that has the address as its InternalIP.
//!
//! Services and blockers are counted for each address, so that a changed object only touches its own addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use controller::ObjectRef;
use load_balancer_class::{Announcement, Family, LocalEndpoints, Node, Service, ServiceFamily};

/// Reports whether an address can be served now. The same value may be reported for an address several times in a row.
#[derive(Debug, PartialEq, Eq)]
pub struct AddressChange {
    pub ip: IpAddr,
    pub is_servable: bool,
}

/// A Service that has addresses at layer 2.
#[derive(PartialEq)]
struct AnnouncedService {
    ips: Vec<IpAddr>,
    /// True for `externalTrafficPolicy: Local`.
    is_local: bool,
}

/// The number of Services and blockers of one address. The fields are signed, so that they can also hold a difference.
#[derive(Default, PartialEq)]
struct Counts {
    services: i32,
    blockers: i32,
}

/// The counts of all addresses, and which of them have changed.
#[derive(Default)]
struct Addresses {
    counts: BTreeMap<IpAddr, Counts>,
    changed: BTreeSet<IpAddr>,
}

impl Addresses {
    fn add(&mut self, ip: IpAddr, difference: Counts) {
        let counts = self.counts.entry(ip).or_default();
        counts.services += difference.services;
        counts.blockers += difference.blockers;
        if *counts == Counts::default() {
            self.counts.remove(&ip);
        }
        self.changed.insert(ip);
    }

    fn add_blockers(&mut self, ip: IpAddr, blockers: i32) {
        self.add(ip, Counts { services: 0, blockers });
    }
}

/// The state from which the servable addresses are derived.
#[derive(Default)]
pub struct Servable {
    node_name: String,
    is_node_ready: bool,
    /// True if this machine's Node exists and is not excluded from load balancers.
    is_node_eligible: bool,
    /// The InternalIPs of all Nodes, by name.
    node_ips: BTreeMap<String, Vec<IpAddr>>,
    services: BTreeMap<ObjectRef, AnnouncedService>,
    /// The number of `services` with `externalTrafficPolicy: Local`.
    local_services: i32,
    endpoints: LocalEndpoints,
    addresses: Addresses,
}

impl Servable {
    pub fn new(node_name: &str) -> Self {
        Servable { node_name: node_name.to_owned(), ..Servable::default() }
    }

    pub fn is_node_ready(&self) -> bool {
        self.is_node_ready
    }

    /// Returns true if Nodes have to be watched.
    pub fn needs_nodes(&self) -> bool {
        !self.services.is_empty()
    }

    /// Returns true if EndpointSlices have to be watched.
    pub fn needs_slices(&self) -> bool {
        self.local_services > 0
    }

    /// Returns the addresses that may have become servable or unservable since the last call.
    pub fn take_changes(&mut self) -> Vec<AddressChange> {
        let mut changes = Vec::new();
        for ip in std::mem::take(&mut self.addresses.changed) {
            let counts = self.addresses.counts.get(&ip);
            let is_unblocked = counts.is_some_and(|counts| counts.services > 0 && counts.blockers == 0);
            changes.push(AddressChange { ip, is_servable: self.is_node_eligible && is_unblocked });
        }
        changes
    }

    pub fn update_service(&mut self, service: &Service) {
        let at_layer_2 = service.announcements().into_iter().filter(|(_, how)| *how == Announcement::Layer2);
        let mut ips: Vec<IpAddr> = at_layer_2.map(|(ip, _)| ip).collect();
        ips.shrink_to_fit();
        let announced = AnnouncedService { ips, is_local: service.is_local() };
        let name = ObjectRef::of(service);
        if self.services.get(&name) == Some(&announced) {
            return;
        }
        self.remove_service(service);
        if !announced.ips.is_empty() {
            self.count_service(&name, &announced, 1);
            self.services.insert(name, announced);
        }
    }

    pub fn remove_service(&mut self, service: &Service) {
        let name = ObjectRef::of(service);
        if let Some(announced) = self.services.remove(&name) {
            self.count_service(&name, &announced, -1);
        }
    }

    /// Adds a Service to the counts if `sign` is 1, or subtracts it if `sign` is -1.
    fn count_service(&mut self, name: &ObjectRef, service: &AnnouncedService, sign: i32) {
        if service.is_local {
            self.local_services += sign;
        }
        for &ip in &service.ips {
            let is_blocking = service.is_local
                && !self.endpoints.contains(&ServiceFamily::new(&name.namespace, &name.name, Family::of(ip)));
            self.addresses.add(ip, Counts { services: sign, blockers: if is_blocking { sign } else { 0 } });
        }
    }

    /// Records an EndpointSlice. `served` names its Service and IP family if the slice has a ready endpoint on this
    /// node. Returns true if the change affects an address.
    pub fn set_slice(&mut self, namespace: &str, name: &str, served: Option<ServiceFamily>) -> bool {
        let mut affects_address = false;
        for changed in self.endpoints.set(namespace, name, served) {
            let Some(service) = self.services.get(&ObjectRef::new(&changed.namespace, &changed.name)) else { continue };
            // The Service stops blocking with its first local endpoint, and blocks again when it loses the last.
            let blockers = if self.endpoints.contains(&changed) { -1 } else { 1 };
            for &ip in &service.ips {
                if service.is_local && Family::of(ip) == changed.family {
                    self.addresses.add_blockers(ip, blockers);
                    affects_address = true;
                }
            }
        }
        affects_address
    }

    /// Forgets all EndpointSlices, because they are no longer watched.
    pub fn clear_slices(&mut self) {
        let slices: Vec<ObjectRef> =
            self.endpoints.slice_names().map(|(namespace, name)| ObjectRef::new(namespace, name)).collect();
        for slice in slices {
            self.set_slice(&slice.namespace, &slice.name, None);
        }
    }

    pub fn update_node(&mut self, node: &Node) {
        // Block the Node's current addresses, and undo the blockers for its previous addresses.
        let ips = node.internal_ips();
        for &ip in &ips {
            self.addresses.add_blockers(ip, 1);
        }
        for ip in self.node_ips.insert(node.metadata.name.clone(), ips).unwrap_or_default() {
            self.addresses.add_blockers(ip, -1);
        }
        if node.metadata.name == self.node_name {
            self.set_own_node(Some(node));
        }
    }

    pub fn remove_node(&mut self, name: &str) {
        for ip in self.node_ips.remove(name).unwrap_or_default() {
            self.addresses.add_blockers(ip, -1);
        }
        if name == self.node_name {
            self.set_own_node(None);
        }
    }

    /// Forgets all Nodes, because they are no longer watched.
    pub fn clear_nodes(&mut self) {
        let names: Vec<String> = self.node_ips.keys().cloned().collect();
        for name in names {
            self.remove_node(&name);
        }
    }

    fn set_own_node(&mut self, node: Option<&Node>) {
        self.is_node_ready = node.is_some_and(Node::is_ready);
        let is_eligible = node.is_some_and(|node| !node.is_excluded());
        if is_eligible != self.is_node_eligible {
            self.is_node_eligible = is_eligible;
            self.addresses.changed.extend(self.addresses.counts.keys());
        }
    }
}
