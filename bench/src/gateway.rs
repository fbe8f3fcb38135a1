//! Compares the HTTP throughput of Corten's gateway with that of Debian's nginx, in requests per second of the proxy's
//! CPU time.
//!
//! Both proxies run in the network namespace of a `Lab`, a test network that also has an API server.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use client::Resource;
use client::resource::SERVICES;
use futures_util::future::try_join_all;
use serde_json::json;
use tests::support::nginx::Nginx;
use tests::support::packages;
use tests::support::proxy_lab::{Family, Lab, NAMESPACE, NODE_ADDRESS, Proxy, TARGET_PORT, endpoints};
use tests::support::stack::applet;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

const INGRESSES: Resource = Resource::new("networking.k8s.io", "v1", "ingresses", "Ingress", true);
/// The gateway should reach at least this multiple of nginx's throughput.
const TARGET: f64 = 1.3;
const CONNECTIONS: usize = 64;
const BODY_SIZE: usize = 1024;
const REQUEST: &[u8] = b"GET /shop/items?page=2 HTTP/1.1\r\nHost: shop.example\r\nUser-Agent: benchmark/1.0\r\n\
    Accept: */*\r\nAccept-Encoding: gzip\r\n\r\n";

pub fn run(corten: &Path, rounds: usize, requests: usize) -> Result<()> {
    // Download nginx first, because the test network cannot reach a package mirror.
    packages::debian("nginx")?;
    Lab::run(|lab| lab.runtime.block_on(compare(lab, corten, rounds, requests)))
}

async fn compare(lab: &Lab, corten: &Path, rounds: usize, requests: usize) -> Result<()> {
    // The backend listens on the node's address, because the gateway refuses endpoints on loopback.
    let ip = NODE_ADDRESS.address(Family::IPv4);
    let listener = TcpListener::bind((ip, TARGET_PORT)).await?;
    let backend = listener.local_addr()?;
    let gateway_address = SocketAddr::from((ip, 61080));
    let nginx_address = SocketAddr::from((ip, 61081));
    tokio::spawn(serve(listener));
    let gateway = gateway(lab, corten, gateway_address).await?;
    let nginx = nginx(nginx_address, backend)?;
    // Each proxy's name, its address, and the /proc directory from which its CPU time is read.
    let proxies = [
        ("gateway", gateway_address, thread(gateway.0.id(), "gateway-proxy")?),
        ("nginx", nginx_address, format!("/proc/{}", nginx.process.id()).into()),
    ];
    let mut ratios = Vec::new();
    for round in 1..=rounds {
        let mut rates = Vec::new();
        for (name, address, task) in &proxies {
            let rate = measure(*address, task, requests).await.context(*name)?;
            println!("round {round}  {name:<8} {rate:8.0} requests per second of processor time");
            rates.push(rate);
        }
        if let [gateway_rate, nginx_rate] = rates[..] {
            ratios.push(gateway_rate / nginx_rate);
        }
    }
    // Report the median of all rounds.
    ratios.sort_by(f64::total_cmp);
    if let Some(ratio) = ratios.get(ratios.len() / 2) {
        println!("gateway / nginx: {ratio:.2}   target {TARGET}");
    }
    Ok(())
}

/// Starts a gateway with one Ingress, and waits until it listens.
async fn gateway(lab: &Lab, corten: &Path, listen: SocketAddr) -> Result<Proxy> {
    let slices = [(Family::IPv4, endpoints(&[NODE_ADDRESS], Family::IPv4))];
    lab.create_service("shop", json!({}), &["TCP"], &slices).await?;
    let backend = json!({"service": {"name": "shop", "port": {"number": 80}}});
    let paths = json!([{"path": "/", "pathType": "Prefix", "backend": backend}]);
    let ingress = json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": "shop"},
        "spec": {"ingressClassName": "corten", "rules": [{"host": "shop.example", "http": {"paths": paths}}]}});
    lab.client.create(INGRESSES, NAMESPACE, &ingress).await?;
    // The gateway listens on this Service's target port. In a cluster, the elected gateway leader creates the Service.
    let frontend = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "gateway-ingress"},
        "spec": {"ports": [{"port": 80, "targetPort": listen.port()}]}});
    lab.client.create(SERVICES, Some("kube-system"), &frontend).await?;
    let mut command = applet(corten, "gateway");
    command.args(["--proxy-only", "--worker-threads=1", "--kubeconfig"]).arg(lab.stack.path("admin.conf"));
    let gateway = Proxy(command.spawn().with_context(|| corten.display().to_string())?);
    connect(listen).await.context("the gateway does not listen")?;
    Ok(gateway)
}

