//! Connections to kubelets, pods and services, for the log, exec, attach, portforward and proxy subresources.
//!
//! Without IO: [`target`] builds kubelet URLs, [`location`] resolves names, [`rewrite`] rewrites links and [`spdy`]
//! frames streams. With IO: [`machine`] finds the forbidden addresses, [`Backends`] dials, [`upgrade`] joins upgraded
//! connections, and [`translate`] and [`tunnel`] terminate the WebSocket protocols that kubelets do not support.
//! [`telemetry`] asks the service of that name.

pub mod backend;
pub mod headers;
pub mod location;
pub mod machine;
pub mod rewrite;
pub mod spdy;
pub mod target;
pub mod telemetry;
pub mod translate;
pub mod tunnel;
pub mod upgrade;

pub use backend::Backends;
