use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::Name;
use hickory_proto::rr::RecordType::{self, A, AAAA, CNAME, MX, NS, PTR, SOA, SRV, TXT};
use serde_json::{Value, json};

use super::*;
use crate::testing::{self, query, render, service, slice};
use crate::wire::Transport;

fn zone() -> Zone {
    let mut zone = testing::zone();
    let ports = json!([{"name": "http", "port": 80, "protocol": "TCP"}]);
    for (name, spec) in [
        ("web", json!({"clusterIP": "10.96.0.9", "ports": ports})),
        ("dual", json!({"clusterIPs": ["10.96.0.8", "fd00:96::8"], "ports": [{"port": 53, "protocol": "UDP"}]})),
        ("db", json!({"clusterIP": "None", "ports": ports})),
        ("unnamed", json!({"clusterIP": "None", "ports": ports})),
        ("portless", json!({"clusterIP": "None"})),
        ("empty", json!({"clusterIP": "None"})),
        ("to-web", alias("web.n.svc.cluster.local")),
        ("to-db", alias("db.n.svc.cluster.local.")),
        ("to-to-db", alias("To-DB.n.svc.cluster.local")),
        ("to-nothing", alias("nothing.n.svc.cluster.local")),
        ("out", alias("example.org")),
        ("to-out", alias("out.n.svc.cluster.local")),
        ("loop", alias("pool.n.svc.cluster.local")),
        ("pool", alias("loop.n.svc.cluster.local")),
        ("number", alias("192.0.2.1")),
    ] {
        zone.update(service(name, spec));
    }
    let http = json!([{"name": "http", "port": 8080}]);
    let first = json!({"addresses": ["10.244.0.2"]});
    let mut named = first.clone();
    named["hostname"] = "db-0".into();
    let unready = json!({"addresses": ["10.244.0.3"], "conditions": {"ready": false}});
    zone.update(slice("db-4", "db", http.clone(), json!([named, unready])));
    zone.update(slice("db-6", "db", http.clone(), json!([{"addresses": ["fd00:244::2"], "hostname": "db-0"}])));
    zone.update(slice("unnamed-1", "unnamed", http.clone(), json!([{"addresses": ["10.244.0.4"]}])));
    zone.update(slice("web-1", "web", http, json!([first, {"addresses": ["fd00:244::3"]}])));
    zone.update(slice("portless-1", "portless", json!([]), json!([first])));
    zone.update(slice("empty-1", "empty", json!([]), json!([unready])));
    zone.update(slice("orphan-1", "orphan", json!([]), json!([{"addresses": ["10.244.0.9"]}])));
    zone
}

fn alias(target: &str) -> Value {
    json!({"type": "ExternalName", "externalName": target})
}

/// Returns the response, and the name that is left to upstream servers.
fn respond(zone: &Zone, own: &Records, name: &str, rtype: RecordType) -> (Message, Option<String>) {
    let query = query(name, rtype).to_vec().unwrap();
    let (request, _) = Request::parse(&query).unwrap();
    let mut response = Response::new(&request, Transport::Tcp, Vec::new(), 0);
    let (rcode, outside) = match answer(zone, own, &request, &mut response) {
        Answer::Complete(rcode) => (rcode, None),
        Answer::Forward(name) => (Rcode::NoError, Some(name::text(name, &mut [0; 255]).to_owned())),
    };
    (Message::from_vec(&response.finish(rcode)).unwrap(), outside)
}

/// The response code and the answers, in the form of a zone file without the class.
fn ask(zone: &Zone, own: &Records, name: &str, rtype: RecordType) -> String {
    let (response, outside) = respond(zone, own, name, rtype);
    let answers = render(&response.answers);
    let negative = outside.is_none() && !response.answers.iter().any(|record| record.record_type() == rtype);
    assert_eq!(negative, !response.authorities.is_empty(), "{name} {rtype}: a negative answer needs its SOA");
    match (outside, response.metadata.response_code, answers.is_empty()) {
        (Some(_), _, true) => "somebody else's".to_owned(),
        (Some(target), _, false) => format!("{answers} and what is said of {target}."),
        (None, ResponseCode::NoError, true) => "no data".to_owned(),
        (None, ResponseCode::NoError, false) => answers,
        (None, ResponseCode::NXDomain, true) => "no name".to_owned(),
        (None, rcode, _) => format!("{answers}, {rcode:?}"),
    }
}

