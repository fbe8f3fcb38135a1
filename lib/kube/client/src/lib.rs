//! The client side of the Kubernetes API: requests, watches and Events, and the TokenReviews and SubjectAccessReviews
//! with which a component protects its own HTTPS port.
//!
//! This crate owns how Corten's processes talk to any API server, ours or upstream's. It must never contain controller
//! logic or connect to anything but the HTTPS server in its kubeconfig and the node's [`watch_proxy`]. Start reading at
//! [`Client`], then [`list_watch`] and [`resource`]. Caches, work queues and leader election are in the crate
//! `controller`.
//!
//! The `kube` crate is not used, because the memory targets require trimmed and compact caches.

pub mod compression;
mod connection;
pub mod delegated_auth;
mod error;
mod events;
pub mod follow;
mod kubeconfig;
mod labels;
pub mod list_watch;
pub mod metrics;
pub mod nulls;
mod params;
mod requests;
pub mod resource;
mod resumption;
pub mod transport;
mod watch;
pub mod watch_proxy;
pub mod zpages;

pub use error::{Error, Status};
pub use events::{EventQueue, EventRecorder};
pub use kubeconfig::KubeconfigError;
pub use labels::Labels;
pub use params::{DeleteParams, List, ListParams, Patch, WatchEvent, WatchKind, WatchParams, query_string};
pub use requests::Client;
pub use resource::Resource;
