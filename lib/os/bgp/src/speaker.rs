//! [`Speaker`], the entry point of this crate. It runs one task for each BGP peer, and shares the route table with
//! them.

use std::sync::Arc;

use daemon::task;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio_util::task::AbortOnDropHandle;

use crate::config::{Config, Peering, Stop};
use crate::peer::Task;
use crate::route::{Route, Table};
use crate::status::{Shared, Status};

/// A BGP speaker, initially without peers and routes. It retries after errors, and reports them in [`Speaker::status`].
/// If it is dropped without [`Speaker::stop`], its peers see a crash.
#[derive(Default)]
pub struct Speaker {
    table: watch::Sender<Table>,
    /// The lock is held while old sessions end, because a router accepts only one session from an address at a time.
    running: tokio::sync::Mutex<Vec<Running>>,
    statuses: Mutex<Vec<Shared>>,
}

struct Running {
    peering: Peering,
    status: Shared,
    stop: oneshot::Sender<Stop>,
    task: AbortOnDropHandle<()>,
}

impl Speaker {
    /// Shuts down the sessions of removed peers, restarts those whose settings have changed, and keeps the rest.
    pub async fn configure(&self, config: &Config) {
        let mut wanted: Vec<Peering> = Vec::new();
        // If a remote address is listed twice, the first entry wins.
        for peer in &config.peers {
            if wanted.iter().all(|other| other.peer.remote != peer.remote) {
                wanted.push(Peering { asn: config.asn, router_id: config.router_id, peer: peer.clone() });
            }
        }
        self.reconcile(&wanted, Stop::Shutdown).await;
    }

    /// Replaces all routes. Pass `is_complete` as false while routes are still being collected after a start. Once it
    /// is true, peers are sent the End-of-RIB marker, and drop the routes that they have kept from before a restart.
    ///
    /// The next hop is the session's local address. Routes of the other IP family use another address of the same
    /// interface, unless the peer accepts IPv4 routes with an IPv6 next hop.
    pub fn announce(&self, routes: Vec<Route>, is_complete: bool) {
        // Once the table has been complete, it stays complete.
        let table = Table::new(routes, is_complete || self.table.borrow().is_complete);
        if *self.table.borrow() != table {
            self.table.send_replace(table);
        }
    }

    /// Returns the sessions in the order of their peers.
    pub fn status(&self) -> Vec<Status> {
        self.statuses.lock().iter().map(|status| status.lock().clone()).collect()
    }

    /// Ends all sessions, within 2 s.
    pub async fn stop(&self, stop_mode: Stop) {
        self.reconcile(&[], stop_mode).await;
    }

    /// Stops and starts sessions until exactly the `wanted` sessions run. The sessions of removed peers are stopped in
    /// the mode `for_removed`. A peer whose settings have changed gets a graceful restart.
    async fn reconcile(&self, wanted: &[Peering], for_removed: Stop) {
        let wanted_index =
            |session: &Running| wanted.iter().position(|other| other.peer.remote == session.peering.peer.remote);
        let mut running = self.running.lock().await;
        let mut ending = Vec::new();
        for old in running.extract_if(.., |session| !wanted.contains(&session.peering)) {
            let stop_mode = if wanted_index(&old).is_some() { Stop::Restart } else { for_removed };
            let _ = old.stop.send(stop_mode);
            ending.push(old.task);
        }
        for task in ending {
            let _ = task.await;
        }
        for peering in wanted {
            if running.iter().all(|session| session.peering != *peering) {
                running.push(self.start(peering.clone()));
            }
        }
        // `status` reports the sessions in the order of the configuration.
        running.sort_by_key(wanted_index);
        *self.statuses.lock() = running.iter().map(|session| session.status.clone()).collect();
    }

    fn start(&self, peering: Peering) -> Running {
        let status = Arc::new(Mutex::new(Status::new(&peering.peer)));
        let (stop, stopped) = oneshot::channel();
        let work = Task { peering: peering.clone(), table: self.table.subscribe(), status: status.clone(), bfd: None };
        let task = AbortOnDropHandle::new(tokio::spawn(task::finite("bgp peer", work.run(stopped))));
        Running { peering, status, stop, task }
    }
}
