//! Ingress and Gateway API from outside a dual-stack cluster: through the load balancer and the gateway to pods.
//!
//! The details of routing and of HTTP are tested in `services/gateway`. `--crds DIRECTORY` installs the published
//! definitions instead of minimal ones.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};
use qemu::{Families, Node, Size, up};
use serde_json::{Value, json};
use tokio_rustls::rustls::{ClientConnection, StreamOwned};

use crate::context::{Context, condition};
use crate::runner::options;
use crate::scenarios::network::load_balancer::TIMEOUT;
use crate::scenarios::pods::workload;

const GROUP: &str = "gateway.networking.k8s.io";
const FAMILIES: Families = Families::Dual;
const HOST: &str = "shop.example";

const INGRESS: &str = "
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: shop}
spec:
  ingressClassName: corten
  tls: [{hosts: [shop.example], secretName: shop}, {secretName: password}]
  rules:
  - host: shop.example
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {name: http}}}}]}
";

/// A Gateway that has its certificate and its backend in another namespace.
const GATEWAY: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: front, namespace: edge}
spec:
  gatewayClassName: corten
  addresses: [{value: 10.5.0.215}]
  listeners:
  - {name: http, port: 80, protocol: HTTP}
  - {name: https, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: front, namespace: default}]}}
  - {name: tls, port: 8443, protocol: TLS, tls: {mode: Terminate, certificateRefs: [{name: front, namespace: default}]}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: TLSRoute
metadata: {name: shop, namespace: edge}
spec:
  parentRefs: [{name: front}]
  hostnames: [shop.example]
  rules: [{backendRefs: [{name: web, namespace: default, port: 80}]}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: GRPCRoute
metadata: {name: shop, namespace: edge}
spec:
  parentRefs: [{name: front}]
  hostnames: [rpc.example]
  rules: [{backendRefs: [{name: health, port: 80}]}]
";

/// The backend of the GRPCRoute, which is missing at first.
const HEALTH: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: health, namespace: edge, labels: {app: health}}
spec:
  containers: [{name: main, image: "corten.local/test-web:v1", args: [grpc, "9000"]}]
---
apiVersion: v1
kind: Service
metadata: {name: health, namespace: edge}
spec: {selector: {app: health}, ports: [{port: 80, targetPort: 9000}]}
"#;

const GRANT: &str = r#"
apiVersion: gateway.networking.k8s.io/v1
kind: ReferenceGrant
metadata: {name: edge}
spec:
  from:
  - {group: gateway.networking.k8s.io, kind: Gateway, namespace: edge}
  - {group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: edge}
  - {group: gateway.networking.k8s.io, kind: TLSRoute, namespace: edge}
  to: [{group: "", kind: Secret, name: front}, {group: "", kind: Service}]
"#;

pub fn run(context: &Context) -> Result<()> {
    context.on_cluster("e2egateway", Size { control_planes: 1, workers: 1 }, |context| {
        context.use_families(FAMILIES)?;
        up::boot(&context.cluster, &context.artifacts, Instant::now())?;
        steps(context).inspect_err(|_| {
            for node in &context.cluster.nodes {
                let log = context.cortenctl_on(node, &["logs", "gateway"]).unwrap_or_default();
                println!("--- gateway of {}\n{log}", node.name);
            }
            println!("{}", context.kubectl("get services,endpointslices,ingresses -A").unwrap_or_default());
        })
    })
}

fn steps(context: &Context) -> Result<()> {
    let start = Instant::now();
    let step = |text| up::progress(start, text);
    let worker = context.cluster.nodes.last().context("a worker")?;
    step("a worker boots without the gateway's certificate, as after an upgrade");
    boot_without_certificate(context, worker)?;
    workload::bring_up(context)?;
    step("while the gateway is off, it can read no Secret");
    issue(context, "shop")?;
    context.kubectl("create secret generic password --from-literal=word=secret")?;
    context.apply(INGRESS)?;
    ensure!(readable(context, "shop")?.is_empty(), "the gateway is off, and can read a Secret");
    step("it is switched on, and serves an Ingress in both families");
    switch_on(context)?;
    ingress(context)?;
    step("it follows annotations as ingress-nginx does");
    super::gateway_annotations::run(context)?;
    step("namespaces keep their hosts, and stay within their budgets");
    super::gateway_tenants::run(context)?;
    step("it serves Gateway API once that is installed");
    let address = gateway_api(context)?;
    step("gRPC and WebSocket pass");
    context.eventually("a pod that is admitted", || context.apply(HEALTH).map(drop))?;
    context.eventually("an answer by gRPC", || grpc(context, address))?;
    context.eventually("an echo on a WebSocket", || websocket(context, (address.ip(), 443).into()))?;
    step("clients and backends see what they see with nginx");
    super::gateway_parity::run(context)?;
    step("routes change under load");
    change_under_load(context, address)?;
    step("either node alone serves");
    for node in &context.cluster.nodes {
        context.cortenctl_on(node, &["services", "stop", "gateway"])?;
        context.eventually("an answer of the other node", || expect(context, address, None, "/healthz", "ok"))?;
        context.cortenctl_on(node, &["services", "start", "gateway"])?;
        wait_for_nodes(context)?;
    }
    step("a deleted Gateway leaves nothing behind");
    context.kubectl("delete gateway front -n edge")?;
    context.eventually("the end of its Service and of its access", || {
        let left =
            context.kubectl("get services,endpointslices -A -o name -l app.kubernetes.io/managed-by=corten-gateway")?;
        ensure!(!left.contains("gateway-front") && readable(context, "front")?.is_empty(), "{left}");
        Ok(())
    })?;
    step("it is switched off, and leaves no Service behind");
    switch_off(context)
}

fn switch_off(context: &Context) -> Result<()> {
    let patch = json!({"cluster": {"gateway": {"enabled": false}}}).to_string();
    for node in context.cluster.nodes.iter().rev() {
        context.cortenctl_on(node, &["patch", "-p", &patch])?;
    }
    let removed = context.eventually("the end of its Services and of their addresses", || {
        let left =
            context.kubectl("get services,endpointslices -A -o name -l app.kubernetes.io/managed-by=corten-gateway")?;
        let shown = context.kubectl("get ingress shop -o jsonpath={.status.loadBalancer.ingress[*].ip}")?;
        ensure!(left.trim().is_empty() && shown.trim().is_empty(), "{left}{shown}");
        Ok(())
    });
    removed.map(drop)
}

fn boot_without_certificate(context: &Context, worker: &Node) -> Result<()> {
    let cluster = &context.cluster;
    let driver = context.driver();
    driver.power_off(cluster, worker)?;
    let file = cluster.folder.join(format!("{}.var/lib/corten/pki/gateway-proxy.crt", worker.name));
    std::fs::remove_file(&file).with_context(|| file.display().to_string())?;
    driver.power_on(cluster, worker, &context.artifacts)?;
    context.eventually("the worker's container runtime", || context.prepare())?;
    ensure!(!file.exists(), "the worker has asked the control plane for certificates that it did not need");
    Ok(())
}

fn switch_on(context: &Context) -> Result<()> {
    let patch = json!({"cluster": {"gateway": {"enabled": true}}}).to_string();
    for node in context.cluster.nodes.iter().rev() {
        context.cortenctl_on(node, &["patch", "-p", &patch])?;
    }
    super::gateway_sizing::run(context)?;
    wait_for_nodes(context)
}

fn wait_for_nodes(context: &Context) -> Result<()> {
    let listed = context.eventually("both nodes behind the load balancer", || {
        let slice = context.get("endpointslice gateway-ingress-ipv4 -n kube-system")?;
        ensure!(slice["endpoints"].as_array().is_some_and(|endpoints| endpoints.len() == 2), "{slice}");
        Ok(())
    });
    listed.map(drop)
}

/// Stores a certificate in a Secret, and its new CA in a file of the same name.
fn issue(context: &Context, name: &str) -> Result<()> {
    let ca = pki::Ca::generate(name)?;
    let common_name = name.to_owned();
    let dns_names = vec![HOST.to_owned()];
    let usage = pki::Usage::Server;
    let issued =
        ca.issue(pki::IssueRequest { common_name, dns_names, usage, valid_for_days: 1, ..Default::default() })?;
    std::fs::write(context.cluster.folder.join(format!("{name}.ca")), ca.cert_pem())?;
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "type": "kubernetes.io/tls",
        "stringData": {"tls.crt": issued.cert_pem, "tls.key": issued.key_pem}});
    context.apply(&secret.to_string()).map(drop)
}

