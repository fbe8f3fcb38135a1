//! Measures the time from a request that changes a NetworkPolicy to the first packet that the change allows, and the
//! memory of the pod-network service, which enforces policies. One real node runs in Linux namespaces. The pods of
//! other nodes exist only as API objects.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use client::resource::{NODES, PODS};
use client::{Client, Patch, Resource};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use qemu::{DriverName, Hardware, down, up};
use serde_json::{Value, json};
use tests::context::{Context, TIMEOUT};
use tests::report::{line, report_memory};
use tokio::net::UdpSocket;
use tokio::runtime::Runtime;
use tokio::time::timeout;

const CLUSTER: &str = "policybench";
const POLICIES: Resource = Resource::new("networking.k8s.io", "v1", "networkpolicies", "NetworkPolicy", true);
const DEFAULT: Option<&str> = Some("default");
const TARGET_MILLISECONDS: f64 = 50.0;
const TARGET_MEMORY_MB: f64 = 10.0;
/// Host ports of the measured pod. Each policy change allows one of these ports and blocks the other.
const PORTS: [u16; 2] = [7000, 7001];
/// A port that stays silent for this long counts as closed.
const SILENCE: Duration = Duration::from_millis(100);

pub fn run(runtime: &Runtime, pods: usize, policies: usize, changes: u16) -> Result<()> {
    let artifacts = crate::program::image(&Hardware::default())?;
    down::down(CLUSTER)?;
    let context = Context { cluster: up::configure(CLUSTER, DriverName::Namespace, 1, &artifacts)?, artifacts };
    let measure = || {
        up::boot(&context.cluster, &context.artifacts, Instant::now())?;
        context.prepare()?;
        context.eventually("a pod that is admitted", || context.apply(&server().to_string()).map(drop))?;
        context.kubectl("wait --for=condition=Ready pod/server --timeout=120s")?;
        let client = runtime.block_on(async { Client::from_kubeconfig(&context.cluster.kubeconfig()) })?;
        runtime.block_on(add_pods(&client, pods))?;
        report_memory(&context, "pod-network", "without policies", TARGET_MEMORY_MB)?;
        let mut times = runtime.block_on(change_policy(&context, &client, policies, changes))?;
        times.sort_unstable();
        println!("{changes} changes of a policy beside {policies} others, at {pods} pods");
        for percent in [50, 99] {
            let time = times[(times.len() - 1) * percent / 100].as_secs_f64() * 1e3;
            line(&format!("in force after, p{percent}, ms"), time, TARGET_MILLISECONDS);
        }
        report_memory(&context, "pod-network", "with policies", TARGET_MEMORY_MB)
    };
    let outcome = measure();
    down::down(CLUSTER)?;
    outcome
}

/// Builds the measured pod, which answers UDP datagrams on both [`PORTS`].
fn server() -> Value {
    let ports = PORTS.map(|port| json!({"containerPort": port, "hostPort": port, "protocol": "UDP"}));
    let args = ["listen".to_owned(), format!("udp:{}", PORTS[0]), format!("udp:{}", PORTS[1])];
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "server", "labels": {"app": "server"}},
        "spec": {"containers": [{"name": "main", "image": "corten.local/test-web:v1", "args": args, "ports": ports}]}})
}

/// Creates pod objects for 50 applications and marks them as running, on a Node that exists only in the API.
async fn add_pods(client: &Client, pods: usize) -> Result<()> {
    client.create(NODES, None, &json!({"metadata": {"name": "far"}})).await?;
    let add = |index: usize| async move {
        let name = format!("app-{}-{index}", index % 50);
        let labels =
            json!({"app": format!("app-{}", index % 50), "tier": "backend", "pod-template-hash": "5d8f7c9b6d"});
        let container = json!({"name": "main", "image": "none", "ports": [{"name": "http", "containerPort": 8080}]});
        let spec = json!({"nodeName": "far", "containers": [container]});
        client.create(PODS, DEFAULT, &json!({"metadata": {"name": name, "labels": labels}, "spec": spec})).await?;
        let ip = Ipv4Addr::from(u32::from(Ipv4Addr::new(10, 244, 64, 0)) + u32::try_from(index)?);
        let status = json!({"status": {"phase": "Running", "podIP": ip, "podIPs": [{"ip": ip}]}});
        client.patch(PODS, DEFAULT, &name, Some("status"), &Patch::Merge(status)).await?;
        anyhow::Ok(())
    };
    stream::iter(0..pods).map(add).buffer_unordered(8).try_collect().await
}

fn policy(name: &str, peers: &Value, port: u16) -> Value {
    let rule = json!({"from": peers, "ports": [{"protocol": "UDP", "port": port}]});
    json!({"metadata": {"name": name}, "spec": {"podSelector": {"matchLabels": {"app": "server"}}, "ingress": [rule]}})
}

/// Creates `others` additional policies, and then changes the measured policy `changes` times. Returns the time from
/// each update request until the newly allowed port answers.
async fn change_policy(context: &Context, client: &Client, others: usize, changes: u16) -> Result<Vec<Duration>> {
    for index in 0..others {
        let peers = json!([{"podSelector": {"matchLabels": {"app": format!("app-{index}")}}}]);
        client.create(POLICIES, DEFAULT, &policy(&format!("other-{index}"), &peers, 80)).await?;
    }
    // At first, the measured policy allows only port 80, so both measured ports are blocked.
    client.create(POLICIES, DEFAULT, &policy("measured", &json!([]), 80)).await?;
    let address = |change: u16| SocketAddr::from((context.node().address, PORTS[usize::from(change % 2)]));
    let mut times = Vec::new();
    for change in 0..changes {
        // Wait until the port is blocked, so that the next answer proves that the change has taken effect.
        let closed = async {
            while timeout(SILENCE, first_answer(socket(context, address(change))?)).await.is_ok() {}
            anyhow::Ok(())
        };
        timeout(TIMEOUT, closed).await.context("the port stays open")??;
        // Use a new selector that matches every pod, so that the node has to fill a new nftables set with the addresses
        // of all pods.
        let everybody = json!({"matchExpressions": [{"key": format!("absent-{change}"), "operator": "DoesNotExist"}]});
        // The `ipBlock` admits the probes, which come from the LAN and not from a pod.
        let peers = json!([{"podSelector": everybody}, {"ipBlock": {"cidr": "10.5.0.0/24"}}]);
        let changed = policy("measured", &peers, address(change).port());
        let socket = socket(context, address(change))?;
        let start = Instant::now();
        let answered = async { timeout(TIMEOUT, first_answer(socket)).await.map(|()| start.elapsed()) };
        let (updated, time) = tokio::join!(client.update(POLICIES, DEFAULT, "measured", &changed), answered);
        updated?;
        times.push(time.context("the port stays closed")?);
    }
    Ok(times)
}

/// Opens a UDP socket to `server` in the network namespace of the LAN that connects the nodes.
fn socket(context: &Context, server: SocketAddr) -> Result<UdpSocket> {
    let segment = context.cluster.folder.join("segment.ns");
    let socket = linux::netns::run_in(&segment, || std::net::UdpSocket::bind("0.0.0.0:0"))??;
    socket.connect(server)?;
    socket.set_nonblocking(true)?;
    Ok(UdpSocket::from_std(socket)?)
}

/// Sends a datagram every millisecond until one is answered.
async fn first_answer(socket: UdpSocket) {
    loop {
        let _ = socket.send(b"?").await;
        if let Ok(Ok(_)) = timeout(Duration::from_millis(1), socket.recv(&mut [0; 64])).await {
            return;
        }
    }
}
