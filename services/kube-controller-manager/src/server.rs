//! The HTTPS port with health checks and metrics.

use std::net::SocketAddr;
use std::sync::Arc;

use client::Client;
use client::delegated_auth::server::{BindError, Component, Options, Server};
use daemon::{Shutdown, task};

use crate::config::Config;
use crate::metrics;

struct ControllerManager;

impl Component for ControllerManager {
    fn metrics(&self) -> String {
        metrics::render()
    }
}

/// Binds the port and serves in the background until shutdown. Port 0 disables the server, as upstream.
pub async fn start(config: &Config, client: Client, shutdown: Shutdown) -> Result<(), BindError> {
    if config.secure_port == 0 {
        return Ok(());
    }
    let options = Options {
        name: crate::NAME,
        address: SocketAddr::new(config.bind_address, config.secure_port),
        key_pair: config.tls_cert_file.as_deref().zip(config.tls_private_key_file.as_deref()),
        client_ca_file: config.client_ca_file.as_deref(),
        tls: &config.tls,
    };
    let server = Server::bind(options).await?;
    tokio::spawn(task::lasting("server", server.run(client, Arc::new(ControllerManager), shutdown)));
    Ok(())
}
