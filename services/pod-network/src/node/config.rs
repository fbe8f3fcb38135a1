//! The flags of the daemon.

use std::path::PathBuf;

use clap::Parser;
use ipnet::IpNet;

use super::announcement::Encapsulation;

/// Maintains this node's CNI configuration and its routes to pods.
#[derive(Debug, Parser)]
#[command(name = "pod-network")]
pub struct Config {
    /// Path to the kubeconfig file for connecting to the API server.
    #[arg(long)]
    pub kubeconfig: PathBuf,
    /// Name of this machine's Node.
    #[arg(long)]
    pub node_name: String,
    /// CIDR ranges of the cluster's pods. Tunnels run over the family of the first.
    #[arg(long, required = true, value_delimiter = ',')]
    pub cluster_cidr: Vec<IpNet>,
    /// CIDR ranges of Service cluster IPs. Host ports do not apply to these addresses.
    #[arg(long, required = true, value_delimiter = ',')]
    pub service_cluster_ip_range: Vec<IpNet>,
    /// Transport of pod traffic to other nodes. Of two nodes' settings, the one that protects more applies.
    #[arg(long, value_enum, default_value_t)]
    pub encapsulation: Encapsulation,
    /// MTU of new pods. The default is that of the node's link, less the overhead of the tunnels in use.
    #[arg(long)]
    pub mtu: Option<u32>,
    /// CIDR ranges outside the cluster that see the addresses of pods instead of their nodes'.
    #[arg(long, value_delimiter = ',')]
    pub non_masquerade_cidrs: Vec<IpNet>,
    /// Enforce NetworkPolicies. If false, their rules are removed.
    #[arg(long, default_value_t = true, action = clap::ArgAction::Set)]
    pub network_policy: bool,
}
