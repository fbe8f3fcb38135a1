//! Takes scheduled snapshots of the store (Corten's etcd). The destinations are a directory on each control-plane
//! machine, and an S3 bucket that all of these machines share. Only the store's leader writes to the bucket on
//! schedule. [`on_demand`] saves additional snapshots.
//!
//! The only state is the destination itself. A *period* lasts from one scheduled time to the next, and a snapshot is
//! due if the destination has none from the current period. This rule copes with restarts, missed times and changes of
//! the leader.

mod bucket;
pub(crate) mod configurations;
mod directory;
pub(crate) mod fetch;
pub(crate) mod on_demand;
mod plan;
mod quota;
mod take;

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use client::resource::SERVICES;
use client::{Client, ListParams};
use daemon::Failure;
use daemon::backoff::Backoff;
use futures_util::future::join_all;
use jiff::Timestamp;
use machine_config::{Bucket, Role, Snapshots};
use store_api::etcdserverpb as pb;
use store_api::etcdserverpb::cluster_client::ClusterClient;
use store_api::etcdserverpb::maintenance_client::MaintenanceClient;
use tokio::sync::{Mutex, RwLock, watch};
use tonic::Status;
use tonic::transport::Channel;

use crate::config::Running;
use crate::identity::discovery;
use crate::machine::events::Kind;
use crate::machine::{Machine, Paths};
use crate::subsystems::membership;
use crate::subsystems::services::args::STORE_DATA;
use take::Snapshot;
pub(crate) use take::{Chunks, take};

/// Directories below this path share the disk with the store. Any other directory is on a user volume.
const ON_STORE_DISK: &str = "/var/backups";
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(120));
/// Time for the store to start or the leader to upload, before a missing snapshot counts as overdue.
const GRACE_PERIOD: Duration = Duration::from_secs(300);
const STORE_TIMEOUT: Duration = Duration::from_secs(30);
/// The time that a snapshot in progress gets to finish when the settings change. If an upload were abandoned at once,
/// the S3 server might still complete it after the restarted job has listed the bucket. That late snapshot would be
/// neither counted nor reported for a whole period.
const FINISH_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("a snapshot is overdue, because this member of the store is not up to date: {}", .0.message())]
    Store(#[from] Status),
    #[error("a snapshot is overdue: the store's leader has not uploaded it; check the leader's health")]
    NotUploaded,
    #[error("a snapshot may be overdue, because the cluster's creation time cannot be read from any API server")]
    Api,
    #[error("{}", daemon::chain(&**.0))]
    Destination(Failure),
}

/// Runs one job per destination. The jobs are restarted when `cluster.snapshots` or the cluster's identity changes.
pub(crate) async fn run(machine: Arc<Machine>, mut running: watch::Receiver<Arc<Running>>) {
    // Extracts the settings that the jobs depend on. Returns `None` on a worker, or if snapshots are not configured.
    let settings_of = |running: &Running| {
        if running.config.role == Role::Worker {
            return None;
        }
        let snapshots = running.config.cluster.snapshots.clone()?;
        Some((running.config.cluster_identity(), snapshots))
    };
    loop {
        let current = running.borrow_and_update().clone();
        let wanted = settings_of(&current);
        machine.reports.snapshots.send_replace(BTreeMap::new());
        let writing = &RwLock::new(());
        let working = async {
            if let Some((identity, settings)) = &wanted {
                let cluster = &identity.name;
                let job =
                    |destination| Job { machine: &machine, running: &current, cluster, settings, destination, writing };
                let jobs: Vec<_> = Destination::all(settings).into_iter().map(job).map(Job::run).collect();
                join_all(jobs).await;
            }
            std::future::pending().await
        };
        // Ends when the settings have changed and the snapshots in progress have been saved or have timed out.
        let changed = async {
            let is_sender_gone = running.wait_for(|new| settings_of(new) != wanted).await.is_err();
            if is_sender_gone {
                // The settings can no longer change, so the jobs keep running.
                std::future::pending::<()>().await;
            }
            tokio::time::timeout(FINISH_TIMEOUT, writing.write()).await
        };
        tokio::select! {
            () = working => {}
            _ = changed => {}
        }
    }
}

struct Job<'a> {
    machine: &'a Machine,
    running: &'a Running,
    cluster: &'a str,
    settings: &'a Snapshots,
    destination: Destination<'a>,
    /// Each job holds a read lock while it saves a snapshot, so taking the write lock waits for all of them.
    writing: &'a RwLock<()>,
}