/// Lists the ways in which one of the gateway's identities gets a Secret.
fn readable(context: &Context, name: &str) -> Result<Vec<String>> {
    context.get(&format!("secret {name}"))?;
    let by_name = format!("secrets --field-selector=metadata.name={name}");
    let ways = [format!("{by_name},type=kubernetes.io/tls"), by_name, format!("secret {name}")];
    let users = ["--as=system:gateway", "--as=system:gateway-proxy:n1 --as-group=system:gateway-proxy"];
    let attempts = users.iter().flat_map(|user| ways.iter().map(move |way| format!("get {way} {user} -o name")));
    Ok(attempts.filter(|words| context.kubectl(words).is_ok_and(|found| found.contains(name))).collect())
}

fn ingress(context: &Context) -> Result<()> {
    let mut addresses = Vec::<IpAddr>::new();
    let clients = FAMILIES.select("\n10.5.0.1\n", "\nfd00:5::1\n");
    context.eventually("an address of each family", || {
        let status = context.get("ingress shop")?["status"].take();
        let points = status["loadBalancer"]["ingress"].as_array().into_iter().flatten();
        addresses = points.filter_map(|point| point["ip"].as_str()?.parse().ok()).collect();
        ensure!(addresses.len() == clients.len(), "{status}");
        Ok(())
    })?;
    for (address, client) in addresses.iter().zip(clients) {
        let path = "/header/x-forwarded-for";
        context.eventually("the client's address", || expect(context, (*address, 80).into(), None, path, client))?;
    }
    let secure = SocketAddr::new(addresses[0], 443);
    let mut pods = BTreeSet::new();
    context.eventually("answers of both pods over TLS", || {
        let answer = ask(context, secure, Some("shop"), "/")?;
        pods.extend(answer.lines().find(|line| line.starts_with("web-")).map(str::to_owned));
        ensure!(pods.len() == 2, "{pods:?}, last {answer}");
        Ok(())
    })?;
    issue(context, "shop")?;
    context.eventually("the renewed certificate", || expect(context, secure, Some("shop"), "/healthz", "ok"))?;
    let referred = readable(context, "shop")?;
    let opaque = readable(context, "password")?;
    ensure!(referred.len() == 2 && opaque.is_empty(), "the gateway can {referred:?} and {opaque:?}");
    context.get("ingressclass corten")?;
    let warned = context.eventually("an Event about the Secret of the wrong type", || {
        let events = context.kubectl("get events --field-selector involvedObject.kind=Ingress")?;
        ensure!(events.contains("Secret default/password"), "{events}");
        Ok(())
    });
    warned.map(drop)
}

