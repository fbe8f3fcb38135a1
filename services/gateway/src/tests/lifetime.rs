//! Tests how connections behave across routing changes and shutdown, the limits on connections, and the leader's choice
//! of ports and nodes.
//!
//! The Services `a`, `b` and `h2` echo each request. For the Service `raw`, the test plays the backend through
//! `Rig::accept`. Clients connect to the Gateway `edge/web`. `Rig::ask` takes a request as `GATEWAY METHOD URL` and
//! returns the response as words. `World::put` takes an object as `KIND KEY YAML`.

use std::time::Duration;

use apimachinery::meta;
use serde_json::json;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use super::rig::{Rig, assert_has, read_head, read_rest, read_until, soon, write};
use super::world::World;
use crate::cluster::Cluster;
use crate::frontend::{self, METRICS_PORT, NAMESPACE, PRESENCE_PORT};

const GET: &str = "GET / HTTP/1.1\nHost: a.test\n\n";
const OK: &str = "HTTP/1.1 200 OK\nContent-Length: 0\n\n";

#[tokio::test]
async fn a_change_drops_no_connection_and_no_request() {
    let mut rig = Rig::new().await;
    rig.route_to("raw").await;
    let mut client = rig.send(GET).await;
    let (mut backend, _) = rig.accept().await;
    rig.world.remove("Service", "edge/raw");
    rig.route_to("b").await;
    write(&mut backend, OK).await;
    assert_has(&read_head(&mut client).await, &["200 OK"]);
    write(&mut client, GET).await;
    assert_has(&read_until(&mut client, "edge/b").await, &["200 OK", "edge/b"]);
}

#[tokio::test]
async fn clients_share_the_connections_to_a_backend() {
    let mut rig = Rig::new().await;
    for service in ["a", "h2"] {
        rig.route_to(service).await;
        // The backend echoes its client's address as `peer=`, so equal values mean the same backend connection.
        let peer = |words: Vec<String>| words.into_iter().find(|word| word.starts_with("peer=")).unwrap();
        assert_eq!(
            peer(rig.ask("edge/web GET http://a.test/").await),
            peer(rig.ask("edge/web GET h2c://a.test/").await)
        );
    }
}

