//! The gateway, which serves Ingresses and Gateway API on every node of a cluster that enables it.
//!
//! This crate owns the path of HTTP, gRPC and TLS traffic from a load balancer's address to a Service's endpoints, and
//! the status of the objects that describe that path. The gateway must never connect to anything but the endpoints that
//! a route may refer to and the route's authentication server, and must never write to the API on a worker node.
//!
//! Start reading at [`compile`], a pure function from the objects in [`caches`] to the routing table ([`model`]) that
//! [`proxy`] serves. [`leader`] writes statuses and maintains the Services that lead to the nodes.

mod caches;
mod cluster;
mod compile;
mod frontend;
mod leader;
mod model;
mod proxy;
#[cfg(test)]
mod tests;

use std::net::Ipv6Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Parser;
use client::Client;
use daemon::{Outcome, Running, Shutdown, task};
use tokio::sync::watch;

use caches::Caches;
use cluster::Cluster;
use leader::Work;
use proxy::{Proxy, Settings};

/// How long a stopping gateway still accepts connections, while the load balancer switches to other nodes.
const HANDOVER: Duration = Duration::from_secs(2);
/// How long a stopping gateway then waits for requests in flight.
const DRAIN: Duration = Duration::from_secs(10);
/// How long a new routing table waits for the Secrets that it refers to. Without a limit, an object that keeps naming
/// new Secrets would block all changes.
const SECRET_LOAD_TIMEOUT: Duration = Duration::from_secs(1);
/// Replaces [`SECRET_LOAD_TIMEOUT`] for the first routing table. It can be longer, since this node gets no clients
/// until it serves a table.
const FIRST_SECRET_LOAD_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves Ingresses and Gateway API on this node.
#[derive(Debug, Parser)]
#[command(name = "gateway")]
struct Config {
    /// Path to the kubeconfig file for connecting to the API server.
    #[arg(long)]
    kubeconfig: PathBuf,
    /// Only forward traffic, and never write statuses or Services. Used on worker nodes.
    #[arg(long)]
    proxy_only: bool,
    /// Give each host name of Ingresses to the namespace that has claimed it first.
    #[arg(long)]
    host_ownership: bool,
    /// Delete the gateway's Services and exit. Nothing is deleted if another control-plane node still runs a gateway.
    #[arg(long, conflicts_with = "proxy_only")]
    cleanup: bool,
}

/// Runs until `shutdown`.
///
/// # Errors
/// Invalid flags, an unusable kubeconfig, or the end of the proxy's thread.
pub fn run(args: Vec<String>, shutdown: Shutdown) -> Running {
    Box::pin(run_process(args, shutdown))
}

async fn run_process(args: Vec<String>, shutdown: Shutdown) -> Outcome {
    let config = Config::try_parse_from(args)?;
    let client = Client::from_kubeconfig(&config.kubeconfig)?;
    if config.cleanup {
        return leader::cleanup::run(&client).await;
    }
    let proxy = Proxy::start(Settings::new(Ipv6Addr::UNSPECIFIED.into()))?;
    let (publish, work) = watch::channel(None);
    // The leader task has its own shutdown signal, so that it keeps working during the handover.
    let (resign, resigned) = Shutdown::pair();
    let leading = if config.proxy_only {
        None
    } else {
        Some(tokio::spawn(task::lasting("leader", leader::run(client.clone(), work, resigned))))
    };
    let stopping = async {
        shutdown.wait().await;
        // Tell the elected leader to stop directing clients to this node.
        proxy.withdraw();
        tokio::time::sleep(HANDOVER).await;
        resign.trigger();
        proxy.close();
        let _ = tokio::time::timeout(DRAIN, proxy.ended()).await;
    };
    tokio::select! {
        biased;
        () = stopping => {}
        () = proxy.ended() => return Err("the proxy's thread has ended".into()),
        () = follow(client, config, &proxy, publish) => {}
    }
    if let Some(leading) = leading {
        leading.await?;
    }
    Ok(())
}

/// Compiles a routing table after each relevant change in the cluster, and passes it to the proxy and the leader.
async fn follow(client: Client, config: Config, proxy: &Proxy, publish: watch::Sender<Option<Work>>) {
    let mut caches = Caches::start(client, config.kubeconfig).await;
    let mut memos = compile::Memos::default();
    let mut secrets_deadline = Some(Instant::now() + FIRST_SECRET_LOAD_TIMEOUT);
    loop {
        let started = Instant::now();
        let now = jiff::Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
        let compiled = Arc::new(compile::compile(&caches, config.host_ownership, &now, &mut memos));
        let spent = started.elapsed();
        // If the table refers to new Secrets, load them and compile again before serving the table. This way, a
        // listener that switches to another Secret is never without a certificate.
        let deadline = *secrets_deadline.get_or_insert(Instant::now() + SECRET_LOAD_TIMEOUT);
        let watches_changed = caches.watch_referents(&compiled.references, &compiled.budgets, deadline.into()).await;
        // Once a compilation has started after the deadline, its table is served even if Secrets are missing.
        if watches_changed && started < deadline {
            continue;
        }
        secrets_deadline = None;
        proxy.serve(Arc::clone(&compiled.table)).await;
        // If our GatewayClass is missing, this is the API version in which the leader must create it.
        let has_class = caches.get("GatewayClass", "", cluster::CLASS).is_some();
        let missing_class = if has_class { None } else { caches.class_version() };
        // Give the leader no work while a cache is incomplete. It would treat the missing objects as deleted.
        let work = Work { compiled: Arc::clone(&compiled), missing_class };
        publish.send_replace(if caches.is_complete() { Some(work) } else { None });
        // Limit compilation to a quarter of the time, so that rapid changes leave most of the CPU to the proxy.
        tokio::time::sleep(spent * 3).await;
        caches.changed(&compiled.services).await;
    }
}
