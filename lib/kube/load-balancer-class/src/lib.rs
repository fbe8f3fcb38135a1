//! The rules by which the allocator of load balancer addresses and both of their announcers read the API's objects.
//!
//! Only the control plane knows the pools. It tells the other machines by conditions in a Service's status, which a
//! tenant cannot write. Must never do I/O, or let a Service's spec or annotations decide an address or a community.
//! Start reading at [`announcements`].

use std::net::IpAddr;

use apimachinery::tree;
use serde_json::Value;

/// Our `spec.loadBalancerClass`. Services without a class are also served.
const CLASS: &str = "corten.dev/l2";
/// The condition type that marks a Service's addresses as allocated from a pool.
pub const ASSIGNED_CONDITION: &str = "corten.dev/Assigned";
/// The condition type whose message, from [`describe_bgp`], names those of them that are announced by BGP.
pub const BGP_CONDITION: &str = "corten.dev/BGP";
pub const SERVICE_LABEL: &str = "kubernetes.io/service-name";
/// Upstream's label for Nodes that load balancers must not use.
pub const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
const WITH: &str = " with the communities ";

/// The way in which an address is announced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Announcement<'a> {
    Layer2,
    /// With these communities, separated by spaces.
    Bgp(&'a str),
}

/// Lists the addresses that a Service has from our pools.
pub fn announcements(service: &Value) -> impl Iterator<Item = (IpAddr, Announcement<'_>)> {
    let pools = bgp_message(service).split("; ").map(|pool| pool.split_once(WITH).unwrap_or((pool, "")));
    let mut routed: Vec<(IpAddr, &str)> = Vec::new();
    for (ips, communities) in pools {
        routed.extend(ips.split(' ').filter_map(|ip| Some((ip.parse().ok()?, communities))));
    }
    let ours = if is_managed(service) && is_assigned(service) { addresses(service) } else { Vec::new() };
    ours.into_iter().map(move |ip| {
        let found = routed.iter().find(|(routed, _)| *routed == ip);
        (ip, found.map_or(Announcement::Layer2, |&(_, communities)| Announcement::Bgp(communities)))
    })
}

/// Writes the message of [`BGP_CONDITION`] for addresses with their communities. It is empty without any.
#[must_use]
pub fn describe_bgp(mut routed: Vec<(IpAddr, &[String])>) -> String {
    routed.sort_by_key(|(_, communities)| *communities);
    let pools = routed.chunk_by(|one, next| one.1 == next.1).map(|pool| {
        let ips = pool.iter().map(|(ip, _)| ip.to_string()).collect::<Vec<_>>().join(" ");
        if pool[0].1.is_empty() { ips } else { format!("{ips}{WITH}{}", pool[0].1.join(" ")) }
    });
    pools.collect::<Vec<_>>().join("; ")
}

/// Returns the message of [`BGP_CONDITION`], which is empty without it.
pub fn bgp_message(service: &Value) -> &str {
    condition(service, BGP_CONDITION).map_or("", |condition| tree::str_at(condition, &["message"]))
}

fn condition<'a>(service: &'a Value, kind: &str) -> Option<&'a Value> {
    let mut conditions = tree::items(service, &["status", "conditions"]).iter();
    conditions.find(|condition| condition["type"] == kind && condition["status"] == "True")
}

/// Returns whether a Service is a load balancer of our class or of none.
pub fn is_managed(service: &Value) -> bool {
    let class = service["spec"]["loadBalancerClass"].as_str();
    service["spec"]["type"] == "LoadBalancer" && class.is_none_or(|class| class == CLASS)
}

/// Returns whether our controller assigned a Service's addresses.
pub fn is_assigned(service: &Value) -> bool {
    assigned_since(service).is_some()
}

pub fn assigned_since(service: &Value) -> Option<&str> {
    condition(service, ASSIGNED_CONDITION).map(|condition| tree::str_at(condition, &["lastTransitionTime"]))
}

/// Returns the IP addresses in `status.loadBalancer.ingress`.
pub fn addresses(service: &Value) -> Vec<IpAddr> {
    let ingress = tree::items(service, &["status", "loadBalancer", "ingress"]).iter();
    ingress.filter_map(|point| point["ip"].as_str()?.parse().ok()).collect()
}

/// Returns whether a Service preserves client addresses, so that only nodes with its endpoints can serve it.
pub fn is_local(service: &Value) -> bool {
    service["spec"]["externalTrafficPolicy"] == "Local"
}

/// If an EndpointSlice has a ready endpoint on `node`, returns the name of its Service, and true for IPv4.
pub fn served_on<'a>(slice: &'a Value, node: &str) -> Option<(&'a str, bool)> {
    let service = slice["metadata"]["labels"][SERVICE_LABEL].as_str()?;
    let family = slice["addressType"].as_str().filter(|family| ["IPv4", "IPv6"].contains(family))?;
    let is_here = |endpoint: &Value| endpoint["nodeName"] == node && endpoint["conditions"]["ready"] != false;
    tree::items(slice, &["endpoints"]).iter().any(is_here).then_some((service, family == "IPv4"))
}

pub fn is_excluded(node: &Value) -> bool {
    node["metadata"]["labels"].get(EXCLUDED).is_some()
}

/// Lists a Node's InternalIPs, which nobody may announce. An ExternalIP need not be on any of its interfaces.
pub fn node_addresses(node: &Value) -> impl Iterator<Item = IpAddr> {
    let internal = tree::items(node, &["status", "addresses"]).iter().filter(|entry| entry["type"] == "InternalIP");
    internal.filter_map(|entry| entry["address"].as_str()?.parse().ok())
}
