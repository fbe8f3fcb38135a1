//! Records changes of the network's links and addresses in the machine's event log, which `cortenctl events` shows.

use std::sync::Arc;

use tokio::sync::watch;

use super::Status;
use crate::machine::Machine;
use crate::machine::events::Kind;

/// Records the links with their states and addresses whenever one of them changes.
pub(crate) async fn run(machine: Arc<Machine>, mut status: watch::Receiver<Status>) {
    let mut last = String::new();
    loop {
        let current = match status.wait_for(|status| status.links != last).await {
            Ok(changed) => changed.links.clone(),
            // The sender has been dropped, so no further change can arrive.
            Err(_) => return,
        };
        machine.events.record(Kind::Network, &current);
        last = current;
    }
}