fn install_definitions(context: &Context) -> Result<()> {
    for kind in ["GatewayClass", "Gateway", "HTTPRoute", "GRPCRoute", "TLSRoute", "ReferenceGrant"] {
        let is_class = kind == "GatewayClass";
        let plural = kind.to_lowercase() + if is_class { "es" } else { "s" };
        if let Some(folder) = &options().crds {
            context.kubectl(&format!("create -f {}/{GROUP}_{plural}.yaml", folder.display()))?;
            continue;
        }
        let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
        let version =
            json!({"name": "v1", "served": true, "storage": true, "schema": schema, "subresources": {"status": {}}});
        let annotations = json!({"api-approved.kubernetes.io": "unapproved, for a test"});
        let definition = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {"name": format!("{plural}.{GROUP}"), "annotations": annotations},
            "spec": {"group": GROUP, "names": {"kind": kind, "plural": plural}, "versions": [version],
                "scope": if is_class { "Cluster" } else { "Namespaced" }}});
        context.apply(&definition.to_string())?;
    }
    context.kubectl("wait --for=condition=Established crd --all --timeout=60s").map(drop)
}

/// Applies an HTTPRoute whose pods answer with `text`.
fn route(context: &Context, text: &str) -> Result<()> {
    let path = json!({"type": "ReplaceFullPath", "replaceFullPath": format!("/echo/{text}")});
    let backends = json!([{"name": "web", "namespace": "default", "port": 80}]);
    let rules = json!([{"backendRefs": backends}, {"matches": [{"path": {"value": "/text"}}], "backendRefs": backends,
        "filters": [{"type": "URLRewrite", "urlRewrite": {"path": path}}]}]);
    let route = json!({"apiVersion": format!("{GROUP}/v1"), "kind": "HTTPRoute",
        "metadata": {"name": "shop", "namespace": "edge"}, "spec": {"parentRefs": [{"name": "front"}], "rules": rules}});
    context.apply(&route.to_string()).map(drop)
}

