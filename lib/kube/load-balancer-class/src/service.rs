//! The fields of a Service that the load balancer reads, and the two status conditions through which the allocator
//! tells the announcers (the ARP/NDP responder and the BGP speaker) about the Service's addresses.

use std::collections::BTreeMap;
use std::net::IpAddr;

use api_types::{Condition, ObjectMeta, Resource, impl_object};
use serde::Deserialize;

/// The `spec.loadBalancerClass` of the built-in load balancer. The load balancer also serves Services without a class.
const CLASS: &str = "corten.dev/l2";
/// The condition type that marks a Service's addresses as allocated from a pool.
pub const ASSIGNED_CONDITION: &str = "corten.dev/Assigned";
/// The condition type whose message lists the addresses that are announced by BGP. See [`describe_bgp`].
pub const BGP_CONDITION: &str = "corten.dev/BGP";
/// Separates the addresses from their communities in the message of [`BGP_CONDITION`].
const COMMUNITIES_SEPARATOR: &str = " with the communities ";

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Service {
    pub metadata: ObjectMeta,
    pub spec: ServiceSpec,
    status: ServiceStatus,
}

// The last argument says that the resource is namespaced.
impl_object!(Service, Resource::new("", "v1", "services", "Service", true));

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ServiceSpec {
    #[serde(rename = "type")]
    kind: String,
    load_balancer_class: Option<String>,
    external_traffic_policy: String,
    #[serde(rename = "loadBalancerIP")]
    pub load_balancer_ip: String,
    pub ip_families: Vec<String>,
    pub ip_family_policy: String,
    pub ports: Vec<ServicePort>,
    pub selector: BTreeMap<String, String>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(default)]
pub struct ServicePort {
    pub protocol: String,
    pub port: i32,
}

impl Default for ServicePort {
    fn default() -> Self {
        ServicePort { protocol: "TCP".to_owned(), port: 0 }
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ServiceStatus {
    load_balancer: LoadBalancerStatus,
    conditions: Vec<Condition>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct LoadBalancerStatus {
    ingress: Vec<LoadBalancerIngress>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct LoadBalancerIngress {
    ip: String,
}

/// The way in which an address is announced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Announcement<'a> {
    Layer2,
    /// The address is announced by BGP. The string lists its BGP communities, separated by spaces.
    Bgp(&'a str),
}

impl Service {
    pub fn is_load_balancer(&self) -> bool {
        self.spec.kind == "LoadBalancer"
    }

    /// Returns true if the built-in load balancer is responsible for this Service.
    pub fn is_managed(&self) -> bool {
        self.is_load_balancer() && self.spec.load_balancer_class.as_ref().is_none_or(|class| class == CLASS)
    }

    /// Returns true for `externalTrafficPolicy: Local`, with which only nodes that have an endpoint can serve.
    pub fn is_local(&self) -> bool {
        self.spec.external_traffic_policy == "Local"
    }

    /// Returns true if the built-in allocator, and not some other controller, has assigned the addresses.
    pub fn is_assigned(&self) -> bool {
        self.assigned_since().is_some()
    }

    /// Returns the time at which the built-in allocator assigned the addresses, in RFC 3339.
    pub fn assigned_since(&self) -> Option<&str> {
        self.true_condition(ASSIGNED_CONDITION).map(|condition| condition.last_transition_time.as_str())
    }

    /// Returns the message of [`BGP_CONDITION`], or an empty string if the Service lacks that condition.
    pub fn bgp_message(&self) -> &str {
        self.true_condition(BGP_CONDITION).map_or("", |condition| &condition.message)
    }

    /// Returns the IP addresses in `status.loadBalancer.ingress`, whoever has assigned them.
    pub fn addresses(&self) -> Vec<IpAddr> {
        self.status.load_balancer.ingress.iter().filter_map(|ingress| ingress.ip.parse().ok()).collect()
    }

    /// Returns the addresses that the built-in allocator has assigned, each with the way to announce it.
    pub fn announcements(&self) -> Vec<(IpAddr, Announcement<'_>)> {
        if !self.is_managed() || !self.is_assigned() {
            return Vec::new();
        }
        let mut by_bgp = BTreeMap::new();
        for group in self.bgp_message().split("; ") {
            let (ips, communities) = group.split_once(COMMUNITIES_SEPARATOR).unwrap_or((group, ""));
            for ip in ips.split(' ').filter_map(|ip| ip.parse::<IpAddr>().ok()) {
                by_bgp.entry(ip).or_insert(Announcement::Bgp(communities));
            }
        }
        let addresses = self.addresses().into_iter();
        addresses.map(|ip| (ip, by_bgp.get(&ip).copied().unwrap_or(Announcement::Layer2))).collect()
    }

    /// Drops the fields that only the allocator reads, to keep the cache of an announcer small.
    pub fn trim_for_announcer(&mut self) {
        self.metadata.labels = BTreeMap::new();
        self.metadata.annotations = BTreeMap::new();
        self.spec.ports = Vec::new();
        self.spec.selector = BTreeMap::new();
    }

    fn true_condition(&self, kind: &str) -> Option<&Condition> {
        self.status.conditions.iter().find(|condition| condition.kind == kind && condition.is_true())
    }
}

/// Builds the message of [`BGP_CONDITION`] from addresses and their communities, for example
/// `192.0.2.1; 192.0.2.8 192.0.2.9 with the communities 64512:1`. The message is empty if there are no addresses.
#[must_use]
pub fn describe_bgp(addresses: Vec<(IpAddr, &[String])>) -> String {
    let mut by_communities: BTreeMap<&[String], Vec<String>> = BTreeMap::new();
    for (ip, communities) in addresses {
        by_communities.entry(communities).or_default().push(ip.to_string());
    }
    let mut groups = Vec::new();
    for (communities, ips) in by_communities {
        let mut group = ips.join(" ");
        if !communities.is_empty() {
            group.push_str(COMMUNITIES_SEPARATOR);
            group.push_str(&communities.join(" "));
        }
        groups.push(group);
    }
    groups.join("; ")
}