/// Finds the directory in /proc of a process's thread.
fn thread(pid: u32, name: &str) -> Result<PathBuf> {
    let mut tasks = std::fs::read_dir(format!("/proc/{pid}/task"))?.flatten().map(|entry| entry.path());
    let is_named = |task: &PathBuf| std::fs::read_to_string(task.join("comm")).is_ok_and(|comm| comm.trim() == name);
    tasks.find(is_named).with_context(|| format!("no thread {name}"))
}

/// Starts nginx as a reverse proxy that keeps its connections open and sets the usual forwarding headers.
fn nginx(listen: SocketAddr, backend: SocketAddr) -> Result<Nginx> {
    let config = format!(
        "keepalive_requests 100000000;
        upstream shop {{ server {backend}; keepalive 256; keepalive_requests 100000000; }}
        server {{
            listen {listen}; server_name shop.example;
            location / {{
                proxy_pass http://shop; proxy_http_version 1.1; proxy_set_header Connection '';
                proxy_set_header Host $http_host; proxy_set_header X-Forwarded-Host $http_host;
                proxy_set_header X-Forwarded-For $remote_addr; proxy_set_header X-Forwarded-Port 80;
                proxy_set_header X-Forwarded-Proto $scheme; proxy_set_header X-Forwarded-Scheme $scheme;
                proxy_set_header X-Scheme $scheme; proxy_set_header X-Real-IP $remote_addr;
                proxy_set_header X-Request-ID $request_id;
            }}
        }}"
    );
    Nginx::start(None, &config)
}

/// Returns the requests per second of CPU time. `task` is the /proc directory of the thread or process to measure. Each
/// connection is warmed up with a few requests first.
async fn measure(address: SocketAddr, task: &Path, requests: usize) -> Result<f64> {
    let cpu_seconds = || -> Result<f64> {
        // The first field of `schedstat` is the CPU time in nanoseconds.
        let text = std::fs::read_to_string(task.join("schedstat"))?;
        Ok(text.split(' ').next().unwrap_or_default().parse::<f64>()? / 1e9)
    };
    let warm = |_| async { send_requests(connect(address).await?, 5).await };
    let streams = try_join_all((0..CONNECTIONS).map(warm)).await?;
    let each = requests.div_ceil(CONNECTIONS);
    let before = cpu_seconds()?;
    let clients = streams.into_iter().map(|stream| tokio::spawn(send_requests(stream, each)));
    for outcome in try_join_all(clients).await? {
        outcome?;
    }
    Ok(f64::from(u32::try_from(each * CONNECTIONS)?) / (cpu_seconds()? - before))
}

/// Connects, waiting for a proxy that is still starting.
async fn connect(address: SocketAddr) -> Result<TcpStream> {
    let deadline = Instant::now() + Duration::from_secs(30);
    loop {
        match TcpStream::connect(address).await {
            Err(_) if Instant::now() < deadline => tokio::time::sleep(Duration::from_millis(20)).await,
            outcome => return Ok(outcome?),
        }
    }
}

/// Sends `requests` requests one after another on a keep-alive connection, and checks each response.
async fn send_requests(mut stream: TcpStream, requests: usize) -> Result<TcpStream> {
    let mut response = Vec::with_capacity(4096);
    for _ in 0..requests {
        stream.write_all(REQUEST).await?;
        response.clear();
        while !response.ends_with(b"END") {
            let is_good = stream.read_buf(&mut response).await? > 0 && response.starts_with(b"HTTP/1.1 200");
            ensure!(is_good, "unexpected response: {}", String::from_utf8_lossy(&response));
        }
    }
    Ok(stream)
}

/// Runs the HTTP backend. Each response body ends in `END`, so that clients need not parse HTTP.
async fn serve(listener: TcpListener) {
    while let Ok((mut stream, _)) = listener.accept().await {
        let response = format!(
            "HTTP/1.1 200 OK\r\nServer: backend\r\nDate: Thu, 01 Jan 2026 00:00:00 GMT\r\nContent-Type: text/plain\r\n\
            Cache-Control: no-store\r\nContent-Length: {BODY_SIZE}\r\n\r\n{:>BODY_SIZE$}",
            "END"
        );
        tokio::spawn(async move {
            let mut request = Vec::with_capacity(4096);
            while stream.read_buf(&mut request).await.is_ok_and(|read| read > 0) {
                if request.ends_with(b"\r\n\r\n") && stream.write_all(response.as_bytes()).await.is_ok() {
                    request.clear();
                }
            }
        });
    }
}