fn wait_for_reason(context: &Context, route: &str, reason: &str) -> Result<()> {
    let reported = context.eventually(reason, || {
        let object = context.get(&format!("{route} shop -n edge"))?;
        let parent: Value = json!({"status": object["status"]["parents"][0]});
        let resolved = condition(&parent, "ResolvedRefs").with_context(|| format!("{object}"))?;
        let is_current = resolved["observedGeneration"] == object["metadata"]["generation"];
        ensure!(is_current && resolved["reason"] == reason, "{parent}");
        Ok(())
    });
    reported.map(drop)
}

/// Returns the Gateway's address for HTTP.
fn gateway_api(context: &Context) -> Result<SocketAddr> {
    let at = |port| SocketAddr::from(([10, 5, 0, 215], port));
    install_definitions(context)?;
    issue(context, "front")?;
    context.kubectl("create namespace edge")?;
    context.apply(GATEWAY)?;
    route(context, "first")?;
    context.kubectl("wait --for=condition=Programmed gateway/front -n edge --timeout=60s")?;
    context.kubectl("wait --for=condition=Accepted gatewayclass/corten --timeout=60s")?;
    wait_for_reason(context, "httproute", "RefNotPermitted")?;
    wait_for_reason(context, "grpcroute", "BackendNotFound")?;
    context.eventually("a refusal for want of a grant", || expect(context, at(80), None, "/", "HTTP/1.1 500"))?;
    ensure!(readable(context, "front")?.is_empty(), "the gateway can read a Secret without a grant");
    context.apply(GRANT)?;
    wait_for_reason(context, "tlsroute", "ResolvedRefs")?;
    context.eventually("the HTTPRoute", || expect(context, at(443), Some("front"), "/text", "\nfirst\n"))?;
    context.eventually("the TLSRoute", || expect(context, at(8443), Some("front"), "/echo/raw", "\nraw\n"))?;
    context.eventually("the Gateway's status", || {
        let status = context.get("gateway front -n edge")?["status"].take();
        let attached: Vec<_> = (0..3).map(|index| &status["listeners"][index]["attachedRoutes"]).collect();
        ensure!(json!(attached) == json!([2, 2, 1]) && status["addresses"][0]["value"] == "10.5.0.215", "{status}");
        Ok(())
    })?;
    Ok(at(80))
}

