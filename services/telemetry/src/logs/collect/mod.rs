//! The log collector, which is the only task that changes the node's log store.
//!
//! It works in rounds, each on a blocking thread. A round hard-links new log files of pods ([`links`]), copies new
//! lines of [`services`] and of the [`kernel`], and evicts old data ([`retention`]).

mod journal;
mod kernel;
mod links;
mod retention;
mod services;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use daemon::fs::{Events, Watcher, with_path};
use daemon::task;
use futures_util::FutureExt as _;
use telemetry_api::settings::{LogSource, Retention};
use tokio::time::{Instant, sleep, sleep_until};

use self::kernel::KernelLog;
use self::links::Links;
use self::services::ServiceLog;
use super::shipping::Destination;
use super::store::{AUDIT, Origin, Store};
use super::throttled_warning::ThrottledWarning;
use crate::pods::Pods;

/// The pause after each round, which lets the next round handle a burst of events.
const PAUSE: Duration = Duration::from_millis(100);
/// How often retention is applied and failed work is retried, if no event causes that sooner.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// The logs to collect.
#[derive(Debug, Clone)]
pub struct Inputs {
    pub pods: PathBuf,
    pub services: PathBuf,
    pub has_kernel: bool,
}

impl Inputs {
    pub fn of_machine() -> Self {
        // A node that runs in namespaces shares the kernel of its host, whose log it must not collect.
        let has_kernel = !std::env::var("CORTEN_DRIVER").is_ok_and(|driver| driver == "namespace");
        Inputs { pods: "/var/log/pods".into(), services: "/var/log/services".into(), has_kernel }
    }
}

pub struct Collector {
    store: Arc<Store>,
    pods: Arc<Pods>,
    retention: Option<Retention>,
    destinations: Vec<Arc<Destination>>,
    directories: Watcher,
    links: Links,
    services: Vec<ServiceLog>,
    kernel: Option<KernelLog>,
    warning: ThrottledWarning,
    /// True if some work has failed, and no round that scans the directories has succeeded since.
    has_failed: bool,
}

/// The optional steps of a round. Every round copies new lines.
#[derive(Clone, Copy, Default)]
struct Round {
    /// Look for log files that have been created, rotated or removed.
    scans: bool,
    /// Store the metadata of pods that have changed.
    stores_pod_metadata: bool,
    /// Apply the retention limits.
    sweeps: bool,
}

impl Collector {
    pub fn new(
        store: &Arc<Store>,
        inputs: &Inputs,
        pods: Arc<Pods>,
        retention: Option<Retention>,
        destinations: &[Arc<Destination>],
    ) -> io::Result<Self> {
        let directories = Watcher::new(&inputs.pods, Events::Entries).map_err(with_path(&inputs.pods))?;
        directories.add(&inputs.services).map_err(with_path(&inputs.services))?;
        let mut names: Vec<_> = node_services::SERVICES.iter().map(|service| service.name).collect();
        // The API server retains its audit log itself, so a copy is needed only for shipping.
        if destinations.iter().any(|destination| destination.wants(LogSource::Audit)) {
            names.push(AUDIT);
        } else {
            store.remove(&store.stream(&Origin::Service(AUDIT.into())));
        }
        let services = names.into_iter().map(|name| ServiceLog::new(store, &inputs.services, name)).collect();
        let mut kernel = None;
        if inputs.has_kernel {
            match KernelLog::open(store) {
                Ok(opened) => kernel = Some(opened),
                Err(error) => tracing::warn!("logs: cannot collect the kernel's log: {error}"),
            }
        }
        Ok(Collector {
            store: Arc::clone(store),
            pods,
            retention,
            destinations: destinations.to_vec(),
            directories,
            links: Links::new(inputs.pods.clone()),
            services,
            kernel,
            warning: ThrottledWarning::default(),
            has_failed: false,
        })
    }

    /// Collects the files that exist now, so that the first query sees them.
    pub async fn start(self) -> Self {
        self.work(Round { scans: true, ..Round::default() }).await
    }

    pub async fn run(mut self) -> io::Result<()> {
        let mut pods = self.pods.changes();
        pods.mark_changed();
        let mut next_sweep = Instant::now();
        loop {
            let mut round = Round::default();
            let has_lines_to_copy = self.services.iter().any(ServiceLog::is_behind)
                || self.kernel.as_ref().is_some_and(KernelLog::is_behind);
            // After a failure, wait for an event or the next sweep instead of retrying in a tight loop.
            let starts_at_once = has_lines_to_copy && !self.has_failed;
            tokio::select! {
                // Directory changes come first, so that a short-lived pod's file is linked before it is deleted.
                biased;
                changed = self.directories.changed() => { changed?; round.scans = true }
                Ok(()) = pods.changed() => round.stores_pod_metadata = true,
                written = self.store.writes.next() => written?,
                Ok(()) = kernel_readable(self.kernel.as_mut()) => {}
                () = std::future::ready(()), if starts_at_once => {}
                // It is time to apply retention. After a failure, the round also scans, which retries the failed work.
                () = sleep_until(next_sweep) => round.scans = self.has_failed,
            }
            // Also handle pending writes, which the biased `select!` could otherwise starve.
            if let Some(written) = self.store.writes.next().now_or_never() {
                written?;
            }
            round.sweeps = round.scans || next_sweep <= Instant::now();
            if round.sweeps {
                next_sweep = Instant::now() + SWEEP_INTERVAL;
            }
            self = self.work(round).await;
            sleep(PAUSE).await;
        }
    }

    /// Runs one round on a blocking thread.
    async fn work(mut self, round: Round) -> Self {
        task::blocking(move || {
            self.round(round);
            self
        })
        .await
    }

    fn round(&mut self, round: Round) {
        let store = &*self.store;
        let mut outcomes = Vec::new();
        if round.scans {
            outcomes.push(self.links.scan(store, &self.directories));
        }
        if round.scans || round.stores_pod_metadata {
            outcomes.push(self.links.store_pod_metadata(store, &self.pods));
        }
        for service in &mut self.services {
            // A rotation changes the directory without writing to the file, so `is_behind` does not notice it. A round
            // that scans therefore always copies.
            if round.scans || service.is_behind() {
                outcomes.push(service.copy(store));
            }
        }
        if let Some(kernel) = &mut self.kernel {
            outcomes.push(kernel.copy(store));
        }
        if round.sweeps {
            outcomes.push(retention::sweep(store, self.retention, &self.destinations));
        }
        let failure = outcomes.into_iter().find_map(Result::err);
        if let Some(error) = failure {
            self.has_failed = true;
            self.warning.warn(format_args!("some lines cannot be kept or shipped for now: {error}"));
        } else if round.scans {
            // Only a round that scans retries all the work that may have failed.
            self.has_failed = false;
        }
        // Wake the queries, and the tasks that ship logs to external destinations.
        store.changes.send_replace(());
    }
}

/// Waits for a new record of the kernel. Never resolves on a machine whose kernel log is not collected.
async fn kernel_readable(kernel: Option<&mut KernelLog>) -> io::Result<()> {
    match kernel {
        Some(kernel) => kernel.readable().await,
        None => std::future::pending().await,
    }
}
