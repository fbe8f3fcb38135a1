//! Tests which routes the speaker announces. Each test feeds events to a route table, and checks the routes that the
//! table lists.
//!
//! A route is *withheld* if the table knows it but does not announce it. `Table::apply` returns true if the event can
//! affect the routes.

use std::collections::BTreeMap;

use bgp_api::{Peer, Remote, Settings};
use client::nulls;
use load_balancer_class::{ASSIGNED_CONDITION, BGP_CONDITION, EXCLUDE_LABEL, SERVICE_LABEL};
use serde_json::{Value, json};

use crate::routes::{Event, Key, Kind, Table};

const IP: &str = "192.0.2.1";

/// Builds the event for an object with these fields, or for its deletion if they are null.
fn object(kind: Kind, key: &str, mut fields: Value) -> Event {
    let (namespace, name) = key.split_once('/').unwrap_or(("", key));
    if fields.is_null() {
        return Event::Deleted(kind, Key::new(namespace, name));
    }
    fields["metadata"]["namespace"] = namespace.into();
    fields["metadata"]["name"] = name.into();
    match kind {
        Kind::Service => Event::Service(nulls::from_value(&fields).unwrap()),
        Kind::Node => Event::Node(nulls::from_value(&fields).unwrap()),
        Kind::Slice => Event::Slice(nulls::from_value(&fields).unwrap()),
    }
}

/// Builds a Service with the addresses `ips`, separated by spaces. `policy` is its `externalTrafficPolicy`.
/// `message` is the message of its BGP condition, which lists the addresses to announce by BGP, optionally with their
/// communities.
fn service(key: &str, policy: &str, ips: &str, message: &str) -> Event {
    let conditions = json!([{"type": ASSIGNED_CONDITION, "status": "True"},
        {"type": BGP_CONDITION, "status": "True", "message": message}]);
    let spec = json!({"type": "LoadBalancer", "externalTrafficPolicy": policy, "externalIPs": ["203.0.113.1"]});
    let ingress: Vec<Value> = ips.split_whitespace().map(|ip| json!({"ip": ip})).collect();
    let status = json!({"conditions": conditions, "loadBalancer": {"ingress": ingress}});
    object(Kind::Service, key, json!({"spec": spec, "status": status}))
}

/// Builds an EndpointSlice of the Service `web`, with one endpoint on `node`. This machine's Node is named `own`.
fn slice(key: &str, family: &str, node: &str, is_ready: bool) -> Event {
    let endpoints = json!([{"nodeName": node, "conditions": {"ready": is_ready}}]);
    let metadata = json!({"labels": {SERVICE_LABEL: "web"}});
    object(Kind::Slice, key, json!({"metadata": metadata, "addressType": family, "endpoints": endpoints}))
}

/// Builds this machine's Node, with one label and one pod range.
fn node(label: &str, range: &str) -> Event {
    object(Kind::Node, "own", json!({"metadata": {"labels": {label: ""}}, "spec": {"podCIDRs": [range]}}))
}

/// Builds settings with one peer. `pod_ranges` says whether the node's pod ranges are announced.
fn settings(peer: &str, pod_ranges: bool) -> Event {
    let remote = Remote::Address(peer.parse().unwrap());
    let peers = vec![Peer { remote, asn: 1, password: None, hold_time: Default::default(), bfd: false }];
    Event::Settings(Settings { asn: 2, peers, pod_ranges })
}

/// The events that a process needs before its routes are complete: its settings, the full lists of Services and Nodes,
/// and `ProxySynced`, which says that kube-proxy has written its rules.
fn start() -> Vec<Event> {
    vec![settings("10.0.0.1", false), Event::Synced(Kind::Service), Event::Synced(Kind::Node), Event::ProxySynced]
}

/// Builds a table with this machine's Node and the Service `n/web`, and then applies `events`.
fn table(events: impl IntoIterator<Item = Event>) -> Table {
    let mut table = Table::new("own".into(), vec!["10.244.0.0/16".parse().unwrap()]);
    for event in [node("a", "10.244.1.0/24"), service("n/web", "Cluster", IP, IP)].into_iter().chain(events) {
        table.apply(event);
    }
    table
}

/// Lists the routes with their communities. A withheld route is replaced by the reason why it is withheld.
fn routes(table: &Table) -> String {
    let routes = table.routes().map(crate::status::route);
    let lines =
        routes.map(|route| route.withheld.unwrap_or([vec![route.prefix], route.communities].concat().join(" ")));
    lines.collect::<Vec<_>>().join(", ")
}