impl Job<'_> {
    async fn run(self) {
        let mut failure: Option<String> = None;
        self.publish(None);
        loop {
            let mut backoff = RETRY;
            let mut grace_start = Instant::now();
            let finished_period = loop {
                let turn = self.destination.mutex(self.machine).lock().await;
                let period = plan::period(&self.settings.schedule, Timestamp::now());
                let outcome = self.reconcile(&period).await;
                drop(turn);
                let has_store = membership::has_store(self.machine).await;
                match outcome {
                    Ok(()) => break period,
                    // Nothing is overdue on a machine that waits for its cluster.
                    Err(Error::Store(_) | Error::Api) if !has_store => grace_start = Instant::now(),
                    // These errors usually go away by themselves, so they are reported only after the grace period.
                    Err(Error::Store(_) | Error::NotUploaded | Error::Api) if grace_start.elapsed() < GRACE_PERIOD => {}
                    Err(error) => {
                        let text = error.to_string();
                        let previous = failure.replace(text.clone());
                        if previous.as_ref() != Some(&text) {
                            self.machine.console_warn(&format!("snapshots in {}: {text}", self.destination));
                        }
                    }
                }
                self.publish(failure.clone());
                tokio::time::sleep(backoff.next_delay()).await;
            };
            failure = None;
            self.publish(None);
            daemon::clock::sleep_through(finished_period).await;
        }
    }

    /// Reports the job's current failure, or that it has none.
    fn publish(&self, failure: Option<String>) {
        self.machine.reports.snapshots.send_modify(|all| {
            all.entry(self.destination.to_string()).or_default().failure = failure;
        });
    }

    /// Ensures that the destination has a snapshot from `period`, and deletes the snapshots beyond the retention count.
    /// Reports the time of the newest snapshot.
    async fn reconcile(&self, period: &Range<Timestamp>) -> Result<(), Error> {
        let paths = &self.machine.paths;
        let destination = self.destination;
        let names = destination.list(paths, self.cluster).await.map_err(Error::Destination)?;
        let founded = tokio::time::timeout(STORE_TIMEOUT, founded(paths)).await.ok().flatten().ok_or(Error::Api)?;
        // Find the times of this cluster's snapshots. Older ones belong to an earlier cluster with the same name.
        let times = plan::since(config_backup::snapshot_times(self.cluster, &names), founded, period);
        let plan = plan::plan(&times, period, self.settings.retention);
        destination.report_newest(self.machine, plan.newest);
        if !plan.is_due && plan.expired.is_empty() {
            return Ok(());
        }
        let (channel, is_leader) = with_timeout(current_member(self.machine, self.running)).await?;
        if matches!(destination, Destination::Bucket(_)) && !is_leader {
            return if plan.is_due { Err(Error::NotUploaded) } else { Ok(()) };
        }
        if plan.is_due {
            // The time is kept within the period, so that a backward step of the clock cannot give the new snapshot the
            // name of an expired one.
            let time = this_second().max(period.start);
            let _writing = self.writing.read().await;
            save(self.machine, self.running, destination, channel, time, &times).await?;
        }
        for time in plan.expired {
            destination
                .delete(paths, &config_backup::snapshot_name(self.cluster, time))
                .await
                .map_err(Error::Destination)?;
        }
        Ok(())
    }
}

/// Takes a snapshot from the member at `channel`, and saves it in `destination` under the name for `time`, which it
/// returns. `existing` lists the snapshots that may be deleted to free space, oldest first.
///
/// The caller must hold the destination's [mutex](Destination::mutex).
async fn save(
    machine: &Machine,
    running: &Running,
    destination: Destination<'_>,
    channel: Channel,
    time: Timestamp,
    existing: &[Timestamp],
) -> Result<String, Error> {
    let paths = &machine.paths;
    let cluster = &running.config.cluster.name;
    let name = config_backup::snapshot_name(cluster, time);
    let snapshot = with_timeout(take(channel, running.config.cluster_identity())).await?;
    // Snapshots must not take the disk space that the store needs.
    if let Destination::Directory(path) = destination
        && path.starts_with(ON_STORE_DISK)
    {
        let past = existing.iter().filter(|old| **old < time);
        let old: Vec<String> = past.map(|old| config_backup::snapshot_name(cluster, *old)).collect();
        quota::enforce(&paths.at(path), &paths.at(STORE_DATA), &old, snapshot.bytes)
            .await
            .map_err(|e| Error::Destination(e.into()))?;
    }
    let message = format!("saved snapshot {name} of {} bytes in {destination}", snapshot.bytes);
    destination.put(paths, &name, snapshot).await.map_err(Error::Destination)?;
    destination.report_newest(machine, Some(time));
    tracing::info!("{message}");
    machine.events.record(Kind::Notice, &message);
    Ok(name)
}

