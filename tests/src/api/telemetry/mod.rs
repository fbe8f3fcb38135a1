//! The groups that the API server answers by asking the nodes, with kubectl, Helm and upstream's controller manager as
//! clients. The nodes are stand-ins, whose addresses need a network namespace, and so root.

mod node;

use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use bytes::Bytes;
use http::Method;
use jiff::{SignedDuration, Timestamp};
use nix::sched::{CloneFlags, unshare};
use pki::{Ca, IssueRequest, Usage};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use self::node::Node;
use super::session::{Server, Session};
use super::{helm, shell};
use crate::runner;
use crate::support::packages;
use crate::support::stack::{Component, Stack};

const ARGUMENTS: [&str; 5] = [
    "--metrics-apis=true",
    "--telemetry-api=true",
    "--kubelet-certificate-authority={folder}/nodes.crt",
    "--kubelet-client-certificate={folder}/asker.pem",
    "--kubelet-client-key={folder}/asker.pem",
];
/// The nodes' addresses are local, but belong to no interface: the API server would not dial its own.
const NETWORK: &str = "ip link set lo up && ip route add local 198.51.100.0/24 dev lo";
const CONTROLLERS: &str = "--controllers=clusterrole-aggregation-controller,garbage-collector-controller,\
    horizontal-pod-autoscaler-controller,namespace-controller,resourcequota-controller";
/// Repeats its arguments as a command until that succeeds. Neither discovery nor rights can be watched.
const EVENTUALLY: &str = r#"for _ in $(seq 300); do sh -c "$*" >last 2>&1 && exit; sleep 0.2; done; cat last; exit 1"#;
const LONG_AGO: &str = "2020-01-01T00:00:00Z";
const TIMEOUT: Duration = Duration::from_secs(60);

pub async fn run(outside: Stack) -> Result<()> {
    let Some(helm) = packages::programs(&[helm::HELM])? else { return Ok(()) };
    let Some(upstream) = packages::programs(packages::KUBERNETES)? else { return Ok(()) };
    let programs = outside.components.clone();
    drop(outside);
    // The threads and processes that this thread starts inherit its namespace.
    let inside = std::thread::spawn(move || {
        unshare(CloneFlags::CLONE_NEWNET).context("a network namespace needs root")?;
        shell::run_in(Path::new("/"), &format!("$ {NETWORK}"), &[])?;
        runner::block_on(check(&programs, &upstream, &helm))
    });
    tokio::task::block_in_place(|| inside.join()).map_err(|_| anyhow!("the check panicked"))?
}

async fn check(programs: &Path, upstream: &Path, helm: &Path) -> Result<()> {
    let ca = Ca::generate("nodes")?;
    let asker = identity(&ca, "kube-apiserver-kubelet-client", None)?;
    let files = [("nodes.crt", ca.cert_pem()), ("asker.pem", &asker), ("eventually", EVENTUALLY)];
    let mut stack = Stack::start_api(programs, &ARGUMENTS.map(str::to_owned), &files).await?;
    upstream.clone_into(&mut stack.components);
    stack.start_component_with(
        Component::ControllerManager,
        &[CONTROLLERS, "--horizontal-pod-autoscaler-sync-period=2s"],
    )?;
    let api = Server { address: stack.api_address(), tls: stack.tls_of("root", &["system:masters"])? };
    let mut admin = api.open().await?;
    create_pods(&mut admin).await?;
    let epoch = Timestamp::now() + SignedDuration::from_secs(10);
    let nodes = ["n1", "n2"].map(|name| Arc::new(Node { name, epoch, usage_requests: 0.into() }));
    let mut tasks = JoinSet::new();
    for (number, node) in (1..).zip(&nodes) {
        let listener = add_node(&mut admin, node.name, number, "True").await?;
        stack.write(node.name, &identity(&ca, &format!("system:node:{}", node.name), Some(address(number)))?)?;
        let (certificate, clients) = (stack.path(node.name), stack.path("nodes.crt"));
        let required = daemon::tls::ClientAuth::Required;
        let tls = daemon::tls::server_config(&certificate, &certificate, Some(&clients), required, &[])?;
        tasks.spawn(node::serve(listener, tls.into(), node.clone()));
    }
    shell::run(&stack, include_str!("session.txt"), None)?;
    shared_usage(&mut admin, &nodes[0]).await.context("the cache of usage")?;
    let alice = Server { address: stack.api_address(), tls: stack.tls_of("alice", &[])? };
    few_streams(&alice, &api).await.context("the seats of a tenant")?;
    // Nothing accepts their connections, as when the process is frozen.
    let _hanging = [add_node(&mut admin, "hung", 3, "True").await?, add_node(&mut admin, "down", 4, "False").await?];
    shell::run(&stack, include_str!("faults.txt"), Some(helm))
}