/// Query names and types with their expected answers.
const NAMES: &[(&str, RecordType, &str)] = &[
    // Services. The owner name keeps the case of the query.
    ("web.n.svc.cluster.local.", A, "web.n.svc.cluster.local. 5 A 10.96.0.9"),
    ("WEB.n.svc.Cluster.Local.", A, "WEB.n.svc.Cluster.Local. 5 A 10.96.0.9"),
    ("web.n.svc.cluster.local.", AAAA, "no data"),
    ("dual.n.svc.cluster.local.", AAAA, "dual.n.svc.cluster.local. 5 AAAA fd00:96::8"),
    ("nope.n.svc.cluster.local.", A, "no name"),
    (
        "_http._tcp.web.n.svc.cluster.local.",
        SRV,
        "_http._tcp.web.n.svc.cluster.local. 5 SRV 0 100 80 web.n.svc.cluster.local.",
    ),
    ("_http._tcp.web.n.svc.cluster.local.", A, "no data"),
    ("_http._udp.web.n.svc.cluster.local.", SRV, "no name"),
    // Their endpoints.
    ("db.n.svc.cluster.local.", A, "db.n.svc.cluster.local. 5 A 10.244.0.2"),
    ("db-0.db.n.svc.cluster.local.", AAAA, "db-0.db.n.svc.cluster.local. 5 AAAA fd00:244::2"),
    ("10-244-0-3.db.n.svc.cluster.local.", A, "no name"),
    ("10-244-0-2.web.n.svc.cluster.local.", A, "10-244-0-2.web.n.svc.cluster.local. 5 A 10.244.0.2"),
    (
        "_http._tcp.db.n.svc.cluster.local.",
        SRV,
        "_http._tcp.db.n.svc.cluster.local. 5 SRV 0 100 8080 db-0.db.n.svc.cluster.local.",
    ),
    ("fd00-244--3.web.n.svc.cluster.local.", AAAA, "fd00-244--3.web.n.svc.cluster.local. 5 AAAA fd00:244::3"),
    (
        "_http._tcp.unnamed.n.svc.cluster.local.",
        SRV,
        "_http._tcp.unnamed.n.svc.cluster.local. 5 SRV 0 100 8080 10-244-0-4.unnamed.n.svc.cluster.local.",
    ),
    ("empty.n.svc.cluster.local.", A, "no name"),
    ("portless.n.svc.cluster.local.", SRV, "no data"),
    // Empty non-terminals. With musl, a namespace thus shadows hosts in later search domains, as it does with CoreDNS.
    ("cluster.local.", A, "no data"),
    ("svc.cluster.local.", A, "no data"),
    ("pod.cluster.local.", A, "no data"),
    ("n.svc.cluster.local.", A, "no data"),
    ("bare.svc.cluster.local.", A, "no data"),
    ("bare.pod.cluster.local.", A, "no data"),
    ("_tcp.web.n.svc.cluster.local.", A, "no data"),
    ("_tcp.db.n.svc.cluster.local.", SRV, "no data"),
    ("_udp.web.n.svc.cluster.local.", A, "no name"),
    ("_udp.dual.n.svc.cluster.local.", A, "no name"),
    ("other.svc.cluster.local.", A, "no name"),
    ("x.cluster.local.", A, "no name"),
    // Pods by their addresses, if the namespace exists.
    ("10-244-0-7.n.pod.cluster.local.", A, "10-244-0-7.n.pod.cluster.local. 5 A 10.244.0.7"),
    ("fd00--7.bare.pod.cluster.local.", AAAA, "fd00--7.bare.pod.cluster.local. 5 AAAA fd00::7"),
    ("10-244-0-7.other.pod.cluster.local.", A, "no name"),
    ("10.244.0.7.n.pod.cluster.local.", A, "no name"),
    ("web.n.pod.cluster.local.", A, "no name"),
    // The server itself.
    ("cluster.local.", NS, "cluster.local. 5 NS ns.dns.cluster.local."),
    ("ns.dns.cluster.local.", A, "ns.dns.cluster.local. 5 A 10.96.0.10"),
    ("ns.dns.cluster.local.", AAAA, "ns.dns.cluster.local. 5 AAAA fd00:96::a"),
    ("dns.cluster.local.", A, "no data"),
    ("dns-version.cluster.local.", TXT, "dns-version.cluster.local. 5 TXT 1.1.0"),
    // Addresses: a Service's own, else one name for each Service that the endpoint is in.
    ("9.0.96.10.in-addr.arpa.", PTR, "9.0.96.10.in-addr.arpa. 5 PTR web.n.svc.cluster.local."),
    ("9.0.96.10.in-addr.arpa.", A, "no data"),
    (
        "2.0.244.10.in-addr.arpa.",
        PTR,
        "2.0.244.10.in-addr.arpa. 5 PTR 10-244-0-2.portless.n.svc.cluster.local., 2.0.244.10.in-addr.arpa. 5 PTR \
         10-244-0-2.web.n.svc.cluster.local., 2.0.244.10.in-addr.arpa. 5 PTR db-0.db.n.svc.cluster.local.",
    ),
    ("3.0.244.10.in-addr.arpa.", PTR, "somebody else's"),
    ("9.0.244.10.in-addr.arpa.", PTR, "somebody else's"),
    ("0.244.10.in-addr.arpa.", PTR, "somebody else's"),
    // CNAMEs and their targets.
    ("out.n.svc.cluster.local.", CNAME, "out.n.svc.cluster.local. 5 CNAME example.org."),
    (
        "to-web.n.svc.cluster.local.",
        A,
        "to-web.n.svc.cluster.local. 5 CNAME web.n.svc.cluster.local., web.n.svc.cluster.local. 5 A 10.96.0.9",
    ),
    ("to-web.n.svc.cluster.local.", AAAA, "to-web.n.svc.cluster.local. 5 CNAME web.n.svc.cluster.local."),
    (
        "to-to-db.n.svc.cluster.local.",
        A,
        "to-to-db.n.svc.cluster.local. 5 CNAME To-DB.n.svc.cluster.local., To-DB.n.svc.cluster.local. 5 CNAME \
         db.n.svc.cluster.local., db.n.svc.cluster.local. 5 A 10.244.0.2",
    ),
    (
        "to-nothing.n.svc.cluster.local.",
        A,
        "to-nothing.n.svc.cluster.local. 5 CNAME nothing.n.svc.cluster.local., NXDomain",
    ),
    (
        "to-out.n.svc.cluster.local.",
        A,
        "to-out.n.svc.cluster.local. 5 CNAME out.n.svc.cluster.local., out.n.svc.cluster.local. 5 CNAME \
         example.org. and what is said of example.org.",
    ),
    ("loop.n.svc.cluster.local.", A, "no data"),
    ("number.n.svc.cluster.local.", A, "no name"),
    ("x.out.n.svc.cluster.local.", A, "no name"),
    // Names outside the zone.
    ("example.org.", A, "somebody else's"),
    ("notcluster.local.", A, "somebody else's"),
    ("local.", A, "somebody else's"),
];

