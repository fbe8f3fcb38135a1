//! Decides which routes this machine announces, and why not the others. Pure.
//!
//! A Node's readiness does not count: its pods and rules work on without a kubelet or a control plane, and the routers
//! see for themselves when it dies.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use apimachinery::tree;
use bgp::{Community, Route};
use bgp_api::{Remote, Settings};
use client::follow::Identity;
use ipnet::IpNet;
use load_balancer_class::{Announcement, announcements, is_excluded, is_local, node_addresses, served_on};
use serde_json::Value;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Service,
    Node,
    Slice,
}

pub enum Event {
    /// The object is null if it was deleted.
    Object(Kind, Identity, Value),
    Synced(Kind),
    Settings(Settings),
    ProxySynced,
    ShuttingDown,
}

/// Objects by `NAMESPACE/NAME`.
type Objects<T> = BTreeMap<Box<str>, T>;

#[derive(PartialEq)]
struct Service {
    is_local: bool,
    routes: Box<[Route]>,
}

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
    /// Those with addresses of BGP pools.
    services: Objects<Service>,
    /// Those with a ready endpoint on this node, each with the key of its Service and true for IPv4.
    slices: Objects<(String, bool)>,
    /// The communities of the pools, which their routes share.
    communities: BTreeMap<String, Arc<[Community]>>,
    synced: BTreeSet<Kind>,
    /// True from the first Service with externalTrafficPolicy Local on.
    pub needs_slices: bool,
    is_proxy_synced: bool,
    is_shutting_down: bool,
}

pub struct Entry<'a> {
    pub route: &'a Route,
    pub source: &'a str,
    pub withheld: Option<&'static str>,
}

impl Table {
    pub fn new(node_name: String, pod_subnets: Vec<IpNet>) -> Table {
        Table { node_name, pod_subnets, ..Table::default() }
    }

    /// Returns false if the event changes nothing.
    pub fn apply(&mut self, event: Event) -> bool {
        match event {
            Event::Object(kind, identity, object) => return self.record(kind, &identity, &object),
            Event::Synced(kind) => return self.synced.insert(kind),
            Event::Settings(settings) => self.settings = Some(settings),
            Event::ProxySynced => self.is_proxy_synced = true,
            Event::ShuttingDown => self.is_shutting_down = true,
        }
        true
    }

    fn record(&mut self, kind: Kind, identity: &Identity, object: &Value) -> bool {
        let key_of = |name: &str| format!("{}/{name}", identity.namespace);
        let key = key_of(&identity.name);
        match kind {
            Kind::Service => {
                let routes: Box<[Route]> = announcements(object).filter_map(|(ip, how)| self.route(ip, how)).collect();
                let service = (!routes.is_empty()).then(|| Service { is_local: is_local(object), routes });
                self.needs_slices |= service.as_ref().is_some_and(|service| service.is_local);
                set(&mut self.services, &key, service)
            }
            Kind::Slice => {
                let served = served_on(object, &self.node_name).map(|(service, is_ipv4)| (key_of(service), is_ipv4));
                set(&mut self.slices, &key, served)
            }
            Kind::Node => {
                let is_own = *identity.name == *self.node_name;
                if is_own {
                    self.node = object.is_object().then(|| own_node(object));
                }
                let addresses = object.is_object().then(|| node_addresses(object).collect());
                set(&mut self.node_addresses, &key, addresses) || is_own
            }
        }
    }

    fn route(&mut self, ip: IpAddr, announcement: Announcement<'_>) -> Option<Route> {
        let Announcement::Bgp(text) = announcement else { return None };
        let parse = || text.split(' ').filter_map(community).collect();
        let communities = Arc::clone(self.communities.entry(text.to_owned()).or_insert_with(parse));
        Some(Route { prefix: ip.into(), communities })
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
            Entry { route, source: "pods", withheld: is_foreign.then_some("outside cluster.network.podSubnets") }
        });
        let all = first([
            (self.is_shutting_down, "the machine is shutting down"),
            (![Kind::Service, Kind::Node].iter().all(|kind| self.synced.contains(kind)), "the speaker is starting"),
            (!self.is_proxy_synced, "kube-proxy has no rules yet"),
            (self.node.is_none(), "the machine has no Node"),
            (self.node.as_ref().is_some_and(|node| node.is_excluded), "the Node is excluded from load balancers"),
        ]);
        let some = self.withheld_addresses();
        pods.chain(self.balanced().map(move |(source, _, route)| Entry {
            route,
            source,
            withheld: all.or_else(|| some.get(&route.prefix.addr()).copied()),
        }))
    }

    fn balanced(&self) -> impl Iterator<Item = (&str, &Service, &Route)> {
        self.services.iter().flat_map(|(key, service)| service.routes.iter().map(move |route| (&**key, service, route)))
    }

    /// Goes by address, since one that is shared must be served for each of its Services.
    fn withheld_addresses(&self) -> BTreeMap<IpAddr, &'static str> {
        let served: BTreeSet<(&str, bool)> = self.slices.values().map(|(key, v4)| (key.as_str(), *v4)).collect();
        let mut withheld = BTreeMap::new();
        for (key, service, route) in self.balanced() {
            if service.is_local && !served.contains(&(key, route.prefix.addr().is_ipv4())) {
                withheld.insert(route.prefix.addr(), "no ready endpoint on this node");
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
fn set<T: PartialEq>(objects: &mut Objects<T>, key: &str, new: Option<T>) -> bool {
    let old = match new {
        Some(new) => objects.insert(key.into(), new),
        None => objects.remove(key),
    };
    old.as_ref() != objects.get(key)
}

fn community(text: &str) -> Option<Community> {
    match bgp_api::community(text)?[..] {
        [asn, value] => Some(Community::Standard(asn.try_into().ok()?, value.try_into().ok()?)),
        [asn, function, parameter] => Some(Community::Large(asn, function, parameter)),
        _ => None,
    }
}
