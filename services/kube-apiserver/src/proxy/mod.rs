//! Connections to kubelets, pods and services, for the log, exec, attach, portforward and proxy subresources.
//!
//! Without IO: [`target`] builds kubelet URLs, [`location`] resolves names and [`rewrite`] rewrites links. With IO:
//! [`machine`] finds the forbidden addresses, [`Backends`] dials and [`upgrade`] joins upgraded connections.
//! [`telemetry`] asks the service of that name.

pub mod backend;
pub mod headers;
pub mod local_addresses;
pub mod location;
pub mod machine;
pub mod rewrite;
pub mod target;
pub mod telemetry;
pub mod upgrade;

pub use backend::Backends;
