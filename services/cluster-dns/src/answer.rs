//! Resolves queries against the zone. Pure. Follows the Kubernetes DNS specification 1.1.0, and CoreDNS where that is
//! silent.

use std::collections::{BTreeSet, HashSet};
use std::net::IpAddr;

use hickory_proto::op::{Query, ResponseCode};
use hickory_proto::rr::rdata::{A, AAAA, CNAME, NS, PTR, SOA, SRV, TXT};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};

use crate::zone::{Port, Service, Slice, Zone};

/// Upstream's default TTL for cluster names.
const TTL_SECONDS: u32 = 5;
/// Maximum length of a chain of ExternalName Services, as in CoreDNS.
const ALIASES_MAX: usize = 8;

/// The result of a lookup in the zone.
#[derive(Debug, PartialEq)]
pub enum Answer {
    Authoritative(Sections),
    /// The name is outside the zone.
    Forward,
    /// A CNAME chain that ends outside the zone.
    Alias {
        aliases: Vec<Record>,
        target: Name,
    },
}

/// The response code and record sections. `NoError` without answers is NODATA: the name exists but has no such records.
#[derive(Debug, Default, PartialEq)]
pub struct Sections {
    pub code: ResponseCode,
    pub answers: Vec<Record>,
    pub authorities: Vec<Record>,
    pub additionals: Vec<Record>,
}

impl Sections {
    /// Creates a response without records.
    pub fn failure(code: ResponseCode) -> Self {
        Sections { code, ..Sections::default() }
    }
}

/// The data at one name in the zone.
enum Node {
    Missing,
    /// Empty if the name has no records of the queried type or is an empty non-terminal.
    Records {
        answers: Vec<RData>,
        additionals: Vec<Record>,
    },
    Alias(Name),
}

/// Resolves one query, following CNAMEs within the zone.
pub fn answer(zone: &Zone, query: &Query) -> Answer {
    if query.query_class() != DNSClass::IN {
        return Answer::Forward;
    }
    if let Some(address) = reverse(query.name()) {
        return pointer(zone, query, address);
    }
    let (mut name, mut aliases) = (query.name().clone(), Vec::new());
    loop {
        let lower = name.to_lowercase().to_ascii();
        let Some(labels) = labels_below(zone.domain(), &lower) else {
            return if aliases.is_empty() { Answer::Forward } else { Answer::Alias { aliases, target: name } };
        };
        match find(zone, &labels, query.query_type()) {
            Node::Alias(target) => {
                let alias = Record::from_rdata(name, TTL_SECONDS, RData::CNAME(CNAME(target.clone())));
                aliases.push(alias);
                if matches!(query.query_type(), RecordType::CNAME | RecordType::ANY) {
                    return positive(aliases, Vec::new());
                }
                // Treat an overlong chain as a loop.
                if aliases.len() > ALIASES_MAX {
                    return negative(zone, ResponseCode::NoError, Vec::new());
                }
                name = target;
            }
            Node::Records { answers, .. } if answers.is_empty() => {
                return negative(zone, ResponseCode::NoError, aliases);
            }
            Node::Records { answers, additionals } => {
                aliases.extend(answers.into_iter().map(|data| Record::from_rdata(name.clone(), TTL_SECONDS, data)));
                return positive(aliases, additionals);
            }
            // The code is about the last name of a chain (RFC 6604).
            Node::Missing => return negative(zone, ResponseCode::NXDomain, aliases),
        }
    }
}

/// Returns the labels below the zone apex, right to left; `None` for a name outside the zone.
fn labels_below<'a>(domain: &str, name: &'a str) -> Option<Vec<&'a str>> {
    let rest = name.trim_end_matches('.').strip_suffix(domain)?;
    if rest.is_empty() {
        return Some(Vec::new());
    }
    Some(rest.strip_suffix('.')?.rsplit('.').collect())
}

fn find(zone: &Zone, labels: &[&str], kind: RecordType) -> Node {
    match *labels {
        [] => apex(zone, kind),
        ["dns-version"] => Node::of((kind == RecordType::TXT).then(|| RData::TXT(TXT::new(vec!["1.1.0".to_owned()])))),
        ["dns" | "svc" | "pod"] => Node::of(None),
        ["dns", "ns"] => Node::of(zone.servers().iter().filter_map(|address| address_record(*address, kind))),
        ["svc" | "pod", namespace, ..] if !zone.has_namespace(namespace) => Node::Missing,
        ["svc" | "pod", _] => Node::of(None),
        ["pod", _, dashed] => pod(dashed, kind),
        ["svc", namespace, service, ref below @ ..] => below_service(zone, (namespace, service), below, kind),
        _ => Node::Missing,
    }
}