#[test]
fn routes_follow_the_cluster() {
    const ELSEWHERE: &str = "no ready endpoint on this node";
    let local = || service("n/web", "Local", IP, IP);
    let here = || slice("n/1", "IPv4", "own", true);
    let with = |message: &str| service("n/web", "Cluster", IP, message);
    let pods = || settings("10.0.0.1", true);
    let node_with_same_ip = json!({"status": {"addresses": [{"type": "InternalIP", "address": IP}]}});
    // Each row has the events that follow the startup, and the expected output of `routes`.
    let cases = [
        (vec![], "192.0.2.1/32"),
        // 65535:65281 is the numeric form of `no-export`.
        (vec![with("192.0.2.1 with the communities no-export 1:2:3")], "192.0.2.1/32 65535:65281 1:2:3"),
        // The BGP condition names no address.
        (vec![with("")], ""),
        // The condition names an external IP, which is not a load balancer address.
        (vec![with("203.0.113.1")], ""),
        // The Service is deleted.
        (vec![object(Kind::Service, "n/web", Value::Null)], ""),
        // With the policy `Local`, this node needs at least one ready endpoint of the address's family.
        (vec![service("n/web", "Local", "fd00::1", "fd00::1"), slice("n/1", "IPv6", "own", true)], "fd00::1/128"),
        (vec![local(), here()], "192.0.2.1/32"),
        (vec![local(), here(), slice("n/2", "IPv4", "own", false)], "192.0.2.1/32"),
        (vec![local(), here(), slice("n/1", "IPv4", "own", false)], ELSEWHERE),
        (vec![local(), here(), object(Kind::Slice, "n/1", Value::Null)], ELSEWHERE),
        (vec![local(), slice("n/1", "IPv6", "own", true)], ELSEWHERE),
        (vec![local(), slice("n/1", "IPv4", "other", true)], ELSEWHERE),
        // The slice is in another namespace.
        (vec![local(), slice("tenant/1", "IPv4", "own", true)], ELSEWHERE),
        // A shared address is withheld for both Services if one of them cannot be served.
        (vec![service("n/sharing", "Local", IP, IP)], "no ready endpoint on this node, no ready endpoint on this node"),
        // A Service must not take over the address of a Node or a peer.
        (vec![object(Kind::Node, "other", node_with_same_ip)], "the address of a Node"),
        (vec![settings(IP, false)], "the address of a peer"),
        // In the remaining rows, pod ranges are announced too, and are listed first.
        (vec![pods(), node("a", "0.0.0.0/0")], "outside cluster.network.podSubnets, 192.0.2.1/32"),
        (vec![pods(), node(EXCLUDE_LABEL, "10.244.1.0/24")], "10.244.1.0/24, the Node is excluded from load balancers"),
        (vec![pods(), Event::ShuttingDown], "10.244.1.0/24, the machine is shutting down"),
        (vec![pods(), object(Kind::Node, "own", Value::Null)], "the machine has no Node"),
    ];
    for (row, (events, expected)) in cases.into_iter().enumerate() {
        assert_eq!(routes(&table(start().into_iter().chain(events))), expected, "row {row}");
    }
}

#[test]
fn objects_missing_from_a_completed_list_are_deleted() {
    use Event::{Listing, Synced};
    use Kind::{Node, Service, Slice};
    let web = || service("n/web", "Local", IP, IP);
    let here = || slice("n/1", "IPv4", "own", true);
    // `Listing` begins a list of one kind, and `Synced` completes it. Each row has the events and the expected routes.
    let cases = [
        (vec![Listing(Service), Listing(Node), Listing(Slice)], "192.0.2.1/32"),
        (vec![Listing(Service), web(), Synced(Service)], "192.0.2.1/32"),
        (vec![Listing(Service), Listing(Slice), here(), Synced(Slice)], "192.0.2.1/32"),
        (vec![Listing(Service), Synced(Service)], ""),
        (vec![Listing(Service), web(), Listing(Service), Synced(Service)], ""),
        (vec![Listing(Slice), Synced(Slice)], "no ready endpoint on this node"),
        (vec![Listing(Node), Synced(Node)], "the machine has no Node"),
    ];
    for (row, (events, expected)) in cases.into_iter().enumerate() {
        assert_eq!(routes(&table(start().into_iter().chain([web(), here()]).chain(events))), expected, "row {row}");
    }
}