/// Returns the current time, rounded down to seconds as in the name of a snapshot.
fn this_second() -> Timestamp {
    Timestamp::from_second(Timestamp::now().as_second()).unwrap_or_default()
}

/// Connects to the local member, and also returns whether that member is the leader. The linearizable read fails on
/// a member that is cut off from the quorum, whose old data would otherwise be saved as a new snapshot.
async fn current_member(machine: &Machine, running: &Running) -> Result<(Channel, bool), Status> {
    let channel = membership::connect(machine, running).await?;
    ClusterClient::new(channel.clone()).member_list(pb::MemberListRequest { linearizable: true }).await?;
    let status = MaintenanceClient::new(channel.clone()).status(pb::StatusRequest {}).await?.into_inner();
    Ok((channel, status.header.is_some_and(|header| header.member_id == status.leader)))
}

/// Returns the time at which the cluster was founded, which is the creation time of the Service `kubernetes`. A restore
/// keeps this time, while a new bootstrap resets it.
async fn founded(paths: &Paths) -> Option<Timestamp> {
    let client = Client::from_kubeconfig(&paths.at(discovery::KUBECONFIG)).ok()?;
    let params = ListParams { field_selector: "metadata.name=kubernetes".to_owned(), ..ListParams::default() };
    let services = client.list(SERVICES, Some("default"), &params).await.ok()?.items;
    services.first()?["metadata"]["creationTimestamp"].as_str()?.parse().ok()
}

async fn with_timeout<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    tokio::time::timeout(STORE_TIMEOUT, call).await.map_err(|_| Status::deadline_exceeded("it does not answer"))?
}

#[derive(Clone, Copy)]
enum Destination<'a> {
    Directory(&'a str),
    Bucket(&'a Bucket),
}

impl<'a> Destination<'a> {
    fn all(settings: &'a Snapshots) -> Vec<Self> {
        let directory = settings.directory.as_deref().map(Self::Directory);
        directory.into_iter().chain(settings.s3.as_ref().map(Self::Bucket)).collect()
    }

    /// Returns the mutex to hold from listing the destination until the last change to it. Each kind of destination has
    /// its own, so that a slow bucket does not delay the directory.
    fn mutex(self, machine: &Machine) -> &Mutex<()> {
        match self {
            Self::Directory(_) => &machine.snapshot_writers.directory,
            Self::Bucket(_) => &machine.snapshot_writers.bucket,
        }
    }

    /// Reports the time of the newest snapshot, unless the destination has been removed from the settings.
    fn report_newest(self, machine: &Machine, newest: Option<Timestamp>) {
        machine.reports.snapshots.send_modify(|all| {
            if let Some(backup) = all.get_mut(&self.to_string()) {
                backup.newest = newest;
            }
        });
    }

    async fn get(self, paths: &Paths, name: &str) -> Result<Chunks, Failure> {
        match self {
            Self::Directory(path) => Ok(directory::get(&paths.at(path).join(name)).await?),
            Self::Bucket(bucket) => bucket::get(paths, bucket, name).await,
        }
    }

    /// Lists the file names in the destination. A bucket returns only the names that begin with the cluster's name,
    /// while a directory returns all of its names.
    async fn list(self, paths: &Paths, cluster: &str) -> Result<Vec<String>, Failure> {
        match self {
            Self::Directory(path) => Ok(directory::list(&paths.at(path)).await?),
            Self::Bucket(bucket) => bucket::list(paths, bucket, cluster).await,
        }
    }

    async fn put(self, paths: &Paths, name: &str, snapshot: Snapshot) -> Result<(), Failure> {
        match self {
            Self::Directory(path) => Ok(directory::put(&paths.at(path), name, snapshot).await?),
            Self::Bucket(bucket) => bucket::put(paths, bucket, name, snapshot).await,
        }
    }

    async fn delete(self, paths: &Paths, name: &str) -> Result<(), Failure> {
        match self {
            Self::Directory(path) => Ok(directory::delete(&paths.at(path).join(name)).await?),
            Self::Bucket(bucket) => bucket::delete(paths, bucket, name).await,
        }
    }
}

impl fmt::Display for Destination<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(path) => f.write_str(path),
            Self::Bucket(bucket) => write!(f, "s3://{}/{}", bucket.name, bucket.prefix),
        }
    }
}