impl Node {
    fn of(answers: impl IntoIterator<Item = RData>) -> Self {
        Node::Records { answers: answers.into_iter().collect(), additionals: Vec::new() }
    }

    /// Returns `Missing` if there are no answers.
    fn if_any(answers: Vec<RData>, additionals: Vec<Record>) -> Self {
        if answers.is_empty() { Node::Missing } else { Node::Records { answers, additionals } }
    }
}

fn apex(zone: &Zone, kind: RecordType) -> Node {
    let server = zone_name(zone, &["ns", "dns"]);
    match kind {
        RecordType::SOA => Node::of(Some(soa(zone))),
        RecordType::NS => Node::Records {
            additionals: zone.servers().iter().map(|address| host(server.clone(), *address)).collect(),
            answers: vec![RData::NS(NS(server))],
        },
        _ => Node::of(None),
    }
}

/// Resolves a dashed address such as `10-1-2-3`, without checking that the pod exists.
fn pod(dashed: &str, kind: RecordType) -> Node {
    let address = dashed.replace('-', ".").parse().ok().map(IpAddr::V4);
    match address.or_else(|| dashed.replace('-', ":").parse().ok().map(IpAddr::V6)) {
        Some(address) => Node::of(address_record(address, kind)),
        None => Node::Missing,
    }
}

/// Resolves a name at or under a Service. `below` holds the labels under it, right to left.
fn below_service(zone: &Zone, key: (&str, &str), below: &[&str], kind: RecordType) -> Node {
    let Some(service) = zone.service(key.0, key.1) else { return Node::Missing };
    match (service, below) {
        (Service::ExternalName(target), []) => external(target),
        (Service::ExternalName(_), _) => Node::Missing,
        (Service::ClusterIp { addresses, .. }, []) if kind != RecordType::SRV => {
            Node::of(addresses.iter().filter_map(|address| address_record(*address, kind)))
        }
        // A headless Service without ready endpoints is NXDOMAIN, not NODATA.
        (Service::Headless, []) if kind != RecordType::SRV => endpoints(zone, key, None, kind),
        (_, []) => match srv(zone, key, service, |_| true) {
            Node::Missing => endpoints(zone, key, None, kind),
            node => node,
        },
        (_, [label]) => match label.strip_prefix('_') {
            // An empty non-terminal above the port names.
            Some(protocol) => {
                match srv(zone, key, service, |port| !port.name.is_empty() && port.protocol == protocol) {
                    Node::Missing => Node::Missing,
                    _ => Node::of(None),
                }
            }
            None => endpoints(zone, key, Some(label), kind),
        },
        (_, [protocol, name]) => {
            let (Some(protocol), Some(name)) = (protocol.strip_prefix('_'), name.strip_prefix('_')) else {
                return Node::Missing;
            };
            match srv(zone, key, service, |port| port.name == name && port.protocol == protocol) {
                Node::Records { .. } if kind != RecordType::SRV => Node::of(None),
                node => node,
            }
        }
        _ => Node::Missing,
    }
}

/// Resolves an ExternalName. An IPv4 address passes API validation but is not a valid CNAME target.
fn external(target: &str) -> Node {
    let target = target.trim_end_matches('.');
    match Name::from_ascii(format!("{target}.")) {
        Ok(name) if target.parse::<IpAddr>().is_err() => Node::Alias(name),
        _ => Node::Missing,
    }
}

/// Resolves the addresses of a Service's endpoints, optionally only those with `label`.
fn endpoints(zone: &Zone, key: (&str, &str), label: Option<&str>, kind: RecordType) -> Node {
    let all = zone.slices(key.0, key.1).flat_map(|slice| &slice.endpoints);
    let wanted = all.filter(|endpoint| label.is_none_or(|label| endpoint.label == label));
    // An endpoint that moves between slices may appear in both.
    let found: BTreeSet<IpAddr> = wanted.map(|endpoint| endpoint.address).collect();
    if found.is_empty() {
        return Node::Missing;
    }
    Node::of(found.into_iter().filter_map(|address| address_record(address, kind)))
}

