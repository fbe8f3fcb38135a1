//! Leader election through a `coordination.k8s.io/v1` Lease, compatible with that of client-go.
//!
//! Each replica of a component runs a [`LeaderElector`], and only the one that holds the Lease does the work. As in
//! client-go, this does not provide fencing: a request from a former leader can still arrive, so writes need
//! preconditions.

mod identity;
mod lease;

use std::time::Duration;

use client::Client;
use daemon::{Shutdown, task};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use self::lease::Candidate;
use crate::metrics;

/// The durations of leader election. The defaults are client-go's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ElectionConfig {
    /// Time after which an unchanged Lease can be taken over, in whole seconds.
    pub lease_duration: Duration,
    /// Time without a successful renewal after which the leader steps down.
    pub renew_deadline: Duration,
    /// Interval between attempts to acquire or renew.
    pub retry_period: Duration,
}

impl Default for ElectionConfig {
    fn default() -> Self {
        ElectionConfig {
            lease_duration: Duration::from_secs(15),
            renew_deadline: Duration::from_secs(10),
            retry_period: Duration::from_secs(2),
        }
    }
}

/// The reason that [`LeaderElector::run_once`] has returned.
#[derive(Debug, PartialEq, Eq)]
pub enum Stopped<T> {
    Shutdown,
    /// Another candidate has taken the Lease, or it could not be renewed in time.
    LeaseLost,
    /// The work has ended by itself, with this output.
    Finished(T),
}

/// Runs work only while this process holds a Lease.
#[must_use]
pub struct LeaderElector {
    client: Client,
    namespace: String,
    name: String,
    identity: Option<String>,
    config: ElectionConfig,
}

impl LeaderElector {
    /// Creates a candidate for the Lease with this namespace and name.
    pub fn new(client: &Client, namespace: &str, name: &str) -> Self {
        LeaderElector {
            client: client.clone(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            identity: None,
            config: ElectionConfig::default(),
        }
    }

    pub fn config(mut self, config: ElectionConfig) -> Self {
        self.config = config;
        self
    }

    /// Sets the `holderIdentity`, which must be unique among the candidates. The default is derived from the machine.
    pub fn identity(mut self, identity: impl Into<String>) -> Self {
        self.identity = Some(identity.into());
        self
    }

    /// Starts the work each time that this process becomes the leader, and drops the work's future when the Lease is
    /// lost.
    ///
    /// Returns the output of the work if the work ends by itself, or `None` at shutdown. In both cases the Lease has
    /// been released. If the future is dropped instead, the Lease is released in the background.
    pub async fn run<F: Future>(&self, shutdown: &Shutdown, mut start_work: impl FnMut() -> F) -> Option<F::Output> {
        loop {
            match self.run_once(shutdown, &mut start_work).await {
                Stopped::Shutdown => return None,
                Stopped::LeaseLost => tracing::warn!(lease = %self.name, "leader election lost"),
                Stopped::Finished(output) => return Some(output),
            }
        }
    }

    /// Like [`LeaderElector::run`], but also returns when the Lease is lost. Use it if the work spawns tasks that would
    /// outlive the dropped future. To stop those tasks, the component must exit when the Lease is lost, as upstream's
    /// components do.
    pub async fn run_once<F: Future>(&self, shutdown: &Shutdown, start_work: impl FnOnce() -> F) -> Stopped<F::Output> {
        let Some(mut leadership) = self.acquire(shutdown).await else { return Stopped::Shutdown };
        let stopped = tokio::select! {
            // The work must not take another step once the Lease is known to be lost.
            biased;
            _ = &mut leadership.renewal => return Stopped::LeaseLost,
            () = shutdown.wait() => Stopped::Shutdown,
            output = start_work() => Stopped::Finished(output),
        };
        // The work has been dropped, so it is safe to let the next leader begin. Tell the renewal task to release the
        // Lease, and wait for it to finish.
        drop(leadership.resign);
        let _ = leadership.renewal.await;
        stopped
    }

    /// Waits for the Lease, and then renews it in a task of its own. Returns `None` at shutdown.
    async fn acquire(&self, shutdown: &Shutdown) -> Option<Leadership> {
        let identity = self.identity.clone().unwrap_or_else(|| identity::of_this_process(&self.name));
        let mut candidate = Candidate::new(&self.client, &self.namespace, &self.name, &identity, self.config);
        // Report "not the leader" while waiting.
        metrics::set_leader(&self.name, false);
        tokio::select! {
            biased;
            () = shutdown.wait() => return None,
            () = candidate.acquire() => {}
        }
        metrics::set_leader(&self.name, true);
        let name = self.name.clone();
        let (resign, resigned) = oneshot::channel();
        let renewal = tokio::spawn(task::finite("leader lease", async move {
            tokio::select! {
                () = candidate.renew_until_lost() => {}
                _ = resigned => candidate.release().await,
            }
            metrics::set_leader(&name, false);
        }));
        Some(Leadership { renewal, resign })
    }
}

/// A Lease that this process holds.
struct Leadership {
    /// The task that renews the Lease. It ends when the Lease is lost or has been released.
    renewal: JoinHandle<()>,
    /// Dropping this makes the task release the Lease.
    resign: oneshot::Sender<()>,
}
