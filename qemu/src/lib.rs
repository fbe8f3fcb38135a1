//! Test clusters that run the same image in virtual machines (`qemu`) or in namespaces of this host (`namespace`).
//!
//! Owns a cluster's directory `.corten/<name>/`, the processes of its nodes, and its startup until all nodes are Ready.
//! Must never access a node except through the machine API, the Kubernetes API, the console, its cables and its
//! buttons. Start reading at [`up_command`], then [`driver`].

#![allow(clippy::missing_errors_doc, reason = "callers of this tool only print its errors")]
#![allow(clippy::disallowed_methods, reason = "a tool may block, since it has no health check and no Lease")]

pub mod artifacts;
pub mod bootstrap;
pub mod cluster;
mod crio;
pub mod down;
pub mod driver;
pub mod drivers;
pub mod families;
pub mod forward;
pub mod hardware;
pub mod kubectl;
pub mod operate;
pub mod ports;
mod ready;
pub mod setup;
pub mod switch;
pub mod up;
pub mod up_command;
pub mod wait;

pub use artifacts::Artifacts;
pub use cluster::{Cluster, DriverName, Node, Role, Size};
pub use families::Families;
pub use hardware::Hardware;