/// Builds SRV records for the matching ports of the Service or, if it is headless, of its endpoints.
fn srv(zone: &Zone, key: (&str, &str), service: &Service, matches: impl Fn(&Port) -> bool) -> Node {
    let record = |port: &Port, target: &Name| RData::SRV(SRV::new(0, 100, port.number, target.clone()));
    if let Service::ClusterIp { addresses, ports } = service {
        let target = zone_name(zone, &[key.1, key.0, "svc"]);
        let answers = ports.iter().filter(|port| matches(port)).map(|port| record(port, &target)).collect();
        return Node::if_any(answers, addresses.iter().map(|address| host(target.clone(), *address)).collect());
    }
    let (mut answers, mut additionals, mut seen) = (Vec::new(), Vec::new(), HashSet::new());
    for Slice { endpoints, ports } in zone.slices(key.0, key.1) {
        for endpoint in endpoints {
            let target = zone_name(zone, &[&endpoint.label, key.1, key.0, "svc"]);
            // A dual-stack endpoint appears in two slices.
            let new = ports.iter().filter(|port| matches(port) && seen.insert((&endpoint.label, port.number)));
            answers.extend(new.map(|port| record(port, &target)));
            additionals.push(host(target, endpoint.address));
        }
    }
    Node::if_any(answers, additionals)
}

fn address_record(address: IpAddr, kind: RecordType) -> Option<RData> {
    match (address, kind) {
        (IpAddr::V4(v4), RecordType::A | RecordType::ANY) => Some(RData::A(A(v4))),
        (IpAddr::V6(v6), RecordType::AAAA | RecordType::ANY) => Some(RData::AAAA(AAAA(v6))),
        _ => None,
    }
}

fn host(name: Name, address: IpAddr) -> Record {
    let data = match address {
        IpAddr::V4(v4) => RData::A(A(v4)),
        IpAddr::V6(v6) => RData::AAAA(AAAA(v6)),
    };
    Record::from_rdata(name, TTL_SECONDS, data)
}

/// Parses a complete in-addr.arpa or ip6.arpa name.
fn reverse(name: &Name) -> Option<IpAddr> {
    let net = name.parse_arpa_name().ok()?;
    (net.prefix_len() == net.max_prefix_len()).then(|| net.addr())
}

/// Resolves a reverse query to the Service with this cluster IP, else to one name per Service that has it as an
/// endpoint.
fn pointer(zone: &Zone, query: &Query, address: IpAddr) -> Answer {
    let names: Vec<Name> = match zone.service_at(address) {
        Some((namespace, service)) => vec![zone_name(zone, &[service, namespace, "svc"])],
        None => {
            let found = zone.endpoints_at(address).into_iter();
            let found = found.filter(|((namespace, service), _)| zone.service(namespace, service).is_some());
            found.map(|((namespace, service), label)| zone_name(zone, &[label, service, namespace, "svc"])).collect()
        }
    };
    if names.is_empty() {
        return Answer::Forward;
    }
    let owned = |data| Record::from_rdata(query.name().clone(), TTL_SECONDS, data);
    if !matches!(query.query_type(), RecordType::PTR | RecordType::ANY) {
        // The name is outside the cluster domain, so it is the owner of its own SOA.
        return Answer::Authoritative(Sections { authorities: vec![owned(soa(zone))], ..Sections::default() });
    }
    positive(names.into_iter().map(|name| owned(RData::PTR(PTR(name)))).collect(), Vec::new())
}

fn positive(answers: Vec<Record>, additionals: Vec<Record>) -> Answer {
    Answer::Authoritative(Sections { answers, additionals, ..Sections::default() })
}

/// Builds a negative answer with the SOA that resolvers need to cache it (RFC 2308).
fn negative(zone: &Zone, code: ResponseCode, aliases: Vec<Record>) -> Answer {
    let authorities = vec![Record::from_rdata(zone_name(zone, &[]), TTL_SECONDS, soa(zone))];
    Answer::Authoritative(Sections { code, answers: aliases, authorities, additionals: Vec::new() })
}

fn soa(zone: &Zone) -> RData {
    let (server, contact) = (zone_name(zone, &["ns", "dns"]), zone_name(zone, &["hostmaster"]));
    RData::SOA(SOA::new(server, contact, 1, 7200, 1800, 86400, TTL_SECONDS))
}

/// Builds a name in the zone. API names are valid DNS labels; an invalid one yields the apex.
fn zone_name(zone: &Zone, labels: &[&str]) -> Name {
    let domain = Name::from_ascii(format!("{}.", zone.domain())).unwrap_or_else(|_| Name::root());
    let relative = Name::from_labels(labels.iter().map(|label| label.as_bytes())).unwrap_or_default();
    relative.append_domain(&domain).unwrap_or(domain)
}

#[cfg(test)]
mod tests;
