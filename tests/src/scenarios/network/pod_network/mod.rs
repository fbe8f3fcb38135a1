//! Pods on several nodes reach each other over direct routes, VXLAN and WireGuard. [`segments`] runs in namespaces, and
//! [`tunnels`] on virtual machines, whose kernel has WireGuard and SCTP.

mod forgery;
mod plugin;
pub mod pods;
mod router;
pub mod segments;
pub mod subnets;
mod topology;
pub mod tunnels;
