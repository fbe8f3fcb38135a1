//! Cluster DNS, which runs on every node. Resolves Service and pod names and forwards all others.
//!
//! Owns the cluster zone of the Kubernetes DNS specification 1.1.0. Must never be authoritative for other names or keep
//! state that does not come from the API. Start reading at [`zone`] and [`answer`], both pure; [`server`] has the
//! sockets and [`forward`] the upstream client.
//!
//! The cluster DNS address is on every node's loopback interface, so queries for cluster names never leave the node.
//! The Service `kube-system/kube-dns` reserves that address and is labelled so that kube-proxy ignores it.
//! Administrators who run their own DNS servers give that Service a selector.

mod answer;
mod forward;
mod server;
mod transport;
mod zone;

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use clap::Parser;
use client::{Change, Changes, Client, Informer, InformerParams, resource};
use daemon::{Outcome, Running, Shutdown};
use parking_lot::RwLock;
use tracing::info;
use zone::Zone;

const DNS_PORT: u16 = 53;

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
    /// Path to the resolver configuration that lists the upstream nameservers.
    #[arg(long, default_value = "/etc/resolv.conf")]
    resolv_conf: PathBuf,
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
    let client = Client::from_kubeconfig(&config.kubeconfig)?;
    let watched = [resource::NAMESPACES, resource::SERVICES, resource::ENDPOINTSLICES];
    let informers = watched.map(|resource| Informer::start(client.clone(), resource, InformerParams::default()));
    let zone = Arc::new(RwLock::new(Zone::new(&config.cluster_domain, &config.cluster_ip)));
    tokio::spawn(sync_zone(informers.each_ref().map(Informer::subscribe), Arc::clone(&zone)));
    let synced = move || informers.iter().all(Informer::is_synced);
    let forwarder = forward::Forwarder::new(config.resolv_conf, config.cluster_ip.clone(), DNS_PORT);
    let resolver = Arc::new(server::Resolver::new(zone, forwarder, synced));
    let mut servers = tokio::task::JoinSet::new();
    for address in config.cluster_ip {
        add_to_loopback(address).await?;
        info!(%address, zone = config.cluster_domain, "serving");
        servers.spawn(server::serve(SocketAddr::new(address, DNS_PORT), Arc::clone(&resolver), shutdown.clone()));
    }
    servers.join_next().await.ok_or("no address to serve on")??
}

/// Makes the address local. Pods reach it through their default route.
async fn add_to_loopback(address: IpAddr) -> Outcome {
    let handle = netlink::Handle::new()?;
    let loopback = handle.link_by_name("lo").await?.ok_or("this network namespace has no loopback interface")?;
    handle.add_anycast_address(loopback.index, address).await?;
    Ok(())
}

/// Keeps the zone in sync with Namespaces, Services and EndpointSlices.
async fn sync_zone([mut namespaces, mut services, mut slices]: [Changes; 3], zone: Arc<RwLock<Zone>>) {
    loop {
        tokio::select! {
            Some(change) = namespaces.recv() => match change {
                Change::Applied { new, .. } => zone.write().apply_namespace(&new),
                Change::Deleted(last) => zone.write().remove_namespace(&last),
            },
            Some(change) = services.recv() => match change {
                Change::Applied { new, .. } => zone.write().apply_service(&new),
                Change::Deleted(last) => zone.write().remove_service(&last),
            },
            Some(change) = slices.recv() => match change {
                Change::Applied { old, new } => {
                    let mut zone = zone.write();
                    // The slice may have belonged to another Service.
                    old.iter().for_each(|old| zone.remove_slice(old));
                    zone.apply_slice(&new);
                }
                Change::Deleted(last) => zone.write().remove_slice(&last),
            },
            else => return,
        }
    }
}
