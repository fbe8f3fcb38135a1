//! Resolves queries against the cluster's zone and the administrator's records. Pure. Follows the Kubernetes DNS
//! specification 1.1.0, and CoreDNS where that is silent.
//!
//! The frequent cases, a cluster IP and the denials along a search path, allocate nothing.

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};
use std::net::IpAddr;

use crate::records::{Records, TTL_SECONDS};
use crate::wire::{Owner, Rcode, Record, Request, Response, Section, name, rtype};
use crate::zone::{Port, Service, Zone, parse_dashed_ip};

/// Maximum length of a chain of our own CNAMEs, as in CoreDNS.
const CNAME_CHAIN_MAX: usize = 8;
/// More SRV targets than fit into the largest message, even with both families. Endpoints times ports can be millions.
const TARGETS_MAX: usize = 4096;
const ANSWER: (Section, Owner<'static>) = (Section::Answer, Owner::Current);

#[derive(Debug, PartialEq, Eq)]
pub enum Answer<'a> {
    Complete(Rcode),
    /// The response needs what upstream servers say about this name, since stub resolvers do not follow CNAMEs.
    Forward(&'a [u8]),
}

/// The data at one name.
enum Node<'a> {
    Missing,
    Records(&'a [Record]),
    Addresses(Cow<'a, [IpAddr]>),
    Srv(Vec<SrvTarget>),
    Ptr(Vec<String>),
}

/// NODATA: a name that exists without records, or without those of the requested type.
const NODATA: Node<'static> = Node::Records(&[]);

/// One address of the target of an SRV record.
struct SrvTarget {
    host: String,
    port: u16,
    address: IpAddr,
}

/// Writes what this server knows about a query, following CNAMEs.
pub fn answer<'a>(zone: &'a Zone, own: &'a Records, request: &Request<'a>, response: &mut Response) -> Answer<'a> {
    let mut current = request.name;
    let mut buffer = [0; name::BYTES_MAX];
    for _ in 0..=CNAME_CHAIN_MAX {
        let text = name::text(current, &mut buffer);
        let (node, soa) = match name::below(text, zone.domain()) {
            // Clients would trust a premature NXDOMAIN.
            Some(_) if !zone.is_synced() => {
                response.clear();
                return Answer::Complete(Rcode::ServFail);
            }
            Some(below) => (in_cluster(zone, text, below, request.rtype), zone.fixed.soa(zone.domain())),
            None => match (outside_cluster(zone, own, text), own.soa(text)) {
                (Node::Missing, None) => return Answer::Forward(current),
                found => found,
            },
        };
        if let Node::Records(records @ [alias]) = node
            && alias.rtype == rtype::CNAME
            && !matches!(request.rtype, rtype::CNAME | rtype::ANY)
        {
            response.records(Section::Answer, records, u32::MAX);
            current = &alias.data;
            continue;
        }
        response.set_authoritative();
        if !write(&node, request.rtype, response) {
            // Resolvers need an SOA to cache a negative answer (RFC 2308). Outside our zones, its owner is the queried
            // name.
            response.records(Section::Authority, std::slice::from_ref(soa.unwrap_or(&zone.soa)), u32::MAX);
        }
        // The RCODE refers to the last name of a CNAME chain (RFC 6604).
        return Answer::Complete(if matches!(node, Node::Missing) { Rcode::NxDomain } else { Rcode::NoError });
    }
    // An overlong chain counts as a loop.
    response.clear();
    response.records(Section::Authority, std::slice::from_ref(&zone.soa), u32::MAX);
    Answer::Complete(Rcode::NoError)
}

fn outside_cluster<'a>(zone: &Zone, own: &'a Records, text: &str) -> Node<'a> {
    match name::reverse(text).map(|address| zone.names_of(address)) {
        Some(names) if !names.is_empty() => Node::Ptr(names),
        _ => own.get(text).map_or(Node::Missing, Node::Records),
    }
}

/// Splits off the last label.
fn split_last_label(text: &str) -> (&str, &str) {
    text.rsplit_once('.').unwrap_or(("", text))
}

/// Finds the name `text`, whose part below the cluster's domain is `below`.
fn in_cluster<'a>(zone: &'a Zone, text: &str, below: &str, rtype: u16) -> Node<'a> {
    let (scoped, top) = split_last_label(below);
    if !matches!(top, "svc" | "pod") {
        return zone.fixed.get(text).map_or(Node::Missing, Node::Records);
    }
    match split_last_label(scoped) {
        ("", "") => NODATA,
        (_, namespace) if !zone.has_namespace(namespace) => Node::Missing,
        ("", _) => NODATA,
        // As with CoreDNS's `pods insecure`, the pod need not exist.
        (label, _) if top == "pod" => {
            let address = parse_dashed_ip(label).filter(|_| !label.contains('.'));
            address.map_or(Node::Missing, |address| Node::Addresses(vec![address].into()))
        }
        (named, _) => {
            let (labels, service) = split_last_label(named);
            in_service(zone, &scoped[named.len() - service.len()..], labels, rtype)
        }
    }
}

