//! Checks whether this machine can reach the API server.
//!
//! Without the API server, a machine's Service rules may be outdated. Such a machine counts as unhealthy in the
//! election of announcers, and announces only those load balancer addresses that no healthy machine claims.

use std::time::Duration;

use client::Client;
use daemon::backoff::jitter;
use daemon::task;
use tokio::sync::watch;
use tokio::task::AbortHandle;

/// The time between probes. Watches cannot replace the probe, because a dead connection looks like an idle one.
const INTERVAL: Duration = Duration::from_secs(5);
/// The timeout is long because a busy API server is slow for all machines, which is no reason to move an address.
const TIMEOUT: Duration = Duration::from_secs(15);
/// Consecutive failures after which the API server counts as unreachable.
const FAILURE_THRESHOLD: u32 = 2;

/// A background probe of the API server's `/readyz`.
#[derive(Debug)]
pub struct ApiProbe {
    reachable: watch::Receiver<bool>,
    task: AbortHandle,
}

impl Drop for ApiProbe {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl ApiProbe {
    /// Starts the probe. It sends requests only while this machine is `announcing` an address, or while the API server
    /// is unreachable. The API server counts as reachable at first.
    pub fn start(client: Client, announcing: watch::Receiver<bool>) -> Self {
        let (sender, reachable) = watch::channel(true);
        let task = tokio::spawn(task::lasting("API probe", probe(client, announcing, sender)));
        ApiProbe { reachable, task: task.abort_handle() }
    }

    pub fn is_reachable(&self) -> bool {
        *self.reachable.borrow()
    }

    /// Returns a channel that reports each change of [`ApiProbe::is_reachable`].
    pub fn subscribe(&self) -> watch::Receiver<bool> {
        self.reachable.clone()
    }
}

async fn probe(client: Client, mut announcing: watch::Receiver<bool>, reachable: watch::Sender<bool>) {
    let mut failures = 0;
    loop {
        // While the API server is reachable, pause until this machine announces an address. An error means shutdown.
        if *reachable.borrow() && announcing.wait_for(|announcing| *announcing).await.is_err() {
            return;
        }
        // Up to 20% of jitter keeps machines that booted together from probing in step.
        tokio::time::sleep(jitter(INTERVAL, 0.2)).await;
        let response = tokio::time::timeout(TIMEOUT, client.get_text("/readyz")).await;
        failures = if matches!(response, Ok(Ok(_))) { 0 } else { failures + 1 };
        let healthy = failures < FAILURE_THRESHOLD;
        if *reachable.borrow() != healthy {
            reachable.send_replace(healthy);
            tracing::warn!(reachable = healthy, "API server reachability changed");
        }
    }
}
