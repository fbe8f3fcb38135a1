//! The view of Services, Nodes and EndpointSlices that the three parts of the built-in load balancer share: the
//! allocator of addresses, the announcer at layer 2 (ARP and NDP), and the BGP speaker.
//!
//! Only the control plane knows the address pools. It sets conditions in each Service's status, which tenants cannot
//! write, to tell the other machines how to announce each address. This crate must never do I/O, or let a
//! Service's spec or annotations decide which address or BGP community is announced.
//! Start reading at [`Service::announcements`].

mod endpoints;
mod family;
mod node;
mod service;

pub use endpoints::{EndpointSlice, LocalEndpoints, SERVICE_LABEL, ServiceFamily};
pub use family::Family;
pub use node::{EXCLUDE_LABEL, Node, NodeAddress};
pub use service::{ASSIGNED_CONDITION, Announcement, BGP_CONDITION, Service, ServicePort, describe_bgp};
