//! One replica of the component under test: a candidate for leadership that can crash, restart or be partitioned.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use client::Client;
use controller::LeaderElector;
use daemon::Shutdown;
use futures_util::future::BoxFuture;
use tokio::time::sleep;

use crate::server::{Link, Server};

const LEASE_NAMESPACE: &str = "kube-system";
const LEASE_NAME: &str = "controller-under-test";
/// The duration of a network partition, and of a slow restart. It is long enough for the Lease to expire, so that
/// another replica takes over.
const OUTAGE: Duration = Duration::from_secs(25);

/// Starts the work of a leader.
pub(crate) type Work = dyn Fn(Client) -> BoxFuture<'static, ()> + Send + Sync;

pub(crate) struct Replica {
    pub server: Arc<Server>,
    pub identity: String,
    pub work: Arc<Work>,
    /// Shared by all replicas of the component. It is true while one of them does the work.
    pub has_leader: Arc<AtomicBool>,
}

impl Replica {
    /// Runs the replica's process, and starts it again after each crash or restart.
    pub async fn run(self) {
        loop {
            self.run_process().await;
            // The replica is sometimes back before its own Lease has expired, and sometimes after.
            let downtime = [Duration::from_secs(1), OUTAGE][self.server.random(2)];
            sleep(downtime).await;
        }
    }

    async fn run_process(&self) {
        let link = Link::to(&self.server);
        let client = link.client();
        let (restart, shutdown) = Shutdown::pair();
        let elector = LeaderElector::new(&client, LEASE_NAMESPACE, LEASE_NAME).identity(&self.identity);
        let until_crash = async {
            loop {
                link.disrupted().await;
                // Pick one of three disruptions: a crash (0), a graceful restart (1) or a network partition (2).
                match self.server.random(3) {
                    0 => return,
                    1 => restart.trigger(),
                    _ => {
                        link.set_connected(false);
                        sleep(OUTAGE).await;
                        link.set_connected(true);
                    }
                }
            }
        };
        tokio::select! {
            output = elector.run(&shutdown, || self.lead(client.clone())) => {
                assert!(output.is_none(), "the controller returned, but it must run until it is stopped");
            }
            () = until_crash => {}
        }
        // Disconnect the tasks that outlive the simulated process, such as the task that would release the Lease.
        link.set_connected(false);
    }

    async fn lead(&self, client: Client) {
        let had_leader = self.has_leader.swap(true, Ordering::Relaxed);
        assert!(!had_leader, "two replicas are leading at the same time");
        let _guard = LeaderGuard(&self.has_leader);
        (self.work)(client).await;
    }
}

/// Clears `has_leader` when the leader's work is dropped.
struct LeaderGuard<'a>(&'a AtomicBool);

impl Drop for LeaderGuard<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}