#[test]
fn resolves_cluster_zone_names() {
    let zone = zone();
    for (name, rtype, expected) in NAMES {
        assert_eq!(ask(&zone, &Records::default(), name, *rtype), *expected, "{name} {rtype}");
    }
}

#[test]
fn ipv6_addresses_have_reverse_names() {
    for (address, host) in [("fd00:244::2", "db-0.db"), ("fd00:244::3", "fd00-244--3.web"), ("fd00:96::8", "dual")] {
        let name = Name::from(address.parse::<IpAddr>().unwrap()).to_ascii();
        let expected = format!("{name} 5 PTR {host}.n.svc.cluster.local.");
        assert_eq!(ask(&zone(), &Records::default(), &name, PTR), expected);
        assert_eq!(ask(&zone(), &Records::default(), &name[2..], PTR), "somebody else's");
    }
}

#[test]
fn negative_responses_carry_a_ttl() {
    let (response, _) = respond(&zone(), &Records::default(), "nope.n.svc.cluster.local.", A);
    let soa = "cluster.local. 5 SOA ns.dns.cluster.local. hostmaster.cluster.local. 1 7200 1800 86400 5";
    assert_eq!((render(&response.authorities).as_str(), response.metadata.authoritative), (soa, true));
}

#[test]
fn srv_targets_come_with_their_addresses() {
    let (response, _) = respond(&zone(), &Records::default(), "db.n.svc.cluster.local.", SRV);
    let host = "db-0.db.n.svc.cluster.local.";
    assert_eq!(render(&response.additionals), format!("{host} 5 A 10.244.0.2, {host} 5 AAAA fd00:244::2"));
}

#[test]
fn many_endpoints_with_many_ports_fill_one_message_and_no_more() {
    let mut zone = zone();
    let ports = (1..=200).map(|port| json!({"name": format!("p{port}"), "port": port})).collect();
    let endpoints = (1..=200).map(|last| json!({"addresses": [format!("10.244.1.{last}")]})).collect();
    zone.update(slice("empty-1", "empty", ports, endpoints));
    assert!(matches!(in_service(&zone, "empty.n", "", rtype::SRV), Node::Srv(all) if all.len() == TARGETS_MAX));
    let ask = |name| respond(&zone, &Records::default(), name, SRV).0;
    assert!(ask("empty.n.svc.cluster.local.").metadata.truncation);
    assert_eq!(ask("_p200._tcp.empty.n.svc.cluster.local.").answers.len(), 200);
}