/// Asks for the health of the service `ill`. Its answer shows that the question arrived, and the status is a trailer.
fn grpc(context: &Context, address: SocketAddr) -> Result<()> {
    const QUESTION: &[u8] = b"\0\0\0\0\x05\x0a\x03ill";
    const NOT_SERVING: &[u8] = b"\0\0\0\0\x02\x08\x02";
    let stream = connect(context, address)?;
    stream.set_nonblocking(true)?;
    let call = async {
        let stream = TokioIo::new(tokio::net::TcpStream::from_std(stream)?);
        let (mut sender, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), stream).await?;
        tokio::spawn(connection);
        let request = http::Request::post("http://rpc.example/grpc.health.v1.Health/Check").header("te", "trailers");
        let request =
            request.header("content-type", "application/grpc").body(Full::new(Bytes::from_static(QUESTION)))?;
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body = body.collect().await?;
        let status = body.trailers().and_then(|trailers| trailers.get("grpc-status"));
        ensure!(status.is_some_and(|status| status == "0"), "the trailer is {status:?} after {head:?}");
        let answer = body.to_bytes();
        ensure!(answer == NOT_SERVING, "{answer:?}");
        anyhow::Ok(())
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async { tokio::time::timeout(TIMEOUT * 10, call).await })?
}

/// Upgrades a connection over TLS, and has two frames returned, one after the other.
fn websocket(context: &Context, address: SocketAddr) -> Result<()> {
    let mut stream = BufReader::new(secure(context, connect(context, address)?, "front")?);
    let request = format!("GET /socket HTTP/1.1\r\nHost: {HOST}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n");
    stream.get_mut().write_all(request.as_bytes())?;
    let mut head = String::new();
    while stream.read_line(&mut head)? > 2 {}
    ensure!(head.starts_with("HTTP/1.1 101") && head.contains("websocket"), "{head}");
    for frame in [b"\x81\x83\0\0\0\0one", b"\x81\x83\0\0\0\0two"] {
        let mut echo = [0_u8; 9];
        stream.get_mut().write_all(frame)?;
        stream.read_exact(&mut echo)?;
        ensure!(echo == *frame, "{echo:?} instead of {frame:?}");
    }
    Ok(())
}

fn change_under_load(context: &Context, address: SocketAddr) -> Result<()> {
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let load = scope.spawn(|| -> Result<()> {
            while !is_done.load(Ordering::Relaxed) {
                expect(context, address, None, "/text", "HTTP/1.1 200")?;
            }
            Ok(())
        });
        let changed = ["second", "third"].into_iter().try_for_each(|text| {
            route(context, text)?;
            context.eventually("the new rule", || expect(context, address, None, "/text", text))?;
            wait_for_reason(context, "httproute", "ResolvedRefs")
        });
        is_done.store(true, Ordering::Relaxed);
        changed.and(load.join().ok().context("the load has panicked")?)
    })
}

fn expect(context: &Context, address: SocketAddr, secret: Option<&str>, path: &str, part: &str) -> Result<()> {
    let answer = ask(context, address, secret, path)?;
    ensure!(answer.contains(part), "{address}{path}: {answer}");
    Ok(())
}

/// Sends a request from the nodes' segment; over TLS if it should meet the certificate of a Secret.
fn ask(context: &Context, address: SocketAddr, secret: Option<&str>, path: &str) -> Result<String> {
    let mut stream = connect(context, address)?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: {HOST}\r\nConnection: close\r\n\r\n");
    let mut answer = String::new();
    if let Some(secret) = secret {
        let mut stream = secure(context, stream, secret)?;
        stream.write_all(request.as_bytes())?;
        stream.read_to_string(&mut answer)?;
    } else {
        stream.write_all(request.as_bytes())?;
        stream.read_to_string(&mut answer)?;
    }
    Ok(answer)
}

pub fn connect(context: &Context, address: SocketAddr) -> Result<TcpStream> {
    let segment = context.cluster.folder.join("segment.ns");
    let stream = linux::netns::run_in(&segment, || TcpStream::connect_timeout(&address, TIMEOUT))??;
    stream.set_read_timeout(Some(TIMEOUT * 10))?;
    Ok(stream)
}

fn secure(context: &Context, stream: TcpStream, secret: &str) -> Result<StreamOwned<ClientConnection, TcpStream>> {
    let config = daemon::tls::client_config(&context.cluster.folder.join(format!("{secret}.ca")), None)?;
    Ok(StreamOwned::new(ClientConnection::new(config, HOST.try_into()?)?, stream))
}
