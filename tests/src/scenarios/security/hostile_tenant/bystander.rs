//! What the other tenant and the administrator see.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use qemu::drivers::namespace;
use serde_json::{Value, json};

use super::objects::POLICIES;
use super::tenant::Tenant;
use crate::context::Context;

/// The node ports of the other tenant's site, of its new pod, and of the hostile tenant's pods.
pub const SITE: u16 = 30080;
pub const NEW: u16 = 30081;
pub const TARGET: u16 = 30082;
/// The time without an answer after which a connection counts as dropped.
pub const SILENCE: Duration = Duration::from_secs(1);
const MACHINE_MEMORY: u64 = 2_000_000_000;

pub fn node_port(context: &Context, port: u16) -> SocketAddrV4 {
    SocketAddrV4::new(context.node().address, port)
}

/// The gateway has the first address of the pool.
pub fn gateway(context: &Context) -> SocketAddrV4 {
    let [a, b, c, _] = context.node().address.octets();
    SocketAddrV4::new(Ipv4Addr::new(a, b, c, 200), 80)
}

/// Fetches a page from outside the cluster.
pub fn get(context: &Context, address: SocketAddrV4, timeout: Duration) -> Result<()> {
    let connect = |address: SocketAddr| TcpStream::connect_timeout(&address, timeout);
    let mut stream = match context.cluster.forwards.iter().find(|(_, target)| *target == address) {
        Some((port, _)) => connect((Ipv4Addr::LOCALHOST, *port).into())?,
        None => linux::netns::run_in(&namespace::segment(&context.cluster), || connect(address.into()))??,
    };
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(b"GET / HTTP/1.1\r\nHost: site.example\r\nConnection: close\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    ensure!(response.split(' ').nth(1) == Some("200"), "{address} answered {response:?}");
    Ok(())
}

/// Waits until a node port is silent. Returns the start of the first request without an answer.
pub fn until_silent(context: &Context, port: u16) -> Result<Instant> {
    let mut asked = Instant::now();
    context.eventually("silence", || {
        asked = Instant::now();
        ensure!(get(context, node_port(context, port), SILENCE).is_err(), "port {port} answers");
        Ok(())
    })?;
    Ok(asked)
}

pub fn site_answers(context: &Context, timeout: Duration) -> Result<()> {
    get(context, gateway(context), timeout).context("the site, through the gateway")?;
    get(context, node_port(context, SITE), timeout).context("the site, through its Service")
}

/// Measures the times until a new pod answers through its Service, and until a new policy silences it.
pub fn pod_and_policy(context: &Context, tenant: &Tenant) -> Result<[Duration; 2]> {
    let node = &context.cluster.nodes.last().context("a node")?.name;
    let start = Instant::now();
    tenant.serve("new", node)?;
    context.eventually("the new pod", || get(context, node_port(context, NEW), SILENCE))?;
    let served = Instant::now();
    tenant.create(POLICIES, "deny", json!({"spec": {"podSelector": {"matchLabels": {"app": "new"}}}}))?;
    let denied = until_silent(context, NEW)?;
    context.kubectl(&format!("delete -n other networkpolicy/deny pod/new-{node}"))?;
    Ok([served - start, denied - served])
}

/// Asks both APIs of every machine, and checks the services' memory. Returns their processes.
pub fn machines(context: &Context) -> Result<Vec<String>> {
    let mut processes = Vec::new();
    for node in &context.cluster.nodes {
        context.kubectl(&format!("get --raw /api/v1/nodes/{}/proxy/healthz", node.name))?;
        let services: Vec<Value> = serde_json::from_str(&context.cortenctl_on(node, &["services", "-o", "json"])?)?;
        processes.extend(services.iter().map(|row| format!("{} {}", row["service"], row["pid"])));
        for (name, bytes) in context.resident_memory(node)? {
            let spec = node_services::SERVICES.iter().find(|spec| spec.name.get(..15).unwrap_or(spec.name) == name);
            let machine = node_services::sizing::Capacity { cores: 2, memory: MACHINE_MEMORY };
            let Some(limit) = spec.and_then(|spec| spec.size(machine, Default::default()).memory_limit) else {
                continue;
            };
            ensure!(bytes < limit, "a machine with 2 GB would have killed {name} at {} MiB", bytes >> 20);
        }
    }
    Ok(processes)
}
