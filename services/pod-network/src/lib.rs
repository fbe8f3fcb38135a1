//! A node's pod network: the CNI plugin that containerd calls, and the daemon that maintains routes and rules.
//!
//! Owns pod interfaces, pod addresses and pods' ports on this node, routes and tunnels to other nodes' pods and the
//! masquerading of pod traffic that leaves the cluster. It must never touch Services (that is kube-proxy) or the node's
//! own addresses (that is machined).
//! Start reading at [`node`] (the process) and [`cni`] (the plugin); `policy` enforces NetworkPolicies.
//!
//! Pods are attached by routed veth pairs, without a bridge. The pod side has a single address of each family and a
//! default route through 169.254.1.1 or fe80::1, with a permanent neighbour entry. The host side has no address, only
//! routes to the pod. Traffic between local pods therefore always traverses the node's routing and netfilter hooks, so
//! service DNAT works without br_netfilter.
//!
//! A pod can only send from addresses that the node routes to it: [`node`]'s rules drop spoofed sources, and the host
//! side takes no part in ARP or NDP. An agent that gives a pod a second address must add a route to it via the first
//! one, which replies need anyway.

pub mod cni;
mod family;
pub mod node;
mod policy;

/// Name prefix of the node's end of a pod's veth pair.
const INTERFACE_PREFIX: &str = "veth";

pub use node::run;
