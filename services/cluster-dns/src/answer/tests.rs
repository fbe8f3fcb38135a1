use serde_json::{Value, json};

use super::*;
use RecordType::{A, AAAA, CNAME, NS, PTR, SRV, TXT};

fn zone() -> Zone {
    let mut zone = Zone::new("cluster.local", &[IpAddr::from([10, 96, 0, 10])]);
    for namespace in ["n", "bare"] {
        zone.apply_namespace(&json!({"metadata": {"name": namespace}}));
    }
    let ports = json!([{"name": "http", "port": 80, "protocol": "TCP"}]);
    for (name, spec) in [
        ("web", json!({"clusterIP": "10.96.0.9", "ports": ports})),
        ("dual", json!({"clusterIPs": ["10.96.0.8", "fd00:96::8"], "ports": [{"port": 53, "protocol": "UDP"}]})),
        ("db", json!({"clusterIP": "None", "ports": ports})),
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
        zone.apply_service(&json!({"metadata": {"namespace": "n", "name": name}, "spec": spec}));
    }
    let slice = |name: &str, service: &str, ports: Value, endpoints: Value| {
        json!({"metadata": {"namespace": "n", "name": name, "labels": {"kubernetes.io/service-name": service}},
               "ports": ports, "endpoints": endpoints})
    };
    let (http, first) = (json!([{"name": "http", "port": 8080}]), json!({"addresses": ["10.244.0.2"]}));
    let mut named = first.clone();
    named["hostname"] = "db-0".into();
    let unready = json!({"addresses": ["10.244.0.3"], "conditions": {"ready": false}});
    zone.apply_slice(&slice("db-4", "db", http.clone(), json!([named, unready])));
    zone.apply_slice(&slice("db-6", "db", http.clone(), json!([{"addresses": ["fd00:244::2"], "hostname": "db-0"}])));
    zone.apply_slice(&slice("web-1", "web", http, json!([first, {"addresses": ["fd00:244::3"]}])));
    zone.apply_slice(&slice("portless-1", "portless", json!([]), json!([first])));
    zone.apply_slice(&slice("orphan-1", "orphan", json!([]), json!([{"addresses": ["10.244.0.9"]}])));
    zone
}

fn alias(target: &str) -> Value {
    json!({"type": "ExternalName", "externalName": target})
}

/// The response code and the answers, in the form of a zone file without the class.
fn ask(zone: &Zone, name: &str, kind: RecordType) -> String {
    let render = |records: &[Record]| {
        let one = |r: &Record| format!("{} {} {} {}", r.name, r.ttl, r.record_type(), r.data);
        records.iter().map(one).collect::<Vec<_>>().join(", ")
    };
    match answer(zone, &Query::query(Name::from_ascii(name).unwrap(), kind)) {
        Answer::Forward => "somebody else's".to_owned(),
        Answer::Alias { aliases, target } => format!("{} and what is said of {target}", render(&aliases)),
        Answer::Authoritative(sections) => {
            let negative = !sections.answers.iter().any(|record| record.record_type() == kind);
            assert_eq!(negative, !sections.authorities.is_empty(), "{name} {kind}: a negative answer needs its SOA");
            let answers = render(&sections.answers);
            match (sections.code, answers.is_empty()) {
                (ResponseCode::NoError, true) => "no data".to_owned(),
                (ResponseCode::NoError, false) => answers,
                (ResponseCode::NXDomain, true) => "no name".to_owned(),
                (code, _) => format!("{answers}, {code:?}"),
            }
        }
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
    ("web.n.pod.cluster.local.", A, "no name"),
    // The server itself.
    ("cluster.local.", NS, "cluster.local. 5 NS ns.dns.cluster.local."),
    ("ns.dns.cluster.local.", A, "ns.dns.cluster.local. 5 A 10.96.0.10"),
    ("dns-version.cluster.local.", TXT, "dns-version.cluster.local. 5 TXT 1.1.0"),
    // Addresses: a Service's own, else one name for each Service that the endpoint is in.
    ("9.0.96.10.in-addr.arpa.", PTR, "9.0.96.10.in-addr.arpa. 5 PTR web.n.svc.cluster.local."),
    ("9.0.96.10.in-addr.arpa.", A, "no data"),
    (
        "2.0.244.10.in-addr.arpa.",
        PTR,
        "2.0.244.10.in-addr.arpa. 5 PTR db-0.db.n.svc.cluster.local., 2.0.244.10.in-addr.arpa. 5 PTR \
         10-244-0-2.portless.n.svc.cluster.local., 2.0.244.10.in-addr.arpa. 5 PTR 10-244-0-2.web.n.svc.cluster.local.",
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
    for (name, kind, expected) in NAMES {
        assert_eq!(ask(&zone, name, *kind), *expected, "{name} {kind}");
    }
}

#[test]
fn endpoints_have_reverse_names_in_both_families() {
    let name = Name::from(IpAddr::from([0xfd00, 0x244, 0, 0, 0, 0, 0, 2])).to_ascii();
    assert_eq!(ask(&zone(), &name, RecordType::PTR), format!("{name} 5 PTR db-0.db.n.svc.cluster.local."));
}

#[test]
fn negative_responses_carry_a_ttl() {
    let query = Query::query(Name::from_ascii("nope.n.svc.cluster.local.").unwrap(), RecordType::A);
    let Answer::Authoritative(sections) = answer(&zone(), &query) else { panic!("not ours") };
    assert_eq!(
        sections.authorities.iter().map(ToString::to_string).collect::<Vec<_>>(),
        ["cluster.local. 5 IN SOA ns.dns.cluster.local. hostmaster.cluster.local. 1 7200 1800 86400 5"]
    );
}