/// Finds a name at or under a Service. `labels` is the part under it.
fn in_service<'a>(zone: &'a Zone, key: &str, labels: &str, rtype: u16) -> Node<'a> {
    let Some(service) = zone.service(key) else { return Node::Missing };
    match (service, split_last_label(labels)) {
        (Service::ExternalName(alias), ("", "")) => Node::Records(std::slice::from_ref(&**alias)),
        (Service::ExternalName(_), _) => Node::Missing,
        (_, ("", "")) if rtype == rtype::SRV => match targets(zone, key, service, |_| true) {
            Node::Missing => in_service(zone, key, labels, rtype::A),
            node => node,
        },
        (Service::ClusterIp { addresses, .. }, ("", "")) => Node::Addresses(Cow::Borrowed(addresses)),
        // A headless Service without ready endpoints is NXDOMAIN, not NODATA.
        (Service::Headless, ("", "")) => endpoints(zone, key, None),
        (_, ("", label)) => match label.strip_prefix('_') {
            // An empty non-terminal above the port names.
            Some(protocol) => match targets(zone, key, service, |p| !p.name.is_empty() && p.protocol == protocol) {
                Node::Missing => Node::Missing,
                _ => NODATA,
            },
            None => endpoints(zone, key, Some(label)),
        },
        (_, (port, protocol)) => match (port.strip_prefix('_'), protocol.strip_prefix('_')) {
            (Some(port), Some(protocol)) => targets(zone, key, service, |p| *p.name == *port && p.protocol == protocol),
            _ => Node::Missing,
        },
    }
}

/// Collects the addresses of a Service's endpoints, optionally only those with `label`.
fn endpoints<'a>(zone: &Zone, key: &str, label: Option<&str>) -> Node<'a> {
    let dashed = label.and_then(parse_dashed_ip);
    let wanted = zone.endpoints(key).filter(|endpoint| label.is_none_or(|label| endpoint.has_label(label, dashed)));
    let mut addresses: Vec<IpAddr> = wanted.map(|endpoint| endpoint.address).collect();
    // An endpoint that moves between slices may appear in both.
    addresses.sort_unstable();
    addresses.dedup();
    if addresses.is_empty() { Node::Missing } else { Node::Addresses(addresses.into()) }
}

/// Collects the matching ports of the Service or, if it is headless, of its endpoints.
fn targets<'a>(zone: &Zone, key: &str, service: &Service, matches: impl Fn(&Port) -> bool) -> Node<'a> {
    let own = format!("{key}.svc.{}", zone.domain());
    let mut targets = Vec::new();
    let numbers = |ports: &[Port]| ports.iter().filter(|p| matches(p)).map(|port| port.number).collect::<Vec<_>>();
    let mut add = |host: &str, address: IpAddr, ports: &[u16]| {
        let fitting = ports.iter().take(TARGETS_MAX - targets.len());
        targets.extend(fitting.map(|&port| SrvTarget { host: host.to_owned(), port, address }));
    };
    if let Service::ClusterIp { addresses, ports } = service {
        addresses.iter().for_each(|address| add(&own, *address, &numbers(ports)));
    } else {
        for slice in zone.slices(key) {
            let ports = numbers(&slice.ports);
            slice.endpoints.iter().for_each(|e| add(&format!("{}.{own}", e.label()), e.address, &ports));
        }
    }
    if targets.is_empty() { Node::Missing } else { Node::Srv(targets) }
}

/// Writes a node's records of a type. Returns false if it has none.
fn write(node: &Node<'_>, qtype: u16, response: &mut Response) -> bool {
    let is_asked = |rtype: u16| qtype == rtype || qtype == rtype::ANY;
    match node {
        Node::Records(records) => {
            let start = records.iter().take_while(|record| !is_asked(record.rtype)).count();
            let count = records[start..].iter().take_while(|record| is_asked(record.rtype)).count();
            response.records(Section::Answer, &records[start..start + count], u32::MAX);
            count > 0
        }
        Node::Addresses(addresses) => {
            let wanted = addresses.iter().filter(|ip| is_asked(if ip.is_ipv4() { rtype::A } else { rtype::AAAA }));
            let count = wanted.clone().count();
            for address in wanted.cycle().skip(response.rotation_offset(count)).take(count) {
                response.address(ANSWER, TTL_SECONDS, *address);
            }
            count > 0
        }
        Node::Srv(targets) if is_asked(rtype::SRV) => {
            write_targets(targets, response);
            true
        }
        Node::Ptr(hosts) if is_asked(rtype::PTR) => {
            for host in hosts {
                response.push(ANSWER, rtype::PTR, TTL_SECONDS, |out| name::put(out, host));
            }
            true
        }
        Node::Missing | Node::Srv(_) | Node::Ptr(_) => false,
    }
}

/// Writes SRV records, and the addresses of their targets as additional records.
fn write_targets(targets: &[SrvTarget], response: &mut Response) {
    // A dual-stack endpoint appears in two slices, and an endpoint with several ports once for each.
    let mut ports = HashSet::new();
    let mut places = HashMap::new();
    for SrvTarget { host, port, .. } in targets.iter().filter(|target| ports.insert((&target.host, target.port))) {
        let written = response.push(ANSWER, rtype::SRV, TTL_SECONDS, |out| {
            out.extend([0, 100, *port].into_iter().flat_map(u16::to_be_bytes));
            name::put(out, host);
        });
        let Some(data) = written else { return };
        places.entry(host).or_insert(data + 6);
    }
    let mut addresses = HashSet::new();
    for SrvTarget { host, address, .. } in targets.iter().filter(|t| addresses.insert((&t.host, t.address))) {
        if let Some(place) = places.get(host) {
            response.address((Section::Additional, Owner::At(*place)), TTL_SECONDS, *address);
        }
    }
}

#[cfg(test)]
mod tests;
