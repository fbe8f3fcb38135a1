//! The HTTPS client for admission webhooks, conversion webhooks and aggregated API servers.
//!
//! A [`ClientConfig`] names the server and whom to trust, and a [`Client`] keeps connections to it. [`service`] finds
//! the endpoints of a Service, [`dial`] connects, [`credentials`] are our own, and [`error`] has Go's texts.

mod client;
mod config;
mod credentials;
mod dial;
mod error;
pub mod service;

pub use client::Client;
pub use config::{ClientConfig, Server, ServiceReference};
pub use credentials::{Credentials, Users};
pub use error::Error;