fn address(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(198, 51, 100, number)
}

/// Issues a certificate with its key: a server's if it has an address.
fn identity(ca: &Ca, name: &str, address: Option<Ipv4Addr>) -> Result<String> {
    let issued = ca.issue(IssueRequest {
        common_name: name.into(),
        ips: address.into_iter().map(Into::into).collect(),
        usage: if address.is_some() { Usage::Server } else { Usage::Client },
        valid_for_days: 2,
        ..IssueRequest::default()
    })?;
    Ok(issued.cert_pem + &issued.key_pem)
}

async fn add_node(admin: &mut Session, name: &str, number: u8, ready: &str) -> Result<TcpListener> {
    let listener = TcpListener::bind((address(number), telemetry_api::PORT)).await?;
    let status = json!({"addresses": [{"type": "InternalIP", "address": address(number)}],
        "conditions": [{"type": "Ready", "status": ready}], "allocatable": {"cpu": "1", "memory": "1Gi"}});
    admin
        .create("/api/v1/nodes", &json!({"metadata": {"name": name, "labels": {"name": name}}, "status": status}))
        .await?;
    Ok(listener)
}

async fn create_pods(admin: &mut Session) -> Result<()> {
    const PODS: &str = "/api/v1/namespaces/shop/pods";
    for namespace in ["shop", "bank"] {
        admin.create("/api/v1/namespaces", &json!({"metadata": {"name": namespace}})).await?;
    }
    admin.create("/api/v1/namespaces/shop/serviceaccounts", &json!({"metadata": {"name": "default"}})).await?;
    let running = |name: &str| -> Value {
        json!([{"name": name, "image": "i", "imageID": "", "ready": true, "restartCount": 0,
            "state": {"running": {"startedAt": LONG_AGO}}}])
    };
    let status = json!({"status": {"phase": "Running", "startTime": LONG_AGO,
        "conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": LONG_AGO}],
        "containerStatuses": running("main"), "initContainerStatuses": running("sidecar")}});
    for (name, app, node) in
        [("web-1", "web", "n1"), ("web-2", "web", "n2"), ("half", "x", "n1"), ("lost", "x", "hung")]
    {
        let spec = json!({"nodeName": node, "containers": [{"name": "main", "image": "i"}],
            "initContainers": [{"name": "sidecar", "image": "i", "restartPolicy": "Always"}],
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]});
        admin.create(PODS, &json!({"metadata": {"name": name, "labels": {"app": app}}, "spec": spec})).await?;
        let (path, patch) = (format!("{PODS}/{name}/status"), status.to_string().into());
        let reply = admin.request(Method::PATCH, &path, "application/merge-patch+json", patch).await?;
        ensure!(reply.status == 200, "PATCH {path}: {}", reply.json());
    }
    Ok(())
}

/// Many requests cost a node one question a second. They ask for protobuf first, as Go's clients do.
async fn shared_usage(admin: &mut Session, node: &Node) -> Result<()> {
    let accept = [("accept", "application/vnd.kubernetes.protobuf, */*")];
    let (start, before) = (Instant::now(), node.usage_requests.load(Ordering::Relaxed));
    for _ in 0..50 {
        let path = "/apis/metrics.k8s.io/v1beta1/namespaces/shop/pods/web-1";
        let reply = admin.request_with(Method::GET, path, &accept, Bytes::new()).await?;
        ensure!(reply.json()["kind"] == "PodMetrics", "{} {:?}", reply.status, reply.body);
    }
    let asked = node.usage_requests.load(Ordering::Relaxed) - before;
    ensure!(asked as u64 <= start.elapsed().as_secs() + 2, "asked {asked} times in {:?}", start.elapsed());
    Ok(())
}

/// A namespace has few streams, takes none of an administrator's, and gets its own back when their clients leave.
async fn few_streams(tenant: &Server, admin: &Server) -> Result<()> {
    let follow = async |api: &Server, namespace: &str| {
        let path = format!("/apis/telemetry.corten.dev/v1/namespaces/{namespace}/logs?follow=true&contains=endless");
        api.open().await?.send(Method::GET, &path, &[], Bytes::new()).await
    };
    let mut streams = Vec::new();
    for _ in 0..9 {
        streams.push(follow(tenant, "shop").await?);
    }
    streams.push(follow(admin, "shop").await?);
    let statuses: Vec<u16> = streams.iter().map(|stream| stream.status().as_u16()).collect();
    ensure!(statuses[7..] == [200, 429, 200], "{statuses:?}");
    drop(streams);
    let start = Instant::now();
    while follow(tenant, "shop").await?.status() != 200 {
        ensure!(start.elapsed() < TIMEOUT, "the seats stay taken");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}
