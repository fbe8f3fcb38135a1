//! The outcome of a packet by a plain reading of the API's documentation. It shares no code with the proxy.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use serde_json::Value;

use super::world::{CLUSTER_IPS, NODE, NODES, Outcome, PODS, Packet, World, address, is_local, range};

/// The ways in which a packet can address a Service, in the order of their precedence.
#[derive(Clone, Copy, PartialEq)]
enum FrontendKind {
    ClusterIp,
    NodePort,
    LoadBalancer,
    External,
}

/// Returns the outcomes that are possible, all equally likely, and whether session affinity makes the first one last.
pub fn outcomes(world: &World, packet: Packet) -> (BTreeSet<Outcome>, bool) {
    let only = |outcome| (BTreeSet::from([outcome]), false);
    let refused = if packet.protocol == 6 { Outcome::Reset } else { Outcome::Unreachable };
    let to = packet.destination.ip();
    let is_ipv6 = packet.source.is_ipv6();
    let mut services: Vec<&Value> = world.services.values().filter(|service| is_proxied(service)).collect();
    services.retain(|service| list(&service["spec"]["clusterIPs"]).any(|own| ip(own).is_ipv6() == is_ipv6));
    services.sort_by_key(|service| service["metadata"]["creationTimestamp"].as_str());
    let Some((frontend, service, port)) = matching_port(world, &services, packet) else {
        let is_cluster_ip =
            services.iter().any(|service| list(&service["spec"]["clusterIPs"]).any(|own| ip(own) == to));
        let is_family_used = world.knows_pods || !services.is_empty();
        return only(match (is_cluster_ip, is_family_used && range(is_ipv6, CLUSTER_IPS).contains(&to)) {
            (true, _) => refused,
            (false, true) => Outcome::Dropped,
            (false, false) => Outcome::Ignored,
        });
    };
    let spec = &service["spec"];
    let ranges = list(&spec["loadBalancerSourceRanges"]).map(|range| range.as_str().unwrap().trim().parse().unwrap());
    let ranges: Vec<IpNet> = ranges.collect();
    if frontend == FrontendKind::LoadBalancer
        && !ranges.is_empty()
        && !ranges.iter().any(|range| range.contains(&packet.source))
    {
        return only(Outcome::Dropped);
    }
    let all = endpoints(world, service, port, is_ipv6);
    if usable(all.clone()).is_empty() {
        return only(refused);
    }
    let is_pod = world.knows_pods && range(is_ipv6, PODS).contains(&packet.source);
    let (stays_here, is_masqueraded) = match frontend {
        FrontendKind::ClusterIp => {
            (spec["internalTrafficPolicy"] == "Local", world.masquerades_all || (world.knows_pods && !is_pod))
        }
        _ if spec["externalTrafficPolicy"] == "Cluster" => (false, true),
        _ if is_pod => (false, false),
        _ if is_local(packet.source) => (false, true),
        _ => (true, false),
    };
    let chosen = if stays_here {
        usable(all.into_iter().filter(|(_, endpoint)| endpoint["nodeName"] == NODE).collect())
    } else {
        hinted(&all, "forNodes", NODE).or_else(|| hinted(&all, "forZones", world.zone)).unwrap_or_else(|| usable(all))
    };
    if chosen.is_empty() {
        return only(Outcome::Dropped);
    }
    let sent =
        chosen.into_iter().map(|(target, _)| Outcome::Sent(target, is_masqueraded || target.ip() == packet.source));
    (sent.collect(), spec["sessionAffinity"] == "ClientIP")
}

fn matching_port<'a>(
    world: &World,
    services: &[&'a Value],
    packet: Packet,
) -> Option<(FrontendKind, &'a Value, &'a Value)> {
    let to = packet.destination.ip();
    let has_node_ports =
        if world.has_node_ports_everywhere { is_local(to) } else { to == address(to.is_ipv6(), NODES, 1) };
    for frontend in
        [FrontendKind::ClusterIp, FrontendKind::NodePort, FrontendKind::LoadBalancer, FrontendKind::External]
    {
        for service in services {
            let is_address = match frontend {
                FrontendKind::ClusterIp => list(&service["spec"]["clusterIPs"]).any(|own| ip(own) == to),
                FrontendKind::NodePort => has_node_ports,
                FrontendKind::LoadBalancer => list(&service["status"]["loadBalancer"]["ingress"])
                    .any(|point| point["ipMode"] == "VIP" && ip(&point["ip"]) == to),
                FrontendKind::External => list(&service["spec"]["externalIPs"]).any(|own| ip(own) == to),
            };
            let is_port = |port: &&Value| {
                let protocols = [(6, "TCP"), (17, "UDP"), (132, "SCTP")];
                protocols.contains(&(packet.protocol, port["protocol"].as_str().unwrap()))
                    && port[if frontend == FrontendKind::NodePort { "nodePort" } else { "port" }]
                        == packet.destination.port()
            };
            if is_address && let Some(port) = list(&service["spec"]["ports"]).find(is_port) {
                return Some((frontend, service, port));
            }
        }
    }
    None
}

type Endpoints<'a> = Vec<(SocketAddr, &'a Value)>;

fn endpoints<'a>(world: &'a World, service: &Value, port: &Value, is_ipv6: bool) -> Endpoints<'a> {
    let mut found = Vec::new();
    for slice in world.slices.values().filter(|slice| is_proxied(slice)) {
        if slice["metadata"]["labels"]["kubernetes.io/service-name"] != service["metadata"]["name"]
            || (slice["addressType"] == "IPv6") != is_ipv6
        {
            continue;
        }
        for own in
            list(&slice["ports"]).filter(|own| own["name"] == port["name"] && own["protocol"] == port["protocol"])
        {
            let number = u16::try_from(own["port"].as_u64().unwrap()).unwrap();
            found.extend(list(&slice["endpoints"]).map(|one| (SocketAddr::new(ip(&one["addresses"][0]), number), one)));
        }
    }
    found
}

fn is_ready(endpoint: &Value) -> bool {
    endpoint["conditions"]["ready"] != false
}

fn usable(mut endpoints: Endpoints<'_>) -> Endpoints<'_> {
    if endpoints.iter().any(|(_, endpoint)| is_ready(endpoint)) {
        endpoints.retain(|(_, endpoint)| is_ready(endpoint));
    } else {
        endpoints.retain(|(_, one)| one["conditions"]["serving"] != false && one["conditions"]["terminating"] == true);
    }
    endpoints
}

fn hinted<'a>(all: &Endpoints<'a>, kind: &str, own: &str) -> Option<Endpoints<'a>> {
    let mut ready: Endpoints<'a> = all.iter().copied().filter(|(_, endpoint)| is_ready(endpoint)).collect();
    if ready.iter().any(|(_, endpoint)| endpoint["hints"][kind].is_null()) {
        return None;
    }
    ready.retain(|(_, endpoint)| list(&endpoint["hints"][kind]).any(|hint| hint["name"] == own));
    (!ready.is_empty()).then_some(ready)
}

fn is_proxied(object: &Value) -> bool {
    let labels = &object["metadata"]["labels"];
    labels["service.kubernetes.io/service-proxy-name"].is_null() && labels["service.kubernetes.io/headless"].is_null()
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn ip(value: &Value) -> IpAddr {
    value.as_str().unwrap().parse().unwrap()
}