#[test]
fn the_table_matches_a_simple_model_after_any_four_changes() {
    const KEYS: [&str; 4] = ["m/web", "n/we", "n/web", "n/web-2"];
    // A change gives one of the four Services 0, 1 or 2 addresses, so there are 12 possible changes. The four base-12
    // digits of `case` select the sequence of changes.
    for case in 0..12_usize.pow(4) {
        let mut table = Table::default();
        let mut model = BTreeMap::new();
        for step in 0..4 {
            let change = case / 12_usize.pow(step) % 12;
            let key = KEYS[change / 3];
            let address_count = change % 3;
            // The first and the last step use the same community, so that sharing one is tested too.
            let community = format!("1:{}", step % 3);
            let ips: Vec<String> = (0..address_count).map(|host| format!("10.0.{step}.{host}")).collect();
            let all = ips.join(" ");
            table.apply(service(key, "Cluster", &all, &format!("{all} with the communities {community}")));
            model.insert(key, ips.iter().map(|ip| format!("{key} {ip}/32 {community}")).collect::<Vec<_>>());
        }
        let routes = table.routes().map(crate::status::route);
        let lines = routes.map(|route| [route.source, route.prefix, route.communities.concat()].join(" "));
        assert_eq!(Vec::from_iter(lines), Vec::from_iter(model.into_values().flatten()), "case {case}");
    }
}

#[test]
fn communities_are_freed_with_their_last_address() {
    let with = |key, community| service(key, "Cluster", IP, &format!("{IP} with the communities {community}"));
    let mut table = table(start().into_iter().chain([with("n/web", "1:1"), with("n/web2", "1:1")]));
    // Both Services share one list of communities. This weak reference shows when the list is freed.
    let list = std::sync::Arc::downgrade(&table.routes().next().unwrap().route.communities);
    assert!(table.apply(with("n/web", "1:2")));
    assert_eq!(routes(&table), "192.0.2.1/32 1:2, 192.0.2.1/32 1:1");
    assert!(table.apply(with("n/web2", "1:3")));
    assert_eq!((routes(&table).as_str(), list.upgrade()), ("192.0.2.1/32 1:2, 192.0.2.1/32 1:3", None));
}

#[test]
fn routes_are_complete_only_after_all_startup_events() {
    for missing in 0..start().len() {
        let mut events = start();
        events.remove(missing);
        let table = table(events);
        assert!(table.waiting_for().is_some(), "the routes are complete without event {missing}");
        // Event 0 carries the settings. Without them the routes are incomplete, but the address is not withheld.
        if missing != 0 {
            assert!(!routes(&table).contains(IP), "the address is announced without event {missing}");
        }
    }
    let mut table = table(start());
    assert_eq!(table.waiting_for(), None);
    // The first Service with the policy `Local` makes the table wait for the list of EndpointSlices too.
    table.apply(service("n/web", "Local", IP, IP));
    assert_eq!(table.waiting_for(), Some("the API server"));
    table.apply(Event::Synced(Kind::Slice));
    assert_eq!(table.waiting_for(), None);
}

#[test]
fn apply_returns_false_for_changes_that_cannot_affect_the_routes() {
    let mut table = table(start());
    // This Service has no address to announce by BGP.
    let layer_2 = service("n/lan", "Local", "192.0.2.2", "");
    for event in [service("n/web", "Cluster", IP, IP), layer_2, slice("n/1", "IPv4", "other", true)] {
        assert!(!table.apply(event) && !table.needs_slices);
    }
    assert!(!table.apply(node("b", "10.244.1.0/24")), "an unrelated label on this Node affects no route");
    assert!(!table.apply(slice("n/1", "IPv4", "own", true)), "the policy Cluster needs no endpoint");
    assert!(table.apply(service("n/web", "Local", IP, IP)));
    assert!(!table.apply(slice("n/2", "IPv4", "own", true)), "a second local endpoint affects no route");
    assert!(!table.apply(slice("n/3", "IPv6", "own", true)), "an IPv6 endpoint does not affect an IPv4 route");
    assert!(!table.apply(slice("n/1", "IPv4", "own", false)), "one endpoint is left");
    assert!(table.apply(slice("n/2", "IPv4", "own", false)));
}
