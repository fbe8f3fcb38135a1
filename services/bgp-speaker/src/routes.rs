//! Decides which routes this machine announces, and why not the others. Pure.
//!
//! A Node's readiness does not count: its pods and rules work on without a kubelet or a control plane, and the routers
//! see for themselves when it dies.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use apimachinery::tree;
use bgp::Route;
use bgp_api::{Remote, Settings};
use ipnet::IpNet;
use load_balancer_class::{is_excluded, is_local, node_addresses, served_on};
use serde_json::Value;

use crate::addresses::Addresses;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Service,
    Node,
    Slice,
}

pub enum Event {
    /// The object is null if it was deleted.
    Object(Kind, Key, Value),
    /// A list begins. What it has not named by [`Event::Synced`] was deleted.
    Listing(Kind),
    Synced(Kind),
    Settings(Settings),
    ProxySynced,
    ShuttingDown,
}

/// A namespace and a name.
pub type Key = (Box<str>, Box<str>);
type Objects<T> = BTreeMap<Key, T>;

struct OwnNode {
    is_excluded: bool,
    pod_ranges: Vec<Route>,
}

/// All that the routes depend on.
#[derive(Default)]
pub struct Table {
    node_name: String,
    pod_subnets: Vec<IpNet>,
    settings: Option<Settings>,
    node: Option<OwnNode>,
    node_addresses: Objects<Vec<IpAddr>>,
    addresses: Addresses,
    /// Those with a ready endpoint on this node, each with the name of its Service and true for IPv4.
    slices: Objects<(String, bool)>,
    /// The objects that were known when the present list began, and have not appeared in it yet.
    unlisted: BTreeMap<Kind, BTreeSet<Key>>,
    synced: BTreeSet<Kind>,
    /// True from the first Service with externalTrafficPolicy Local on.
    pub needs_slices: bool,
    is_proxy_synced: bool,
    is_shutting_down: bool,
}

pub struct Entry<'a> {
    pub route: Route,
    /// The namespace and the name, unless the route is to pods.
    pub service: Option<[&'a str; 2]>,
    pub withheld: Option<&'static str>,
}

impl Table {
    pub fn new(node_name: String, pod_subnets: Vec<IpNet>) -> Table {
        Table { node_name, pod_subnets, ..Table::default() }
    }

    /// Returns false if the event changes nothing.
    pub fn apply(&mut self, event: Event) -> bool {
        match event {
            Event::Object(kind, key, object) => return self.record(kind, &key, &object),
            Event::Listing(kind) => {
                self.unlisted.insert(kind, self.keys(kind));
                return false;
            }
            Event::Synced(kind) => {
                for key in self.unlisted.remove(&kind).unwrap_or_default() {
                    self.record(kind, &key, &Value::Null);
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
                self.addresses.iter().map(|([namespace, name], _)| (namespace.into(), name.into())).collect()
            }
            Kind::Slice => self.slices.keys().cloned().collect(),
            Kind::Node => self.node_addresses.keys().cloned().collect(),
        }
    }

    fn record(&mut self, kind: Kind, key: &Key, object: &Value) -> bool {
        if let Some(unlisted) = self.unlisted.get_mut(&kind) {
            unlisted.remove(key);
        }
        let (namespace, name) = key;
        match kind {
            Kind::Service => {
                let is_changed = self.addresses.set(namespace, name, object);
                self.needs_slices |= is_changed && is_local(object);
                is_changed
            }
            Kind::Slice => {
                let served = served_on(object, &self.node_name).map(|(service, is_ipv4)| (service.to_owned(), is_ipv4));
                set(&mut self.slices, key, served)
            }
            Kind::Node => {
                let is_own = **name == *self.node_name;
                if is_own {
                    self.node = object.is_object().then(|| own_node(object));
                }
                let addresses = object.is_object().then(|| node_addresses(object).collect());
                set(&mut self.node_addresses, key, addresses) || is_own
            }
        }
    }

    /// Names what may still add to the routes of a process that has just started.
    pub fn waiting_for(&self) -> Option<&'static str> {
        let lacks = |kind| !self.synced.contains(&kind);
        first([
            (self.settings.is_none(), "its settings"),
            (lacks(Kind::Service) || lacks(Kind::Node) || (self.needs_slices && lacks(Kind::Slice)), "the API server"),
            (!self.is_proxy_synced, "the rules of kube-proxy"),
        ])
    }

    pub fn routes(&self) -> impl Iterator<Item = Entry<'_>> {
        let node = self.node.as_ref().filter(|_| self.settings.as_ref().is_some_and(|settings| settings.pod_ranges));
        let pods = node.into_iter().flat_map(|node| &node.pod_ranges).map(|route| {
            let is_foreign = !self.pod_subnets.iter().any(|subnet| subnet.contains(&route.prefix));
            let withheld = is_foreign.then_some("outside cluster.network.podSubnets");
            Entry { route: route.clone(), service: None, withheld }
        });
        let all = first([
            (self.is_shutting_down, "the machine is shutting down"),
            (![Kind::Service, Kind::Node].iter().all(|kind| self.synced.contains(kind)), "the speaker is starting"),
            (!self.is_proxy_synced, "kube-proxy has no rules yet"),
            (self.node.is_none(), "the machine has no Node"),
            (self.node.as_ref().is_some_and(|node| node.is_excluded), "the Node is excluded from load balancers"),
        ]);
        let some = self.withheld_addresses();
        pods.chain(self.addresses.iter().map(move |(service, address)| Entry {
            route: self.addresses.route(address),
            service: Some(service),
            withheld: all.or_else(|| some.get(&address.ip).copied()),
        }))
    }

    /// Goes by address, since one that is shared must be served for each of its Services.
    fn withheld_addresses(&self) -> BTreeMap<IpAddr, &'static str> {
        let served: BTreeSet<(&str, &str, bool)> =
            self.slices.iter().map(|((namespace, _), (service, v4))| (&**namespace, &**service, *v4)).collect();
        let mut withheld = BTreeMap::new();
        for ([namespace, name], address) in self.addresses.iter() {
            if address.is_local && !served.contains(&(namespace, name, address.ip.is_ipv4())) {
                withheld.insert(address.ip, "no ready endpoint on this node");
            }
        }
        // A route to one of these would divert all its traffic.
        withheld.extend(self.node_addresses.values().flatten().map(|ip| (*ip, "the address of a Node")));
        for peer in self.settings.iter().flat_map(|settings| &settings.peers) {
            if let Remote::Address(ip) = peer.remote {
                withheld.insert(ip, "the address of a peer");
            }
        }
        withheld
    }
}

fn own_node(node: &Value) -> OwnNode {
    let ranges = tree::items(node, &["spec", "podCIDRs"]).iter().filter_map(|range| range.as_str()?.parse().ok());
    let pod_ranges = ranges.map(|prefix| Route { prefix, communities: Arc::default() }).collect();
    OwnNode { is_excluded: is_excluded(node), pod_ranges }
}

fn first<const N: usize>(reasons: [(bool, &'static str); N]) -> Option<&'static str> {
    reasons.into_iter().find_map(|(holds, reason)| holds.then_some(reason))
}

/// Returns true if that is a change.
fn set<T: PartialEq>(objects: &mut Objects<T>, key: &Key, new: Option<T>) -> bool {
    let old = match new {
        Some(new) => objects.insert(key.clone(), new),
        None => objects.remove(key),
    };
    old.as_ref() != objects.get(key)
}
