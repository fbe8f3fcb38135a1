//! Offers the machine's devices to pods.

use daemon::{Running, Shutdown};

/// Runs until `shutdown`.
pub fn run(_args: Vec<String>, shutdown: Shutdown) -> Running {
    Box::pin(async move {
        shutdown.wait().await;
        Ok(())
    })
}
