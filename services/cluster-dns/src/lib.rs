//! Cluster DNS, which runs on every node. Resolves Service and pod names and the administrator's own records, and
//! forwards and caches all others.
//!
//! Owns the cluster zone of the Kubernetes DNS specification 1.1.0 and the ConfigMap `kube-system/cluster-dns`. Must
//! never start a task or wait for a query that the zone or the cache can answer. Start reading at [`resolver`], which
//! joins the pure parts ([`wire`], [`answer`], [`cache`], [`settings`]) with [`server`], [`forward`] and [`sync`].
//!
//! The cluster DNS addresses are on every node's loopback interface, so queries for cluster names never leave the node.
//! The Service `kube-system/kube-dns` reserves them and is labelled so that kube-proxy ignores it. Administrators who
//! run their own DNS servers give that Service a selector.

mod address;
mod answer;
mod cache;
mod forward;
mod metrics;
mod objects;
mod quota;
mod records;
mod resolver;
mod server;
mod settings;
mod sync;
#[cfg(test)]
mod testing;
mod wire;
mod zone;

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use clap::Parser;
use client::Client;
use daemon::{Outcome, Running, Shutdown, task};
use tracing::info;

use forward::Forwarder;
use resolver::Resolver;
use zone::Zone;

/// Serves cluster DNS to the pods on this node.
#[derive(Debug, Parser)]
#[command(name = "cluster-dns")]
struct Config {
    /// Path to the kubeconfig file for connecting to the API server.
    #[arg(long)]
    kubeconfig: PathBuf,
    /// DNS domain of the cluster.
    #[arg(long, default_value = "cluster.local")]
    cluster_domain: String,
    /// IP addresses to serve on, one for each family. They are added to the node's loopback interface.
    #[arg(long, required = true, value_delimiter = ',')]
    cluster_ip: Vec<IpAddr>,
    /// Port to serve on, over UDP and TCP.
    #[arg(long, default_value_t = wire::PORT)]
    dns_port: u16,
    /// Path to the resolver configuration that lists the upstream nameservers.
    #[arg(long, default_value = "/etc/resolv.conf")]
    resolv_conf: PathBuf,
    /// IP address and port on which to serve /metrics.
    #[arg(long, default_value = "127.0.0.1:9153")]
    metrics_bind_address: SocketAddr,
    /// Path to the copy of the last valid ConfigMap, which applies after a restart.
    #[arg(long, default_value = "/var/lib/cluster-dns/config.json")]
    checkpoint: PathBuf,
}

/// Runs until `shutdown`.
///
/// # Errors
/// Invalid flags, an unusable kubeconfig, or an address that cannot be bound.
pub fn run(args: Vec<String>, shutdown: Shutdown) -> Running {
    Box::pin(run_process(args, shutdown))
}

async fn run_process(args: Vec<String>, shutdown: Shutdown) -> Outcome {
    let config = Config::try_parse_from(args)?;
    let client = Client::from_kubeconfig(&config.kubeconfig)?.with_watch_proxy();
    let zone = Zone::new(&config.cluster_domain, &config.cluster_ip).ok_or("--cluster-domain is not a DNS name")?;
    let addresses: Vec<_> = config.cluster_ip.iter().map(|ip| SocketAddr::new(*ip, config.dns_port)).collect();
    let server = settings::Identity { domain: zone.domain().to_owned(), addresses: addresses.clone() };
    let resolver = Resolver::new(zone, Forwarder::new(&config.resolv_conf, addresses.clone()));
    let mut configurator = sync::Configurator::new(Arc::clone(&resolver), server, config.checkpoint);
    configurator.restore();
    tokio::spawn(task::lasting("settings", configurator.follow(client.clone())));
    tokio::spawn(task::lasting("zone", sync::follow_zone(client, Arc::clone(&resolver))));
    let observed = Arc::clone(&resolver);
    tokio::spawn(task::lasting(
        "metrics",
        daemon::http::serve_metrics(config.metrics_bind_address, move || observed.metrics()),
    ));
    for mut address in addresses {
        if !address.ip().is_loopback() {
            address::add_to_loopback(address).await?;
            tokio::spawn(task::lasting("port translation", address::translate_port(address)));
            address.set_port(address::SOCKET_PORT);
        }
        tokio::spawn(task::lasting("server", server::Sockets::bind(address).await?.serve(Arc::clone(&resolver))));
        info!(%address, zone = config.cluster_domain, "serving");
    }
    shutdown.wait().await;
    Ok(())
}