#[tokio::test]
async fn each_thread_gets_connections_applies_route_changes_and_shuts_down() {
    let mut rig = Rig::with(|settings| settings.threads = 3).await;
    rig.route_to("raw").await;
    let mut pairs = Vec::new();
    for _ in 0..3 {
        let mut client = rig.send(GET).await;
        // A new backend connection proves that this client is on a new thread. A thread that has served an earlier
        // client would reuse its idle backend connection.
        let (mut backend, _) = rig.accept().await;
        write(&mut backend, OK).await;
        assert_has(&read_head(&mut client).await, &["200 OK"]);
        pairs.push((client, backend));
    }
    rig.route_to("b").await;
    for (client, _) in &mut pairs {
        write(client, GET).await;
        assert_has(&read_until(client, "edge/b").await, &["200 OK", "edge/b"]);
    }
    let mut scraper = TcpStream::connect((rig.ip, METRICS_PORT)).await.unwrap();
    write(&mut scraper, "GET /metrics HTTP/1.0\n\n").await;
    // Three clients have made two requests each, and the scraper is the fourth connection.
    assert_has(&read_rest(&mut scraper).await, &[r#"code="2xx"} 6"#, "gateway_connections 4"]);
    rig.proxy.close();
    soon(rig.proxy.ended()).await;
}

#[tokio::test]
async fn a_stopping_proxy_withdraws_first_and_finishes_its_requests() {
    let mut rig = Rig::new().await;
    rig.route_to("raw").await;
    // The leader holds a connection to each proxy's presence port. The proxy sends a newline to show that it serves,
    // and closes the connection to withdraw from the load balancer.
    let mut leader = TcpStream::connect((rig.ip, PRESENCE_PORT)).await.unwrap();
    assert_eq!(read_until(&mut leader, "\n").await, "\n");
    rig.proxy.withdraw();
    assert_eq!(read_rest(&mut leader).await, "");
    // The gateway rejects this request itself, since it has no Host, and the connection then stays idle.
    let mut idle = rig.send("GET / HTTP/1.1\n\n").await;
    read_head(&mut idle).await;
    // Shut down while an HTTP/1.1 request and an HTTP/2 request are waiting for the backend. Both must finish.
    let mut busy = rig.send(GET).await;
    let (mut first, _) = rig.accept().await;
    let (multiplexed, ()) = tokio::join!(rig.ask("edge/web GET h2c://a.test/"), async {
        let (mut second, _) = rig.accept().await;
        rig.proxy.close();
        read_rest(&mut idle).await;
        write(&mut first, OK).await;
        write(&mut second, OK).await;
    });
    assert_eq!(multiplexed[0], "200");
    assert_has(&read_rest(&mut busy).await, &["200 OK", "connection: close"]);
    soon(rig.proxy.ended()).await;
    assert!(TcpStream::connect(rig.address("edge/web", 80).unwrap()).await.is_err());
}

#[tokio::test]
async fn slow_clients_and_silent_backends_are_cut_off() {
    let mut rig = Rig::with(|settings| settings.tick = Duration::from_millis(10)).await;
    rig.route_to("raw").await;
    // The backend never answers this request, so it must end with a 504.
    let mut waiting = rig.send(GET).await;
    // The gateway must close each connection that falls silent: one that sends nothing, one that sends a single
    // request, and one that sends only HTTP/2's preface.
    for start in ["", "GET / HTTP/1.1\n\n", "PRI * HTTP/2.0\n\nSM\n\n"] {
        read_rest(&mut rig.send(start).await).await;
    }
    // Sending a header byte by byte must not extend the timeout.
    let mut trickling = rig.send("GET / HTTP/1.1\nA: ").await;
    let mut pace = tokio::time::interval(Duration::from_millis(5));
    soon(async {
        while trickling.write_all(b"a").await.is_ok() {
            pace.tick().await;
        }
    })
    .await;
    assert_has(&read_head(&mut waiting).await, &["504"]);
}

#[tokio::test]
async fn one_client_cannot_take_all_connections() {
    let mut rig = Rig::with(|settings| {
        settings.threads = 3;
        settings.connections_per_client = 2;
    })
    .await;
    rig.route_to("a").await;
    // Two connections reach the limit, so the third is closed at once.
    let _held = [rig.send("").await, rig.send("").await];
    assert_eq!(read_rest(&mut rig.send("").await).await, "");
    // Sends a request from another source address than the connections above.
    let get_as_other_client = async |address, path| {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind((rig.ip, 0).into()).unwrap();
        let mut stream = socket.connect(address).await.unwrap();
        write(&mut stream, &format!("GET {path} HTTP/1.1\nHost: a.test\nConnection: close\n\n")).await;
        read_rest(&mut stream).await
    };
    assert_has(&get_as_other_client(rig.address("edge/web", 80).unwrap(), "/").await, &["200 OK"]);
    let counted = r#"gateway_requests_total{route="HTTPRoute/edge/only",code="2xx"} 1"#;
    let arrived = r#"gateway_route_requests_total{kind="HTTPRoute",name="only",namespace="edge"} 1"#;
    assert_has(
        &get_as_other_client((rig.ip, METRICS_PORT).into(), "/metrics").await,
        &[counted, arrived, "gateway_connections_refused_total 1"],
    );
}

fn world_with_gateway() -> World {
    let mut world = World::new([127, 0, 0, 2].into());
    world.put("GatewayClass corten {controllerName: corten.dev/gateway}");
    world.put("Gateway edge/web {gatewayClassName: corten, listeners: [{name: http, port: 80, protocol: HTTP}]}");
    world.settle();
    world
}

#[test]
fn the_load_balancer_leads_to_the_nodes_that_serve() {
    let mut world = world_with_gateway();
    let both = json!([["192.0.2.1"], ["2001:db8::1"]]);
    // Each step has whether the only node serves traffic, and the addresses expected in the EndpointSlices. `None`
    // means that the node's state is unknown, in which case the EndpointSlices must stay unchanged.
    for (serves, expected) in [(None, &both), (Some(false), &json!([])), (None, &json!([])), (Some(true), &both)] {
        world.nodes[0].serves = serves;
        world.settle();
        let slices = world.list("EndpointSlice", Some(NAMESPACE));
        let addresses: Vec<_> = slices.iter().filter_map(|slice| slice["endpoints"][0].get("addresses")).collect();
        assert_eq!(json!(addresses), *expected, "{serves:?}");
        assert_eq!(
            meta::is_condition_true(&world.find("Gateway", "edge/web").unwrap(), "Programmed"),
            *expected == both
        );
    }
    world.remove("Gateway", "edge/web");
    world.settle();
    assert!(world.list("Service", None).is_empty() && world.list("EndpointSlice", None).is_empty());
}

#[test]
fn the_older_service_keeps_a_node_port_that_two_services_claim() {
    let mut world = world_with_gateway();
    let port = |world: &World, gateway| frontend::node_port(&world.frontend(gateway).unwrap(), 80).unwrap();
    let held = port(&world, "edge/web");
    // In this crate, "node port" means a port on which the proxy listens. A Service names it as its `targetPort`.
    // All Ingresses share the Service `gateway-ingress`. It is created after the Gateway's Service, and claims the same
    // node port. The routing table must end up with three ports: 80 and 443 for Ingresses, and the Gateway's port.
    world.put(&format!("Service {NAMESPACE}/gateway-ingress {{ports: [{{port: 80, targetPort: {held}}}]}}"));
    assert_eq!(world.settle().table.ports.len(), 3);
    assert!(port(&world, "edge/web") == held && port(&world, "ingress") != held);
}

#[test]
fn ready_endpoints_of_the_first_family_are_preferred() {
    let mut world = world_with_gateway();
    world.put("HTTPRoute edge/r {parentRefs: [{name: web}], rules: [{backendRefs: [{name: s, port: 80}]}]}");
    world.put("Service edge/s {ipFamilies: [IPv6, IPv4], ports: [{port: 80}]}");
    let mut endpoints = vec![
        "{addresses: [10.0.0.1], conditions: {ready: false}}",
        "{addresses: [10.0.0.2], conditions: {ready: false, serving: true, terminating: true}}",
        "{addresses: [10.0.0.3]}",
        "{addresses: ['fd00::3'], conditions: {ready: true}}",
    ];
    // The endpoints are listed from worst to best, and each round removes the best one.
    for expected in ["[[fd00::3]:8080]", "[10.0.0.3:8080]", "[10.0.0.2:8080]", "[]"] {
        let slice = "metadata: {labels: {kubernetes.io/service-name: s}}, ports: [{port: 8080}]";
        world.put(&format!("EndpointSlice edge/s {{{slice}, endpoints: [{}]}}", endpoints.join(", ")));
        assert_has(&format!("{:?}", world.settle().table), &[&format!("endpoints: {expected}")]);
        endpoints.pop();
    }
}

#[tokio::test]
async fn the_service_of_a_gateway_is_kept_when_the_gateway_class_is_deleted() {
    let mut rig = Rig::new().await;
    let services = |rig: &mut Rig| {
        rig.world.settle();
        crate::cluster::Cluster::list(&rig.world, "Service", Some(crate::frontend::NAMESPACE))
    };
    let before = services(&mut rig);
    rig.world.remove("GatewayClass", "corten");
    assert_eq!(before.len(), 1);
    assert_eq!(services(&mut rig), before);
    rig.world.remove("Gateway", "edge/web");
    assert!(services(&mut rig).is_empty());
}

#[tokio::test]
async fn only_load_balancer_annotations_are_synced_from_a_gateway_to_its_service() {
    let mut rig = Rig::new().await;
    let spec = "gatewayClassName: corten, listeners: [{name: http, port: 80, protocol: HTTP}]";
    for (annotations, pool) in [("{metallb.io/address-pool: lan, other: x}", Some("lan")), ("{}", None)] {
        rig.world.put(&format!("Gateway edge/web {{{spec}, infrastructure: {{annotations: {annotations}}}}}"));
        rig.settle().await;
        let service = rig.world.frontend("edge/web").unwrap();
        let found = ["metallb.io/address-pool", "other"].map(|name| apimachinery::meta::annotation(&service, name));
        assert_eq!(found, [pool, None]);
    }
}
