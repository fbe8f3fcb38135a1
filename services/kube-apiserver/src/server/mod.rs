//! Startup, the TLS listener and the handler chain.
//!
//! Every request passes through [`handler`] and then goes to [`crate::endpoints`] for resources or to [`routes`] for
//! non-resource paths.

mod activity;
mod handler;
mod health;
mod linger;
mod listener;
mod long_running;
mod metrics;
mod resumption;
mod routes;
mod start;
mod streamed_list;
mod timeouts;

pub use start::run;