#[test]
fn the_configmap_cannot_take_over_cluster_names_or_loop() {
    let data = [("local.zone", "* A 192.0.2.1"), ("records", "*.a CNAME x.a\n*.arpa PTR b")];
    let own = testing::settings(&data).unwrap().records;
    for (name, rtype, expected) in NAMES.iter().filter(|(.., expected)| *expected != "somebody else's") {
        assert_eq!(ask(&zone(), &own, name, *rtype), *expected, "{name} {rtype}");
    }
    assert_eq!(ask(&zone(), &own, "y.a.", A), "no data");
}

#[test]
fn an_unsynced_zone_returns_servfail() {
    let zone = Zone::new("cluster.local", &[]).unwrap();
    let (response, _) = respond(&zone, &Records::default(), "web.n.svc.cluster.local.", A);
    assert_eq!(response.metadata.response_code, ResponseCode::ServFail);
}

const RECORDS: &str = "
git.example.org 60 IN A 192.0.2.1
git.example.org TXT \"a \\\"b\\\"; c\" d # comment
git.example.org A 192.0.2.2
*.apps.example.org CNAME web.n.svc.cluster.local
1.2.0.192.in-addr.arpa PTR git.example.org
";

const LAB: &str = "
@ MX 10 mail
mail AAAA 2001:db8::25
_ldap._tcp SRV 1 2 389 ldap.example.org.
docs CNAME example.org.
* A 192.0.2.9
*.deep.er A 192.0.2.8
ns.child 1h A 192.0.2.53
  AAAA 2001:db8::53
child NS ns.child
";

const OWN_NAMES: &[(&str, RecordType, &str)] = &[
    ("Git.example.org.", A, "Git.example.org. 60 A 192.0.2.1, Git.example.org. 30 A 192.0.2.2"),
    ("git.example.org.", TXT, "git.example.org. 30 TXT a \"b\"; cd"),
    ("git.example.org.", AAAA, "no data"),
    ("example.org.", A, "somebody else's"),
    ("x.git.example.org.", A, "somebody else's"),
    ("apps.example.org.", A, "somebody else's"),
    (
        "a.b.apps.example.org.",
        A,
        "a.b.apps.example.org. 30 CNAME web.n.svc.cluster.local., web.n.svc.cluster.local. 5 A 10.96.0.9",
    ),
    ("1.2.0.192.in-addr.arpa.", PTR, "1.2.0.192.in-addr.arpa. 30 PTR git.example.org."),
    ("lab.", MX, "lab. 30 MX 10 mail.lab."),
    ("lab.", SOA, "lab. 5 SOA ns.dns.cluster.local. hostmaster.cluster.local. 1 7200 1800 86400 5"),
    ("mail.lab.", AAAA, "mail.lab. 30 AAAA 2001:db8::25"),
    ("mail.lab.", A, "no data"),
    ("x.mail.lab.", A, "no name"),
    ("_ldap._tcp.lab.", SRV, "_ldap._tcp.lab. 30 SRV 1 2 389 ldap.example.org."),
    ("_tcp.lab.", A, "no data"),
    ("any.thing.lab.", A, "any.thing.lab. 30 A 192.0.2.9"),
    ("deep.er.lab.", A, "no data"),
    ("x.deep.er.lab.", A, "x.deep.er.lab. 30 A 192.0.2.8"),
    ("docs.lab.", A, "docs.lab. 30 CNAME example.org. and what is said of example.org."),
    ("sub.lab.", A, "somebody else's"),
    ("x.sub.lab.", A, "somebody else's"),
    ("child.lab.", A, "somebody else's"),
    ("x.child.lab.", A, "somebody else's"),
    ("ns.child.lab.", AAAA, "ns.child.lab. 3600 AAAA 2001:db8::53"),
    ("ads.blocked.", A, "no name"),
];

#[test]
fn resolves_own_records_and_zones() {
    let data = [("records", RECORDS), ("lab.zone", LAB), ("blocked.zone", ""), ("forward", "sub.lab 192.0.2.53")];
    let own = testing::settings(&data).unwrap().records;
    for (name, rtype, expected) in OWN_NAMES {
        assert_eq!(ask(&zone(), &own, name, *rtype), *expected, "{name} {rtype}");
    }
}
