//! The LoadBalancer Services through which clients reach the nodes: one for each Gateway, and one for all Ingresses.
//!
//! Such a Service has no selector. Its target ports are ports on the nodes. The elected leader among the gateway
//! processes allocates these ports, and every node listens on them. The Services are in `kube-system`, so that the
//! owner of a Gateway cannot edit them to choose other ports.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use apimachinery::{meta, tree};
use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::cluster::port_number;

pub const NAMESPACE: &str = "kube-system";
/// The name of the Service for Ingresses.
pub const INGRESS: &str = "gateway-ingress";
/// The load balancer's annotation that selects an address pool.
pub const POOL: &str = "corten.dev/load-balancer-pool";
/// The prefixes of other load balancers' annotations, which are copied from a Gateway to its Service.
const BALANCERS: [&str; 5] =
    ["metallb.io/", "metallb.universe.tf/", "kube-vip.io/", "lbipam.cilium.io/", "io.cilium/lb-ipam-"];

/// The port to which the leader connects to learn that a node's gateway is serving. All of the gateway's ports are
/// above the kernel's ephemeral range.
pub const PRESENCE_PORT: u16 = 61000;
/// The port of the metrics, on loopback.
pub const METRICS_PORT: u16 = 61001;
/// The range from which each port of a Service gets its target port on the nodes.
pub const NODE_PORTS: RangeInclusive<u16> = 61002..=64999;

/// A Service that should exist.
#[derive(Debug, Default)]
pub struct Frontend {
    pub name: String,
    /// The Gateway as `namespace/name`; `None` for Ingresses.
    pub gateway: Option<String>,
    pub ports: BTreeSet<u16>,
    /// The addresses that the Gateway asks for.
    pub addresses: Vec<String>,
    pub pool: Option<String>,
    pub annotations: Vec<(String, Value)>,
}

/// Selects the annotations of a Gateway's infrastructure that are meant for another load balancer.
pub fn annotations(gateway: &Value) -> Vec<(String, Value)> {
    let all = gateway["spec"]["infrastructure"]["annotations"].as_object().into_iter().flatten();
    let selected = all.filter(|(name, _)| BALANCERS.iter().any(|prefix| name.starts_with(prefix)));
    selected.map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// Returns the name of a Gateway's Service. The Gateway's name is cut to 30 characters to stay within the limit of 63.
/// The hash makes the result unique, and is long enough that a tenant cannot construct a collision with another
/// Gateway.
pub fn name_for(gateway: &Value) -> String {
    let readable: String = meta::name(gateway).chars().take(30).map(|c| if c == '.' { '-' } else { c }).collect();
    format!("gateway-{readable}-{:016x}", hash(&meta::key(gateway)))
}

/// Returns the first 8 bytes of a text's SHA-256.
pub fn hash(text: &str) -> u64 {
    Sha256::digest(text).iter().take(8).fold(0, |hash, byte| hash << 8 | u64::from(*byte))
}

/// Returns the node port to which a frontend Service forwards its port `port`.
pub fn node_port(service: &Value, port: u16) -> Option<u16> {
    let entry = tree::items(service, &["spec", "ports"]).iter().find(|entry| entry["port"] == port)?;
    port_number(&entry["targetPort"]).filter(|target| NODE_PORTS.contains(target))
}

/// Lists the addresses that the load balancer has given to a Service.
pub fn addresses(service: &Value) -> Vec<&str> {
    let entries = tree::items(service, &["status", "loadBalancer", "ingress"]);
    entries.iter().filter_map(|entry| entry["ip"].as_str()).collect()
}
